//! Resolves a host name, and connects to whichever of its addresses responds first.

use std::{io, net::SocketAddr};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, task::spawn_blocking};

use crate::last_good;
use crate::{ATTEMPT_DELAY, alternate_families, race};

/// How long a connection waits for DNS if the name's last good addresses are known. A lookup that
/// takes longer still updates those addresses for the next connection.
const LOOKUP_WAIT: std::time::Duration = std::time::Duration::from_millis(300);

/// Why a DNS lookup returned no addresses.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LookupError {
    /// The resolver reports that the name has no addresses.
    #[error("{0}")]
    NoSuchName(io::Error),
    /// The DNS resolver failed, so it is unknown whether the name has addresses.
    #[error("{0}")]
    Failed(io::Error),
}

/// Resolves a host with the system's resolver.
///
/// # Errors
/// Fails if the host has no addresses or the resolver fails.
pub async fn lookup(host: &str, port: u16) -> Result<Vec<SocketAddr>, LookupError> {
    if let Ok(address) = host.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let host = host.to_owned();
    let found = spawn_blocking(move || {
        let hints = AddrInfoHints {
            socktype: SockType::Stream.into(),
            ..AddrInfoHints::default()
        };
        match getaddrinfo(Some(&host), Some(&port.to_string()), Some(hints)) {
            Ok(found) => {
                let found = Vec::from_iter(found.flatten().map(|info| info.sockaddr));
                last_good::remember(&host, found.iter().map(SocketAddr::ip));
                Ok(found)
            }
            Err(error) => Err(match error.kind() {
                LookupErrorKind::NoName | LookupErrorKind::NoData => {
                    last_good::mark_deleted(&host);
                    LookupError::NoSuchName(error.into())
                }
                _ => LookupError::Failed(error.into()),
            }),
        }
    });
    found
        .await
        .map_err(|error| LookupError::Failed(error.into()))?
}

/// Resolves a host, and falls back to its last good addresses if the lookup fails or is slow.
async fn resolve(host: &str, port: u16, verifies_peer: bool) -> io::Result<Vec<SocketAddr>> {
    let known =
        || Some(last_good::addresses(host, port, verifies_peer)).filter(|all| !all.is_empty());
    let known_later = async {
        tokio::time::sleep(LOOKUP_WAIT).await;
        known()
    };
    tokio::select! {
        biased;
        found = lookup(host, port) => match found {
            Ok(addresses) => Ok(addresses),
            Err(LookupError::NoSuchName(error) | LookupError::Failed(error)) => known().ok_or(error),
        },
        Some(addresses) = known_later => Ok(addresses),
    }
}

/// Connects to a host.
///
/// # Errors
/// Fails if the host has no address, or connecting to every address fails.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    connect_then(host, port, |stream| std::future::ready(Ok(stream))).await
}

/// Connects to a host like [`connect`], and runs `handshake` on each new connection. Returns the
/// result of the first handshake that succeeds.
///
/// # Errors
/// Fails if the host has no address, or the connection or handshake fails on every address.
pub async fn connect_then<T, F: Future<Output = io::Result<T>>>(
    host: &str,
    port: u16,
    handshake: impl Fn(TcpStream) -> F,
) -> io::Result<T> {
    connect_any(resolve(host, port, false).await?, handshake).await
}

/// Connects like [`connect_then`], for a `handshake` that verifies the peer's identity. The last
/// good addresses are then safe to try even if the name has been deleted.
///
/// # Errors
/// Fails if the host has no address, or the connection or handshake fails on every address.
pub async fn connect_verified<T, F: Future<Output = io::Result<T>>>(
    host: &str,
    port: u16,
    handshake: impl Fn(TcpStream) -> F,
) -> io::Result<T> {
    connect_any(resolve(host, port, true).await?, handshake).await
}

async fn connect_any<T, F: Future<Output = io::Result<T>>>(
    addresses: Vec<SocketAddr>,
    handshake: impl Fn(TcpStream) -> F,
) -> io::Result<T> {
    let refused = &std::sync::OnceLock::new();
    let handshake = &handshake;
    let mut attempts = Vec::new();
    for address in alternate_families(addresses, SocketAddr::is_ipv6) {
        attempts.push(async move {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            handshake(stream).await.inspect_err(|error| {
                refused.get_or_init(|| (error.kind(), error.to_string()));
            })
        });
    }
    race(attempts, ATTEMPT_DELAY)
        .await
        .map_err(|last| match refused.get() {
            // Prefer a handshake error, such as a rejected certificate, because it is more
            // informative than a failed connection to another address.
            Some((kind, why)) => io::Error::new(*kind, why.as_str()),
            None => last.unwrap_or_else(|| io::Error::other("the host name has no address")),
        })
}

/// Connects without TLS, for tonic's `connect_with_connector`.
///
/// # Errors
/// Fails in the same cases as [`connect`].
pub async fn connect_plain(uri: Uri) -> io::Result<TokioIo<TcpStream>> {
    connect(host_of(&uri), uri.port_u16().unwrap_or(80))
        .await
        .map(TokioIo::new)
}

/// Returns the host of a URL, without the brackets around an IPv6 address.
pub fn host_of(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}
