//! The fleet's adaptive concurrency limiter. It runs the [limit
//! algorithm](fleet_rules::backpressure) for each backend and grants every agent its share of the
//! limit.
//!
//! Each replica forwards the sum of its agents' reports to the others, so that all of them measure the whole
//! fleet's requests. To agree on one limit, they copy it from the senior replica. A replica that loses sight
//! of some agents presumes that they keep their share of the traffic, and grants only the rest.

mod coverage;
mod describe;
mod peers;
mod pool;
mod reported;
mod users;

use std::{collections::BTreeSet, sync::Arc};

use fleet_rules::{
    BackendName, Timestamp,
    backpressure::{Capacity, Estimates, Limit, Phase},
    report_requests::pace,
};
use indexmap::IndexMap;
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::v1;

pub(crate) use self::describe::measurement;
use self::{coverage::Coverage, pool::Pool};
use super::{
    DecisionContext, downstream,
    shared_resources::exchange::{FOR_EACH_AGENT, QUICK},
};
use crate::{
    state::{config::ActiveConfig, sessions::Session, shutdown::pause},
    store::ReplicaId,
};

#[derive(Debug, Default)]
pub(crate) struct ConcurrencyLimits(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    pools: IndexMap<BackendName, Pool>,
    coverage: Coverage,
    /// The snapshots for the other replicas, or `None` if there was no other replica at the last exchange.
    unforwarded: Option<Vec<v1::LimitSnapshot>>,
    /// Whether any backend [was hot](Pool::is_hot) at the last pass.
    is_hot: bool,
    /// The agents that have not yet been told that this replica manages concurrency limits and
    /// sends each agent its share.
    new: BTreeSet<fleet_rules::AgentId>,
}

impl State {
    /// Returns the pool of a backend in the fleet file, which is created if necessary.
    fn pool(&mut self, fleet: &ActiveConfig, name: &str) -> Option<&mut Pool> {
        let index = self.pools.get_index_of(name).or_else(|| {
            let name = BackendName::parse(name).ok()?;
            fleet.backend(&name)?;
            Some(self.pools.insert_full(name, Pool::default()).0)
        });
        Some(&mut self.pools[index?])
    }
}

fn seconds(time: Timestamp) -> f64 {
    time.as_millis() as f64 / 1e3
}

impl ConcurrencyLimits {
    /// Records the concurrency measurements in one agent's report.
    pub(crate) fn record(
        &self,
        fleet: &ActiveConfig,
        session: &Session,
        report: &v1::Report,
        waits: &[v1::WaitsReport],
        now: Timestamp,
    ) {
        let state = &mut *self.0.lock();
        let is_forwarded = state.unforwarded.is_some();
        for (at, wire) in report.backends.iter().enumerate() {
            let Some(pool) = state.pool(fleet, &wire.backend) else {
                continue;
            };
            let waits = waits.get(at).filter(|waits| !waits.flow.is_empty());
            match waits.and_then(|waits| Some((waits, v1::FlowReport::decode(&*waits.flow).ok()?)))
            {
                Some((waits, flow)) => {
                    pool.record(session, (waits, &flow), is_forwarded, now);
                    state.new.extend(
                        (!session.allowances.grants_limits()).then(|| session.who.agent.clone()),
                    );
                }
                None if wire.demand > 0 => pool.unlimited_at = Some(now),
                None => {}
            }
        }
    }

    /// Returns a backend's adaptive concurrency limit, or `None` if no limit is active.
    pub(crate) fn get(&self, name: &BackendName) -> Option<Limit> {
        self.0.lock().pools.get(name)?.limit
    }

    /// Returns whether this replica sets a backend's limit, or `None` if no limit is active.
    pub(super) fn leads(&self, name: &BackendName) -> Option<bool> {
        let state = self.0.lock();
        let pool = state.pools.get(name)?;
        pool.limit.map(|_| pool.leads)
    }

    /// Returns the phase of a backend's limit algorithm, and its estimate of the backend's workers.
    pub(crate) fn phase_and_workers(&self, name: &BackendName) -> Option<(Phase, Option<f64>)> {
        let state = self.0.lock();
        let algorithm = &state.pools.get(name)?.algorithm;
        Some((algorithm.phase(), algorithm.estimated_workers()))
    }

    /// Returns whether requests are reaching a backend's concurrency limit.
    pub(crate) fn is_reached(&self, name: &BackendName) -> bool {
        let state = self.0.lock();
        state
            .pools
            .get(name)
            .and_then(Pool::reached_limit)
            .is_some()
    }

