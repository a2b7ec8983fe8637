//! Tracks a backend's addresses, and which of them are usable according to DNS, health checks and
//! ejections (temporary removals after failed requests). The rules are in
//! [`fleet_rules::endpoints`]; this module holds their state.
//!
//! All cores share this state. A dead endpoint therefore costs a few failed requests once, instead
//! of once per core, and operators see one consistent state. Requests read a few rarely written
//! values. They write only an address's [`Balance`], and the rest after an error or once per health
//! check.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU32, AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use fleet_config::{Ejection, Endpoint};
use fleet_rules::{endpoints::key_of, shed::ShedKey};
use parking_lot::Mutex;

use crate::{clock, health::Unhealthy};
pub use balance::{Balance, CountedTunnel, Work};
use discovered::Lists;
use ejections::Ejections;
use fleet::FleetEjections;
pub use fleet::Trial;
use hangs::Hangs;
use newcomers::Newcomer;
use unconfirmed::Evidence;
pub use unconfirmed::{Doubt, Established};

mod balance;
mod discovered;
mod ejections;
pub(crate) mod fleet;
mod hangs;
mod health;
pub(crate) mod judge;
mod newcomers;
mod unconfirmed;

/// The maximum number of addresses used for one DNS name.
const MAX_ADDRESSES: usize = 1024;

/// The maximum number of a DNS name's addresses that one connection attempt tries.
const MAX_CANDIDATES: usize = 4;

/// How long the health and ejection state of an address is kept after DNS stops returning it. Some
/// DNS names return a different subset of their addresses each time, so the address may soon be
/// back. It gets no traffic meanwhile.
pub const REMEMBERED: Duration = Duration::from_secs(300);

/// The maximum number of addresses remembered per backend after DNS stops returning them.
const MAX_ABSENT: usize = 256;

/// The endpoints of one backend, with their resolved addresses and health state.
#[derive(Debug)]
pub struct Addresses {
    /// A counter that is incremented whenever the backend's addresses or their health change, so
    /// that a core can detect changes with one read.
    changes: AtomicU64,
    unhealthy: ArcSwap<Unhealthy>,
    /// Endpoints that an operator has taken out of traffic.
    drained: ArcSwap<BTreeSet<String>>,
    targets: ArcSwap<Vec<Arc<TargetAddress>>>,
    /// Whether the backend has no endpoints.
    is_empty: AtomicBool,
    /// The configured and discovered endpoint lists from which `targets` is built. Requests never
    /// take this lock.
    lists: Mutex<Lists>,
    /// The addresses that DNS has stopped returning, each with the time it disappeared, oldest
    /// first. Requests never take this lock.
    absent: Mutex<Vec<(Arc<TargetAddress>, Instant)>>,
    ejection: ArcSwap<Ejection>,
    fleet: ArcSwap<FleetEjections>,
    /// Held while a failing address is ejected (taken out of traffic), so that concurrent ejections
    /// cannot exceed the limit on ejected addresses. Requests use `try_lock`: if the lock is busy,
    /// the ejection is left to the next failure.
    ejecting: Mutex<()>,
    /// Whether the backend's service has a health check configured.
    has_health_check: AtomicBool,
    hangs: Hangs,
    /// When connections last began to break.
    broke_at: balance::Time,
    start: Instant,
}

/// One network address of a backend's endpoint, with its connection count and health state. An
/// endpoint whose DNS name resolves to several addresses has one of these for each.
#[derive(Debug)]
pub struct TargetAddress {
    /// The configured endpoint to which this address belongs.
    pub endpoint: Endpoint,
    /// The socket address, or `None` if the endpoint's DNS name has not been resolved yet.
    pub address: Option<SocketAddr>,
    salt: ShedKey,
    balance: Balance,
    /// The number of open connections to this address, over all cores.
    connections: AtomicU32,
    /// The number of requests that hold a slot under `limits.endpoint_concurrency`, over all cores.
    pub(crate) requests: AtomicU32,
    ejections: Ejections,
    evidence: Mutex<Evidence>,
    newcomer: Newcomer,
    /// Whether a connection to this address has failed since the health checker last read this
    /// flag.
    refused: AtomicBool,
    /// Whether the last connection to this address failed.
    is_down: AtomicBool,
    /// Whether a connection to this address has failed after its DNS name was last looked up. If
    /// so, the name should be looked up again early, because it may now point elsewhere.
    look_up: AtomicBool,
    /// Whether DNS has stopped returning this address. The address may reappear later.
    absent: AtomicBool,
    /// Whether this address fails its own health checks. Only set when its DNS name has several
    /// addresses.
    failing: AtomicBool,
    /// Whether this address has served a request since the health checker last read this flag.
    served: AtomicBool,
}

