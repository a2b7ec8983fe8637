//! Tracks how agents use the resources that the whole fleet shares, and grants each agent its
//! share. This module tracks:
//!
//! * fixed limits on concurrent requests, and rate quotas;
//! * the heaviest clients of a service that sheds load;
//! * the load that backends report, and their ready endpoints;
//! * the normal latency of backends;
//! * the connections that remain to a drained region;
//! * the request outcomes of traffic splits.
//!
//! None of this data is committed as a lasting record. Each replica sums its agents' reports and
//! exchanges the result with the other replicas several times per second, as one snapshot
//! (`UsageSnapshot`).
//!
//! While the exchange fails, a replica counts as partitioned (`is_partitioned`). Agents may move to the
//! partitioned replica, and no other replica can hand over their shares. The replica therefore
//! assumes an equal share of the concurrency limits and quotas for each of its agents.

mod baselines;
mod drains;
mod endpoints;
pub(super) mod exchange;
mod forwarding;
mod gaps;
mod heavy_clients;
mod load_reports;
mod quotas;
mod slots;
mod splits;

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{BackendName, Timestamp, ids::ServiceName, rules::Mechanism, split::Outcomes};
use parking_lot::Mutex;
use rampmeter_api::{store::UsageSnapshot, v1};
use tokio::sync::{Notify, watch};

use super::{DecisionContext, splits::SplitName};
use crate::{
    aggregation::statistics::quotas::QuotaCounts,
    state::{feed::REPEATED_FOR, sessions::Session},
    store::{REPLICA_TTL, ReplicaId},
};

pub(crate) use self::exchange::run;
pub(crate) use self::load_reports::LoadLimit;

/// How long a replica must fail to exchange usage data with other replicas before it considers
/// itself cut off. It then gives each of its agents a fixed share of the fleet-wide limits. The
/// time is long enough to ignore a single timeout, and short enough that requests waiting for a
/// concurrency slot still get one.
const PARTITIONED_AFTER: Duration = Duration::from_millis(500);

/// Each other replica's latest summary of how its agents use shared resources, such as concurrency
/// limits and quotas.
pub(super) type Others = [(ReplicaId, UsageSnapshot)];

/// Everything that this replica knows about the fleet's use of shared resources.
#[derive(Debug, Default)]
pub(crate) struct SharedResources {
    state: Mutex<State>,
    baselines: Mutex<baselines::Baselines>,
    /// The capacity, in requests per second, of each backend that sets `capacity_rps_per_endpoint`.
    /// It is recomputed from the number of ready endpoints after each exchange of usage data
    /// between replicas.
    capacities: Mutex<BTreeMap<BackendName, f64>>,
    hurry: Notify,
    /// Whether this replica, while shutting down, has finished its final exchange of usage data
    /// with the other replicas.
    pub(crate) has_left: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct State {
    slots: slots::Slots,
    callers: heavy_clients::HeavyClients,
    loads: load_reports::Loads,
    drains: drains::Drains,
    quotas: quotas::Quotas,
    splits: splits::Splits,
    endpoints: endpoints::Endpoints,
    gaps: gaps::Gaps,
    others: Vec<(ReplicaId, UsageSnapshot)>,
    /// The time at which the other replicas' usage data (`others`) was read from the store.
    read: Timestamp,
    /// The number of agents across all replicas, as of the last time that usage data was exchanged
    /// with the other replicas.
    agents_known: u32,
    /// The time at which exchanging usage data with the other replicas started to fail, or `None`
    /// if the last exchange succeeded.
    fails_since: Option<Timestamp>,
    is_partitioned: bool,
}

impl State {
    /// Records the result of exchanging usage data with the other replicas, in an attempt that
    /// started at `now`. `others` holds their data, or is `None` if the exchange failed.
    fn learn(&mut self, others: Option<Vec<(ReplicaId, UsageSnapshot)>>, now: Timestamp) {
        if let Some(others) = others {
            self.quotas.learn(&others);
            self.others = others;
            self.read = now;
            self.fails_since = None;
            self.is_partitioned = false;
            return;
        }
        self.quotas.drop_batches();
        self.is_partitioned = now.since(*self.fails_since.get_or_insert(now)) >= PARTITIONED_AFTER;
        if now.since(self.read) > REPLICA_TTL {
            self.others.clear();
        }
    }
}

impl SharedResources {
    /// Records one agent's usage report. Entries for backends or services that are not in the fleet
    /// file are ignored.
    pub(crate) fn record(
        &self,
        ctx: &DecisionContext,
        session: &Session,
        report: &v1::UsageReport,
    ) {
        let Some(fleet) = ctx.config() else {
            return;
        };
        let agent = &session.who.agent;
        let now = ctx.clock.now();
        let backend = |name: &str| {
            let name = BackendName::parse(name).ok()?;
            fleet.backend(&name).is_some().then_some(name)
        };
        for wire in &report.traffic {
            ctx.route_usage.record(&fleet, session, wire, now);
        }
        for wire in &report.stages {
            ctx.rollouts.record(&fleet, session, wire);
        }
        if let Some(results) = &report.connections {
            ctx.standbys.record(session, results);
        }
        for wire in &report.latencies {
            let pop = &session.who.pop;
            let news = self.baselines.lock().record(&fleet.file, pop, wire, now);
            if let Some(baselines) = news {
                session.allowances.put_baselines(baselines);
            }
        }
        let mut state = self.state.lock();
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
        let service = |name: &str| Some(fleet.file.services.get_key_value(name)?.0.clone());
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
        // Release the `state` lock to avoid a deadlock. The code below takes the statistics lock,
        // and the code that processes demand reports takes the two locks in the opposite order.
        drop(state);
        for wire in &report.callers {
            if let Some((name, _)) = fleet.file.services.get_key_value(wire.service.as_str()) {
                let origin = (name.clone(), fleet.order(&session.who.pop, name));
                let believed = ctx.statistics.services.believed(name, agent);
                let heavy = self
                    .state
                    .lock()
                    .callers
                    .record(origin, wire, believed, now);
                session.allowances.put_heavy(heavy);
            }
        }
    }

