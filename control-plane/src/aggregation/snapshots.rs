//! Keeps the fleet-wide statistics and state of each backend and service, as the coordinator last
//! evaluated them. Other decisions, the API and the metrics read these snapshots instead of
//! querying the store.

pub(crate) mod services;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use fleet_rules::{
    AgentId, BackendName, Breaker, Evidence, Timestamp, blast_radius,
    breaker::StateName,
    queue::QueueState,
    region::{self, Sign},
    rules::Exception,
};
use parking_lot::RwLock;
use rampmeter_api::{
    convert::{
        duration,
        histogram::{self, Buckets},
    },
    v1,
};

use super::statistics::SPAN;
use crate::store::ReplicaView;

/// A backend is shown as slow if it had at least `SLOW_CALLS` slow calls within the last
/// `SLOW_SPAN`, and they were the majority of its calls.
const SLOW_SPAN: Duration = Duration::from_secs(5);
const SLOW_CALLS: u64 = 3;

/// The share of clients that must give up for a backend without slow calls to be shown as slow.
const FELT_LEAVING: f64 = 0.1;

/// The last evaluated state of all backends and services.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    backends: RwLock<BTreeMap<BackendName, Arc<BackendSnapshot>>>,
    queues: RwLock<BTreeMap<BackendName, QueueState>>,
    /// The exceptions that keep breakers closed.
    exceptions: RwLock<BTreeMap<BackendName, Exception>>,
    /// The breakers whose commits the store has not confirmed yet.
    committing: RwLock<BTreeMap<BackendName, Breaker>>,
    /// The last evaluated state of all services.
    pub services: services::ServiceSnapshots,
}

/// A commit that is under way.
pub(crate) struct Committing<'a>(&'a Snapshots, BackendName);

impl Drop for Committing<'_> {
    fn drop(&mut self) {
        self.0.committing.write().remove(&self.1);
    }
}

/// The state of one backend at its last evaluation.
#[derive(Debug, Clone)]
pub(crate) struct BackendSnapshot {
    /// The backend's committed breaker state.
    pub breaker: Breaker,
    /// The encoded event that records the breaker's last state change. Empty if the state has never
    /// changed.
    pub last_transition: Bytes,
    /// The summary of agents' reports on which the breaker's last evaluation was based, or `None`
    /// before the first evaluation.
    pub evidence: Option<Evidence>,
    /// The backend's statistics, summed over all replicas.
    pub figures: ReplicaView,
    /// When the backend must be evaluated again because one of its breaker's timers expires, or
    /// `None` if no timer is running.
    pub wake_at: Option<Timestamp>,
}

impl BackendSnapshot {
    pub(crate) fn sign(&self, now: Timestamp) -> Sign {
        if self.is_down() {
            Sign::Down
        } else {
            Sign::of(
                self.breaker.fleet.state(),
                self.breaker.evidence_since(),
                &self.figures.fleet,
                now,
            )
        }
    }

    /// Returns whether the backend counts as down: either its fleet-wide breaker is not closed, or
    /// all of its endpoints fail their health checks.
    pub(crate) fn is_down(&self) -> bool {
        let checks = &self.figures.endpoints;
        self.breaker.fleet.state() != StateName::Closed
            || (!checks.is_empty() && checks.iter().all(|view| view.unhealthy > view.healthy))
    }
}

impl Snapshots {
    /// Returns the cached state of a backend, or `None` if the backend has not been evaluated yet.
    pub(crate) fn get(&self, name: &BackendName) -> Option<Arc<BackendSnapshot>> {
        self.backends.read().get(name).cloned()
    }

    /// Returns the state of all backends, sorted by name.
    pub(crate) fn all(&self) -> Vec<(BackendName, Arc<BackendSnapshot>)> {
        let board = self.backends.read();
        board
            .iter()
            .map(|(n, seen)| (n.clone(), seen.clone()))
            .collect()
    }

