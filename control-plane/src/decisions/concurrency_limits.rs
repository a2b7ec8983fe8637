//! The fleet's adaptive concurrency limiter. It runs the [limit
//! algorithm](breaker_core::backpressure) for each backend and grants every agent its share of the
//! limit.
//!
//! Replicas add up their demand. To agree on one limit, they all copy the algorithm's state from
//! the [leading replica](super::leader).

mod describe;
mod pool;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use breaker_core::{
    BackendName, Timestamp,
    backpressure::{Limit, Phase},
};
use indexmap::IndexMap;
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::v1;

use self::pool::Pool;
use super::{
    DecisionContext, downstream,
    shared_resources::{
        Others,
        exchange::{FOR_EACH_AGENT, QUICK},
    },
};
use crate::{
    state::{config::ActiveConfig, sessions::Session, shutdown::pause},
    store::ReplicaId,
};

/// The time after which another replica's unchanged data about a concurrency limit is ignored as
/// stale. A running replica's data changes with every update, because it includes request rates.
const REGISTER_COUNTS_FOR: Duration = Duration::from_millis(2500);

#[derive(Debug, Default)]
pub(crate) struct ConcurrencyLimits(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    pools: IndexMap<BackendName, Pool>,
    /// For each backend, the demand and concurrency-limit state that each other replica has shared,
    /// with the time at which that data last changed.
    others: BTreeMap<BackendName, BTreeMap<ReplicaId, (v1::LimitRegister, Timestamp)>>,
    /// The agents that have not yet been told that this replica manages concurrency limits and
    /// sends each agent its share.
    new: BTreeSet<breaker_core::AgentId>,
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
        for (at, wire) in report.backends.iter().enumerate() {
            let index = state.pools.get_index_of(wire.backend.as_str()).or_else(|| {
                let name = BackendName::parse(&wire.backend).ok()?;
                fleet.backend(&name)?;
                Some(state.pools.insert_full(name, Pool::new(now)).0)
            });
            let Some(pool) = index.map(|index| &mut state.pools[index]) else {
                continue;
            };
            let waits = waits.get(at).filter(|waits| !waits.flow.is_empty());
            match waits.and_then(|waits| Some((waits, v1::FlowReport::decode(&*waits.flow).ok()?)))
            {
                Some((waits, flow)) => {
                    pool.record(session, waits, flow, now);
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

    /// Describes the cap on a client or route of a backend, if there is one.
    pub(crate) fn explain_cap(&self, fleet: &ActiveConfig, name: &BackendName) -> Option<String> {
        describe::cap(self.0.lock().pools.get(name)?, fleet)
    }

    /// Returns whether a backend needs a throttle instead of a concurrency limit. A throttle admits
    /// a fixed fraction of requests. It is needed if the backend may be used by agents that cannot
    /// enforce a concurrency limit (older versions, Envoy and HAProxy).
    pub(crate) fn needs_share(&self, name: &BackendName, now: Timestamp) -> bool {
        self.0
            .lock()
            .pools
            .get(name)
            .is_none_or(|pool| pool.needs_share(now))
    }

    /// Returns two values: the encoded demand and limit state of each backend, to share with other
    /// replicas, and whether any concurrency limit is active.
    pub(super) fn register(&self) -> (Vec<Vec<u8>>, bool) {
        let pools = &self.0.lock().pools;
        let registers = pools.iter().filter_map(|(name, pool)| pool.register(name));
        (
            registers.map(|register| register.encode_to_vec()).collect(),
            pools.values().any(|pool| pool.limit.is_some()),
        )
    }

    pub(super) fn learn(&self, others: &Others, now: Timestamp) {
        let state = &mut *self.0.lock();
        let before = std::mem::take(&mut state.others);
        for (replica, usage) in others {
            for register in usage
                .limits
                .iter()
                .filter_map(|bytes| v1::LimitRegister::decode(&**bytes).ok())
            {
                let Ok(name) = BackendName::parse(&register.backend) else {
                    continue;
                };
                let known = before.get(&name).and_then(|all| all.get(replica));
                let changed = known
                    .filter(|(known, _)| *known == register)
                    .map_or(now, |(_, at)| *at);
                state
                    .pools
                    .entry(name.clone())
                    .or_insert_with(|| Pool::new(now));
                state
                    .others
                    .entry(name)
                    .or_default()
                    .insert(replica.clone(), (register, changed));
            }
        }
    }

    fn pass(&self, ctx: &dyn DecisionContext, fleet: &ActiveConfig) {
        let state = &mut *self.0.lock();
        let now = ctx.clock().now();
        state.pools.retain(|name, _| fleet.backend(name).is_some());
        let mut sessions = None;
        let limited = state
            .pools
            .iter()
            .filter(|(name, pool)| pool.limit.is_some() && downstream::protects(ctx, fleet, name));
        let limited = BTreeSet::from_iter(limited.map(|(name, _)| name.service().to_owned()));
        for (name, pool) in &mut state.pools {
            let others = state.others.get(name).into_iter().flatten();
            let others =
                others.filter(|(_, (_, changed))| now.since(*changed) < REGISTER_COUNTS_FOR);
            let others = Vec::from_iter(others.map(|(replica, (register, _))| (replica, register)));
            let (before, was_restricted) = (pool.limit, pool.is_restricted());
            pool.is_spared = downstream::waits_for_any(ctx, fleet, name, &limited);
            pool.decide(ctx, name, &others, now);
            if was_restricted || pool.is_restricted() {
                pool.grant(
                    ctx.snapshots(),
                    name,
                    sessions.get_or_insert_with(|| ctx.sessions().connected()),
                    now,
                );
            }
            if before.map(|limit| limit.share < 1.0) != pool.limit.map(|limit| limit.share < 1.0) {
                ctx.evaluation_queue().urge([name.clone()]);
                ctx.shared_resources().hurry();
            }
        }
        // Tell newly connected agents that this replica manages concurrency limits. Their first
        // shares of the limits must be queued before this message, because the message makes agents
        // stop using their local limits.
        for session in std::mem::take(&mut state.new)
            .iter()
            .filter_map(|agent| ctx.sessions().get(agent))
        {
            session.allowances.put_limit(None);
        }
    }
}

/// Periodically updates each backend's concurrency limit and each agent's share of that limit,
/// until the process exits. This loop never waits for the store.
pub(crate) async fn run(ctx: Arc<dyn DecisionContext>) {
    while pause(
        ctx.as_ref(),
        QUICK + FOR_EACH_AGENT.mul_f64(ctx.sessions().count() as f64),
    )
    .await
    {
        if let Some(fleet) = ctx.config() {
            ctx.concurrency_limits().pass(ctx.as_ref(), &fleet);
        }
    }
}