    /// Applies `read` to the latest usage data from each other replica, and returns the results
    /// that are not `None`.
    pub(crate) fn of_others<T>(
        &self,
        read: impl Fn(&UsageSnapshot) -> Option<T>,
    ) -> Vec<(ReplicaId, T)> {
        self.state
            .lock()
            .others
            .iter()
            .filter_map(|(replica, snapshot)| Some((replica.clone(), read(snapshot)?)))
            .collect()
    }

    /// Returns the other replicas that currently share their usage.
    pub(crate) fn other_replicas(&self) -> Vec<ReplicaId> {
        self.state
            .lock()
            .others
            .iter()
            .map(|(replica, _)| replica.clone())
            .collect()
    }

    /// Makes this replica exchange usage data with the other replicas earlier than scheduled, so
    /// that a change takes effect sooner.
    pub(crate) fn hurry(&self) {
        self.hurry.notify_one();
    }

    /// Returns a backend's capacity in requests per second, either as configured or as computed
    /// from its ready endpoints.
    pub(crate) fn capacity(&self, backend: &fleet_config::model::Backend) -> Option<f64> {
        let by_endpoints = || self.capacities.lock().get(&backend.name).copied();
        backend.capacity_rps.or_else(by_endpoints)
    }

    /// Returns the recent request outcomes of a traffic split: first for the original service, then
    /// for the target service that receives part of the traffic.
    pub(crate) fn split_outcomes(&self, name: &SplitName, now: Timestamp) -> [Outcomes; 2] {
        let state = self.state.lock();
        state.splits.recent(name, &state.others, now)
    }

    /// Returns the rate limit derived from the load that a backend reports, if there is one.
    pub(crate) fn load_limit(&self, name: &BackendName) -> Option<LoadLimit> {
        self.state
            .lock()
            .loads
            .limit(name)
            .filter(|_| Mechanism::LoadReports.decides())
    }

    /// Returns the number of requests and connections that remain at a drained backend, across all
    /// replicas.
    pub(crate) fn remaining(&self, name: &BackendName) -> u64 {
        let state = self.state.lock();
        state.drains.remaining(name, &state.others)
    }

    /// Queues this replica's request counts for a service's quota, so that they are sent to the
    /// other replicas. Returns the counts that have arrived from those replicas, per quota key.
    pub(crate) fn exchange_quotas(
        &self,
        service: &ServiceName,
        own: impl Iterator<Item = (u64, QuotaCounts, f64)>,
    ) -> Vec<(u64, QuotaCounts)> {
        self.state.lock().quotas.exchange(service, own)
    }

    /// Notes the reports that this replica has missed, if the exchange that began at `now` ended a long gap.
    fn note_gap(&self, ctx: &DecisionContext, now: Timestamp) {
        let state = &mut *self.state.lock();
        if now.since(state.read) > REPEATED_FOR {
            let own = ctx.sessions.connected().len() as f64;
            let seen = own / f64::from(state.agents_known.max(1));
            state.gaps.add(
                state.read.max(now - ctx.clock.uptime())..now - REPEATED_FOR,
                1.0 - seen,
            );
        }
    }

    /// Returns how much of the time since `from` is missing from the statistics by endpoint and route, because
    /// this replica was not running or could not read the other replicas' reports.
    pub(crate) fn unseen_time(&self, from: Timestamp, started: Timestamp) -> Duration {
        started.since(from) + self.state.lock().gaps.since(from)
    }

    /// Returns whether this replica is partitioned and cannot learn the other replicas' usage.
    pub(crate) fn is_partitioned(&self) -> bool {
        self.state.lock().is_partitioned
    }

    /// Returns the number of agents across all replicas. This is normally `listed`, the number of
    /// agents that this replica currently knows of. While this replica is cut off from the other
    /// replicas, their agents gradually drop out of `listed`, so the number from before the
    /// interruption is returned instead.
    pub(super) fn agents_known(&self, listed: u32) -> u32 {
        let mut state = self.state.lock();
        if state.fails_since.is_none() {
            state.agents_known = listed;
        }
        state.agents_known
    }

    /// Returns whether this replica has received usage data from `replica`.
    pub(crate) fn is_shared_by(&self, replica: &ReplicaId) -> bool {
        self.state.lock().others.iter().any(|(id, _)| id == replica)
    }
}