    /// Replaces a backend's cached state with `seen`, unless the cache already holds a newer
    /// version of the backend's breaker.
    pub(crate) fn show(&self, name: &BackendName, seen: BackendSnapshot) {
        let mut board = self.backends.write();
        let newer = |held: &Arc<BackendSnapshot>| held.breaker.version > seen.breaker.version;
        if !board.get(name).is_some_and(newer) {
            board.insert(name.clone(), Arc::new(seen));
        }
    }

    /// Updates a backend's cached breaker and the event of its last state change. The cached
    /// evidence and statistics stay unchanged.
    pub(crate) fn show_breaker(
        &self,
        name: &BackendName,
        breaker: &Breaker,
        last_transition: &Bytes,
    ) {
        let held = self.get(name);
        if held.as_ref().is_some_and(|held| held.breaker == *breaker) {
            return;
        }
        self.show(
            name,
            BackendSnapshot {
                breaker: breaker.clone(),
                last_transition: last_transition.clone(),
                evidence: held.as_ref().and_then(|h| h.evidence.clone()),
                figures: held.as_ref().map(|h| h.figures.clone()).unwrap_or_default(),
                wake_at: held.and_then(|h| h.wake_at),
            },
        );
    }

    /// Returns the last measured state of the queue of requests that are waiting at a backend, or
    /// the default state if nothing has been measured.
    pub(crate) fn queue(&self, name: &BackendName) -> QueueState {
        let queues = self.queues.read();
        queues.get(name).copied().unwrap_or_default()
    }

    /// Returns whether a backend's latency is far above its baseline. The result does not depend on
    /// whether the backend's traffic is being limited.
    pub(crate) fn is_slow(
        &self,
        name: &BackendName,
        seen: &BackendSnapshot,
        now: Timestamp,
    ) -> bool {
        let counts = seen.figures.seen_since(now - SLOW_SPAN).as_slow();
        let queue = self.queue(name);
        let are_most_slow = counts.slow >= SLOW_CALLS && 2 * counts.slow > counts.requests;
        // A silence or a high latency may come from requests that are slow by their nature.
        let is_felt = counts.slow > 0 || queue.leaving > FELT_LEAVING;
        queue.held >= 1.0
            || ((are_most_slow || (queue.is_slow() && is_felt))
                && !seen.figures.fleet.is_slow_for_one_client(now - SLOW_SPAN))
    }

    pub(crate) fn show_queue(&self, name: &BackendName, queue: QueueState) {
        let mut queues = self.queues.write();
        queues.insert(name.clone(), queue);
    }

    /// Returns the exception that kept a backend's breaker closed in its last evaluation.
    pub(crate) fn kept_closed_by(&self, name: &BackendName) -> Option<Exception> {
        self.exceptions.read().get(name).copied()
    }

    pub(crate) fn show_kept_closed_by(&self, name: &BackendName, exception: Option<Exception>) {
        let mut exceptions = self.exceptions.write();
        match exception {
            Some(exception) => exceptions.insert(name.clone(), exception),
            None => exceptions.remove(name),
        };
    }

    /// Updates a backend's cached statistics. Does nothing if the backend is not in the cache.
    pub(crate) fn show_figures(&self, name: &BackendName, figures: &ReplicaView) {
        let mut board = self.backends.write();
        if let Some(seen) = board.get_mut(name) {
            Arc::make_mut(seen).figures = figures.clone();
        }
    }

