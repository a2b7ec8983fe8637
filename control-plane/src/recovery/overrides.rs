//! Keeps overrides and region drains in the journal, so that they survive a loss of data in the
//! store.
//!
//! An override or drain takes effect as part of the committed record of its backend or service.
//! Those records change constantly. After a data loss, a new failover plan would create a newer
//! record without the drain, and that record would win over the copies that replicas or agents
//! still hold. Each override and drain is therefore also saved as a separate journal record, an
//! `Order`, which only a later `Order` can replace.
//!
//! The two are kept consistent by comparing their epochs, because the store starts a new epoch
//! whenever it loses data:
//!
//! * If the epoch is the same, nothing was lost. The `Order` is updated to match the committed
//!   record, which an older control plane may have changed.
//! * If the epoch differs, the override or drain in the `Order` is committed again.

use std::{collections::BTreeMap, sync::Arc};

use fleet_rules::{
    BackendName, Breaker, Steering, Timestamp, Version,
    breaker::{Input, Override},
    ids::{RegionName, ServiceName},
    steering::Drain,
    steering::SteeringInput,
};
use futures_util::{StreamExt, stream};
use rampmeter_api::store::Order;

use crate::{
    decisions::{
        DecisionContext,
        commit::{AT_ONCE, ATTEMPTS, Attempt, BackendRecord, ServiceRecord},
    },
    state::{
        StateContext, commands,
        config::{self, ActiveConfig},
        isolation::is_isolated,
        journal::{self, Record, records::key},
        lost_decisions,
        shutdown::pause,
        store_calls,
    },
    store::{
        self, Commit, SyncRequest,
        codec::{Entry, Field},
    },
};

/// Builds the journal record (`Order`) that matches the override in a backend's committed breaker.
pub(crate) fn of_breaker(name: &BackendName, breaker: &Breaker) -> Order {
    let order = Order {
        backend: name.to_string(),
        over: breaker.over.as_ref().map(Field::write),
        ..Default::default()
    };
    at_version(order, breaker.version)
}

/// Builds the journal record (`Order`) that matches a region's drain in a service's committed
/// state.
pub(crate) fn of_steering(
    service: &ServiceName,
    region: &RegionName,
    steering: &Steering,
) -> Order {
    let order = Order {
        backend: format!("{service}/{region}"),
        is_drain: true,
        drain: steering.drains.get(region).map(|drain| drain.write(region)),
        ..Default::default()
    };
    at_version(order, steering.version)
}

fn at_version(mut order: Order, version: Version) -> Order {
    order.epoch = version.epoch;
    order.revision = version.revision;
    order
}

/// Saves to the journal an override or drain that an operator has just committed.
pub(crate) fn note(ctx: &StateContext, mut order: Order) {
    let tables = &mut *ctx.journal.lock();
    // When replicas merge two copies of a journal record, the later timestamp wins. So give this
    // record a later timestamp than the one it replaces, even if clocks disagree. Add 2 ms rather
    // than 1, because another replica may be advancing the old record by 1 ms while reconciling it.
    let after = tables
        .orders
        .get(&order.key())
        .map_or(0, |before| before.time_ms + 2);
    order.time_ms = ctx.clock.now().as_millis().max(after);
    commands::put(ctx, tables, order);
}

/// Runs an operator's API call, keeping the journal's copies of overrides and drains in sync.
/// Before the call, the overrides and drains in the journal are applied to the committed state of
/// their backends and services. After the call, new journal records are written to the store.
pub(crate) async fn around<T>(ctx: &DecisionContext, call: impl Future<Output = T>) -> T {
    reconcile(ctx).await;
    let answer = call.await;
    // If this write fails, the next periodic journal exchange stores the changes.
    let _ = journal::share(ctx).await;
    answer
}

/// Periodically reconciles the journal's overrides and drains with the committed records, until the
/// process exits.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    while pause(ctx.as_ref(), journal::EVERY).await {
        reconcile(ctx.as_ref()).await;
    }
}

/// Makes the overrides and drains saved in the journal agree with the committed state of their
/// backends and services. If the store is unreachable, the remaining differences are left for a
/// later call.
pub(crate) async fn reconcile(ctx: &DecisionContext) {
    for _ in 0..ATTEMPTS {
        if reconcile_once(ctx).await.is_none() {
            return;
        }
    }
}

