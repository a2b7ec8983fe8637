//! Tests when the agent closes the WebSockets of a server that ignores pings.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
};

use e2e::{Fleet, FleetFile};
use serde_json::json;
use test_support::{until, within};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

#[derive(Default)]
struct Server {
    is_unhealthy: AtomicBool,
    failed_checks: AtomicUsize,
    has_socket: AtomicBool,
    was_pinged: AtomicBool,
}

/// Reads a request's or response's head.
async fn head(stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        stream.read_line(&mut head).await.ok().filter(|n| *n > 0)?;
    }
    Some(head)
}

async fn serve(server: Arc<Server>, stream: TcpStream) -> Option<()> {
    let mut stream = BufReader::new(stream);
    while head(&mut stream).await?.starts_with("GET /health") {
        let is_unhealthy = server.is_unhealthy.load(SeqCst);
        server.failed_checks.fetch_add(is_unhealthy.into(), SeqCst);
        let status = if is_unhealthy { 503 } else { 200 };
        let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
        stream.write_all(response.as_bytes()).await.ok()?;
    }
    server.has_socket.store(true, SeqCst);
    let switched = "HTTP/1.1 101 X\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                    sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
    stream.write_all(switched.as_bytes()).await.ok()?;
    while stream.read_u8().await.is_ok() {
        server.was_pinged.store(true, SeqCst);
    }
    Some(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_websocket_is_closed_only_if_a_healthy_endpoint_can_take_its_client() {
    let (mut servers, mut endpoints) = (Vec::new(), Vec::new());
    for _ in 0..2 {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        endpoints.push(("r", listener.local_addr().expect("an address")));
        let server = Arc::<Server>::default();
        servers.push(server.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(server.clone(), stream));
            }
        });
    }
    let urls = Vec::from_iter(endpoints.iter().map(|(_, at)| format!("http://{at}")));
    let check = json!({"path": "/health", "interval": "200ms", "timeout": "200ms"});
    let file = FleetFile::new(1, &["r"])
        .service("chat", &endpoints[..1])
        .of_service("chat", "backends", json!({"r": {"endpoints": urls}}))
        .of_service("chat", "upgrades", json!(["websocket"]))
        .of_service("chat", "health_check", check);
    let fleet = Fleet::start_with(&file, 1, 1, "memory").await;
    let fleet = fleet.expect("a fleet");
    let client = TcpStream::connect(fleet.agents[0].address).await;
    let mut client = BufReader::new(client.expect("connected"));
    let offer = "GET /chat HTTP/1.1\r\nhost: chat\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                 sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    client.write_all(offer.as_bytes()).await.expect("sent");
    let switched = head(&mut client).await.expect("a response");
    assert!(switched.starts_with("HTTP/1.1 101"), "{switched}");

    servers.sort_by_key(|server| server.has_socket.load(SeqCst));
    let (other, used) = (&servers[0], &servers[1]);
    for (server, checks) in [(other, 10), (used, 20)] {
        server.is_unhealthy.store(true, SeqCst);
        until("it fails its checks", || {
            server.failed_checks.load(SeqCst) > checks
        })
        .await;
    }
    assert!(!used.was_pinged.load(SeqCst));

    other.is_unhealthy.store(false, SeqCst);
    let mut rest = Vec::new();
    let closed = within("the socket is closed", client.read_to_end(&mut rest)).await;
    assert!(closed.is_ok() && used.was_pinged.load(SeqCst));
}
