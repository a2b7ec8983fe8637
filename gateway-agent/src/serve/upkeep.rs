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
use tokio::{
    net::lookup_host,
    time::{Instant, sleep, timeout},
};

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

type Resolved = Result<Vec<SocketAddr>, String>;

/// Refreshes names and files for ever, and at once when woken. A name to which a connection
/// failed is looked up before its turn.
pub(crate) async fn run(core: Rc<Core>) {
    let mut seen: Option<Arc<Snapshot>> = None;
    let mut due = Instant::now();
    let mut failing = BTreeSet::new();
    loop {
        let snapshot = core.gate.snapshot();
        let news = !seen
            .as_ref()
            .is_some_and(|seen| Arc::ptr_eq(seen, &snapshot));
        if news || due <= Instant::now() {
            let names = names(&snapshot, false);
            failing.retain(|endpoint| names.contains(endpoint));
            resolve(&snapshot, &names, &mut failing).await;
            reread(&snapshot).await;
            due = Instant::now() + REFRESH.mul_f64(1.0 + uniform() / 2.0);
            seen = Some(snapshot);
        } else {
            resolve(&snapshot, &names(&snapshot, true), &mut failing).await;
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
        for target in backend.live.addresses.targets().iter() {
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
    failing: &mut BTreeSet<Endpoint>,
) {
    if names.is_empty() {
        return;
    }
    let mut users: BTreeMap<Endpoint, Vec<&Arc<Backend>>> = BTreeMap::new();
    for backend in snapshot.backends() {
        for target in backend.live.addresses.targets().iter() {
            if names.contains(&target.endpoint) {
                let users = users.entry(target.endpoint.clone()).or_default();
                users.push(backend);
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
                    let known = &backend.live.addresses;
                    known.resolved(&endpoint, addresses.clone(), clock::instant());
                }
            }
            Err(why) if failing.insert(endpoint.clone()) => {
                tracing::warn!(%endpoint, why, "DNS lookup failed, keeping the previous addresses");
            }
            Err(_) => {}
        }
    }
}

async fn lookup(endpoint: &Endpoint) -> Resolved {
    let found = timeout(
        RESOLVE_TIMEOUT,
        lookup_host((endpoint.host.as_str(), endpoint.port)),
    );
    match found.await {
        Ok(Ok(addresses)) => Ok(addresses.collect()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {RESOLVE_TIMEOUT:?}")),
    }
}

/// Reads TLS files again that changed, away from this core's requests.
async fn reread(snapshot: &Snapshot) {
    for backend in snapshot.backends() {
        let live = backend.live.clone();
        let Some(tls) = live.tls.load_full() else {
            continue;
        };
        let before = tls.clone();
        let next = tokio::task::spawn_blocking(move || tls.reload()).await;
        let Ok(Some(next)) = next else { continue };
        // Unless another configuration came meanwhile.
        let still = live.tls.load();
        if still.as_ref().is_some_and(|now| Arc::ptr_eq(now, &before)) {
            tracing::info!(backend = %backend.name, "TLS files were read again");
            live.tls.store(Some(Arc::new(next)));
        }
    }
}