    /// Describes a backend's concurrency limit for operators, or returns `None` if requests are not
    /// reaching the limit.
    pub(crate) fn explain(&self, fleet: &ActiveConfig, name: &BackendName) -> Option<String> {
        describe::limit(self.0.lock().pools.get(name)?, fleet)
    }

    /// Describes a limit that requests are reaching, without the estimates behind it.
    pub(crate) fn summary(&self, name: &BackendName) -> Option<String> {
        let limit = self.0.lock().pools.get(name)?.reached_limit()?;
        Some(fleet_rules::explain::limit(&limit))
    }

    /// Returns a backend's capacity with its present endpoints, if an overload has shown it.
    pub(crate) fn capacity(&self, name: &BackendName) -> Option<Capacity> {
        self.0.lock().pools.get(name)?.capacity()
    }

    /// Describes a backend's capacity in a sentence, if an overload has shown it.
    pub(crate) fn explain_capacity(&self, name: &BackendName) -> Option<String> {
        describe::capacity(self.0.lock().pools.get(name)?)
    }

    /// Returns whether the bulkhead caps a client or route of a backend.
    pub(crate) fn is_capped(&self, name: &BackendName) -> bool {
        let state = self.0.lock();
        state.pools.get(name).is_some_and(|pool| pool.cap.is_some())
    }

    /// Describes the cap on a client or route of a backend, if there is one.
    pub(crate) fn explain_cap(&self, fleet: &ActiveConfig, name: &BackendName) -> Option<String> {
        describe::cap(self.0.lock().pools.get(name)?, fleet)
    }

    /// Returns whether a backend needs a throttle instead of a concurrency limit. A throttle admits
    /// a fixed fraction of requests. It is needed if the backend may be used by agents that cannot
    /// enforce a concurrency limit (Envoy and HAProxy).
    pub(crate) fn needs_share(&self, name: &BackendName, now: Timestamp) -> bool {
        self.0
            .lock()
            .pools
            .get(name)
            .is_none_or(|pool| pool.needs_share(now))
    }

    /// Returns whether any backend has a limit, or a problem that other replicas must see. Snapshots are then
    /// exchanged quickly.
    pub(super) fn is_hot(&self) -> bool {
        let state = self.0.lock();
        state.is_hot || state.pools.values().any(|pool| pool.limit.is_some())
    }

    /// Returns whether this replica has seen the whole fleet for longer than any other.
    pub(super) fn is_senior(&self, me: &ReplicaId, now: Timestamp) -> bool {
        self.0.lock().coverage.is_senior(me, now)
    }

    /// Returns the backends' demand, requests and limits since the last call, as an encoded `LimitExchange`.
    pub(super) fn take_unforwarded(&self, ctx: &DecisionContext, has_others: bool) -> Vec<u8> {
        let state = &mut *self.0.lock();
        let now = ctx.clock.now();
        let backends = std::mem::replace(&mut state.unforwarded, has_others.then(Vec::new));
        let is_leaving = *ctx.shutting_down.borrow();
        let senior_since = state.coverage.senior_since(ctx.clock.uptime(), now);
        let exchange = v1::LimitExchange {
            time_ms: if is_leaving { 0 } else { now.as_millis() },
            senior_since_ms: senior_since.as_millis(),
            agents: ctx.sessions.connected().len() as u32,
            backends: backends.unwrap_or_default(),
        };
        exchange.encode_to_vec()
    }

