//! Tests against an address at which each connection leads to another server.

use std::{
    future::ready,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use agent_core::{
    addresses::Doubt,
    admit::{
        backend::{Backend, BackendIndex},
        counts::dirty_set::Mark,
    },
    clock,
};
use bytes::Bytes;
use fleet_config::{Ejection, Endpoint, Scheme};
use fleet_rules::ids::BackendName;
use http::{Request, Response};
use http_body_util::Empty;
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{net::TcpListener, task::LocalSet, time::sleep};

use super::*;
use crate::{
    attached::Dialing,
    backend::{
        connection::Connection,
        connections::Connections,
        endpoints::Share,
        http2_state::STILL_THERE,
        pool::Protocol,
        upload::{Progress, Upload},
    },
    config::host::SharedHost,
};

const PATIENCE: Duration = Duration::from_secs(30);

/// Returns a pool for an address with so many `servers`, and a stream to the first of them. The
/// address closes further connections at once.
async fn balanced(servers: u32) -> (Rc<Pool>, Connection) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let endpoint = Endpoint {
        scheme: Scheme::Http,
        host: "127.0.0.1".to_owned(),
        port: listener.local_addr().expect("an address").port(),
    };
    tokio::spawn(async move {
        for server in 0..servers {
            let (stream, _) = listener.accept().await.expect("a connection");
            let service = service_fn(move |_| {
                let mut response = Response::new(Empty::<Bytes>::new());
                response.headers_mut().insert("server", server.into());
                ready(Ok::<_, !>(response))
            });
            let http2 = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(http2.serve_connection(TokioIo::new(stream), service));
        }
        while listener.accept().await.is_ok() {}
    });
    let name = BackendName::parse("pay/r").expect("a name");
    let shared = Backend::new(name, BackendIndex(0), 1, Arc::default(), Mark::default()).shared;
    (shared.addresses).configure(&[endpoint], Ejection::default(), false);
    Dialing::of(&shared).max_connections.store(100, Relaxed);
    let connections = Connections::new(Share { core: 0, cores: 1 }, SharedHost::default(), None);
    let target = shared.addresses.targets()[0].clone();
    let pool = Pool::new(target, shared, (connections, Rc::default()));
    let first = pool.connect(Protocol::Http2, PATIENCE).await;
    let first = first.expect("a connection");
    until(|| pool.multiplexed.borrow()[0].has_room()).await;
    (pool, first)
}

fn take(pool: &Rc<Pool>, later: Duration) -> Connection {
    let stream = pool.take(Protocol::Http2, Instant::now() + later, None);
    stream.expect("an open connection")
}

/// Sends a request, and returns the number of the server that responds.
async fn server_of(stream: &mut Connection) -> String {
    let request = Request::get("http://a/").body(Upload::none(Rc::new(Progress::new(true))));
    let Ok(response) = stream.send(request.expect("a request")).await else {
        panic!("no response");
    };
    stream.answered();
    let server = response.headers()["server"].to_str();
    server.expect("a number").to_owned()
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(Duration::from_millis(1)).await;
    }
}

async fn run(test: impl Future<Output = ()>) {
    let ended = LocalSet::new().run_until(timeout(PATIENCE, test)).await;
    ended.expect("the test ends in time");
}

#[tokio::test]
async fn the_requests_of_an_overloaded_backend_reach_further_servers() {
    run(Box::pin(async {
        let (pool, _busy) = balanced(3).await;
        drop(take(&pool, Duration::ZERO));
        assert_eq!(pool.open.get(), 1, "the backend is not overloaded");
        pool.shared.set_learned_limit(Some(4));
        let mut streams = Vec::new();
        for (expected, connections) in [("0", 2), ("1", 2), ("1", 3), ("2", 3)] {
            let mut stream = take(&pool, Duration::ZERO);
            assert_eq!(server_of(&mut stream).await, expected);
            streams.push(stream);
            until(|| pool.multiplexed.borrow().len() == connections).await;
        }
    }))
    .await;
}

