//! Tracks how agents use the resources that the whole fleet shares, and grants each agent its
//! share. This covers adaptive concurrency limits, fixed concurrency slots, quotas, heavy clients
//! of a service that sheds load, the load that backends report, connections to a drained region,
//! the outcomes of splits, and ready endpoints.
//!
//! None of this data is committed. Each replica sums its agents' reports and exchanges the result
//! with the other replicas several times per second, as one snapshot (`UsageRegister`).
//!
//! While the exchange fails, a replica is partitioned (`is_apart`). Agents may move to it, and no
//! other replica can hand over their shares. The replica therefore assumes an equal share of the
//! slots and quotas for each of its agents.

mod allowances;
mod callers;
mod drains;
mod endpoints;
mod exchange;
pub(crate) mod limits;
mod loads;
mod quotas;
mod slots;
mod splits;

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use breaker_core::{BackendName, Timestamp, ids::ServiceName, split::Outcomes};
use rampmeter_api::{store::UsageRegister, v1};
use tokio::sync::{Notify, watch};

pub(crate) use self::exchange::run;
pub(crate) use self::{allowances::Outbox, loads::LoadLimit, quotas::QuotaCounts};
use crate::{
    agents::Session,
    plane::Plane,
    splits::SplitName,
    store::{REPLICA_TTL, ReplicaId},
};

/// How long usage exchanges through the store must keep failing before a replica considers itself
/// partitioned and falls back to fixed shares. This is long enough to ignore a single timeout, and
/// short enough that requests waiting for a concurrency slot still get one.
const APART_AFTER: Duration = Duration::from_millis(500);

/// The usage snapshots of the other replicas.
type Others = [(ReplicaId, UsageRegister)];

/// Everything that this replica knows about the fleet's use of shared resources.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    state: Mutex<State>,
    pub(crate) limits: limits::Limits,
    /// The capacity, in requests per second, of each backend that sets `capacity_rps_per_endpoint`,
    /// as of the last exchange.
    capacities: Mutex<BTreeMap<BackendName, f64>>,
    hurry: Notify,
    /// Whether this replica has finished its last usage exchange during shutdown.
    pub(crate) has_left: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct State {
    slots: slots::Slots,
    callers: callers::Callers,
    loads: loads::Loads,
    drains: drains::Drains,
    quotas: quotas::Quotas,
    splits: splits::Splits,
    endpoints: endpoints::Endpoints,
    others: Vec<(ReplicaId, UsageRegister)>,
    /// The time at which `others` was read from the store.
    read: Timestamp,
    /// The number of agents across all replicas at the last successful exchange.
    agents_known: u32,
    /// The start time of the first failed exchange since the last successful one.
    fails_since: Option<Timestamp>,
    is_apart: bool,
}

impl State {
    /// Records the result of an exchange that started at `now`. `others` holds the other replicas'
    /// snapshots, or is `None` if the exchange failed.
    fn learn(&mut self, others: Option<Vec<(ReplicaId, UsageRegister)>>, now: Timestamp) {
        if let Some(others) = others {
            self.quotas.learn(&others);
            (self.others, self.read) = (others, now);
            (self.fails_since, self.is_apart) = (None, false);
            return;
        }
        self.quotas.drop_batches();
        self.is_apart = now.since(*self.fails_since.get_or_insert(now)) >= APART_AFTER;
        if now.since(self.read) > REPLICA_TTL {
            self.others.clear();
        }
    }
}

