//! Accepts connections on the gRPC port, and distinguishes TLS from plain text by the first bytes.
//! HTTP/1 clients get an error response and are disconnected before any state is kept for them.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, SystemTime},
};

use identity::{Stream, TLS_STARTS_WITH};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::timeout,
};
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use super::dashboard::READERS;
use crate::{
    auth::{Peer, Proof},
    plane::Plane,
    state::shutdown::until_set,
};

/// The maximum number of concurrent connections, enough for 10,000 agents plus API clients.
const CONNECTIONS: u64 = 12_000;

/// The maximum number of connections that have no certificate and come from an untrusted address.
/// These belong to people with tokens or to unknown clients, and are capped so that they cannot use
/// up the connections that agents need.
const STRANGERS: usize = 1000;

/// The number of file descriptors that are not available for gRPC connections, because they are
/// reserved for the store, the fleet file, the HTTP port and the async runtime.
const RESERVE: u64 = 100 + 2 * READERS as u64;

/// The timeout for a new connection's first bytes.
const PREFACE_WITHIN: Duration = Duration::from_secs(5);

/// The initial and maximum delay before checking again whether the rest of a new connection's
/// HTTP/2 preface has arrived. This is rarely needed, because most clients send the preface in one
/// piece.
const FIRST_PREFACE_PAUSE: Duration = Duration::from_millis(5);
const MAX_PREFACE_PAUSE: Duration = Duration::from_secs(1);

/// The timeout for a TLS handshake.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);

/// The preface that starts every HTTP/2 connection (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// How long to pause after failing to accept a connection. Without the pause, a persistent error
/// such as running out of file descriptors would cause a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// An accepted connection. It counts against the connection limit until it is dropped.
pub(crate) struct Connection {
    stream: Stream,
    peer: Peer,
    _permit: OwnedSemaphorePermit,
    _strangers: Option<OwnedSemaphorePermit>,
}