/// Makes one attempt to bring the journal's overrides and drains into agreement with the committed
/// state of their backends and services. Returns `None` if there was nothing to do or nothing can
/// be done at the moment.
async fn reconcile_once(ctx: &DecisionContext) -> Option<()> {
    let fleet = ctx.config()?;
    let orders = Vec::from_iter(ctx.journal.lock().orders.all().cloned());
    let is_due = |order| {
        let record_of = TargetRecord::of(order, &fleet)?;
        let agrees = |published| judge(order, &published, ctx.clock.now()) == Verdict::Agrees;
        (!record_of.published(ctx).is_some_and(agrees)).then(|| (order.key(), record_of))
    };
    let due = Vec::from_iter(orders.iter().filter_map(is_due));
    let mut records = Records::read(ctx, &due).await?;
    // Read the journal now, between reading the committed records and committing, so that an
    // outdated override or drain (an `Order`) is never committed. Replicas always write an `Order`
    // to the journal before they commit it again. So if another replica has a newer `Order`, this
    // replica either reads it here or fails its own compare-and-set.
    (is_isolated(ctx) || journal::catch_up(ctx).await).then_some(())?;
    let steps = due.iter().filter_map(|(key, record_of)| {
        let order = ctx.journal.lock().orders.get(key).cloned()?;
        Some(reconcile_one(ctx, &fleet, records.take(record_of)?, order))
    });
    let steps = stream::iter(Vec::from_iter(steps));
    steps.buffer_unordered(AT_ONCE).count().await;
    Some(())
}

/// How the journal's copy of an override or drain compares with the committed state of its backend
/// or service, and so which of the two must be updated.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Agrees,
    /// The override or drain was changed after the journal's copy was saved, and the store has lost
    /// no data since. The journal's copy must be updated to match.
    Follow,
    /// The committed override or drain equals the journal's copy, but the store has lost data since
    /// (the epoch differs). It must be committed again, so that older copies cannot replace it.
    Confirm,
    /// The committed record has lost the override or drain, which must be committed again.
    Restore,
}

fn judge(order: &Order, committed: &Order, now: Timestamp) -> Verdict {
    let is_unbroken = committed.epoch == order.epoch && committed.revision >= order.revision;
    let [order, committed] = [order, committed].map(|order| lasting(order, now));
    match (
        is_unbroken,
        (order.drain, order.over) == (committed.drain, committed.over),
    ) {
        (true, true) => Verdict::Agrees,
        (true, false) => Verdict::Follow,
        (false, true) => Verdict::Confirm,
        (false, false) => Verdict::Restore,
    }
}

/// Compares like [`judge`], except that an isolated replica always trusts the journal. No older
/// control plane writes to its store, and another isolated replica may have chosen the same epoch.
fn judge_here(ctx: &StateContext, order: &Order, committed: &Order, now: Timestamp) -> Verdict {
    match judge(order, committed, now) {
        Verdict::Follow if is_isolated(ctx) => Verdict::Restore,
        verdict => verdict,
    }
}

/// Returns whether the journal has an operator's command that the `committed` state lacks.
pub(super) fn is_outdated(ctx: &StateContext, committed: &Order) -> bool {
    let orders = &ctx.journal.lock().orders;
    orders
        .get(&committed.key())
        .is_some_and(|order| judge(order, committed, ctx.clock.now()) == Verdict::Restore)
}

/// Returns a copy of the journal record `order` with its override or drain removed if that has
/// expired. An expired override or drain then compares equal to a cleared one.
fn lasting(order: &Order, now: Timestamp) -> Order {
    let mut order = order.clone();
    order
        .drain
        .take_if(|drain| drain.expires_ms <= now.as_millis());
    order
        .over
        .take_if(|over| over.expires_ms <= now.as_millis());
    order
}

/// Identifies where an override or drain is committed: an override in its backend's record, and a
/// region drain in its service's record.
enum TargetRecord {
    Backend(BackendName),
    Service(ServiceName, RegionName),
}

impl TargetRecord {
    /// Returns where the override or drain in `order` is committed, or `None` if its backend is not
    /// configured.
    fn of(order: &Order, fleet: &ActiveConfig) -> Option<Self> {
        let name = BackendName::parse(&order.backend).ok()?;
        fleet.backend(&name)?;
        Some(if order.is_drain {
            Self::Service(
                ServiceName::new(name.service()).ok()?,
                RegionName::new(name.region()).ok()?,
            )
        } else {
            Self::Backend(name)
        })
    }

    /// Returns the override or drain that this replica currently publishes to its agents.
    fn published(&self, ctx: &DecisionContext) -> Option<Order> {
        match self {
            Self::Backend(name) => ctx
                .published
                .read(name, |breaker, _| of_breaker(name, breaker)),
            Self::Service(name, region) => {
                Some(of_steering(name, region, &ctx.published.steering(name)?))
            }
        }
    }
}

/// The committed states of the backends and services whose overrides or drains need reconciling,
/// read from the store in one call. Each state can be used for at most one commit.
struct Records {
    backends: BTreeMap<BackendName, BackendRecord>,
    services: BTreeMap<ServiceName, ServiceRecord>,
}

impl Records {
    async fn read(ctx: &StateContext, due: &[(String, TargetRecord)]) -> Option<Self> {
        let mut request = SyncRequest::default();
        for (_, record_of) in due {
            match record_of {
                TargetRecord::Backend(name) => request.read.push(name.clone()),
                TargetRecord::Service(name, _) => request.services.push(name.clone()),
            }
        }
        if request.is_empty() {
            return None;
        }
        let reply = store_calls::sync(ctx, request).await.ok()?;
        let backends = reply.backends.into_iter();
        let services = reply.services.into_iter();
        Some(Self {
            backends: backends
                .map(|state| (state.name.clone(), BackendRecord::of(state)))
                .collect(),
            services: services
                .map(|state| (state.name.clone(), ServiceRecord::of(state)))
                .collect(),
        })
    }

