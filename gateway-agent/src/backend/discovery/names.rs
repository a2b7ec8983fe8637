//! The addresses of endpoints that have names.
//!
//! The system's resolver has them, as it also reads `/etc/hosts` and whatever else the host is set up for. It tells
//! no TTL, so DNS is asked for that afterwards, and nobody waits for it.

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
use network::{LookupError, dns::Resolver};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

/// Time-out for one name. The previous addresses stay in use.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Names that are resolved at a time.
const AT_A_TIME: usize = 16;

/// A name loses its addresses once DNS has said for so long that it has none.
const GONE_AFTER: Duration = Duration::from_secs(15);

type Resolved = Result<Vec<SocketAddr>, LookupError>;

/// A name whose last look-up failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failing {
    /// The resolver fails, which says nothing about the name.
    Resolver,
    /// Since then it has no addresses. It is looked up every second.
    Missing(Instant),
    Gone,
}

impl Failing {
    fn after(self, error: &LookupError, now: Instant) -> Self {
        match (self, error) {
            (Self::Resolver, LookupError::NoSuchName(_)) => Self::Missing(now),
            (Self::Missing(since), LookupError::NoSuchName(_)) if now < since + GONE_AFTER => self,
            (Self::Gone, _) | (_, LookupError::NoSuchName(_)) => Self::Gone,
            _ => Self::Resolver,
        }
    }
}

/// The state of all names.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The host file's DNS servers, which replace the system's resolver.
    servers: Vec<SocketAddr>,
    /// Made for the first name.
    resolver: Option<Resolver>,
    failing: BTreeMap<Endpoint, Failing>,
    /// When the TTLs end, as far as they are known.
    expiries: Rc<RefCell<BTreeMap<Endpoint, Instant>>>,
    /// The task that asks for TTLs, if one runs.
    asking: JoinSet<()>,
}

impl Names {
    pub(crate) fn use_servers(&mut self, servers: &[SocketAddr]) {
        if self.servers != servers {
            (self.servers, self.resolver) = (servers.to_vec(), None);
        }
    }

    pub(crate) async fn resolve_all(&mut self, snapshot: &Snapshot) {
        let names = names(snapshot, |_| true);
        self.failing.retain(|endpoint, _| names.contains(endpoint));
        self.expiries.borrow_mut().clear();
        self.resolve(snapshot, &names).await;
    }

    /// Resolves the names whose TTL has ended, that are missing, or to which a connection has failed.
    pub(crate) async fn resolve_due(&mut self, snapshot: &Snapshot) {
        let now = Instant::now();
        let names = names(snapshot, |endpoint| {
            self.expiries
                .borrow()
                .get(endpoint)
                .is_some_and(|end| *end <= now)
                || matches!(self.failing.get(endpoint), Some(Failing::Missing(_)))
        });
        self.resolve(snapshot, &names).await;
    }

    /// Resolves each name once, for all backends that have it.
    async fn resolve(&mut self, snapshot: &Snapshot, names: &BTreeSet<Endpoint>) {
        if names.is_empty() {
            return;
        }
        if self.resolver.is_none() {
            self.resolver = Resolver::new(&self.servers).ok();
        }
        let (users, own) = (
            users(snapshot, names),
            self.resolver.clone().filter(|_| !self.servers.is_empty()),
        );
        let lookups = users
            .keys()
            .map(async |endpoint| (endpoint.clone(), lookup(endpoint, own.as_ref()).await));
        let (mut lookups, mut found) = (
            stream::iter(lookups).buffer_unordered(AT_A_TIME),
            Vec::new(),
        );
        while let Some((endpoint, resolved)) = lookups.next().await {
            let backends = users[&endpoint]
                .iter()
                .map(|backend| &backend.shared.addresses);
            match resolved {
                Ok(addresses) => {
                    self.failing.remove(&endpoint);
                    backends.for_each(|known| {
                        known.resolved(&endpoint, addresses.clone(), clock::instant());
                    });
                    found.push(endpoint);
                }
                Err(why) if self.has_just_gone(&endpoint, &why) => {
                    backends.for_each(|known| known.forget(&endpoint));
                }
                Err(_) => {}
            }
        }
        self.ask_for_ttls(found);
    }

    /// Records a failed look-up.
    fn has_just_gone(&mut self, endpoint: &Endpoint, why: &LookupError) -> bool {
        self.expiries.borrow_mut().remove(endpoint);
        let state = self.failing.entry(endpoint.clone()).or_insert_with(|| {
            tracing::warn!(%endpoint, %why, "DNS lookup failed, keeping the previous addresses");
            Failing::Resolver
        });
        let before = std::mem::replace(state, state.after(why, Instant::now()));
        let has_gone = *state == Failing::Gone && before != *state;
        if has_gone {
            tracing::warn!(%endpoint, "DNS no longer has this name, dropping its addresses");
        }
        has_gone
    }

    /// While the last question is open, names keep the TTLs that they have.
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

/// The endpoints with names that are due, or to which a connection failed since the last call.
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

/// The backends that have each of these names.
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

/// By `resolver`, or without one by the system.
async fn lookup(endpoint: &Endpoint, resolver: Option<&Resolver>) -> Resolved {
    let (host, port) = (&endpoint.host, endpoint.port);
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
