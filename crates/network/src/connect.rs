//! Resolves a host name, and connects to whichever of its addresses responds first.

use std::{io, net::SocketAddr};

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, time::sleep};

use crate::last_good::{self, Entry};
use crate::{ATTEMPT_DELAY, LookupError, alternate_families, lookup, race, resolve};

/// How long a connection waits for DNS before it considers the name's last good addresses. A lookup
/// that takes longer still updates those addresses for the next connection.
const LOOKUP_WAIT: std::time::Duration = std::time::Duration::from_millis(300);

/// Waits for the `lookup` of a host whose identity will be verified, and falls back to the host's
/// last good addresses if the lookup is slow or has no result.
async fn resolve_verified(
    host: &str,
    port: u16,
    lookup: impl Future<Output = io::Result<Vec<SocketAddr>>>,
) -> io::Result<Vec<SocketAddr>> {
    let known = || last_good::recall(host).map(|entry| entry.addresses(port));
    let known_later = async {
        sleep(LOOKUP_WAIT).await;
        known()
    };
    tokio::select! {
        biased;
        found = lookup => found.or_else(|error| known().ok_or(error)),
        Some(addresses) = known_later => Ok(addresses),
    }
}

/// Waits for the `lookup` of a host whose identity cannot be verified, and falls back to the host's
/// last good addresses only if DNS is down. A silence may have begun with an earlier lookup, so that
/// a client with a short timeout connects at a later attempt.
async fn resolve_plain(
    host: &str,
    port: u16,
    lookup: impl Future<Output = Result<Vec<SocketAddr>, LookupError>>,
) -> io::Result<Vec<SocketAddr>> {
    let valid = || last_good::recall(host).filter(Entry::is_valid);
    let silence = async {
        loop {
            sleep(LOOKUP_WAIT).await;
            if let Some(entry) = valid().filter(Entry::is_silent) {
                return entry;
            }
        }
    };
    let entry = tokio::select! {
        biased;
        found = lookup => match found {
            Err(LookupError::Failed(error)) => valid().ok_or(error)?,
            answer => return answer.map_err(LookupError::into_io),
        },
        entry = silence => entry,
    };
    let addresses = entry.addresses(port);
    tracing::warn!(
        host,
        ?addresses,
        "DNS is not responding; using the last addresses without confirmation"
    );
    Ok(addresses)
}

/// Connects to a host, using only the addresses that DNS returns now.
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
    connect_any(resolve(host, port).await?, handshake).await
}

/// Connects like [`connect_then`], for a `handshake` that verifies the peer's identity or sends
/// nothing. The last good addresses are then safe to try, even if the name has been deleted.
///
/// # Errors
/// Fails if the host has no address, or the connection or handshake fails on every address.
pub async fn connect_verified<T, F: Future<Output = io::Result<T>>>(
    host: &str,
    port: u16,
    handshake: impl Fn(TcpStream) -> F,
) -> io::Result<T> {
    let addresses = resolve_verified(host, port, resolve(host, port)).await?;
    connect_any(addresses, handshake).await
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

/// Connects without TLS, for tonic's `connect_with_connector`. While DNS is down, the host's last
/// good addresses are used.
///
/// # Errors
/// Fails in the same cases as [`connect`].
pub async fn connect_plain(uri: Uri) -> io::Result<TokioIo<TcpStream>> {
    let (host, port) = (host_of(&uri), uri.port_u16().unwrap_or(80));
    let addresses = resolve_plain(host, port, lookup(host, port)).await?;
    connect_any(addresses, |stream| std::future::ready(Ok(stream)))
        .await
        .map(TokioIo::new)
}

/// Returns the host of a URL, without the brackets around an IPv6 address.
pub fn host_of(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::TryFutureExt;
    use tokio::time::{Instant, timeout};

    use super::*;
    use crate::last_good::SILENT_AFTER;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(last: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last], 80).into()]
    }

    /// Simulates the lookup of a name that has moved to 127.0.0.3.
    async fn moved(host: &str, delay: Duration) -> Result<Vec<SocketAddr>, LookupError> {
        last_good::mark_asked(host);
        sleep(delay).await;
        Ok(at(3))
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_verified_connection_does_not_wait_for_slow_dns() {
        let host = "slow.test";
        last_good::remember(host, [at(2)[0].ip()]);
        let plain = resolve_plain(host, 80, moved(host, 5 * SECOND));
        assert_eq!(plain.await.unwrap(), at(3));
        let verified =
            resolve_verified(host, 80, moved(host, SECOND).map_err(LookupError::into_io));
        assert_eq!(verified.await.unwrap(), at(2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_plain_connection_falls_back_when_dns_stays_silent_over_several_attempts() {
        let host = "silent.test";
        last_good::remember(host, [at(2)[0].ip()]);
        let start = Instant::now();
        let attempt = || {
            timeout(
                4 * SECOND,
                resolve_plain(host, 80, moved(host, 99 * SECOND)),
            )
        };
        assert!(attempt().await.is_err());
        assert_eq!(attempt().await.unwrap().unwrap(), at(2));
        assert!(start.elapsed() >= SILENT_AFTER);
    }

    #[tokio::test]
    async fn only_a_verified_connection_uses_the_addresses_of_a_deleted_name() {
        let host = "gone.test";
        last_good::remember(host, [at(2)[0].ip()]);
        let failed = async || Err(LookupError::Failed(io::Error::other("SERVFAIL")));
        let missing = async || Err(LookupError::NoSuchName(io::Error::other("NXDOMAIN")));
        assert_eq!(resolve_plain(host, 80, failed()).await.unwrap(), at(2));
        assert!(resolve_plain(host, 80, missing()).await.is_err());
        last_good::mark_deleted(host);
        assert!(resolve_plain(host, 80, failed()).await.is_err());
        let verified = resolve_verified(host, 80, missing().map_err(LookupError::into_io));
        assert_eq!(verified.await.unwrap(), at(2));
    }
}
