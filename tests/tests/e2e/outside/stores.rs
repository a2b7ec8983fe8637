//! Tests Redis as managed services provide it.

use std::time::Duration;

use e2e::{Cable, RedisCluster, RedisServer};
use test_support::{free_port, until};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::{Instant, sleep, sleep_until},
};

use super::{
    issuer::{EARLIER, Issuer, LATER},
    site::{Site, refuses},
};

const START: &str = "control-plane --listen 127.0.0.1:0 --http 127.0.0.1:0";
const WRITE: &str = "override s/r --mode FORCED_OPEN --for 1m --reason x --break-glass";

#[tokio::test]
async fn the_stores_certificates_follow_their_files_but_not_to_an_expired_one() {
    let site = Site::new();
    let issuer = Issuer::new();
    let port = free_port();
    issuer.issue(&site, "r", "redis", LATER);
    issuer.issue(&site, "c", "client", LATER);
    let tls = "--tls-cert-file r/tls.crt --tls-key-file r/tls.key --tls-ca-cert-file r/ca.crt";
    let start = format!("redis-server --bind 127.0.0.1 --port 0 --tls-port {port} {tls}");
    let redis = site.serve(&start, port).await;
    let files = "--store-ca c/ca.crt --store-cert c/tls.crt --store-key c/tls.key";
    let mut plane = site
        .control_plane(&format!("--store rediss://127.0.0.1:{port} {files}"))
        .await;
    let end = "control_certificate_file_expires_seconds{file=\"c/tls.crt\"}";
    issuer.issue(&site, "c", "client", LATER + 1);
    until("the renewal is in use", || {
        site.metric(&plane, end) == Some(LATER + 1)
    })
    .await;
    issuer.issue(&site, "c", "client", EARLIER);
    plane.process.line("c/tls.crt expired").await.unwrap();
    assert_eq!(site.metric(&plane, end), Some(LATER + 1));

    drop(redis);
    let issuer = Issuer::new();
    issuer.issue(&site, "r", "redis", LATER);
    issuer.issue(&site, "c", "client", LATER);
    let _redis = site.serve(&start, port).await;
    until("it has its store", || {
        site.rampctl("http", plane.port, WRITE).is_ok()
    })
    .await;
}

#[tokio::test]
async fn sentinels_have_their_own_user_with_the_rights_that_the_docs_name() {
    let site = Site::new();
    let redis = RedisServer::start(&[]);
    let port = free_port();
    let users = "user default off\nuser u on >pw &+switch-master +sentinel|master +subscribe";
    let master = format!("sentinel monitor m 127.0.0.1 {} 1", redis.port());
    site.write(
        "s.conf",
        format!("port {port}\nbind 127.0.0.1\n{master}\n{users}\n"),
    );
    let _sentinel = site.serve("redis-server s.conf --sentinel", port).await;
    let store = format!("--store redis+sentinel://127.0.0.1:{port}/m --store-connect-timeout 5s");
    refuses(
        site.run(&format!("{START} {store}")),
        "set --store-sentinel-password",
    );
    let plane = site
        .control_plane(&format!(
            "{store} --store-sentinel-user u --store-sentinel-password pw"
        ))
        .await;
    until("it has its store", || {
        site.rampctl("http", plane.port, WRITE).is_ok()
    })
    .await;
}

#[tokio::test]
async fn a_missing_command_and_a_cluster_that_evicts_are_named() {
    let site = Site::new();
    let redis = RedisServer::start(&["--rename-command", "PSUBSCRIBE", ""]);
    let mut plane = site.spawn(&format!("{START} --store {}", redis.url()));
    assert!(
        plane
            .line("lacks a required command")
            .await
            .unwrap()
            .contains("PSUBSCRIBE")
    );
    let cluster = RedisCluster::start().await;
    let () = cluster
        .first()
        .run(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    let mut plane = site.spawn(&format!("{START} --store {}", cluster.url()));
    plane.line("may evict").await.unwrap();
}

/// Relays one connection with a round-trip time of 250 ms. The first two round trips are spent
/// waiting, to simulate the TCP and TLS handshakes.
async fn relay_slowly(client: TcpStream, to: u16) {
    const ROUND_TRIP: Duration = Duration::from_millis(250);
    sleep(2 * ROUND_TRIP).await;
    let server = TcpStream::connect(("127.0.0.1", to)).await.expect("Redis");
    let (mut calls, mut to_client) = client.into_split();
    let (mut answers, mut to_server) = server.into_split();
    let (sender, mut under_way) = mpsc::unbounded_channel();
    tokio::spawn(async move { tokio::io::copy(&mut answers, &mut to_client).await });
    tokio::spawn(async move {
        let mut bytes = vec![0; 1 << 16];
        while let Ok(read @ 1..) = calls.read(&mut bytes).await {
            let _ = sender.send((Instant::now() + ROUND_TRIP, bytes[..read].to_vec()));
        }
    });
    while let Some((at, bytes)) = under_way.recv().await {
        sleep_until(at).await;
        let _ = to_server.write_all(&bytes).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_250_ms_away_works_without_settings() {
    let site = Site::new();
    let redis = RedisServer::start(&[]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let far = listener.local_addr().unwrap();
    let port = redis.port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay_slowly(client, port));
        }
    });
    let plane = site.control_plane(&format!("--store redis://{far}")).await;
    // A stall on top of the round trips can make one write time out.
    until("a write succeeds", || {
        site.rampctl("http", plane.port, WRITE)
            .is_ok_and(|text| text.contains("FORCED_OPEN"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_leaves_a_replica_without_a_store_for_one_that_has_it() {
    let site = Site::new();
    let redis = RedisServer::start(&[]);
    let cable = Cable::to(([127, 0, 0, 1], redis.port()).into())
        .await
        .unwrap();
    let cut = site
        .control_plane(&format!("--store {}", cable.url().replace("http", "redis")))
        .await;
    let well = site
        .control_plane(&format!("--store {}", redis.url()))
        .await;
    let both = [&cut, &well]
        .map(|plane| format!("http://127.0.0.1:{}", plane.port))
        .join(",");
    let _agent = site.agent(&format!("--pop p --control-plane {both}")).await;
    assert_eq!(site.metric(&cut, "control_agents "), Some(1));
    cable.cut();
    until("it has moved", || {
        site.metric(&well, "control_agents ") == Some(1)
    })
    .await;
}
