use std::assert_matches;
use std::{future::poll_fn, sync::Arc};

use agent_core::fleet::control::Control;
use http_body_util::{BodyExt, Empty};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite},
    net::{TcpListener, TcpStream},
    task::{consume_budget, yield_now},
};
use tokio_rustls::TlsConnector;

use super::*;
use crate::{
    config::host::{Host, HostFile, Listener},
    core::Edge,
    limits::{BODY_IDLE, HEADER_READ_TIMEOUT, KEEP_ALIVE_IDLE},
    serve::connection_limit::ConnectionLimit,
    tests::{control::identity, pki::Authority},
};

/// Connects to an agent without any configuration, so that the agent itself generates every
/// response.
async fn connected() -> (TcpStream, Rc<Drain>, impl Future<Output = ()>) {
    connected_to(Arc::default()).await
}

/// Connects to the first listener of `host`. Returns the client's socket, the drain signal and the
/// future that serves the connection.
async fn connected_to(host: Arc<Host>) -> (TcpStream, Rc<Drain>, impl Future<Output = ()>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let client = TcpStream::connect(address).await.expect("it listens");
    let (stream, peer) = listener.accept().await.expect("a connection");
    let gate = Control::new(identity(), 1).gates().remove(0);
    let core = Core::new(gate, 1, Edge::default());
    let arrived = Arrived {
        stream,
        peer: peer.ip(),
        listener: 0,
        host,
        client_slots: ConnectionLimit::default(),
        seat: None,
    };
    (client, core.drain.clone(), serve(core, arrived))
}

#[tokio::test(start_paused = true)]
async fn a_header_that_does_not_end_in_time_is_answered_with_a_408() {
    let (mut client, _, served) = connected().await;
    client.write_all(b"GET / HT").await.expect("it is open");
    let started = Instant::now();
    served.await;
    assert_eq!(started.elapsed().as_secs(), HEADER_READ_TIMEOUT.as_secs());
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.expect("an end");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a header");
    assert!(
        head.starts_with("HTTP/1.1 408 Request Timeout\r\n"),
        "{head}"
    );
    assert!(
        head.contains("x-rampmeter: reason=header_timeout"),
        "{head}"
    );
    let length = format!("content-length: {}", body.len());
    assert!(head.contains(&length), "{head}");
    let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
    assert_eq!(body["status"], 408);
}

#[test]
fn a_body_that_panics_is_a_broken_body_and_nothing_more() {
    let bug = || -> Poll<Option<Result<(), Broken>>> { panic!("a bug") };
    let polled = contained(bug);
    assert_matches!(polled, Poll::Ready(Some(Err(Broken::Panicked))));
}

#[tokio::test(start_paused = true)]
async fn a_connection_on_which_nothing_comes_is_closed_without_a_word() {
    let (mut client, _, served) = connected().await;
    served.await;
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.expect("an end");
    assert_eq!(answer, "");
}

#[tokio::test(start_paused = true)]
async fn a_header_of_the_proxy_protocol_must_come_in_time() {
    let proxied = Listener {
        proxy_protocol: true,
        ..Listener::default()
    };
    let signature = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0";
    closes_when_late(proxied, &[b"", b"\r\n\r\n", signature]).await;
}

#[tokio::test(start_paused = true)]
async fn a_handshake_must_end_in_time() {
    let tls = Listener {
        tls: Some(tls_of(&Authority::new())),
        ..Listener::default()
    };
    // The client sends either nothing or only the start of a TLS record.
    closes_when_late(tls, &[b"", b"\x16\x03\x01\x02\0\x01"]).await;
}

fn tls_of(authority: &Authority) -> crate::serve::tls::ServerTls {
    authority.sign("a", &["a.example"]);
    let path = authority.path("host.yaml");
    authority.write("host.yaml", &authority.host(&["a"], ""));
    let file = HostFile::open(Some(path)).expect("a good host file");
    file.host().load().listener(0).tls.expect("it has TLS")
}

