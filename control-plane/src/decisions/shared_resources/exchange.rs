//! The loop that exchanges usage data with other replicas and acts on the totals: it divides
//! concurrency limits among agents, updates backends' capacities and rolls back failing traffic
//! splits. The loop runs more often while there is usage that changes quickly.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_rules::{BackendName, ids::ServiceName};
use futures_util::future::{OptionFuture, join3};
use prost::Message;
use rampmeter_api::store::UsageSnapshot;

use super::{forwarding::Forwarding, slots};
use crate::{
    decisions::{
        DecisionContext,
        splits::{self, SplitName},
    },
    state::{config::ActiveConfig, journal::Record, shutdown::pause, store_calls},
};

/// The intervals at which usage data is exchanged with other replicas:
///
/// * `QUICK` applies while concurrency limits are active or near, requests pass through a traffic split or a
///   quota, agents report faults of endpoints, or a write region is being switched.
/// * `BUSY` applies while there is anything else to share.
/// * `IDLE` applies the rest of the time.
pub(crate) const QUICK: Duration = Duration::from_millis(100);

const BUSY: Duration = Duration::from_millis(250);

const IDLE: Duration = Duration::from_secs(1);

/// The minimum interval between two exchanges of usage data with other replicas, even if an early
/// exchange is requested.
const HURRIED: Duration = Duration::from_millis(20);

/// The extra time, per agent, that is added to the `QUICK` interval between exchanges of usage
/// data. The interval grows because every exchange has to process all agents.
pub(crate) const FOR_EACH_AGENT: Duration = Duration::from_micros(50);

/// Exchanges usage data with other replicas and updates each agent's share of the fleet-wide
/// limits, until the process shuts down. Then releases this replica's share of the concurrency
/// limits.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let mut configured = Configured::default();
    let mut hints = ctx.store.usage_hints();
    let mut forwarding = Forwarding::new();
    let mut wakes_others = false;
    while !*ctx.shutting_down.borrow() {
        let wait = match ctx.config() {
            Some(fleet) => {
                configured.follow(&fleet);
                let wait = pass(&ctx, (&fleet, &configured), &mut forwarding, wakes_others).await;
                follow_endpoints(ctx.as_ref(), &configured);
                judge_splits(ctx.as_ref()).await;
                wait
            }
            None => BUSY,
        };
        // A replica that exchanges quickly needs no hint. It sends none either, because the others do the same.
        let is_slow = wait == BUSY || wait == IDLE;
        let hurried = async {
            tokio::time::sleep(HURRIED).await;
            tokio::select! {
                biased;
                () = ctx.shared_resources.hurry.notified() => true,
                _ = hints.next(), if is_slow => false,
            }
        };
        wakes_others = tokio::select! {
            biased;
            has_news = hurried => has_news && is_slow,
            _ = pause(ctx.as_ref(), wait) => false,
        };
    }
    if let Some(fleet) = ctx.config()
        && (!configured.limits.is_empty() || ctx.concurrency_limits.is_hot())
    {
        pass(&ctx, (&fleet, &configured), &mut forwarding, false).await;
    }
    ctx.shared_resources.has_left.send_replace(true);
}

/// The settings from the fleet file that the usage exchange between replicas needs. They are cached
/// until the file's revision changes.
#[derive(Default)]
struct Configured {
    revision: u64,
    /// The backends that have a `fleet_concurrency` limit, with that limit.
    limits: Vec<(BackendName, u32)>,
    has_quotas_or_loads: bool,
    splits: Vec<SplitName>,
    /// For each backend that sets `capacity_rps_per_endpoint`, that value and the number of
    /// configured endpoints. The number is `None` if agents discover the endpoints.
    per_endpoint: BTreeMap<BackendName, (f64, Option<u32>)>,
}

impl Configured {
    pub(super) fn follow(&mut self, fleet: &ActiveConfig) {
        if self.revision == fleet.revision {
            return;
        }
        *self = Self::default();
        self.revision = fleet.revision;
        self.splits = fleet.file.splits().into_keys().collect();
        for backend in fleet.file.backends() {
            let name = &backend.name;
            let service = fleet.file.service(backend.name.service());
            if let Some(each) = backend.capacity_rps_per_endpoint {
                let listed = (!backend.is_discovered()).then_some(backend.endpoints.len() as u32);
                self.per_endpoint.insert(name.clone(), (each, listed));
            }
            self.limits.extend(
                service
                    .limits
                    .fleet_concurrency
                    .map(|limit| (name.clone(), limit)),
            );
            self.has_quotas_or_loads |= service.quota.is_some() || service.load_report.is_some();
        }
    }
}