    fn take(&mut self, record_of: &TargetRecord) -> Option<Committed> {
        Some(match record_of {
            TargetRecord::Backend(name) => Committed::Backend(self.backends.remove(name)?.into()),
            TargetRecord::Service(name, region) => {
                Committed::Service(self.services.remove(name)?.into(), region.clone())
            }
        })
    }
}

/// The record that a [`TargetRecord`] names.
enum Committed {
    Backend(Box<BackendRecord>),
    Service(Box<ServiceRecord>, RegionName),
}

/// Makes the journal's copy of one override or drain, `order`, agree with the committed state of its
/// backend or service.
async fn reconcile_one(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    known: Committed,
    order: Order,
) {
    let next = match known {
        Committed::Backend(known) => {
            let name = known.name.clone();
            let next = reconcile_override(ctx, fleet, *known, &order).await;
            ctx.evaluation_queue.urge([name]);
            next
        }
        Committed::Service(known, region) => {
            let name = known.name.clone();
            let next = reconcile_drain(ctx, fleet, *known, &region, &order).await;
            ctx.evaluation_queue.urge_services([name]);
            next
        }
    };
    if let Some(mut next) = next {
        // When two copies are merged, the later one wins, so any later change by an operator takes
        // precedence over this update.
        next.time_ms = order.time_ms + 1;
        ctx.journal.lock().orders.merge(next);
    }
}

async fn reconcile_override(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    mut known: BackendRecord,
    order: &Order,
) -> Option<Order> {
    let committed = of_breaker(&known.name, &known.breaker);
    let now = ctx.clock.now();
    match judge_here(ctx, order, &committed, now) {
        Verdict::Agrees => None,
        Verdict::Follow => Some(committed),
        Verdict::Confirm => {
            let same = store::Record {
                breaker: known.breaker,
                last_transition: known.last_transition,
            };
            let commit = store_calls::write_decision(ctx, "commit", |store| {
                store.commit(known.name, known.version, same, Vec::new())
            });
            confirmed(committed, commit.await.ok()?)
        }
        Verdict::Restore => {
            let over = lasting(order, now)
                .over
                .map(|over| Override::read("override", over))
                .transpose()
                .ok()?;
            let policy = fleet.policy(&known.name)?;
            let attempt = known
                .try_commit(ctx, policy, Input::Override(over), now)
                .await;
            matches!(attempt, Ok(Attempt::Done(_))).then(|| of_breaker(&known.name, &known.breaker))
        }
    }
}

async fn reconcile_drain(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    mut known: ServiceRecord,
    region: &RegionName,
    order: &Order,
) -> Option<Order> {
    let committed = of_steering(&known.name, region, &known.steering);
    let now = ctx.clock.now();
    let service = fleet.file.services.get(&known.name)?;
    match judge_here(ctx, order, &committed, now) {
        Verdict::Agrees => None,
        Verdict::Follow => Some(committed),
        Verdict::Confirm => {
            let commit = store_calls::write_decision(ctx, "commit_service", |store| {
                store.commit_service(known.name, known.version, known.steering, Vec::new())
            });
            confirmed(committed, commit.await.ok()?)
        }
        Verdict::Restore
            if committed.drain.is_none() && is_one_too_many(ctx, order, &known.name, service) =>
        {
            let text = format!(
                "the store lost the drain of {}; the drain was not restored, because all other \
                 regions are now drained",
                order.backend
            );
            lost_decisions::report(ctx, &order.key(), text).await;
            Some(committed)
        }
        Verdict::Restore => {
            let drain = lasting(order, now)
                .drain
                .map(Drain::read)
                .transpose()
                .ok()?;
            let input = SteeringInput::Drain(region.clone(), drain.map(|(_, drain)| drain));
            let attempt = known
                .try_commit(ctx, &config::settings(service), input, now, None)
                .await;
            matches!(attempt, Ok(Attempt::Done(_)))
                .then(|| of_steering(&known.name, region, &known.steering))
        }
    }
}

fn confirmed<R>(order: Order, commit: Commit<R>) -> Option<Order> {
    match commit {
        Commit::Done(version) => Some(at_version(order, version)),
        Commit::Lost(_) => None,
    }
}

/// Returns whether restoring this drain would turn the service off by accident. That is the case if
/// every other region of the service has a more recent drain, and none of the drains was confirmed
/// with `--break-glass`.
fn is_one_too_many(
    ctx: &StateContext,
    order: &Order,
    name: &ServiceName,
    service: &fleet_config::model::Service,
) -> bool {
    let orders = &ctx.journal.lock().orders;
    let now = ctx.clock.now();
    service.backends.keys().all(|region| {
        let other = orders.get(&key(&format!("{name}/{region}"), true));
        let later = other.filter(|other| other.time_ms >= order.time_ms);
        later
            .and_then(|later| lasting(later, now).drain)
            .is_some_and(|drain| !drain.break_glass)
    })
}
