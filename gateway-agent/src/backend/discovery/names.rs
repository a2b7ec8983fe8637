//! Resolves the host names of endpoints to IP addresses.
//!
//! The system resolver is used, because it also consults `/etc/hosts` and any other source
//! configured on the host. It does not report TTLs, so a separate DNS query fetches them afterwards
//! in the background.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use fleet_client::{
    admit::{backend::Backend, snapshot::Snapshot},
    clock,
};
use fleet_config::Endpoint;
use futures_util::{StreamExt, stream};
use network::last_good;
use network::{LookupError, dns::Resolver};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

/// The timeout for resolving one name. After a timeout, the previous addresses stay in use.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// If DNS is silent for this long, names without any address get their last good addresses.
const SLOW_LOOKUP: Duration = Duration::from_millis(500);
/// The maximum number of names that are resolved concurrently.
const AT_A_TIME: usize = 16;

/// How long DNS must keep reporting that a name does not exist before its addresses are dropped,
/// unless they are needed and safe to keep.
const GONE_AFTER: Duration = Duration::from_secs(15);

type Resolved = Result<Vec<SocketAddr>, LookupError>;

/// The state of a host name whose latest lookup failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failing {
    /// The resolver itself failed, so the name may still be valid.
    Resolver,
    /// DNS has been reporting that the name has no addresses, starting at the given time. The
    /// lookup is repeated every second.
    Missing(Instant),
    /// The name is gone, but a backend still uses its addresses. The lookup is repeated every second.
    Kept,
    Gone,
}

impl Failing {
    fn after(self, error: &LookupError, now: Instant) -> Self {
        match (self, error) {
            (Self::Resolver, LookupError::NoSuchName(_)) => Self::Missing(now),
            (Self::Missing(since), LookupError::NoSuchName(_)) if now < since + GONE_AFTER => self,
            (Self::Gone | Self::Kept, _) | (_, LookupError::NoSuchName(_)) => Self::Gone,
            _ => Self::Resolver,
        }
    }
}

/// The DNS resolution state of all endpoint host names.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The host file's DNS servers, which replace the system's resolver.
    servers: Vec<SocketAddr>,
    /// The DNS client, created when the first name is resolved.
    resolver: Option<Resolver>,
    failing: BTreeMap<Endpoint, Failing>,
    /// The time at which each name's TTL expires, where known.
    expiries: Rc<RefCell<BTreeMap<Endpoint, Instant>>>,
    /// The background task that asks DNS for the TTLs of resolved names, if such a task is running.
    /// It is needed because the system resolver does not report TTLs.
    asking: JoinSet<()>,
}

impl Names {
    pub(crate) fn use_servers(&mut self, servers: &[SocketAddr]) {
        if self.servers != servers {
            self.servers = servers.to_vec();
            self.resolver = None;
        }
    }

    pub(crate) async fn resolve_all(&mut self, snapshot: &Snapshot) {
        let names = names(snapshot, |_| true);
        self.failing.retain(|endpoint, _| names.contains(endpoint));
        self.expiries.borrow_mut().clear();
        self.resolve(snapshot, &names).await;
    }

    /// Resolves again each endpoint host name for which at least one of these holds:
    ///
    /// - Its TTL has expired.
    /// - DNS last reported that the name does not exist.
    /// - A connection to it has failed.
    pub(crate) async fn resolve_due(&mut self, snapshot: &Snapshot) {
        let now = Instant::now();
        let names = names(snapshot, |endpoint| {
            self.expiries
                .borrow()
                .get(endpoint)
                .is_some_and(|end| *end <= now)
                || matches!(
                    self.failing.get(endpoint),
                    Some(Failing::Missing(_) | Failing::Kept)
                )
        });
        self.resolve(snapshot, &names).await;
    }

    /// Resolves each name once and applies the result to all backends that use the name.
    async fn resolve(&mut self, snapshot: &Snapshot, names: &BTreeSet<Endpoint>) {
        if names.is_empty() {
            return;
        }
        if self.resolver.is_none() {
            self.resolver = Resolver::new(&self.servers).ok();
        }
        let users = users(snapshot, names);
        let own = self.resolver.clone().filter(|_| !self.servers.is_empty());
        let lookups = users
            .keys()
            .map(async |endpoint| (endpoint.clone(), lookup(endpoint, own.as_ref()).await));
        let mut lookups = stream::iter(lookups).buffer_unordered(AT_A_TIME);
        let mut found = Vec::new();
        let mut is_slow = false;
        loop {
            let (endpoint, resolved) = match timeout(SLOW_LOOKUP, lookups.next()).await {
                Ok(Some(result)) => result,
                Ok(None) => break,
                Err(_) => {
                    if !std::mem::replace(&mut is_slow, true) {
                        users
                            .iter()
                            .for_each(|(name, users)| use_last_good(name, users));
                    }
                    continue;
                }
            };
            let backends = users[&endpoint]
                .iter()
                .map(|backend| &backend.shared.addresses);
            match resolved {
                Ok(addresses) => {
                    self.failing.remove(&endpoint);
                    last_good::remember(&endpoint.host, addresses.iter().map(SocketAddr::ip));
                    backends.for_each(|known| {
                        known.resolved(&endpoint, addresses.clone(), clock::instant());
                        known.set_deleted(&endpoint, false);
                    });
                    found.push(endpoint);
                }
                Err(why) => self.failed(&endpoint, &why, &users[&endpoint]),
            }
        }
        self.ask_for_ttls(found);
    }

