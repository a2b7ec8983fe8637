//! A backend's addresses and which may be used now, by DNS, health checks and ejections.
//! [`breaker_core::endpoints`] has the rules; this is their state.
//!
//! All cores share it, so that a dead endpoint costs a few requests once and not once for each
//! core, and operators see one state. A request reads a few rarely written values; only errors
//! write.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{
            AtomicBool, AtomicU32, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use breaker_core::{endpoints::key_of, shed::ShedKey};
use fleet_config::{Ejection, Endpoint};

use crate::{clock, health::Unhealthy};

mod discovered;
mod ejections;
mod health;
mod newcomers;

use discovered::Lists;
use ejections::Ejections;
use newcomers::Newcomer;

/// Most addresses of one name that are used.
const MAX_ADDRESSES: usize = 1024;

/// Most addresses of a name that one connection tries.
const MAX_CANDIDATES: usize = 4;

/// How long addresses that DNS no longer returns are remembered, unused. Some names return a
/// changing part of their addresses.
pub const REMEMBERED: Duration = Duration::from_secs(300);

/// Addresses of a backend's names that are remembered.
const MAX_ABSENT: usize = 256;

/// One backend's endpoints.
#[derive(Debug)]
pub struct Addresses {
    /// Rises with every change, so that cores notice changes by one read.
    changes: AtomicU64,
    unhealthy: ArcSwap<Unhealthy>,
    /// Endpoints that an operator has taken out of traffic.
    drained: ArcSwap<BTreeSet<String>>,
    targets: ArcSwap<Vec<Arc<TargetAddress>>>,
    /// There is no target.
    is_empty: AtomicBool,
    /// What the targets are made of. Requests do not read it.
    lists: Mutex<Lists>,
    /// Addresses that DNS no longer returns, and since when, oldest first. Requests do not read
    /// it.
    absent: Mutex<Vec<(Arc<TargetAddress>, Instant)>>,
    ejection: ArcSwap<Ejection>,
    /// Serialises ejections, so that their limit holds. Never waited for: if it is taken, the
    /// next failure ejects.
    ejecting: Mutex<()>,
    /// Its service has a health check.
    has_health_check: AtomicBool,
    start: Instant,
}

/// One address of one endpoint.
#[derive(Debug)]
pub struct TargetAddress {
    /// The configured endpoint.
    pub endpoint: Endpoint,
    /// `None`: a name that is not resolved yet.
    pub address: Option<SocketAddr>,
    /// Connections of all cores.
    connections: AtomicU32,
    ejections: Ejections,
    newcomer: Newcomer,
    /// It refused a connection since health checks last looked.
    refused: AtomicBool,
    /// The same, since its name was last looked up.
    look_up: AtomicBool,
    /// Its name does not resolve to it now, and may again.
    absent: AtomicBool,
    /// It is one of several addresses of its name, and fails its own health checks.
    failing: AtomicBool,
}

impl TargetAddress {
    fn new(endpoint: Endpoint, address: Option<SocketAddr>, newcomer: Newcomer) -> Arc<Self> {
        Arc::new(Self {
            endpoint,
            address,
            connections: AtomicU32::new(0),
            ejections: Ejections::default(),
            newcomer,
            look_up: AtomicBool::new(false),
            refused: AtomicBool::new(false),
            absent: AtomicBool::new(false),
            failing: AtomicBool::new(false),
        })
    }

    /// Identifies it, equally at every agent.
    pub fn salt(&self) -> ShedKey {
        self.address
            .map_or_else(|| ShedKey::of(self.endpoint.host.as_bytes()), key_of)
    }

    /// Whether DNS no longer returns it, but may again.
    pub fn may_return(&self) -> bool {
        self.absent.load(Relaxed)
    }

    /// Whether a connection to it failed since the last call, so that its name may have moved.
    pub fn take_look_up(&self) -> bool {
        take(&self.look_up)
    }

    /// Counts one more connection of a core that has `own`, if fewer than `all` are open. A
    /// core may exceed its `part`, as clients are not spread evenly, but leaves some for
    /// others.
    pub fn count(self: &Arc<Self>, own: u32, part: u32, all: u32) -> Option<TargetConnection> {
        let most = match own {
            // Every core may have at least one.
            0 => u32::MAX,
            _ if own < part => all,
            _ => all - all / 64,
        };
        let more = |open| (open < most).then_some(open + 1);
        let counted = self.connections.fetch_update(Relaxed, Relaxed, more);
        counted.is_ok().then(|| TargetConnection(self.clone()))
    }
}

/// One of an address's connections, for as long as it lives.
#[derive(Debug)]
pub struct TargetConnection(Arc<TargetAddress>);

impl Drop for TargetConnection {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Relaxed);
    }
}

