//! A backend's addresses and which may be used now, by DNS, health checks and failures in a
//! row. [`breaker_core::endpoints`] has the rules; this is their state.
//!
//! All cores share it, so that a dead endpoint costs a few requests once and not once for each
//! core, and operators see one state. A request reads two rarely written values; only failures
//! write.

use std::{
    net::{IpAddr, SocketAddr},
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
use breaker_core::{endpoints::ejection::EjectionRecord, shed::ShedKey};
use fleet_config::{Ejection, Endpoint};

use crate::{clock, probe::Unhealthy};

/// Most addresses of one name that are used.
const MAX_ADDRESSES: usize = 64;

/// How long addresses that DNS no longer returns are remembered, unused. Some names return a
/// changing part of their addresses.
pub(crate) const REMEMBERED: Duration = Duration::from_secs(300);

/// Addresses of a backend's names that are remembered.
const MAX_ABSENT: usize = 4 * MAX_ADDRESSES;

/// One backend's endpoints.
#[derive(Debug)]
pub(crate) struct Addresses {
    /// Rises with every change, so that cores notice changes by one read.
    changes: AtomicU64,
    unhealthy: ArcSwap<Unhealthy>,
    targets: ArcSwap<Vec<Arc<TargetAddress>>>,
    /// Addresses that DNS no longer returns, and since when, oldest first. Requests do not read
    /// it.
    absent: Mutex<Vec<(Arc<TargetAddress>, Instant)>>,
    ejection: ArcSwap<Ejection>,
    /// Serialises ejections, so that their limit holds. Never waited for: if it is taken, the
    /// next failure ejects.
    ejecting: Mutex<()>,
    start: Instant,
}

/// One address of one endpoint.
#[derive(Debug)]
pub(crate) struct TargetAddress {
    /// The configured endpoint.
    pub(crate) endpoint: Endpoint,
    /// `None`: a name that is not resolved yet.
    pub(crate) address: Option<SocketAddr>,
    /// Connections of all cores.
    connections: AtomicU32,
    /// Failures in a row.
    failures: AtomicU32,
    /// See [`EjectionRecord`], in milliseconds since [`Addresses::start`].
    until_ms: AtomicU64,
    times: AtomicU32,
    since_ms: AtomicU64,
    /// A health check ended its last ejection, and no request has succeeded since then.
    vouched: AtomicBool,
    /// It refused a connection since health checks last looked.
    refused: AtomicBool,
    /// Its name does not resolve to it now, and may again.
    absent: AtomicBool,
}

impl TargetAddress {
    fn new(endpoint: Endpoint, address: Option<SocketAddr>) -> Arc<Self> {
        Arc::new(Self {
            endpoint,
            address,
            connections: AtomicU32::new(0),
            failures: AtomicU32::new(0),
            until_ms: AtomicU64::new(0),
            times: AtomicU32::new(0),
            since_ms: AtomicU64::new(0),
            vouched: AtomicBool::new(false),
            refused: AtomicBool::new(false),
            absent: AtomicBool::new(false),
        })
    }

    /// Identifies it, equally at every agent.
    pub(crate) fn salt(&self) -> ShedKey {
        let Some(address) = self.address else {
            return ShedKey::of(self.endpoint.host.as_bytes());
        };
        let mut bytes = [0; 18];
        let ip = match address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        bytes[..16].copy_from_slice(&ip.octets());
        bytes[16..].copy_from_slice(&address.port().to_be_bytes());
        ShedKey::of(&bytes)
    }

    /// Whether DNS no longer returns it, but may again.
    pub(crate) fn may_return(&self) -> bool {
        self.absent.load(Relaxed)
    }

    /// Counts one more connection of a core that has `own`, if fewer than `all` are open. A
    /// core may exceed its `part`, as clients are not spread evenly, but leaves some for
    /// others.
    pub(crate) fn count(
        self: &Arc<Self>,
        own: u32,
        part: u32,
        all: u32,
    ) -> Option<TargetConnection> {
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

    fn record(&self) -> EjectionRecord {
        let time = |millis: &AtomicU64| Duration::from_millis(millis.load(Relaxed));
        let times = self.times.load(Relaxed);
        EjectionRecord::new(time(&self.since_ms), time(&self.until_ms), times)
    }

    fn set_record(&self, record: EjectionRecord) {
        self.times.store(record.times, Relaxed);
        self.since_ms
            .store(record.since.as_millis() as u64, Relaxed);
        self.until_ms
            .store(record.until.as_millis() as u64, Relaxed);
    }
}

/// One of an address's connections, for as long as it lives.
#[derive(Debug)]
pub(crate) struct TargetConnection(Arc<TargetAddress>);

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
            targets: ArcSwap::default(),
            absent: Mutex::default(),
            ejection: ArcSwap::from_pointee(Ejection::default()),
            ejecting: Mutex::new(()),
            start: clock::instant(),
        }
    }
}