/// Runs one exchange of usage with the other replicas, and returns the time to wait before the next
/// one. With `wakes_others`, they are told to read this replica's snapshot at once.
async fn pass(
    ctx: &DecisionContext,
    (fleet, configured): (&ActiveConfig, &Configured),
    forwarding: &mut Forwarding,
    wakes_others: bool,
) -> Duration {
    let now = ctx.clock.now();
    let sessions = if configured.limits.is_empty() {
        Vec::new()
    } else {
        ctx.sessions.may_send(now)
    };
    let round = slots::Round {
        me: &ctx.name,
        sessions: &sessions,
        agents_known: ctx.shared_resources.agents_known(ctx.peers.coverage(now).0),
        is_partitioned: ctx.shared_resources.is_partitioned(),
        now,
    };
    let mut own = UsageSnapshot::default();
    ctx.rollouts.share(&mut own);
    own.split_changes = splits::urgent_changes(ctx);
    let splits = configured.splits.iter().filter_map(|name| {
        let record = splits::get(&ctx.journal, name);
        (!record.rolled_back).then(|| (name.clone(), record.time()))
    });
    let running = splits.collect();
    {
        let state = &mut *ctx.shared_resources.state.lock();
        state.splits.follow(running);
        own.splits = state.splits.snapshot(now);
        let is_wanted = |name: &BackendName| configured.per_endpoint.contains_key(name);
        own.endpoints = state.endpoints.snapshot(is_wanted, now);
        own.slots = if *ctx.shutting_down.borrow() {
            state.slots.release()
        } else {
            state.slots.claim(&configured.limits, &round, &state.others)
        };
        own.callers = state.callers.snapshot(now);
        own.loads = state.loads.snapshot(now);
        own.drains = state.drains.snapshot(now);
        own.quotas = state.quotas.snapshot();
    }
    let is_busy = configured.has_quotas_or_loads
        || !configured.splits.is_empty()
        || own != UsageSnapshot::default();
    let is_quick = !own.slots.is_empty() || !own.quotas.is_empty() || !own.splits.is_empty();
    own.unrouted = ctx.route_usage.unrouted(now).encode_to_vec();
    own.region = ctx.region.to_owned();
    let has_agents = ctx.sessions.count() > 0;
    own.ejections = ctx.ejections.snapshot(has_agents);
    let has_others = ctx.peers.has_others(&ctx.name);
    let (write_regions, is_switching) = ctx.write_regions.snapshot();
    own.write_regions = write_regions;
    let forwarded = forwarding.exchange(ctx, fleet, has_others);
    let others = if has_others {
        let shared = store_calls::read(ctx, "usage", ctx.store.share_usage(own));
        // A lost hint only delays the other replicas.
        let hint = OptionFuture::from(wakes_others.then(|| ctx.store.hint_usage()));
        join3(shared, forwarded, hint).await.0.ok()
    } else {
        forwarded.await;
        Some(Vec::new())
    };
    for (_, snapshot) in others.iter().flatten() {
        splits::learn(ctx, &snapshot.split_changes);
    }
    if let Some(others) = &others {
        ctx.ejections.learn(&ctx.name, has_agents, others, now);
        ctx.write_regions.learn(others);
    }
    let is_urgent = has_others && ctx.traffic.is_urgent(now);
    let is_quick = is_quick || is_urgent || is_switching || ctx.concurrency_limits.is_hot();
    if has_others && others.is_some() {
        ctx.shared_resources.note_gap(ctx, now);
    }
    let state = &mut *ctx.shared_resources.state.lock();
    let is_read = others.is_some();
    state.learn(others, now);
    state.slots.grant(&round, is_read.then_some(&state.others));
    state.callers.learn(&state.others);
    let changed = state.loads.learn(&ctx.name, &state.others, now);
    ctx.evaluation_queue.urge_services(changed);
    match (is_quick, is_busy) {
        (true, _) => QUICK + FOR_EACH_AGENT.mul_f64(sessions.len() as f64),
        (false, true) => BUSY,
        (false, false) => IDLE,
    }
}

/// Recomputes each backend's capacity from its ready endpoints, and requests a new failover plan
/// for services whose capacity changed.
fn follow_endpoints(ctx: &DecisionContext, configured: &Configured) {
    let mut capacities = BTreeMap::new();
    for (name, (each, listed)) in &configured.per_endpoint {
        let state = &mut *ctx.shared_resources.state.lock();
        let ready = listed.or_else(|| state.endpoints.ready(name, &state.others));
        capacities.extend(ready.map(|ready| (name.clone(), each * f64::from(ready))));
    }
    let before = std::mem::replace(
        &mut *ctx.shared_resources.capacities.lock(),
        capacities.clone(),
    );
    let changed = capacities
        .iter()
        .filter(|(name, now)| before.get(*name) != Some(*now));
    let services =
        Vec::from_iter(changed.filter_map(|(name, _)| ServiceName::new(name.service()).ok()));
    if !services.is_empty() {
        ctx.evaluation_queue.urge_services(services);
    }
}

/// Rolls back every traffic split whose target service performs clearly worse than the original
/// service.
async fn judge_splits(ctx: &DecisionContext) {
    let verdicts = {
        let state = ctx.shared_resources.state.lock();
        state
            .splits
            .judge(&ctx.name, &state.others, ctx.clock.now())
    };
    for (name, verdict) in verdicts {
        if !splits::get(&ctx.journal, &name).rolled_back {
            let split = splits::change(ctx, &name, true, verdict.to_string(), None);
            splits::report(ctx, &name, &split, None).await;
        }
    }
}