impl Usage {
    /// Records one agent's usage report. Entries for backends or services that are not in the fleet
    /// file are ignored.
    pub(crate) fn record(&self, plane: &Plane, session: &Session, report: &v1::UsageReport) {
        let Some(fleet) = plane.in_force() else {
            return;
        };
        let (agent, now) = (&session.who.agent, plane.clock.now());
        let backend = |name: &str| {
            let name = BackendName::parse(name).ok()?;
            fleet.config.backend(&name).is_some().then_some(name)
        };
        for wire in &report.traffic {
            plane.traffic.record(&fleet, session, wire, now);
        }
        for wire in &report.stages {
            plane.rollouts.record(&fleet, session, wire);
        }
        let mut state = self.lock();
        for wire in &report.slots {
            state.slots.record(session, wire);
        }
        for wire in &report.loads {
            if let Some(name) = backend(&wire.backend)
                && let Some(settings) = &fleet.file.service(name.service()).load_report
            {
                state
                    .loads
                    .record((name, settings.full_at), agent, wire, now);
            }
        }
        for wire in &report.drains {
            if let Some(name) = backend(&wire.backend) {
                state.drains.record(name, agent, wire.remaining, now);
            }
        }
        let service = |name: &str| Some(fleet.config.services.get_key_value(name)?.0.clone());
        for wire in &report.splits {
            if let Some(name) = service(&wire.service).zip(service(&wire.target))
                && state.splits.record(&name, agent, wire, now)
            {
                self.hurry();
            }
        }
        for wire in &report.endpoints {
            if let Some(name) = backend(&wire.backend)
                && state
                    .endpoints
                    .record(name, agent, wire.ready_endpoints, now)
            {
                self.hurry();
            }
        }
        // Release the lock to avoid a deadlock, because processing a demand report takes this lock
        // and the statistics lock in the opposite order.
        drop(state);
        for wire in &report.callers {
            if let Some((name, _)) = fleet.config.services.get_key_value(wire.service.as_str()) {
                let origin = (name.clone(), fleet.order(&session.who.pop, name));
                let believed = plane.figures.services.believed(name, agent);
                let heavy = self.lock().callers.record(origin, wire, believed, now);
                session.allowances.put_heavy(heavy);
            }
        }
    }

    /// Applies `read` to each other replica's usage snapshot, and returns the results that are not
    /// `None`.
    pub(crate) fn of_others<T>(
        &self,
        read: impl Fn(&UsageRegister) -> Option<T>,
    ) -> Vec<(ReplicaId, T)> {
        self.lock()
            .others
            .iter()
            .filter_map(|(replica, register)| Some((replica.clone(), read(register)?)))
            .collect()
    }

    /// Makes the exchange loop run its next pass early.
    pub(crate) fn hurry(&self) {
        self.hurry.notify_one();
    }

    /// Returns a backend's capacity in requests per second, either as configured or as computed
    /// from its ready endpoints.
    pub(crate) fn capacity(&self, backend: &fleet_config::Backend) -> Option<f64> {
        let by_endpoints = || lock(&self.capacities).get(&backend.name).copied();
        backend.capacity_rps.or_else(by_endpoints)
    }

    /// Returns the recent request outcomes of a split's service and of its target.
    pub(crate) fn split_outcomes(&self, name: &SplitName, now: Timestamp) -> [Outcomes; 2] {
        let state = self.lock();
        state.splits.recent(name, &state.others, now)
    }

    /// Returns the rate limit derived from the load that a backend reports, if there is one.
    pub(crate) fn load_limit(&self, name: &BackendName) -> Option<LoadLimit> {
        self.lock().loads.limit(name)
    }

    /// Returns the number of requests and connections that remain at a drained backend, across all
    /// replicas.
    pub(crate) fn remaining(&self, name: &BackendName) -> u64 {
        let state = self.lock();
        state.drains.remaining(name, &state.others)
    }

    /// Queues this replica's request counts for a service's quota keys to be shared, and returns
    /// the counts received from other replicas.
    pub(crate) fn exchange_quotas(
        &self,
        service: &ServiceName,
        own: impl Iterator<Item = (u64, QuotaCounts, f64)>,
    ) -> Vec<(u64, QuotaCounts)> {
        self.lock().quotas.exchange(service, own)
    }

    /// Returns whether this replica is partitioned and cannot learn the other replicas' usage.
    pub(crate) fn is_apart(&self) -> bool {
        self.lock().is_apart
    }

    /// Returns the number of agents across all replicas, which is normally `listed`. While usage
    /// exchanges fail, returns the last known number instead, because `listed` then gradually loses
    /// the other replicas' agents.
    fn agents_known(&self, listed: u32) -> u32 {
        let mut state = self.lock();
        if state.fails_since.is_none() {
            state.agents_known = listed;
        }
        state.agents_known
    }

    /// Returns whether a replica shares its usage, which older versions do not.
    pub(crate) fn is_shared_by(&self, replica: &ReplicaId) -> bool {
        self.lock().others.iter().any(|(id, _)| id == replica)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
