//! Tests the limit on connections to all backends together. A core that reaches the limit reclaims
//! unused connections.

use fleet_config::UpstreamLimits;
use http::Response;

use super::{
    OK, http2,
    rig::{Rig, Scripted, Wire, within},
};

/// Returns a fleet file with services `a` and `b`, routed by path, whose backends are in regions
/// `a` and `b`.
fn two(a: std::net::SocketAddr, b: std::net::SocketAddr, settings: &str) -> String {
    let service = |name: &str, address| {
        format!(
            "  {name}:\n    routes: [{{path_prefix: /{name}}}]\n    \
             backends: {{{name}: {{endpoints: [\"http://{address}\"]}}}}\n{settings}"
        )
    };
    format!(
        "pops: {{p: {{region_order: [a, b]}}}}\nservices:\n{}{}",
        service("a", a),
        service("b", b)
    )
}

/// Starts an agent that allows `max_connections` connections to backends.
fn rig(max_connections: u32) -> Rig {
    Rig::with_upstream(UpstreamLimits {
        max_connections,
        ..UpstreamLimits::default()
    })
}

/// Sends a request for `path`, and returns the client's connection.
async fn ask(rig: &Rig, path: &str) -> Wire {
    let mut client = rig.client().await;
    let request = format!("GET {path} HTTP/1.1\r\nhost: h\r\n\r\n");
    client.write(&request).await;
    client
}

/// Accepts a connection at `backend`, reads the request headers, and returns the connection.
async fn asked(backend: &Scripted) -> Wire {
    let mut upstream = backend.accept().await;
    upstream.head().await;
    upstream
}

/// Repeats a request until it reaches `backend`. Retries are needed because a connection slot is
/// freed asynchronously.
async fn ask_until_room(rig: &Rig, path: &str, backend: &Scripted) {
    let (mut client, mut upstream) = within(async {
        loop {
            let mut client = ask(rig, path).await;
            tokio::select! {
                upstream = asked(backend) => return (client, upstream),
                head = client.head() => assert!(head.contains("reason=limit"), "{head}"),
            }
        }
    })
    .await;
    upstream.write(OK).await;
    client.until("ok").await;
}

#[tokio::test]
async fn one_that_idles_makes_room_for_another_backend() {
    let a = Scripted::start().await;
    let b = Scripted::start().await;
    let rig = rig(2);
    rig.configure(&two(a.address, b.address, ""));
    let mut clients = Vec::new();
    let mut idle = Vec::new();
    for _ in 0..2 {
        clients.push(ask(&rig, "/a").await);
        idle.push(asked(&a).await);
    }
    let refused = ask(&rig, "/b").await.head().await;
    assert!(refused.starts_with("http/1.1 503"), "{refused}");
    assert!(refused.contains("reason=limit; backend=b/b"), "{refused}");
    idle[0].write(OK).await;
    clients[0].until("ok").await;
    ask_until_room(&rig, "/b", &b).await;
    assert_eq!(idle[0].rest().await, "", "it made room");
    idle[1].write(OK).await;
    clients[1].until("ok").await;
}

#[tokio::test]
async fn one_of_http_2_that_idles_makes_room_for_another_backend() {
    let address = http2::backend(async |_| Response::new(http2::full("ok"))).await;
    let other = http2::backend(async |_| Response::new(http2::full("no"))).await;
    let rig = rig(1);
    rig.configure(&two(address, other, "    protocol: http2\n"));
    for (path, expected) in [("/a", "ok"), ("/b", "no"), ("/a", "ok")] {
        // Retry, because the other backend's idle connection is closed asynchronously.
        within(async {
            loop {
                let request =
                    format!("GET {path} HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n");
                let answer = rig.ask(&request).await;
                if answer.ends_with(expected) {
                    return;
                }
                assert!(answer.contains("reason=limit"), "{answer}");
            }
        })
        .await;
    }
}

#[tokio::test]
async fn a_backend_that_hangs_leaves_room_for_others() {
    let hangs = Scripted::start().await;
    let lives = Scripted::start().await;
    let rig = rig(10);
    rig.configure(&two(hangs.address, lives.address, ""));
    let mut held = Vec::new();
    for _ in 0..8 {
        held.push((ask(&rig, "/a").await, asked(&hangs).await));
    }
    let refused = ask(&rig, "/a").await.head().await;
    assert!(refused.contains("reason=limit; backend=a/a"), "{refused}");
    let mut others = Vec::new();
    for _ in 0..2 {
        others.push((ask(&rig, "/b").await, asked(&lives).await));
    }
    for (client, upstream) in &mut others {
        upstream.write(OK).await;
        client.until("ok").await;
    }
}

#[tokio::test]
async fn a_client_that_takes_nothing_of_a_long_response_makes_room_for_another_backend() {
    let a = Scripted::start().await;
    let b = Scripted::start().await;
    let rig = rig(1);
    rig.configure(&two(a.address, b.address, ""));
    let mut slow = ask(&rig, "/a").await;
    let mut upstream = asked(&a).await;
    let long = "HTTP/1.1 200 OK\r\ncontent-length: 1000000000\r\n\r\n";
    upstream.write(long).await;
    slow.until("1000000000").await;
    upstream.write_until_stuck().await;
    ask_until_room(&rig, "/b", &b).await;
    upstream.write_until_closed("more").await;
}

#[tokio::test]
async fn a_connection_that_switched_protocols_keeps_its_place() {
    let a = Scripted::start().await;
    let b = Scripted::start().await;
    let rig = rig(1);
    rig.configure(&two(a.address, b.address, "    upgrades: [echo]\n"));
    let mut client = rig.client().await;
    let request = "GET /a HTTP/1.1\r\nhost: h\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n";
    client.write(request).await;
    let mut upstream = asked(&a).await;
    let switched = "HTTP/1.1 101 Ok\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\nhi";
    upstream.write(switched).await;
    client.until("hi").await;
    let refused = ask(&rig, "/b").await.head().await;
    assert!(refused.contains("reason=limit"), "{refused}");
    client.close_after(&mut upstream).await;
    ask_until_room(&rig, "/b", &b).await;
}