impl Addresses {
    /// Changes with every change of the endpoints.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Acquire)
    }

    fn changed(&self) {
        self.changes.fetch_add(1, Release);
    }

    /// Every address.
    pub(crate) fn targets(&self) -> Arc<Vec<Arc<TargetAddress>>> {
        self.targets.load_full()
    }

    /// Endpoints that health checks found unhealthy.
    pub(crate) fn unhealthy(&self) -> Arc<Unhealthy> {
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
    pub(crate) fn configure(&self, endpoints: &[Endpoint], ejection: Ejection, anew: bool) {
        self.ejection.store(Arc::new(ejection));
        let mut absent = self.absent.lock().unwrap_or_else(PoisonError::into_inner);
        absent.retain(|(target, _)| !anew && endpoints.contains(&target.endpoint));
        drop(absent);
        self.targets.rcu(|before| {
            let targets = endpoints.iter().flat_map(|endpoint| {
                let known = before.iter().filter(|t| !anew && t.endpoint == *endpoint);
                let mut known: Vec<_> = known.cloned().collect();
                if known.is_empty() {
                    let address = endpoint.host.parse().ok();
                    let address = address.map(|ip| SocketAddr::new(ip, endpoint.port));
                    known.push(TargetAddress::new(endpoint.clone(), address));
                }
                known
            });
            targets.collect::<Vec<_>>()
        });
        self.changed();
    }

    /// Sets the addresses of a name. Missing ones are no longer used; the state of those that
    /// stay or return soon is kept. An empty answer is ignored.
    pub(crate) fn resolved(
        &self,
        endpoint: &Endpoint,
        mut addresses: Vec<SocketAddr>,
        now: Instant,
    ) {
        addresses.sort_unstable();
        addresses.dedup();
        addresses.truncate(MAX_ADDRESSES);
        let targets = self.targets();
        let known = targets.iter().filter(|t| t.endpoint == *endpoint);
        let same = known
            .map(|t| t.address)
            .eq(addresses.iter().copied().map(Some));
        if same || addresses.is_empty() {
            return;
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
        self.targets
            .rcu(|before| with_addresses(before, endpoint, &addresses, &absent));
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

    /// Other addresses of the same name, to try after a failed connection.
    pub(crate) fn siblings(&self, target: &Arc<TargetAddress>) -> Vec<Arc<TargetAddress>> {
        let targets = self.targets.load();
        let sibling = |other: &&Arc<TargetAddress>| {
            other.endpoint == target.endpoint && !Arc::ptr_eq(other, target)
        };
        let mut siblings: Vec<_> = targets.iter().filter(sibling).cloned().collect();
        siblings.sort_by_key(|sibling| self.ejected_for(sibling, clock::instant()));
        siblings
    }

    /// A request to it succeeded.
    pub(crate) fn succeeded(&self, target: &TargetAddress) {
        // Read first: a write would slow down other cores.
        if target.failures.load(Relaxed) > 0 || target.vouched.load(Relaxed) {
            target.failures.store(0, Relaxed);
            target.vouched.store(false, Relaxed);
        }
    }

    /// It refused a connection. Health checks then run sooner.
    pub(crate) fn refused(&self, target: &TargetAddress, now: Instant) {
        target.refused.store(true, Relaxed);
        self.failed(target, now);
    }

    /// Endpoints that refused a connection since the last call.
    pub(crate) fn take_refused(&self) -> Vec<String> {
        self.those(|target| target.refused.load(Relaxed) && target.refused.swap(false, Relaxed))
    }

    /// Endpoints with an address that is ejected.
    pub(crate) fn ejected(&self, now: Instant) -> Vec<String> {
        self.those(|target| self.ejected_for(target, now).is_some())
    }

    fn those(&self, are: impl Fn(&TargetAddress) -> bool) -> Vec<String> {
        let targets = self.targets.load();
        let those = targets.iter().filter(|target| are(target));
        those.map(|target| target.endpoint.to_string()).collect()
    }

    /// A health check of an endpoint passed, which ends its ejection. Ignored for a name with
    /// several addresses, as it is not known which one answered, and if requests have failed
    /// right after the last such check.
    pub(crate) fn passed(&self, endpoint: &str, now: Instant) {
        let targets = self.targets.load();
        let mut its = targets
            .iter()
            .filter(|t| t.endpoint.to_string() == endpoint);
        let (Some(target), None) = (its.next(), its.next()) else {
            return;
        };
        let vouched = target.vouched.load(Relaxed);
        if target
            .record()
            .ends_by_check(vouched, self.since_start(now))
        {
            target.vouched.store(true, Relaxed);
            self.take_back(target, now);
            tracing::info!(endpoint, "a health check passed: it is used again");
        }
    }

    fn take_back(&self, target: &TargetAddress, now: Instant) {
        let now = self.since_start(now).as_millis() as u64;
        target.until_ms.store(now, Relaxed);
        self.changed();
    }

    /// A request to it failed. Ejects it after a configured number in a row.
    pub(crate) fn failed(&self, target: &TargetAddress, now: Instant) {
        let settings = self.ejection.load();
        if !settings.counts_failure(target.record(), self.since_start(now)) {
            return;
        }
        let failures = target.failures.fetch_add(1, Relaxed).saturating_add(1);
        if settings.is_due(failures) {
            self.eject(target, &settings, now);
        }
    }

    fn eject(&self, target: &TargetAddress, settings: &Ejection, now: Instant) {
        let Ok(_alone) = self.ejecting.try_lock() else {
            return;
        };
        if self.ejected_for(target, now).is_some() {
            return;
        }
        let targets = self.targets.load();
        let time = self.since_start(now);
        let Some(room) = settings.room(targets.as_slice(), |t| t.record(), time) else {
            return;
        };
        if let Some(other) = room.restore {
            self.take_back(other, now);
        }
        let record = target.record().ejected(time, settings);
        target.set_record(record);
        target.failures.store(settings.probation(), Relaxed);
        self.changed();
        let (endpoint, address) = (&target.endpoint, target.address);
        let seconds = record.left(time).unwrap_or_default().as_secs();
        tracing::warn!(%endpoint, ?address, seconds, "an endpoint failed too often in a row and is left out");
    }

    /// The rest of its ejection, if it is ejected.
    pub(crate) fn ejected_for(&self, target: &TargetAddress, now: Instant) -> Option<Duration> {
        target.record().left(self.since_start(now))
    }

    /// The time that [`breaker_core::endpoints`] is told for this backend.
    pub(crate) fn since_start(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.start)
    }
}

/// The endpoint's addresses, in its place. Nothing, if it left the configuration.
fn with_addresses(
    before: &[Arc<TargetAddress>],
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
    absent: &[(Arc<TargetAddress>, Instant)],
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
        known.unwrap_or_else(|| TargetAddress::new(endpoint.clone(), Some(*address)))
    };
    targets.splice(place..place, addresses.iter().map(target));
    targets
}

#[cfg(test)]
mod tests;