impl TargetAddress {
    fn new(endpoint: Endpoint, address: Option<SocketAddr>, newcomer: Newcomer) -> Arc<Self> {
        let of_name = || ShedKey::of(endpoint.authority().as_bytes());
        Arc::new(Self {
            salt: address.map_or_else(of_name, key_of),
            endpoint,
            address,
            balance: Balance::default(),
            connections: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            ejections: Ejections::default(),
            evidence: Mutex::default(),
            newcomer,
            look_up: AtomicBool::new(false),
            is_down: AtomicBool::new(false),
            refused: AtomicBool::new(false),
            absent: AtomicBool::new(false),
            failing: AtomicBool::new(false),
            served: AtomicBool::new(false),
        })
    }

    /// Returns a hash that identifies this address and is the same at every agent.
    pub fn salt(&self) -> ShedKey {
        self.salt
    }

    /// Returns whether DNS has stopped returning this address, which may still reappear.
    pub fn may_return(&self) -> bool {
        self.absent.load(Relaxed)
    }

    /// Returns whether a connection to this address has failed since the last call. If so, the DNS
    /// name should be looked up again, because it may now point to a different address.
    pub fn take_look_up(&self) -> bool {
        take(&self.look_up)
    }

    /// Counts a new connection to this address, or returns `None` if the connection limit is
    /// reached.
    ///
    /// `all` is the limit for all cores together, `part` is one core's share of that limit, and
    /// `own` is the number of connections that the calling core already has. A core may exceed its
    /// share, because clients are not spread evenly over cores. A core that does so must leave 1/64
    /// of the limit free for other cores.
    pub fn count(self: &Arc<Self>, own: u32, part: u32, all: u32) -> Option<TargetConnection> {
        let most = match own {
            // Every core may open at least one connection.
            0 => u32::MAX,
            _ if own < part => all,
            _ => all - all / 64,
        };
        let more = |open| (open < most).then_some(open + 1);
        let counted = self.connections.try_update(Relaxed, Relaxed, more);
        counted.is_ok().then(|| TargetConnection(self.clone()))
    }
}

/// A guard that counts as one open connection to an address until it is dropped.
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
            fleet: ArcSwap::default(),
            ejecting: Mutex::new(()),
            has_health_check: AtomicBool::new(false),
            hangs: Hangs::default(),
            broke_at: balance::Time::default(),
            start: clock::instant(),
        }
    }
}

impl Addresses {
    /// Returns a counter that increases whenever the endpoints change.
    pub fn changes(&self) -> u64 {
        self.changes.load(Acquire)
    }

    fn changed(&self) {
        self.changes.fetch_add(1, Release);
    }

    /// Returns all addresses of the backend.
    pub fn targets(&self) -> Arc<Vec<Arc<TargetAddress>>> {
        self.targets.load_full()
    }

    /// Returns the addresses of the endpoints that an operator has not drained (taken out of
    /// traffic). If a new fleet file leaves only drained endpoints, returns the drained endpoints'
    /// addresses instead.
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

    /// Sets the endpoints that an operator has taken out of traffic, and returns whether that set
    /// changed.
    pub(crate) fn set_drained(&self, drained: BTreeSet<String>) -> bool {
        let differs = **self.drained.load() != drained;
        if differs {
            // An endpoint is usually drained for a deployment.
            let now = self.since_start(clock::instant());
            let targets = self.targets.load();
            targets
                .iter()
                .filter(|one| self.is_drained(one))
                .for_each(|one| one.note_restart(now));
            self.drained.store(Arc::new(drained));
            self.changed();
        }
        differs
    }

    /// Returns the endpoints that health checks found unhealthy.
    pub fn unhealthy(&self) -> Arc<Unhealthy> {
        self.unhealthy.load_full()
    }

    /// Sets the endpoints that health checks found unhealthy.
    pub(crate) fn set_unhealthy(&self, unhealthy: Unhealthy) {
        if **self.unhealthy.load() != unhealthy {
            self.unhealthy.store(Arc::new(unhealthy));
            self.changed();
        }
    }

    /// Applies the configured endpoints, and the settings for ejecting failing addresses. If `anew`
    /// is set, all endpoints are treated as new, so their health state and open connections are
    /// discarded.
    pub fn configure(&self, endpoints: &[Endpoint], ejection: Ejection, anew: bool) {
        self.ejection.store(Arc::new(ejection));
        let mut lists = self.lists.lock();
        lists.configured = endpoints.to_vec();
        self.use_list(&lists, anew);
    }

