//! TLS and HTTP/2 clients, which run in addition to the clients in the shared `traffic` module.

use std::{net::SocketAddr, sync::Arc};

use anyhow::{Context, ensure};
use bytes::Bytes;
use http::{Request, Version};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::{Duration, sleep, timeout},
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{
        ClientConfig,
        client::Resumption,
        pki_types::{CertificateDer, ServerName},
    },
};

use super::files::{Files, NAME};
use crate::traffic::{Kind, PAUSE, Traffic};

const FRESH_TLS: Kind = "fresh over TLS";
const KEPT_TLS: Kind = "kept alive over TLS";
const H2_TLS: Kind = "HTTP/2 over TLS";
const H2C: Kind = "h2c";

/// The number of requests sent on a connection before a new one is opened. Some connections
/// therefore span configuration changes, and others begin between them.
const ON_ONE: usize = 50;

/// The timeout for one connection attempt or response, with a margin for a busy machine.
const PATIENCE: Duration = Duration::from_secs(10);

/// Starts two clients of each kind.
pub(crate) fn start(traffic: &Arc<Traffic>, files: &Files, plain: SocketAddr, tls: SocketAddr) {
    let http1 = Arc::new(files.client(&["http/1.1"]));
    let http2 = Arc::new(files.client(&["h2"]));
    for _ in 0..2 {
        for (kind, on_one) in [(FRESH_TLS, 1), (KEPT_TLS, ON_ONE)] {
            let work = http1_tls(traffic.clone(), kind, tls, http1.clone(), on_one);
            traffic.client(kind, work);
        }
        traffic.client(H2_TLS, http2_tls(traffic.clone(), tls, http2.clone()));
        traffic.client(H2C, h2c(traffic.clone(), plain));
    }
}

/// Returns the certificate that the agent presents to a new client.
pub(crate) async fn shown(
    address: SocketAddr,
    files: &Files,
) -> anyhow::Result<CertificateDer<'static>> {
    let mut config = files.client(&["http/1.1"]);
    config.resumption = Resumption::disabled();
    let stream = handshake(address, &Arc::new(config)).await?;
    let shown = stream.get_ref().1.peer_certificates();
    let first = shown.and_then(<[_]>::first).context("it shows none")?;
    Ok(first.clone())
}

async fn handshake(
    address: SocketAddr,
    config: &Arc<ClientConfig>,
) -> anyhow::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::try_from(NAME).context("a name")?;
    let shaken = TlsConnector::from(config.clone()).connect(name, stream);
    Ok(timeout(PATIENCE, shaken).await??)
}

async fn http1_tls(
    traffic: Arc<Traffic>,
    kind: Kind,
    address: SocketAddr,
    config: Arc<ClientConfig>,
    on_one: usize,
) {
    while !traffic.is_stopped() {
        let outcome = match handshake(address, &config).await {
            Ok(stream) => over_http1(&traffic, kind, stream, on_one).await,
            Err(error) => Err(error),
        };
        outcome.unwrap_or_else(|error| traffic.note(kind, Err(error)));
    }
}

async fn http2_tls(traffic: Arc<Traffic>, address: SocketAddr, config: Arc<ClientConfig>) {
    while !traffic.is_stopped() {
        let outcome = match handshake(address, &config).await {
            Ok(stream) => over_http2(&traffic, H2_TLS, stream).await,
            Err(error) => Err(error),
        };
        outcome.unwrap_or_else(|error| traffic.note(H2_TLS, Err(error)));
    }
}

async fn h2c(traffic: Arc<Traffic>, address: SocketAddr) {
    while !traffic.is_stopped() {
        let outcome = match TcpStream::connect(address).await {
            Ok(stream) => over_http2(&traffic, H2C, stream).await,
            Err(error) => Err(error.into()),
        };
        outcome.unwrap_or_else(|error| traffic.note(H2C, Err(error)));
    }
}

async fn over_http1(
    traffic: &Traffic,
    kind: Kind,
    stream: TlsStream<TcpStream>,
    requests: usize,
) -> anyhow::Result<()> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    for left in (0..requests).rev() {
        let request = Request::get("/pay/").header("host", NAME);
        let answer = sender.send_request(request.body(Empty::<Bytes>::new())?);
        read(timeout(PATIENCE, answer).await??, Version::HTTP_11).await?;
        traffic.note(kind, Ok(()));
        sleep(PAUSE).await;
        if left > 0 {
            timeout(PATIENCE, sender.ready()).await??;
        }
    }
    Ok(())
}

async fn over_http2(
    traffic: &Traffic,
    kind: Kind,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> anyhow::Result<()> {
    let shaken = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let (mut sender, connection) = shaken;
    tokio::spawn(connection);
    for _ in 0..ON_ONE {
        let request = Request::get(format!("http://{NAME}/pay/"));
        let answer = sender.send_request(request.body(Empty::<Bytes>::new())?);
        read(timeout(PATIENCE, answer).await??, Version::HTTP_2).await?;
        traffic.note(kind, Ok(()));
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn read(
    answer: http::Response<hyper::body::Incoming>,
    version: Version,
) -> anyhow::Result<()> {
    let (head, body) = answer.into_parts();
    let body = timeout(PATIENCE, body.collect()).await??.to_bytes();
    ensure!(
        head.status == 200 && head.version == version,
        "{head:?} {body:?}"
    );
    Ok(())
}