    /// Removes the backends for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        let mut board = self.backends.write();
        board.retain(|name, _| keep(name));
        let mut queues = self.queues.write();
        queues.retain(|name, _| keep(name));
        self.exceptions.write().retain(|name, _| keep(name));
    }

    /// Returns, for each agent, the backends for which it reports failures that no other agent
    /// confirms.
    pub(crate) fn suspects(&self) -> BTreeMap<AgentId, Vec<String>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (name, seen) in self.backends.read().iter() {
            for suspect in seen.evidence.iter().flat_map(|e| &e.suspects) {
                all.entry(suspect.agent.clone())
                    .or_default()
                    .push(name.as_str().to_owned());
            }
        }
        all
    }

    /// Returns whether the blast-radius limit allows this backend's breaker to open now. That limit
    /// keeps too many of the fleet's breakers from opening at once, so unconfirmed commits count too.
    pub(crate) fn may_open(&self, name: &BackendName, now: Timestamp) -> bool {
        let (board, committing) = (self.backends.read(), self.committing.read());
        let others = board.iter().filter(|(other, _)| *other != name);
        let others =
            others.map(|(other, seen)| (other, committing.get(other).unwrap_or(&seen.breaker)));
        let elsewhere = others
            .clone()
            .filter(|(other, _)| other.region() != name.region());
        blast_radius::may_open(others.map(|(_, breaker)| breaker), now)
            || blast_radius::is_confined(elsewhere.map(|(_, breaker)| breaker), now)
    }

    /// Notes that `next` is being committed, until the returned value is dropped.
    pub(crate) fn note_committing<'a>(
        &'a self,
        name: &BackendName,
        next: &Breaker,
    ) -> Committing<'a> {
        self.committing.write().insert(name.clone(), next.clone());
        Committing(self, name.clone())
    }

    /// Returns whether the whole region `name` counts as down, which is the case when several
    /// services' backends in that region are down.
    pub(crate) fn is_region_down(&self, name: &str, now: Timestamp) -> bool {
        let board = self.backends.read();
        let backends = board
            .iter()
            .filter(|(backend, _)| backend.region() == name)
            .map(|(_, seen)| seen);
        // First test only whether enough of the region's backends are down. That is much cheaper
        // than the full test, which also examines the traffic of the other backends.
        region::is_down(
            backends
                .clone()
                .filter(|seen| seen.is_down())
                .map(|_| Sign::Down),
        ) && region::is_down(backends.map(|seen| seen.sign(now)))
    }

    /// Returns the number of backends whose fleet-wide breaker is in `state`.
    pub(crate) fn count(&self, state: StateName) -> usize {
        let board = self.backends.read();
        board
            .values()
            .filter(|s| s.breaker.fleet.state() == state)
            .count()
    }
}

/// Returns a backend's request and failure rates over the last ten seconds, for each POP that sent
/// requests.
pub(crate) fn by_pop(figures: &ReplicaView, now: Timestamp) -> Vec<v1::PopTraffic> {
    let pops = figures.fleet.pops.iter().map(|pop| {
        let counts = pop.total.seen_since(now - SPAN).counts;
        let bad = counts.failures + counts.overloads;
        v1::PopTraffic {
            pop: pop.pop.as_str().to_owned(),
            requests_per_second: counts.requests as f64 / SPAN.as_secs_f64(),
            failure_rate: bad as f64 / counts.requests.max(1) as f64,
        }
    });
    pops.filter(|pop| pop.requests_per_second > 0.0).collect()
}

/// Summarises a backend's traffic over the last ten seconds, for the API.
pub(crate) fn traffic(figures: &ReplicaView, now: Timestamp) -> v1::Traffic {
    let all = figures.seen_since(now - SPAN);
    let counts = all.counts;
    let buckets: Buckets = figures
        .latency
        .iter()
        .map(|(b, n)| (*b, u64::from(*n)))
        .collect();
    let latency = |share| {
        let micros = histogram::quantile(&buckets, share)?;
        Some(duration(Duration::from_micros(micros)))
    };
    let seconds = SPAN.as_secs_f64();
    let share = |n: u64| n as f64 / counts.requests as f64;
    v1::Traffic {
        outcomes: Some(v1::OutcomeCounts {
            requests: Some(counts.requests),
            failures: Some(counts.failures),
            overloads: Some(counts.overloads),
            slow_calls: Some(all.as_slow().slow),
        }),
        requests_per_second: counts.requests as f64 / seconds,
        demand_per_second: figures.demand_milli as f64 / 1000.0,
        rejected_per_second: figures.rejected_milli as f64 / 1000.0,
        failure_rate: (counts.requests > 0).then(|| share(counts.failures + counts.overloads)),
        latency_p50: latency(0.5),
        latency_p99: latency(0.99),
        in_flight: figures.in_flight,
        queued: figures.queued,
        retries_per_second: figures.retries_milli as f64 / 1000.0,
        client_gone_per_second: figures.client_gone_milli as f64 / 1000.0,
    }
}