    /// Records a failed DNS lookup of the endpoint's host name, and updates the addresses of the
    /// backends that use it.
    fn failed(&mut self, endpoint: &Endpoint, why: &LookupError, users: &[&Arc<Backend>]) {
        self.expiries.borrow_mut().remove(endpoint);
        let state = self.failing.entry(endpoint.clone()).or_insert_with(|| {
            tracing::warn!(%endpoint, %why, "DNS lookup failed, keeping the previous addresses");
            Failing::Resolver
        });
        let before = std::mem::replace(state, state.after(why, Instant::now()));
        if *state == Failing::Resolver {
            return use_last_good(endpoint, users);
        }
        last_good::mark_deleted(&endpoint.host);
        let is_gone = *state == Failing::Gone;
        for addresses in users.iter().map(|backend| &backend.shared.addresses) {
            addresses.set_deleted(endpoint, true);
            if is_gone && addresses.keep_if_safe(endpoint, clock::instant()) {
                *state = Failing::Kept;
            }
        }
        match *state {
            same if same == before => {}
            Failing::Gone => {
                tracing::warn!(%endpoint, "the DNS name no longer exists, dropping its addresses");
            }
            Failing::Kept => {
                tracing::warn!(%endpoint, "the DNS name no longer exists, but its backend has no other address; keeping the addresses while they reach the same server");
            }
            _ => {}
        }
    }

    /// Starts a background task that queries the TTLs of `names`. If the previous task is still
    /// running, does nothing, and the names keep their current TTLs.
    fn ask_for_ttls(&mut self, names: Vec<Endpoint>) {
        while self.asking.try_join_next().is_some() {}
        let Some(resolver) = self.resolver.clone().filter(|_| self.asking.is_empty()) else {
            return;
        };
        let expiries = self.expiries.clone();
        self.asking.spawn_local(async move {
            let ask = async |endpoint: Endpoint| {
                expiries.borrow_mut().remove(&endpoint);
                if let Ok(Ok(answer)) =
                    timeout(RESOLVE_TIMEOUT, resolver.addresses(&endpoint.host, 0)).await
                {
                    expiries
                        .borrow_mut()
                        .insert(endpoint, Instant::now() + answer.ttl);
                }
            };
            stream::iter(names)
                .for_each_concurrent(AT_A_TIME, ask)
                .await;
        });
    }
}

/// Gives the last good addresses of `endpoint` to those `users` that have none, such as after a
/// restart.
fn use_last_good(endpoint: &Endpoint, users: &[&Arc<Backend>]) {
    for addresses in users.iter().map(|backend| &backend.shared.addresses) {
        if !addresses.has_address_of(endpoint) {
            addresses.resolved(
                endpoint,
                last_good::addresses(&endpoint.host, endpoint.port, false),
                clock::instant(),
            );
        }
    }
}

/// Returns the endpoints whose host name must be resolved now. An endpoint is included if `is_due`
/// returns true for it, or if a connection to it has failed since the last call. Endpoints given as
/// IP addresses are skipped.
fn names(snapshot: &Snapshot, is_due: impl Fn(&Endpoint) -> bool) -> BTreeSet<Endpoint> {
    let mut names = BTreeSet::new();
    for backend in snapshot.backends() {
        for target in backend.shared.addresses.targets().iter() {
            let is_wanted = target.take_look_up() || is_due(&target.endpoint);
            if is_wanted && target.endpoint.host.parse::<std::net::IpAddr>().is_err() {
                names.insert(target.endpoint.clone());
            }
        }
    }
    names
}

/// Maps each of `names` to the backends that use it.
fn users<'s>(
    snapshot: &'s Snapshot,
    names: &BTreeSet<Endpoint>,
) -> BTreeMap<Endpoint, Vec<&'s Arc<Backend>>> {
    let mut users: BTreeMap<Endpoint, Vec<&Arc<Backend>>> = BTreeMap::new();
    for backend in snapshot.backends() {
        for target in backend.shared.addresses.targets().iter() {
            if names.contains(&target.endpoint) {
                let users = users.entry(target.endpoint.clone()).or_default();
                if !users.last().is_some_and(|last| Arc::ptr_eq(last, backend)) {
                    users.push(backend);
                }
            }
        }
    }
    users
}

/// Resolves an endpoint's host name with `resolver`, or with the system resolver if that is `None`.
async fn lookup(endpoint: &Endpoint, resolver: Option<&Resolver>) -> Resolved {
    let host = &endpoint.host;
    let port = endpoint.port;
    let found = timeout(RESOLVE_TIMEOUT, async {
        match resolver {
            Some(resolver) => resolver
                .addresses(host, port)
                .await
                .map(|answer| answer.addresses),
            None => network::lookup(host, port).await,
        }
    });
    found
        .await
        .unwrap_or_else(|late| Err(LookupError::Failed(late.into())))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn a_name_is_gone_when_dns_keeps_saying_so_and_never_because_dns_fails() {
        let missing = LookupError::NoSuchName(io::Error::other("NXDOMAIN"));
        let failed = LookupError::Failed(io::Error::other("SERVFAIL"));
        let start = Instant::now();
        let first = Failing::Resolver.after(&missing, start);
        assert_eq!(first.after(&missing, start + GONE_AFTER / 2), first);
        assert_eq!(first.after(&missing, start + GONE_AFTER), Failing::Gone);
        assert_eq!(
            first.after(&failed, start + 100 * GONE_AFTER),
            Failing::Resolver
        );
    }
}