async fn closes_when_late(listener: Listener, firsts: &[&[u8]]) {
    for first in firsts {
        let host = Host {
            listeners: vec![listener.clone()],
            ..Host::default()
        };
        let (mut client, _, served) = connected_to(Arc::new(host)).await;
        client.write_all(first).await.expect("it is open");
        let started = Instant::now();
        served.await;
        assert_eq!(started.elapsed().as_secs(), HEADER_READ_TIMEOUT.as_secs());
        // A reset also counts as a close. It happens because the agent left input unread.
        let mut answer = Vec::new();
        let _ = client.read_to_end(&mut answer).await;
        assert_eq!(answer, b"");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_whose_client_takes_nothing_is_reset_alone() {
    let tasks = tokio::task::LocalSet::new();
    tasks
        .run_until(async {
            let (client, _, served) = connected().await;
            let served = tokio::task::spawn_local(served);
            let (mut sender, connection) =
                hyper::client::conn::http2::Builder::new(crate::serve::executor::LocalExecutor)
                    .initial_stream_window_size(0)
                    .handshake(TokioIo::new(client))
                    .await
                    .expect("HTTP/2");
            tokio::task::spawn_local(connection);
            let request = http::Request::get("http://a/").body(Empty::<Bytes>::new());
            let response = sender.send_request(request.expect("a request")).await;
            let body = response.expect("an answer").into_body();
            let started = Instant::now();
            let ended = timeout(2 * KEEP_ALIVE_IDLE, body.collect()).await;
            ended.expect("it ends").expect_err("it is reset");
            let waited = started.elapsed();
            assert!((BODY_IDLE..KEEP_ALIVE_IDLE).contains(&waited), "{waited:?}");
            assert!(!served.is_finished(), "the connection lives");
        })
        .await;
}

/// Advances the clock instantly. The clock is paused only briefly, because a paused clock would
/// jump ahead whenever bytes are in transit.
async fn pass(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

/// Sends a request with a pause in the middle of its headers, and returns the response.
async fn ask(client: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> String {
    client.write_all(b"GET / HT").await.expect("it is open");
    client.flush().await.expect("it is open");
    yield_now().await;
    pass(HEADER_READ_TIMEOUT / 2).await;
    let rest = b"TP/1.1\r\nhost: a\r\n\r\n";
    client.write_all(rest).await.expect("it is open");
    client.flush().await.expect("it is open");
    let mut answer = String::new();
    while !answer.ends_with("}\n") {
        answer.push(client.read_u8().await.expect("an answer").into());
    }
    answer
}

/// Sends occasional requests over a period longer than the keep-alive timeout.
async fn ask_now_and_then(mut client: impl AsyncRead + AsyncWrite + Unpin) {
    for _ in 0..3 {
        let answer = ask(&mut client).await;
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        pass(KEEP_ALIVE_IDLE - Duration::from_secs(1)).await;
    }
    pass(Duration::from_secs(1)).await;
    assert_eq!(client.read(&mut [0]).await.expect("an end"), 0);
}

#[tokio::test]
async fn a_connection_that_rests_goes_on_until_it_idles_for_too_long() {
    let (client, _, served) = connected().await;
    tokio::join!(served, ask_now_and_then(client));
}

#[tokio::test]
async fn so_does_one_with_tls() {
    let authority = Authority::new();
    let listener = Listener {
        tls: Some(tls_of(&authority)),
        ..Listener::default()
    };
    let host = Host {
        listeners: vec![listener],
        ..Host::default()
    };
    let (client, _, served) = connected_to(Arc::new(host)).await;
    let asked = async {
        let connector = TlsConnector::from(Arc::new(authority.client(None)));
        let name = "a.example".try_into().expect("a name");
        let client = connector.connect(name, client).await;
        ask_now_and_then(client.expect("a handshake")).await;
    };
    tokio::join!(served, asked);
}

#[tokio::test]
async fn one_that_rests_as_a_drain_begins_has_its_last_request() {
    let (mut client, drain, served) = connected().await;
    let asked = async {
        ask(&mut client).await;
        pass(KEEP_ALIVE_IDLE / 2).await;
        yield_now().await;
        drain.begin();
        let answer = ask(&mut client).await;
        assert!(answer.contains("\r\nconnection: close\r\n"), "{answer}");
        assert_eq!(client.read(&mut [0]).await.expect("an end"), 0);
    };
    tokio::join!(served, asked);
}

#[tokio::test]
async fn empty_lines_after_a_body_begin_no_header() {
    let (mut client, _, served) = connected().await;
    let asked = async {
        let post = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\nok\r\n";
        client.write_all(post).await.expect("it is open");
        while client.read_u8().await.expect("an answer") != b'}' {}
        assert_eq!(client.read_u8().await.expect("its end"), b'\n');
        pass(HEADER_READ_TIMEOUT + Duration::from_secs(1)).await;
        let answer = ask(&mut client).await;
        assert!(answer.starts_with("HTTP/1.1 503 "), "{answer}");
        drop(client);
    };
    tokio::join!(served, asked);
}

#[tokio::test]
async fn a_small_body_has_its_time_from_its_header_on() {
    let (mut client, _, served) = connected().await;
    let asked = async {
        ask(&mut client).await;
        pass(BODY_IDLE + Duration::from_secs(1)).await;
        let post = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n\r\n";
        client.write_all(post).await.expect("it is open");
        pass(BODY_IDLE / 2).await;
        for _ in 0..10 {
            yield_now().await;
        }
        client.write_all(b"ok").await.expect("it is open");
        let mut answer = [0; 12];
        client.read_exact(&mut answer).await.expect("an answer");
        assert_eq!(&answer, b"HTTP/1.1 503");
        drop(client);
    };
    tokio::join!(served, asked);
}

#[tokio::test(start_paused = true)]
async fn a_silent_client_has_no_more_time_after_turns_that_used_up_the_task_s_share() {
    // Use up most of tokio's cooperative budget of 128 per poll. Reading takes part of the rest.
    for used in 120..=128 {
        let (mut client, _, served) = connected().await;
        let hello = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        client.write_all(hello).await.expect("it is open");
        let started = Instant::now();
        let mut served = pin!(served);
        let mut turns = 0;
        let served = poll_fn(|cx| {
            turns += 1;
            for _ in (0..used).take_while(|_| turns <= 2) {
                let _ = pin!(consume_budget()).poll(cx);
            }
            served.as_mut().poll(cx)
        });
        let closed = timeout(10 * KEEP_ALIVE_IDLE, served).await;
        assert!(closed.is_ok(), "{used}: it is never looked at");
        assert!(started.elapsed() <= KEEP_ALIVE_IDLE + 2 * GOODBYE, "{used}");
    }
}
