//! Discovers endpoints from DNS SRV records, such as those that Consul and Nomad serve.

use std::{net::SocketAddr, time::Duration};

use fleet_config::Scheme;
use network::{LookupError, dns::Resolver};
use tokio::time::{sleep, timeout};

use super::Finding;

/// The minimum time between SRV lookups. Records are refreshed after their TTL, clamped between
/// `SOONEST` and `LATEST`.
const SOONEST: Duration = Duration::from_secs(1);
const LATEST: Duration = Duration::from_secs(10);

/// The delay before a failed SRV lookup is retried.
const RETRY: Duration = Duration::from_secs(2);

/// The timeout for resolving the SRV records and all of their targets.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Polls the SRV records of `name` forever, and calls `found` with each result. Uses the system's
/// DNS servers if `servers` is empty.
pub(crate) async fn watch(
    name: &str,
    scheme: Scheme,
    servers: &[SocketAddr],
    found: impl Fn(Finding),
) {
    let resolver = match Resolver::new(servers) {
        Ok(resolver) => resolver,
        Err(why) => return found(Finding::Unusable(why)),
    };
    loop {
        let (finding, wait) = match timeout(TIMEOUT, resolver.service(name)).await {
            Ok(Ok(answer)) => (
                Finding::of(scheme, answer.addresses),
                answer.ttl.clamp(SOONEST, LATEST),
            ),
            Ok(Err(why @ LookupError::NoSuchName(_))) => {
                (Finding::Unusable(why.to_string()), RETRY)
            }
            Ok(Err(why)) => (
                Finding::Unreachable(format!("DNS lookup failed: {why}")),
                RETRY,
            ),
            Err(_) => (
                Finding::Unreachable("DNS lookup timed out".to_owned()),
                RETRY,
            ),
        };
        found(finding);
        sleep(wait).await;
    }
}