#[tokio::test]
async fn an_old_connection_is_replaced_and_closes_after_its_last_stream() {
    run(Box::pin(async {
        let (pool, mut long) = balanced(2).await;
        assert_eq!(server_of(&mut take(&pool, MAX_AGE)).await, "0");
        until(|| pool.renews_from.get().is_none()).await;
        assert_eq!(server_of(&mut take(&pool, Duration::ZERO)).await, "1");
        assert_eq!(server_of(&mut long).await, "0");
        drop(long);
        until(|| pool.open.get() == 1).await;
    }))
    .await;
}

#[tokio::test]
async fn a_replacement_keeps_a_deleted_name_only_if_the_old_server_is_still_there() {
    for (responds_before, responds_after) in [(true, false), (false, true), (false, false)] {
        run(Box::pin(async {
            let (pool, mut long) = balanced(2).await;
            assert_eq!(server_of(&mut take(&pool, Duration::ZERO)).await, "0");
            // DNS confirms the address ten minutes after a time between the two connections.
            let (addresses, name) = (&pool.shared.addresses, pool.endpoint());
            let confirmed = clock::instant() + Duration::from_mins(10);
            addresses.confirm(name, Vec::from_iter(pool.target.address), confirmed);
            let last_data = if responds_before {
                Instant::now() + PATIENCE
            } else {
                Instant::now() - STILL_THERE
            };
            let old = pool.multiplexed.borrow()[0].clone();
            old.received().at(last_data);
            drop((old, take(&pool, MAX_AGE)));
            until(|| pool.renews_from.get().is_none()).await;
            if responds_after {
                assert_eq!(server_of(&mut long).await, "0");
            }
            drop(long);
            until(|| pool.open.get() == 1).await;
            let dropped = addresses.doubt(name, Doubt::Deleted, confirmed);
            assert_eq!(dropped.is_empty(), responds_before || responds_after);
        }))
        .await;
    }
}

#[tokio::test]
async fn an_old_connection_stays_if_its_replacement_reaches_no_server() {
    run(Box::pin(async {
        let (pool, _long) = balanced(1).await;
        drop(take(&pool, MAX_AGE));
        assert_eq!(pool.open.get(), 2);
        until(|| pool.open.get() == 1).await;
        let mut next = take(&pool, MAX_AGE);
        assert_eq!(pool.open.get(), 1, "the next attempt waits");
        assert_eq!(server_of(&mut next).await, "0");
    }))
    .await;
}

#[test]
fn connections_are_added_under_overload_and_replaced_by_age_within_bounds() {
    let (add, replace) = (Some(Purpose::Add), Some(Purpose::Replace));
    for (is_overloaded, seconds, streams, in_use, closing, expected) in [
        (false, 299, 50, 1, 0, None),
        (false, 300, 0, 1, 0, replace),
        (false, 300, 0, 1, 16, None),
        (true, 9, 0, 1, 0, None),
        (true, 10, 0, 1, 0, replace),
        (true, 0, 1, 15, 16, add),
        (true, 9, 1, 16, 0, None),
        (true, 10, 1, 16, 0, replace),
    ] {
        let situation = Situation {
            age: Duration::from_secs(seconds),
            streams,
            in_use,
            closing,
            is_slow: false,
            is_overloaded,
        };
        assert_eq!(situation.calls_for(), expected, "{seconds} s, {in_use}");
    }
}

#[test]
fn a_slowdown_adds_connections_but_does_not_age_them() {
    let with = |streams| Situation {
        age: OVERLOADED_AGE,
        streams,
        in_use: 1,
        closing: 0,
        is_slow: true,
        is_overloaded: false,
    };
    assert_eq!(with(0).calls_for(), None);
    assert_eq!(with(1).calls_for(), Some(Purpose::Add));
}