    /// Rebuilds the backend's addresses (`targets`) from the endpoints that service discovery
    /// found, or from the configured endpoints if there is no discovered list.
    fn use_list(&self, lists: &Lists, anew: bool) {
        let endpoints = lists.discovered.as_ref().unwrap_or(&lists.configured);
        // Discovered endpoints skip the initial health check, because the discovery source checks
        // their health.
        let is_checked = lists.discovered.is_none();
        let mut absent = self.absent.lock();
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

    /// Sets the addresses that an endpoint's DNS name resolved to. Addresses that are missing from
    /// the list stop getting traffic. Addresses that remain, or reappear soon, keep their state. An
    /// empty list is ignored.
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
            tracing::warn!(%endpoint, found, "the DNS name has too many addresses; using only {MAX_ADDRESSES} of them");
        }
        let mut absent = self.absent.lock();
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

    /// Drops the addresses and connections of a DNS name, because the addresses may have been
    /// reassigned to another workload.
    pub fn forget(&self, endpoint: &Endpoint) {
        let unresolved = TargetAddress::new(endpoint.clone(), None, Newcomer::default());
        self.targets.rcu(|before| {
            let mut unresolved = Some(unresolved.clone());
            let kept = before.iter().filter_map(|target| {
                if target.endpoint == *endpoint {
                    unresolved.take()
                } else {
                    Some(target.clone())
                }
            });
            kept.collect::<Vec<_>>()
        });
        self.changed();
    }

    /// Returns the addresses to try when connecting to `target`: first `target` itself, then
    /// healthy addresses of the same DNS name.
    pub fn candidates(&self, target: &Arc<TargetAddress>) -> Vec<Arc<TargetAddress>> {
        let targets = self.targets.load();
        let now = clock::instant();
        let sibling = |other: &&Arc<TargetAddress>| {
            other.endpoint == target.endpoint
                && !Arc::ptr_eq(other, target)
                && (!other.is_failing() || target.is_failing())
        };
        let mut all: Vec<_> = targets.iter().filter(sibling).collect();
        // Among equally healthy fallback addresses, start with those that sort after `target`, so
        // that different failing addresses do not all fall back to the same address.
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

    /// Records that connecting to `target` failed, so that its next health check and DNS lookup
    /// happen early.
    pub fn refused(&self, target: &TargetAddress) {
        target.refused.store(true, Relaxed);
        target.look_up.store(true, Relaxed);
        target.is_down.store(true, Relaxed);
        target.evidence.lock().connection_failed(clock::instant());
    }

    /// Returns the endpoints that refused a connection since the last call.
    pub(crate) fn take_refused(&self) -> Vec<String> {
        self.those(|target| take(&target.refused))
    }

    fn those(&self, are: impl Fn(&TargetAddress) -> bool) -> Vec<String> {
        let targets = self.targets.load();
        let those = targets.iter().filter(|target| are(target));
        those.map(|target| target.endpoint.to_string()).collect()
    }

    /// Converts `now` to the time since this backend was created, which is the clock that
    /// [`fleet_rules::endpoints`] uses.
    pub fn since_start(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.start)
    }
}

/// Clears a flag, and returns whether it was set. The flag is read first, because an unnecessary
/// write would slow down other cores.
fn take(flag: &AtomicBool) -> bool {
    flag.load(Relaxed) && flag.swap(false, Relaxed)
}

/// Returns a copy of the address list `before`, in which one endpoint's addresses are replaced by
/// `addresses`, at the same position. The list is unchanged if that endpoint has been removed from
/// the configuration.
fn with_addresses(
    before: &[Arc<TargetAddress>],
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
    absent: &[(Arc<TargetAddress>, Instant)],
    now: Duration,
    is_checked: bool,
) -> Vec<Arc<TargetAddress>> {
    let mut targets = before.to_vec();
    let Some(index) = targets.iter().position(|t| t.endpoint == *endpoint) else {
        return targets;
    };
    targets.retain(|t| t.endpoint != *endpoint);
    let target = |address: &SocketAddr| {
        let same = |t: &&Arc<TargetAddress>| t.endpoint == *endpoint && t.address == Some(*address);
        let absent = absent.iter().map(|(target, _)| target);
        let known = before.iter().chain(absent).find(same).cloned();
        known.unwrap_or_else(|| {
            let newcomer = Newcomer::after(&before[index], now, is_checked);
            TargetAddress::new(endpoint.clone(), Some(*address), newcomer)
        })
    };
    targets.splice(index..index, addresses.iter().map(target));
    targets
}

#[cfg(test)]
mod tests;
