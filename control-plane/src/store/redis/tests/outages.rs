//! Tests that calls time out promptly and the connection recovers when Redis or the network fails.

use std::assert_matches;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use test_support::{soon, within};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::Instant,
};

use super::{RedisServer, Settings, Timeouts, history::pair};
use crate::store::{
    About, CALL_LIMIT, EventQuery, EventsKept, Hint, ReplicaId, Store, StoreError,
    redis::RedisStore,
    testing::{backend, contract::wait_for, open_until, try_read},
};

/// Opens a store with the timeouts of production. Tests that do not need a call to time out use
/// [`super::join`].
async fn join(server: &RedisServer, replica: &str) -> Arc<RedisStore> {
    let opened = RedisStore::open(&server.url(), ReplicaId::new(replica)).await;
    opened.expect("a Redis")
}

/// Asserts that a call fails instead of waiting for the server to come back.
async fn fails_in_time(store: &RedisStore) -> StoreError {
    let error = within("the call ends", try_read(store, &backend("pay/us"))).await;
    error.expect_err("the store is away")
}

async fn goes_down(store: &RedisStore) -> StoreError {
    soon("the store is away", async || {
        try_read(store, &backend("pay/us")).await.err()
    })
    .await
}

async fn comes_back(store: &RedisStore) {
    soon("the store is back", async || {
        try_read(store, &backend("pay/us")).await.ok()
    })
    .await;
}

#[tokio::test]
async fn a_server_that_was_killed_and_started_again_is_found_again() {
    let mut server = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    comes_back(&store).await;
    server.kill();
    for _ in 0..3 {
        let error = fails_in_time(&store).await;
        assert_matches!(error, StoreError::Unavailable(_));
    }
    let said = goes_down(&store).await.to_string();
    assert!(said.contains(&server.url()), "{said}");
    server.restart();
    comes_back(&store).await;
}

#[tokio::test]
async fn a_server_that_is_not_there_at_the_start_is_waited_for() {
    let mut server = RedisServer::start(&[]);
    server.kill();
    let store = within("the store opens without its server", join(&server, "a")).await;
    fails_in_time(&store).await;
    server.restart();
    comes_back(&store).await;
}

#[tokio::test]
async fn a_replica_that_hides_its_role_is_not_taken_for_a_master() {
    let (_master, replica) = pair().await;
    let user = "ACL SETUSER cp on >pw ~rm:* &rm:* +@all -@dangerous";
    let _: String = replica.run(&user.split(' ').collect::<Vec<_>>());
    let url = format!("redis://cp:pw@127.0.0.1:{}/0", replica.port());
    let opened = RedisStore::open(&url, ReplicaId::new("a")).await;
    let store = opened.expect("it is waited for");
    soon("the error names a read-only replica", async || {
        let said = fails_in_time(&store).await.to_string();
        said.contains("read-only replica").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_frozen_server_delays_no_call_and_is_used_again_when_it_thaws() {
    let server = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    comes_back(&store).await;
    server.freeze();
    for _ in 0..5 {
        let error = fails_in_time(&store).await;
        assert_matches!(error, StoreError::Unavailable(_));
    }
    server.thaw();
    comes_back(&store).await;
}

#[tokio::test]
async fn every_call_ends_in_time_while_the_server_is_frozen() {
    let server = RedisServer::start(&[]);
    let settings = Settings {
        timeouts: Timeouts {
            call: Some(CALL_LIMIT),
            ..Timeouts::LONG
        },
        ..Settings::default()
    };
    let url = server.url();
    let store =
        RedisStore::open_as(settings, EventsKept::default(), &url, ReplicaId::new("a")).await;
    let store = store.expect("a Redis");
    comes_back(&store).await;
    server.freeze();
    // The paused clock jumps from timer to timer, so it measures only the timeouts.
    tokio::time::pause();
    let start = Instant::now();
    let commit = store.commit(backend("pay/us"), None, open_until(1), vec![]);
    let (a, b, c, d, e) = tokio::join!(
        commit,
        store.heartbeat(Default::default()),
        store.config(),
        store.append(About::Fleet, vec![]),
        store.events(Default::default()),
    );
    let took = start.elapsed();
    assert!(
        took < CALL_LIMIT + Duration::from_millis(100),
        "took {took:?}"
    );
    assert!(a.is_err() && b.is_err() && c.is_err() && d.is_err() && e.is_err());
    server.thaw();
}

#[tokio::test]
async fn late_answers_now_and_then_do_not_cost_the_connection() {
    let server = RedisServer::start(&[]);
    let store = super::join(&server, "a").await;
    let connections = |server: &RedisServer| {
        let info: String = server.run(&["INFO", "stats"]);
        let line = info
            .lines()
            .find_map(|line| line.strip_prefix("total_connections_received:"));
        line.and_then(|n| n.trim().parse::<u32>().ok())
            .expect("a number")
    };
    comes_back(&store).await;
    let before = connections(&server);
    for _ in 0..2 {
        server.freeze();
        // The paused clock jumps to the long timeout, which no other call in this test reaches.
        tokio::time::pause();
        let late = try_read(&*store, &backend("pay/us")).await;
        tokio::time::resume();
        assert!(late.is_err());
        server.thaw();
        let _: String = server.run(&["PING"]);
        comes_back(&store).await;
    }
    assert_eq!(connections(&server), before + 3, "only this test's own");
}

/// Starts a TCP proxy to `port` that delays bytes by `delay`. Once `stalled` is set, existing
/// connections silently stop carrying data, as when a firewall drops its state, while new
/// connections still work.
async fn proxy(port: u16, stalled: Arc<AtomicBool>, delay: Duration) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let own = listener.local_addr().expect("its address").port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(("127.0.0.1", port)).await;
            let server = server.expect("the server is up");
            let old = !stalled.load(Relaxed);
            tokio::spawn(forward(client, server, old.then(|| stalled.clone()), delay));
        }
    });
    own
}

