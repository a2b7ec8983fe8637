//! Endpoints from SRV records, as Consul and Nomad serve them.

use std::{net::SocketAddr, time::Duration};

use fleet_config::Scheme;
use network::{LookupError, dns::Resolver};
use tokio::time::{sleep, timeout};

use super::Finding;

/// The records are read again after their TTL, within these bounds.
const SOONEST: Duration = Duration::from_secs(1);
const LATEST: Duration = Duration::from_secs(10);

/// The same after a failure.
const RETRY: Duration = Duration::from_secs(2);

/// For the records and all their targets.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the records of a name for ever, from these servers or else the system's.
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
            Ok(Err(why)) => (Finding::Unreachable(format!("DNS fails: {why}")), RETRY),
            Err(_) => (
                Finding::Unreachable("DNS does not answer".to_owned()),
                RETRY,
            ),
        };
        found(finding);
        sleep(wait).await;
    }
}