impl Default for Addresses {
    fn default() -> Self {
        Self {
            changes: AtomicU64::new(0),
            unhealthy: ArcSwap::default(),
            drained: ArcSwap::default(),
            targets: ArcSwap::default(),
            is_empty: AtomicBool::new(false),
            lists: Mutex::default(),
            absent: Mutex::default(),
            ejection: ArcSwap::from_pointee(Ejection::default()),
            ejecting: Mutex::new(()),
            has_health_check: AtomicBool::new(false),
            start: clock::instant(),
        }
    }
}

impl Addresses {
    /// Changes with every change of the endpoints.
    pub fn changes(&self) -> u64 {
        self.changes.load(Acquire)
    }

    fn changed(&self) {
        self.changes.fetch_add(1, Release);
    }

    /// Every address.
    pub fn targets(&self) -> Arc<Vec<Arc<TargetAddress>>> {
        self.targets.load_full()
    }

    /// The addresses of endpoints that are not drained. If a new fleet file leaves only drained ones, those.
    pub fn undrained(&self) -> Arc<Vec<Arc<TargetAddress>>> {
        let all = self.targets();
        if self.drained.load().is_empty() {
            return all;
        }
        let rest = Vec::from_iter(
            all.iter()
                .filter(|target| !self.is_drained(target))
                .cloned(),
        );
        if rest.is_empty() { all } else { Arc::new(rest) }
    }

    pub fn is_drained(&self, target: &TargetAddress) -> bool {
        self.drained.load().contains(&target.endpoint.to_string())
    }

    /// Sets the drained endpoints. Returns whether they changed.
    pub(crate) fn set_drained(&self, drained: BTreeSet<String>) -> bool {
        let differs = **self.drained.load() != drained;
        if differs {
            self.drained.store(Arc::new(drained));
            self.changed();
        }
        differs
    }

    /// Endpoints that health checks found unhealthy.
    pub fn unhealthy(&self) -> Arc<Unhealthy> {
        self.unhealthy.load_full()
    }

    /// Sets the result of health checks.
    pub(crate) fn set_unhealthy(&self, unhealthy: Unhealthy) {
        if **self.unhealthy.load() != unhealthy {
            self.unhealthy.store(Arc::new(unhealthy));
            self.changed();
        }
    }

    /// Applies a configuration. `anew`: drops all state and connections of the endpoints.
    pub fn configure(&self, endpoints: &[Endpoint], ejection: Ejection, anew: bool) {
        self.ejection.store(Arc::new(ejection));
        let mut lists = self.lists.lock().unwrap_or_else(PoisonError::into_inner);
        lists.configured = endpoints.to_vec();
        self.use_list(&lists, anew);
    }

    /// Makes the targets of the list in force.
    fn use_list(&self, lists: &Lists, anew: bool) {
        let endpoints = lists.discovered.as_ref().unwrap_or(&lists.configured);
        // Whoever lists them checks their health.
        let is_checked = lists.discovered.is_none();
        let mut absent = self.absent.lock().unwrap_or_else(PoisonError::into_inner);
        absent.retain(|(target, _)| !anew && endpoints.contains(&target.endpoint));
        drop(absent);
        let now = clock::instant();
        self.targets.rcu(|before| {
            let has_siblings = !anew && before.iter().any(|t| endpoints.contains(&t.endpoint));
            let targets = endpoints.iter().flat_map(|endpoint| {
                let known = before.iter().filter(|t| !anew && t.endpoint == *endpoint);
                let mut known: Vec<_> = known.cloned().collect();
                if known.is_empty() {
                    let address = endpoint.host.parse().ok();
                    let address = address.map(|ip| SocketAddr::new(ip, endpoint.port));
                    let newcomer = self.newcomer(has_siblings, is_checked, now);
                    known.push(TargetAddress::new(endpoint.clone(), address, newcomer));
                }
                known
            });
            targets.collect::<Vec<_>>()
        });
        self.is_empty.store(endpoints.is_empty(), Relaxed);
        self.changed();
    }

