//! What agents use of things that the whole fleet shares, beside the outcomes of their requests: limits, slots,
//! quotas, a shedding service's room, a backend's own load, a drained region's connections, the outcomes of
//! splits, ready endpoints.
//!
//! None of it is committed. Each replica adds up what its agents report, and exchanges that with the others
//! several times a second in one register. While that fails a replica is apart: agents may come to it, and
//! nobody can hand over what they had. So it can then count on its agents' equal parts of slots and quotas.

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

/// A replica is apart once exchanges have failed for this long: a single time-out changes nothing, and requests
/// that wait for a slot still get one.
const APART_AFTER: Duration = Duration::from_millis(500);

/// The registers of the other replicas.
type Others = [(ReplicaId, UsageRegister)];

/// All usage that this replica knows of.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    state: Mutex<State>,
    pub(crate) limits: limits::Limits,
    /// Of backends with `capacity_rps_per_endpoint`, as of the last pass.
    capacities: Mutex<BTreeMap<BackendName, f64>>,
    hurry: Notify,
    /// Set when a replica that stops has made its last exchange.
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
    /// When `others` was read.
    read: Timestamp,
    /// The agents of all replicas at that time.
    agents_known: u32,
    /// When the first exchange after it began, if that failed.
    fails_since: Option<Timestamp>,
    is_apart: bool,
}

impl State {
    /// Takes the registers of an exchange that began at `now`; `None`: it failed.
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
    /// Takes in one agent's report. Names that the fleet file does not have are ignored.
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
        // Reports of demand take these two locks in the other order.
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

    /// Reads from the other replicas' registers.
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

    /// Brings the next pass forward.
    pub(crate) fn hurry(&self) {
        self.hurry.notify_one();
    }

    /// Requests a second that a backend takes: as configured, or by its ready endpoints.
    pub(crate) fn capacity(&self, backend: &fleet_config::Backend) -> Option<f64> {
        let by_endpoints = || lock(&self.capacities).get(&backend.name).copied();
        backend.capacity_rps.or_else(by_endpoints)
    }

    /// The recent outcomes of a split's service and of its target.
    pub(crate) fn split_outcomes(&self, name: &SplitName, now: Timestamp) -> [Outcomes; 2] {
        let state = self.lock();
        state.splits.recent(name, &state.others, now)
    }

    /// The limit that follows from a backend's load reports, if there is one.
    pub(crate) fn load_limit(&self, name: &BackendName) -> Option<LoadLimit> {
        self.lock().loads.limit(name)
    }

    /// Requests and connections that are still at a drained backend.
    pub(crate) fn remaining(&self, name: &BackendName) -> u64 {
        let state = self.lock();
        state.drains.remaining(name, &state.others)
    }

    /// Hands over what this replica's agents used of a service's quotas, and takes what those of others did.
    pub(crate) fn exchange_quotas(
        &self,
        service: &ServiceName,
        own: impl Iterator<Item = (u64, QuotaCounts, f64)>,
    ) -> Vec<(u64, QuotaCounts)> {
        self.lock().quotas.exchange(service, own)
    }

    /// Whether this replica cannot learn what the others use.
    pub(crate) fn is_apart(&self) -> bool {
        self.lock().is_apart
    }

    /// The agents of all replicas. Those of others do not age out while the store cannot list them.
    fn agents_known(&self, listed: u32) -> u32 {
        let mut state = self.lock();
        if state.fails_since.is_none() {
            state.agents_known = listed;
        }
        state.agents_known
    }

    /// Whether a replica shares its usage; older versions do not.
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
