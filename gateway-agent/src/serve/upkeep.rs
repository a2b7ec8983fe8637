//! Refreshes DNS names and TLS files while the configuration stays the same. One core does it
//! for all; requests only read the results.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use fleet_config::Endpoint;
use futures_util::{StreamExt, stream};
use network::LookupError;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    admit::{backend::Backend, snapshot::Snapshot},
    clock,
    core::Core,
    dice::uniform,
};

/// Interval of checks for a new configuration and for failed connections. So a name is looked up
/// at most this often, however many connections fail.
const LOOK: Duration = Duration::from_secs(1);

/// Interval of DNS look-ups and file checks, plus up to half of it at random.
const REFRESH: Duration = Duration::from_secs(10);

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
    /// Since then it has no addresses. It is looked up at every [`LOOK`].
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

/// Refreshes names and files for ever, and at once when woken. A name to which a connection
/// failed is looked up before its turn.
pub(crate) async fn run(core: Rc<Core>) {
    let mut seen: Option<Arc<Snapshot>> = None;
    let mut due = Instant::now();
    let mut failing = BTreeMap::new();
    loop {
        let snapshot = core.gate.snapshot();
        let news = !seen
            .as_ref()
            .is_some_and(|seen| Arc::ptr_eq(seen, &snapshot));
        if news || due <= Instant::now() {
            let names = names(&snapshot, false);
            failing.retain(|endpoint, _| names.contains(endpoint));
            resolve(&snapshot, &names, &mut failing).await;
            reread(&snapshot).await;
            due = Instant::now() + REFRESH.mul_f64(1.0 + uniform() / 2.0);
            seen = Some(snapshot);
        } else {
            let mut names = names(&snapshot, true);
            let missing = failing
                .iter()
                .filter(|(_, state)| matches!(state, Failing::Missing(_)));
            names.extend(missing.map(|(name, _)| name.clone()));
            resolve(&snapshot, &names, &mut failing).await;
        }
        tokio::select! {
            () = sleep(LOOK) => {}
            () = core.edge.renew.notified() => due = Instant::now(),
        }
    }
}

/// The endpoints that have names. `only_failed`: those to which a connection failed since the
/// last call.
fn names(snapshot: &Snapshot, only_failed: bool) -> BTreeSet<Endpoint> {
    let mut names = BTreeSet::new();
    for backend in snapshot.backends() {
        for target in backend.shared.addresses.targets().iter() {
            let is_wanted = target.take_look_up() || !only_failed;
            if is_wanted && target.endpoint.host.parse::<std::net::IpAddr>().is_err() {
                names.insert(target.endpoint.clone());
            }
        }
    }
    names
}

/// Resolves each name once, for all backends that have it.
async fn resolve(
    snapshot: &Snapshot,
    names: &BTreeSet<Endpoint>,
    failing: &mut BTreeMap<Endpoint, Failing>,
) {
    if names.is_empty() {
        return;
    }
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
    let lookups = users
        .keys()
        .map(async |endpoint| (endpoint.clone(), lookup(endpoint).await));
    let mut lookups = stream::iter(lookups).buffer_unordered(AT_A_TIME);
    while let Some((endpoint, resolved)) = lookups.next().await {
        match resolved {
            Ok(addresses) => {
                failing.remove(&endpoint);
                for backend in &users[&endpoint] {
                    let known = &backend.shared.addresses;
                    known.resolved(&endpoint, addresses.clone(), clock::instant());
                }
            }
            Err(why) => {
                let before = *failing.entry(endpoint.clone()).or_insert_with(|| {
                    tracing::warn!(%endpoint, %why, "DNS lookup failed, keeping the previous addresses");
        Failing::Resolver
    });
                let state = before.after(&why, Instant::now());
                if state == Failing::Gone && before != state {
                    tracing::warn!(%endpoint, "DNS no longer has this name, dropping its addresses");
                    for backend in &users[&endpoint] {
                        backend.shared.addresses.forget(&endpoint);
                    }
                }
                failing.insert(endpoint, state);
            }
        }
    }
}

async fn lookup(endpoint: &Endpoint) -> Resolved {
    let found = timeout(
        RESOLVE_TIMEOUT,
        network::lookup(&endpoint.host, endpoint.port),
    )
    .await;
    found.unwrap_or_else(|late| Err(LookupError::Failed(late.into())))
}

/// Reads TLS files again that changed, away from this core's requests.
async fn reread(snapshot: &Snapshot) {
    for backend in snapshot.backends() {
        let shared = backend.shared.clone();
        let Some(tls) = shared.tls.load_full() else {
            continue;
        };
        let before = tls.clone();
        let next = tokio::task::spawn_blocking(move || tls.reload()).await;
        let Ok(Some(next)) = next else { continue };
        // Unless another configuration came meanwhile.
        let still = shared.tls.load();
        if still.as_ref().is_some_and(|now| Arc::ptr_eq(now, &before)) {
            tracing::info!(backend = %backend.name, "TLS files were read again");
            shared.tls.store(Some(Arc::new(next)));
        }
    }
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
