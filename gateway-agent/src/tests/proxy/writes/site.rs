//! An agent in front of two regions, and one request of every kind that the regions' rules tell apart.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use http::{HeaderMap, Request, Response, StatusCode, Uri};
use hyper::{body::Incoming, server::conn, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::{TcpListener, TcpStream};

use crate::tests::proxy::{
    http2::{Sent, client, full, grpc},
    rig::{Rig, local, plain_fleet, within},
};

const ROUTES: &str = "upgrades: [websocket]
    routes:
      - {path_prefix: /}
      - {path_prefix: /repeatable, repeatable: true}
      - {path_prefix: /keyed, repeatable: idempotency_key}
      - {path_prefix: /once, repeatable: false}";

const OFFER: &str = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
    sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n";

/// A request, with its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Http(&'static str, &'static str),
    /// A POST with an `Idempotency-Key`.
    Keyed(&'static str),
    WebSocket(&'static str),
    Grpc(&'static str),
}

pub(super) const READS: &[Kind] = &[
    Kind::Http("GET", "/"),
    Kind::Http("HEAD", "/"),
    Kind::Http("OPTIONS", "/"),
    Kind::Http("GET", "/keyed"),
];

/// The writes that their route declares safe to send twice.
pub(super) const REPEATABLE: &[Kind] = &[
    Kind::Http("POST", "/repeatable"),
    Kind::Http("PUT", "/repeatable"),
    Kind::Keyed("/keyed"),
    Kind::Grpc("/repeatable/Call"),
];

pub(super) const WRITES: &[Kind] = &[
    Kind::Http("POST", "/"),
    Kind::Http("PUT", "/"),
    Kind::Http("PATCH", "/"),
    Kind::Http("DELETE", "/"),
    Kind::Http("POST", "/keyed"),
    Kind::Http("GET", "/once"),
    Kind::Keyed("/"),
    Kind::Grpc("/shop.Carts/Get"),
];

pub(super) const WEBSOCKETS: &[Kind] = &[Kind::WebSocket("/"), Kind::WebSocket("/repeatable")];

pub(super) const ALL: &[&[Kind]] = &[READS, REPEATABLE, WRITES, WEBSOCKETS];

/// What the client got.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) is_served: bool,
    /// The status and the headers, in lower case.
    pub(super) head: String,
}

/// An endpoint that gives every request the same status, over HTTP/1.1 or HTTP/2. With status 200,
/// it also accepts WebSockets.
pub(super) struct Endpoint {
    pub(super) address: SocketAddr,
    requests: Arc<AtomicUsize>,
}

impl Endpoint {
    pub(super) async fn start(status: StatusCode) -> Self {
        let listener = TcpListener::bind(local()).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let requests = Arc::<AtomicUsize>::default();
        let count = requests.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, status, count.clone()));
            }
        });
        Self { address, requests }
    }

    pub(super) fn requests(&self) -> usize {
        self.requests.load(SeqCst)
    }
}

async fn serve(stream: TcpStream, status: StatusCode, count: Arc<AtomicUsize>) {
    let service = service_fn(move |request: Request<Incoming>| {
        count.fetch_add(1, SeqCst);
        std::future::ready(Ok::<_, !>(respond(request.headers(), status)))
    });
    let mut start = [0; 3];
    let is_http2 = stream.peek(&mut start).await.is_ok() && start == *b"PRI";
    let io = TokioIo::new(stream);
    // The connection may end in any way when the test drops its agent.
    let _ = if is_http2 {
        let server = conn::http2::Builder::new(TokioExecutor::new());
        server.serve_connection(io, service).await
    } else {
        let server = conn::http1::Builder::new();
        server.serve_connection(io, service).await
    };
}

fn respond(headers: &HeaderMap, status: StatusCode) -> Response<Sent> {
    let response = Response::builder();
    let response = if headers.contains_key("content-type") {
        let code = if status.is_success() { "0" } else { "14" };
        response.header("grpc-status", code)
    } else if headers.contains_key("upgrade") && status.is_success() {
        response
            .status(StatusCode::SWITCHING_PROTOCOLS)
            .header("connection", "upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-accept", "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=")
    } else {
        response.status(status)
    };
    response.body(full("")).expect("a response")
}

/// Starts an agent whose POP prefers region `r` to region `far`. `failover` holds the keys of that
/// section, and `settings` the service's other keys.
pub(super) fn agent(near: &[SocketAddr], far: &Endpoint, failover: &str, settings: &str) -> Rig {
    let settings = format!("{ROUTES}\n    failover: {{{failover}}}\n    {settings}");
    let file = plain_fleet(&[("r", near[0]), ("far", far.address)], &settings);
    let urls = Vec::from_iter(near.iter().map(|address| format!("\"http://{address}\"")));
    Rig::start(&file.replace(&urls[0], &urls.join(", ")))
}

impl Kind {
    pub(super) async fn send(self, rig: &Rig) -> Answer {
        let (method, path, headers) = match self {
            Self::Http(method, path) => (method, path, "content-length: 0\r\n"),
            Self::Keyed(path) => ("POST", path, "idempotency-key: 7\r\ncontent-length: 0\r\n"),
            Self::WebSocket(path) => ("GET", path, OFFER),
            Self::Grpc(path) => return call(rig, path).await,
        };
        let mut client = rig.client().await;
        let request = format!("{method} {path} HTTP/1.1\r\nhost: a\r\n{headers}\r\n");
        client.write(&request).await;
        let head = client.head().await;
        Answer {
            is_served: head.starts_with("http/1.1 200") || head.starts_with("http/1.1 101"),
            head,
        }
    }
}

async fn call(rig: &Rig, path: &str) -> Answer {
    let mut request = grpc(full("message"));
    *request.uri_mut() = Uri::try_from(format!("http://a{path}")).expect("a URI");
    let response = within(client(rig.address).await.send_request(request)).await;
    let response = response.expect("an answer");
    let lines = response.headers().iter().map(|(name, value)| {
        let value = value.to_str().expect("text").to_ascii_lowercase();
        format!("{name}: {value}\r\n")
    });
    Answer {
        is_served: response.headers()["grpc-status"] == "0",
        head: lines.collect(),
    }
}
