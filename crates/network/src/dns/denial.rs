//! Confirms that DNS servers deny a name, by responding with NXDOMAIN or with no data.
//!
//! An ordinary lookup sends several queries, for each search domain and each type of record, and
//! reports only one of their errors. Its denial can therefore hide an outage of the zone that has
//! the name. A denial counts only if the name is denied as written and in every search domain.

use std::time::Duration;

use futures_util::future::try_join_all;
use hickory_resolver::{
    TokioResolver,
    config::ResolverConfig,
    net::{DnsError, NetError},
    proto::rr::{Name, RecordType},
};
use tokio::time::timeout;

/// The time limit for one confirmation, which would otherwise depend on `resolv.conf`.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Succeeds if `resolver` denies that `name` has a record of any of the `types`. Otherwise, returns
/// why the name may still exist.
pub(super) async fn confirm(
    resolver: &TokioResolver,
    config: &ResolverConfig,
    name: &str,
    types: &[RecordType],
) -> Result<(), String> {
    let name = Name::from_ascii(name).map_err(|error| error.to_string())?;
    let queries = full_names(name, config).into_iter();
    let all = try_join_all(queries.map(|name| confirm_one(resolver, name, types)));
    let denied = timeout(TIMEOUT, all).await;
    denied.map_err(|_| "no DNS server responded")?.map(drop)
}

/// Returns the fully qualified names for which `name` may stand.
fn full_names(mut name: Name, config: &ResolverConfig) -> Vec<Name> {
    if name.is_fqdn() {
        return vec![name];
    }
    let domains = config.search.iter().chain(&config.domain);
    let mut names = Vec::from_iter(domains.flat_map(|domain| name.clone().append_domain(domain)));
    name.set_fqdn(true);
    names.push(name);
    names
}

async fn confirm_one(
    resolver: &TokioResolver,
    name: Name,
    types: &[RecordType],
) -> Result<(), String> {
    for kind in types {
        match resolver.lookup(name.clone(), *kind).await {
            Ok(_) => return Err(format!("{name} has a record of type {kind}")),
            // NXDOMAIN applies to all types, and some servers never respond to a query for AAAA.
            Err(error) if error.is_nx_domain() => break,
            // An empty response that names other servers, and has no SOA record, is only a
            // referral (RFC 2308).
            Err(NetError::Dns(DnsError::NoRecordsFound(empty)))
                if empty.ns.is_none() || empty.soa.is_some() => {}
            Err(error) => return Err(format!("the query for {name} failed: {error}")),
        }
    }
    Ok(())
}