/// Accepts connections on `listener` until the process shuts down.
pub(crate) fn accept(
    plane: Arc<Plane>,
    listener: TcpListener,
) -> ReceiverStream<Result<Connection, io::Error>> {
    let (sender, receiver) = mpsc::channel(16);
    tokio::spawn(async move {
        let room = Arc::new(Semaphore::new(room()));
        let strangers = Arc::new(Semaphore::new(STRANGERS));
        loop {
            let permit = room.clone().acquire_owned();
            let accepted = tokio::select! {
                permit = permit => match permit {
                    Ok(permit) => listener.accept().await.map(|(stream, _)| (stream, permit)),
                    Err(_) => return,
                },
                () = until_set(&plane.shutting_down) => return,
            };
            match accepted {
                Ok((stream, permit)) => {
                    let plane = plane.clone();
                    let strangers = strangers.clone();
                    tokio::spawn(admit(plane, stream, permit, strangers, sender.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    });
    ReceiverStream::new(receiver)
}

/// Returns the maximum number of gRPC connections, given the process's open file limit. Logs a
/// warning if the file limit reduces that maximum.
fn room() -> usize {
    let files = process_setup::raise_open_files().unwrap_or(u64::MAX);
    let room = files.saturating_sub(RESERVE).clamp(1, CONNECTIONS);
    if room < CONNECTIONS {
        tracing::warn!(
            "only {room} agents and API clients can connect, because this process may open only \
             {files} files: for a larger fleet, raise the limit (ulimit -Hn, LimitNOFILE)"
        );
    }
    room as usize
}

async fn admit(
    plane: Arc<Plane>,
    mut stream: TcpStream,
    permit: OwnedSemaphorePermit,
    strangers: Arc<Semaphore>,
    sender: mpsc::Sender<Result<Connection, io::Error>>,
) {
    let speaks = timeout(PREFACE_WITHIN, preface(&stream)).await;
    let address = stream.peer_addr().ok();
    // Disable Nagle's algorithm, so that a decision for an agent is sent without waiting for TCP to
    // acknowledge earlier data. An error is ignored: it means that the connection is broken, which
    // the gRPC server will detect.
    let _ = stream.set_nodelay(true);
    let (stream, proof) = match speaks {
        Ok(Ok(Protocol::Http2)) => (Stream::Plain(stream), Proof::Plain),
        Ok(Ok(Protocol::Tls)) => match shake_hands(&plane, stream).await {
            Ok((stream, proof)) => (Stream::Tls(Box::new(stream)), proof),
            Err(error) => {
                plane.metrics.turned_away.add(1);
                tracing::debug!(peer = ?address, %error, "closed a connection because its TLS handshake failed");
                return;
            }
        },
        Ok(Ok(Protocol::Http1)) => {
            plane.metrics.turned_away.add(1);
            // Tell the HTTP/1 client that this port serves only gRPC. Ignore write errors, because
            // the connection is being closed anyway.
            let _ = timeout(PREFACE_WITHIN, stream.write_all(NO_HTTP1)).await;
            let _ = timeout(PREFACE_WITHIN, stream.shutdown()).await;
            return;
        }
        Ok(Ok(Protocol::Other) | Err(_)) | Err(_) => {
            plane.metrics.turned_away.add(1);
            tracing::debug!(peer = ?address, "closed a connection that does not use HTTP/2");
            return;
        }
    };
    let peer = Peer { address, proof };
    let stranger_permit = if plane.auth.access.expects(&peer) {
        None
    } else {
        match strangers.try_acquire_owned() {
            Ok(permit) => Some(permit),
            Err(_) => return plane.metrics.turned_away.add(1),
        }
    };
    let connection = Connection {
        stream,
        peer,
        _permit: permit,
        _strangers: stranger_permit,
    };
    // Hand the connection to the gRPC server. If the server has stopped, the send fails and the
    // connection is closed.
    let _ = sender.send(Ok(connection)).await;
}

/// Performs the TLS handshake, and verifies the client's certificate if it presents one.
async fn shake_hands(
    plane: &Plane,
    stream: TcpStream,
) -> io::Result<(TlsStream<TcpStream>, Proof)> {
    let Some(pki) = &plane.auth.access.pki else {
        return Err(io::Error::other("this control plane runs without --pki"));
    };
    let current = pki.current();
    let stream = timeout(HANDSHAKE_WITHIN, current.tls.accept(stream)).await??;
    let (_, session) = stream.get_ref();
    let proof = Proof::of(
        session.peer_certificates(),
        &current.roots,
        SystemTime::now(),
    );
    Ok((stream, proof))
}

const NO_HTTP1: &[u8] = b"HTTP/1.1 505 HTTP Version Not Supported\r\n\
    content-type: text/plain\r\ncontent-length: 79\r\nconnection: close\r\n\r\n\
    this port speaks gRPC (HTTP/2); /metrics and /healthz are on the --http address";

enum Protocol {
    Http2,
    Tls,
    Http1,
    Other,
}

async fn preface(stream: &TcpStream) -> io::Result<Protocol> {
    let mut seen = [0; PREFACE.len()];
    let mut before = 0;
    let mut pause = FIRST_PREFACE_PAUSE;
    loop {
        let n = stream.peek(&mut seen).await?;
        let start = &seen[..n];
        if n == 0 {
            return Ok(Protocol::Other);
        }
        if start == PREFACE {
            return Ok(Protocol::Http2);
        }
        if start[0] == TLS_STARTS_WITH {
            return Ok(Protocol::Tls);
        }
        if !PREFACE.starts_with(start) {
            let upper = start.iter().take(3).all(u8::is_ascii_uppercase);
            return Ok(if upper {
                Protocol::Http1
            } else {
                Protocol::Other
            });
        }
        if n == before {
            // No more bytes of the HTTP/2 preface have arrived. Sleep to avoid a busy loop, because
            // the bytes already peeked at keep the socket readable.
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(MAX_PREFACE_PAUSE);
        }
        before = n;
    }
}

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;

    use super::*;
    use crate::store::{ReplicaId, memory::MemoryStore};

    #[tokio::test]
    async fn a_decision_does_not_wait_for_the_one_before_it() {
        let name = ReplicaId::new("one");
        let store = Arc::new(MemoryStore::new(name.clone()));
        let plane = Arc::new(Plane::new(name, store, "memory".to_owned()));
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let mut accepted = accept(plane, listener);
        let mut client = TcpStream::connect(address).await.expect("it listens");
        client.write_all(PREFACE).await.expect("sent");
        let connection = accepted.next().await.expect("one").expect("it is taken");
        let Stream::Plain(stream) = &connection.stream else {
            panic!("it spoke plain text");
        };
        assert!(stream.nodelay().expect("it is open"));
    }

    #[test]
    fn the_answer_to_http1_counts_its_bytes_right() {
        let text = std::str::from_utf8(NO_HTTP1).expect("ASCII");
        let (head, body) = text.split_once("\r\n\r\n").expect("a body");
        assert!(
            head.contains(&format!("content-length: {}", body.len())),
            "{}",
            body.len()
        );
    }
}