    /// Sets the addresses of a name. Missing ones are no longer used; the state of those that
    /// stay or return soon is kept. An empty answer is ignored.
    pub fn resolved(&self, endpoint: &Endpoint, mut addresses: Vec<SocketAddr>, now: Instant) {
        addresses.sort_unstable();
        addresses.dedup();
        let found = addresses.len();
        addresses.truncate(MAX_ADDRESSES);
        let targets = self.targets();
        let known = targets.iter().filter(|t| t.endpoint == *endpoint);
        let same = known
            .map(|t| t.address)
            .eq(addresses.iter().copied().map(Some));
        if same || addresses.is_empty() {
            return;
        }
        if found > MAX_ADDRESSES {
            tracing::warn!(%endpoint, found, "only {MAX_ADDRESSES} addresses of a name are used");
        }
        let mut absent = self.absent.lock().unwrap_or_else(PoisonError::into_inner);
        absent.retain(|(_, since)| now.saturating_duration_since(*since) < REMEMBERED);
        let gone = |target: &&Arc<TargetAddress>| {
            let left_out = |address| !addresses.contains(&address);
            target.endpoint == *endpoint && target.address.is_some_and(left_out)
        };
        for target in targets.iter().filter(gone) {
            target.absent.store(true, Relaxed);
            absent.push((target.clone(), now));
        }
        let time = self.since_start(now);
        let is_checked = self.has_health_check.load(Relaxed) && addresses.len() > 1;
        self.targets
            .rcu(|before| with_addresses(before, endpoint, &addresses, &absent, time, is_checked));
        let back = |target: &Arc<TargetAddress>| {
            self.targets.load().iter().any(|t| Arc::ptr_eq(t, target))
        };
        absent.retain(|(target, _)| {
            let back = back(target);
            target.absent.store(!back, Relaxed);
            !back
        });
        let too_many = absent.len().saturating_sub(MAX_ABSENT);
        absent.drain(..too_many);
        drop(absent);
        self.changed();
    }

    /// Drops the addresses of a name that no longer exists, and their connections: another workload
    /// may get them.
    pub fn forget(&self, endpoint: &Endpoint) {
        let unresolved = TargetAddress::new(endpoint.clone(), None, Newcomer::default());
        self.targets.rcu(|before| {
            let mut unresolved = Some(unresolved.clone());
            let kept = before
                .iter()
                .filter_map(|target| match target.endpoint == *endpoint {
                    true => unresolved.take(),
                    false => Some(target.clone()),
                });
            kept.collect::<Vec<_>>()
        });
        self.changed();
    }

    /// The addresses that a connection to `target` tries: it, then healthy ones of the same name.
    pub fn candidates(&self, target: &Arc<TargetAddress>) -> Vec<Arc<TargetAddress>> {
        let (targets, now) = (self.targets.load(), clock::instant());
        let sibling = |other: &&Arc<TargetAddress>| {
            other.endpoint == target.endpoint
                && !Arc::ptr_eq(other, target)
                && (!other.is_failing() || target.is_failing())
        };
        let mut all: Vec<_> = targets.iter().filter(sibling).collect();
        // From its own on, so that not all fall back to the same one.
        all.sort_by_cached_key(|other| {
            (
                self.ejected_for(other, now),
                other.is_unchecked(),
                other.address < target.address,
            )
        });
        all.insert(0, target);
        let all = network::alternate_families(all, |one| {
            one.address.is_some_and(|address| address.is_ipv6())
        });
        all.into_iter().take(MAX_CANDIDATES).cloned().collect()
    }

    /// No connection to it could be made. Health checks and the look-up of its name then come
    /// sooner.
    pub fn refused(&self, target: &TargetAddress) {
        target.refused.store(true, Relaxed);
        target.look_up.store(true, Relaxed);
    }

    /// Endpoints that refused a connection since the last call.
    pub(crate) fn take_refused(&self) -> Vec<String> {
        self.those(|target| take(&target.refused))
    }

    fn those(&self, are: impl Fn(&TargetAddress) -> bool) -> Vec<String> {
        let targets = self.targets.load();
        let those = targets.iter().filter(|target| are(target));
        those.map(|target| target.endpoint.to_string()).collect()
    }

    /// The time that [`breaker_core::endpoints`] is told for this backend.
    pub fn since_start(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.start)
    }
}

/// Clears a flag, and returns whether it was set. Reads first: a write would slow down other
/// cores.
fn take(flag: &AtomicBool) -> bool {
    flag.load(Relaxed) && flag.swap(false, Relaxed)
}

/// The endpoint's addresses, in its place. Nothing, if it left the configuration.
fn with_addresses(
    before: &[Arc<TargetAddress>],
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
    absent: &[(Arc<TargetAddress>, Instant)],
    now: Duration,
    is_checked: bool,
) -> Vec<Arc<TargetAddress>> {
    let mut targets = before.to_vec();
    let Some(place) = targets.iter().position(|t| t.endpoint == *endpoint) else {
        return targets;
    };
    targets.retain(|t| t.endpoint != *endpoint);
    let target = |address: &SocketAddr| {
        let same = |t: &&Arc<TargetAddress>| t.endpoint == *endpoint && t.address == Some(*address);
        let absent = absent.iter().map(|(target, _)| target);
        let known = before.iter().chain(absent).find(same).cloned();
        known.unwrap_or_else(|| {
            let newcomer = Newcomer::after(&before[place], now, is_checked);
            TargetAddress::new(endpoint.clone(), Some(*address), newcomer)
        })
    };
    targets.splice(place..place, addresses.iter().map(target));
    targets
}

#[cfg(test)]
mod tests;
