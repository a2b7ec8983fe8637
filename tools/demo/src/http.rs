//! A minimal HTTP client that sends one request per connection, for tests that inspect a single
//! response.

use std::{net::SocketAddr, time::Duration};

use anyhow::Context;
use bytes::Bytes;
use http::{HeaderMap, Request, header};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::timeout};

/// The request timeout, which is longer than a healthy process ever needs to respond.
const PATIENCE: Duration = Duration::from_secs(10);

/// A complete HTTP response.
#[derive(Debug)]
pub struct Reply {
    /// The HTTP status code.
    pub status: u16,
    /// The response headers.
    pub headers: HeaderMap,
    /// The response body, with any invalid UTF-8 replaced.
    pub body: String,
}

impl Reply {
    /// Returns the value of a response header, or an empty string if the header is missing.
    pub fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    }

    /// Parses the response body as JSON.
    ///
    /// # Errors
    ///
    /// Fails if the body is not valid JSON.
    pub fn json(&self) -> anyhow::Result<serde_json::Value> {
        serde_json::from_str(&self.body)
            .with_context(|| format!("the response is not valid JSON: {}", self.body))
    }
}

/// Sends a GET request for `path` on a new connection.
///
/// # Errors
///
/// Fails if the connection fails, or no complete response arrives within 10 s.
pub async fn get(address: SocketAddr, path: &str) -> anyhow::Result<Reply> {
    let request = Request::get(path).header(header::HOST, address.to_string());
    send(address, request.body(Full::default())?).await
}

/// Sends a request on a new connection.
///
/// # Errors
///
/// Fails if the connection fails, or no complete response arrives within 10 s.
pub async fn send(address: SocketAddr, request: Request<Full<Bytes>>) -> anyhow::Result<Reply> {
    timeout(PATIENCE, exchange(address, request))
        .await
        .with_context(|| format!("{address} did not respond in time"))?
}

async fn exchange(address: SocketAddr, request: Request<Full<Bytes>>) -> anyhow::Result<Reply> {
    let stream = TcpStream::connect(address)
        .await
        .with_context(|| format!("cannot connect to {address}"))?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = body.collect().await?.to_bytes();
    Ok(Reply {
        status: head.status.as_u16(),
        headers: head.headers,
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}