async fn forward(
    mut client: TcpStream,
    mut server: TcpStream,
    stalled: Option<Arc<AtomicBool>>,
    delay: Duration,
) {
    let mut up = [0; 65_536];
    let mut down = [0; 65_536];
    loop {
        let (to, bytes) = tokio::select! {
            Ok(n @ 1..) = client.read(&mut up) => (&mut server, &up[..n]),
            Ok(n @ 1..) = server.read(&mut down) => (&mut client, &down[..n]),
            else => return,
        };
        if stalled
            .as_ref()
            .is_some_and(|stalled| stalled.load(Relaxed))
        {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(delay).await;
        if to.write_all(bytes).await.is_err() {
            return;
        }
    }
}

#[tokio::test]
async fn a_connection_that_carries_nothing_any_more_is_replaced() {
    let server = RedisServer::start(&[]);
    let stalled = Arc::new(AtomicBool::new(false));
    let port = proxy(server.port(), stalled.clone(), Duration::ZERO).await;
    let url = format!("redis://127.0.0.1:{port}/0");
    let store = RedisStore::open(&url, ReplicaId::new("a")).await;
    let store = store.expect("a Redis");
    comes_back(&store).await;
    stalled.store(true, Relaxed);
    fails_in_time(&store).await;
    fails_in_time(&store).await;
    comes_back(&store).await;
}

#[tokio::test]
async fn the_fleets_events_are_listed_though_that_takes_longer_than_one_call_may() {
    let server = RedisServer::start(&[]);
    let port = proxy(server.port(), Arc::default(), Duration::from_millis(12)).await;
    let url = format!("redis://127.0.0.1:{port}/0");
    let store = RedisStore::open(&url, ReplicaId::new("a")).await;
    let store = store.expect("a Redis");
    comes_back(&store).await;
    let about = About::Backend(backend("pay/us"));
    let direct = super::join(&server, "b").await;
    direct.append(about, vec!["e".into()]).await.unwrap();
    let query = EventQuery {
        limit: 10,
        ..EventQuery::default()
    };
    let page = soon("it lists", async || store.events(query.clone()).await.ok()).await;
    assert_eq!(page.events, ["e"]);
}

#[tokio::test]
async fn a_master_that_was_demoted_is_left() {
    let server = RedisServer::start(&[]);
    let other = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    comes_back(&store).await;
    let port = other.port().to_string();
    let _: String = server.run(&["REPLICAOF", "127.0.0.1", &port]);

    soon("the link looks for the master", async || {
        let said = goes_down(&store).await.to_string();
        said.contains("connect to its master instead").then_some(())
    })
    .await;

    let _: String = server.run(&["REPLICAOF", "NO", "ONE"]);
    comes_back(&store).await;
}

#[tokio::test]
async fn scripts_that_were_flushed_are_sent_again() {
    let server = RedisServer::start(&[]);
    let store = super::join(&server, "a").await;
    let _: String = server.run(&["SCRIPT", "FLUSH"]);
    try_read(&*store, &backend("pay/us"))
        .await
        .expect("NOSCRIPT is no failure");
}

#[tokio::test]
async fn connections_that_were_cut_are_rebuilt_and_hints_go_on() {
    let server = RedisServer::start(&[]);
    let a = super::join(&server, "a").await;
    let b = super::join(&server, "b").await;
    let mut hints = b.hints();
    let _: u32 = server.run(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    wait_for(&mut hints, &Hint::Everything).await;
    comes_back(&a).await;
    comes_back(&b).await;
    let name = backend("pay/us");
    let done = a.commit(name.clone(), None, open_until(1), vec![]).await;
    assert!(done.is_ok(), "{done:?}");
    wait_for(&mut hints, &Hint::Backend(name)).await;
}

#[tokio::test]
async fn a_dropped_store_leaves_no_connection() {
    let server = RedisServer::start(&[]);
    let store = RedisStore::open(&server.url(), ReplicaId::new("a")).await;
    drop(store.expect("a Redis"));
    soon("the connection is closed", async || {
        let info: String = server.run(&["CLIENT", "LIST"]);
        (info.lines().count() == 1).then_some(())
    })
    .await;
}