    /// Takes in the encoded `LimitExchange`s that one exchange with the other replicas has brought.
    pub(super) fn learn<'a>(
        &self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        others: impl Iterator<Item = (&'a ReplicaId, &'a [u8])>,
    ) {
        let state = &mut *self.0.lock();
        let now = ctx.clock.now();
        state.coverage.note_read(ctx.clock.uptime(), now);
        for (replica, bytes) in others {
            let exchange = v1::LimitExchange::decode(bytes).unwrap_or_default();
            state.coverage.learn(replica, &exchange, now);
            for snapshot in exchange.backends {
                if let Some(pool) = state.pool(fleet, &snapshot.backend) {
                    pool.learn(replica, snapshot, now);
                    let is_hot = pool.is_hot(now);
                    state.is_hot |= is_hot;
                }
            }
        }
    }

    /// Returns the estimates of the backends that have a limit, for the [journal](super::learned).
    pub(super) fn save(&self) -> Vec<u8> {
        let mut saved = v1::SavedLimits::default();
        for (name, pool) in self
            .0
            .lock()
            .pools
            .iter()
            .filter(|(_, pool)| pool.limit.is_some())
        {
            let mut estimates = v1::LimitEstimates::from(pool.algorithm.estimates());
            estimates.backend = name.to_string();
            saved.backends.push(estimates);
        }
        saved.encode_to_vec()
    }

    /// Hands saved estimates to the backends whose first reports are still to come, or have only just come.
    pub(super) fn restore(&self, fleet: &ActiveConfig, body: &[u8]) {
        let state = &mut *self.0.lock();
        for estimates in v1::SavedLimits::decode(body).unwrap_or_default().backends {
            if let Some(pool) = state.pool(fleet, &estimates.backend) {
                pool.inherited = Some((&estimates).into());
            }
        }
    }

    /// Returns the measured capacities, for the [journal](super::learned).
    pub(super) fn save_capacities(&self) -> Vec<u8> {
        let mut saved = v1::SavedLimits::default();
        for (name, pool) in &self.0.lock().pools {
            saved
                .backends
                .extend(pool.algorithm.capacity().map(|capacity| {
                    let mut estimates = v1::LimitEstimates::default();
                    (estimates.backend, estimates.capacity) =
                        (name.to_string(), Some(capacity.into()));
                    estimates
                }));
        }
        saved.encode_to_vec()
    }

    /// Takes over the saved capacities that are newer than this replica's.
    pub(super) fn restore_capacities(&self, fleet: &ActiveConfig, body: &[u8]) {
        let state = &mut *self.0.lock();
        for saved in v1::SavedLimits::decode(body).unwrap_or_default().backends {
            if let Some(capacity) = Estimates::from(&saved).capacity
                && let Some(pool) = state.pool(fleet, &saved.backend)
            {
                pool.algorithm.merge_capacity(capacity);
            }
        }
    }

    fn pass(&self, ctx: &DecisionContext, fleet: &ActiveConfig) {
        let now = ctx.clock.now();
        let known = ctx.shared_resources.agents_known(ctx.peers.coverage(now).0);
        let state = &mut *self.0.lock();
        if state.coverage.has_others() {
            state
                .coverage
                .count(known, ctx.sessions.connected().len() as u32, now);
        }
        state.pools.retain(|name, _| fleet.backend(name).is_some());
        let mut sessions = None;
        let limited = state
            .pools
            .iter()
            .filter(|(name, pool)| pool.limit.is_some() && downstream::protects(ctx, fleet, name));
        let limited = BTreeSet::from_iter(limited.map(|(name, _)| name.service().to_owned()));
        let hot_pools = state.pools.values().filter(|pool| pool.is_hot(now)).count();
        let pause = pace::hot_evaluations(hot_pools).saturating_sub(QUICK);
        for (name, pool) in &mut state.pools {
            let (before, was_restricted) = (pool.limit, pool.is_restricted());
            if pool.is_due(pause, now) {
                pool.is_spared = downstream::waits_for_any(ctx, fleet, name, &limited);
                pool.decide(ctx, name, &state.coverage, now);
                if let Some(unforwarded) = &mut state.unforwarded {
                    unforwarded.extend(pool.forward(name, now));
                }
            }
            if was_restricted || pool.is_restricted() {
                pool.grant(
                    &ctx.snapshots,
                    name,
                    sessions.get_or_insert_with(|| ctx.sessions.connected()),
                    now,
                );
            }
            if before.map(|limit| limit.share < 1.0) != pool.limit.map(|limit| limit.share < 1.0) {
                ctx.evaluation_queue.urge([name.clone()]);
                ctx.shared_resources.hurry();
            }
        }
        let is_hot =
            state.unforwarded.is_some() && state.pools.values().any(|pool| pool.is_hot(now));
        if !std::mem::replace(&mut state.is_hot, is_hot) && is_hot {
            ctx.shared_resources.hurry();
        }
        // Tell newly connected agents that this replica manages concurrency limits. Their first
        // shares of the limits must be queued before this message, because the message makes agents
        // stop using their local limits.
        for session in std::mem::take(&mut state.new)
            .iter()
            .filter_map(|agent| ctx.sessions.get(agent))
        {
            session.allowances.put_limit(None);
        }
    }
}

/// Periodically updates each backend's concurrency limit and each agent's share of that limit,
/// until the process exits. This loop never waits for the store.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    while pause(
        ctx.as_ref(),
        QUICK + FOR_EACH_AGENT.mul_f64(ctx.sessions.count() as f64),
    )
    .await
    {
        if let Some(fleet) = ctx.config() {
            ctx.concurrency_limits.pass(ctx.as_ref(), &fleet);
        }
    }
}
