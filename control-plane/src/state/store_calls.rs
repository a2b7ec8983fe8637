//! Wraps every call to the store, so that calls are timed and the store's availability is tracked
//! in one place.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::BackendName;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::isolation;
use super::{StateContext, events, metrics::Metrics};
use crate::store::Store;
use crate::store::{Answer, BackendState, Corrupt, Record, StoreError, SyncReply, SyncRequest};

/// The minimum interval between log messages about the same unreadable stored record.
const LOG_AGAIN: Duration = Duration::from_mins(1);

/// A store outage counts as long if it lasts at least this long. By then, agents are close to
/// treating the decisions that they last received as stale.
const LONG_ABSENCE: Duration = Duration::from_secs(20);

/// How long after an outage the store counts as having just recovered. This gives all replicas time
/// to write their statistics to the store and evaluate them once.
const JUST_RETURNED: Duration = Duration::from_secs(3);

/// How long the store must be unavailable before a replica isolates itself. A shorter wait would
/// start new epochs for mere reconnections, and a longer one lets agents overload a standby.
pub(crate) const LOST_AFTER: Duration = Duration::from_secs(2);

/// What a replica remembers about earlier calls to the store.
pub(crate) struct StoreHistory {
    /// The time at which the store last became available or unavailable, and how long the previous
    /// state had lasted.
    changed: Mutex<(Instant, Duration)>,
    /// When the replica started, or last got back a store that it had lost.
    regained: Mutex<Instant>,
    /// The keys of stored records that cannot be read, each with the time it was last logged.
    unreadable: Mutex<BTreeMap<String, Instant>>,
}

impl Default for StoreHistory {
    fn default() -> Self {
        Self {
            changed: Mutex::new((Instant::now(), Duration::ZERO)),
            regained: Mutex::new(Instant::now()),
            unreadable: Mutex::default(),
        }
    }
}

/// Sends a sync request to the store and adjusts this replica's clock from the reply. The
/// request also carries any decisions that connecting agents have sent, so that the store can
/// restore them.
pub(crate) async fn sync(
    ctx: &StateContext,
    mut request: SyncRequest,
) -> Result<SyncReply, StoreError> {
    let start = Instant::now();
    let fleet = ctx.config();
    if let Some(fleet) = fleet {
        let now = ctx.clock.now();
        request
            .held
            .extend(ctx.agent_copies.backend_records(&fleet, now));
        let services = ctx.agent_copies.service_records(&fleet, now);
        request.held_services.extend(services);
    }
    let ahead = ctx.agent_copies.ahead();
    request.outdo.extend(ahead.clone());
    let held = request.held.clone();
    let services = request.held_services.clone();
    let reply = if let Some(isolation) = isolation::current(ctx) {
        isolation.store.sync(request).await?
    } else if request.is_empty() {
        // An empty sync request writes nothing, so its success does not show that the store accepts
        // writes. Such a request therefore goes through `read`, which never marks the store as
        // available.
        read(ctx, "sync", ctx.store.sync(request)).await?
    } else {
        let reply = write(ctx, "sync", ctx.store.sync(request)).await?;
        ctx.clock.set(reply.now, start.elapsed());
        reply
    };
    ctx.agent_copies.outdone(&ahead);
    let restored = ctx.agent_copies.told(&held, &services).into_iter();
    join_all(restored.map(|(name, record)| report_adopted(ctx, name, record, &reply))).await;
    log_unreadable(&ctx.store_history, &reply.corrupt);
    Ok(reply)
}

/// Logs that the store's `key` cannot be read, at most once a minute.
pub(crate) fn report_unreadable(ctx: &StateContext, key: String, reason: &impl ToString) {
    let reason = reason.to_string();
    log_unreadable(&ctx.store_history, &[Corrupt { key, reason }]);
}

/// Logs each stored record that cannot be read, at most once a minute.
fn log_unreadable(store_history: &StoreHistory, records: &[Corrupt]) {
    if records.is_empty() {
        return;
    }
    let mut logged = store_history.unreadable.lock();
    logged.retain(|_, at| at.elapsed() < LOG_AGAIN);
    for record in records {
        logged.entry(record.key.clone()).or_insert_with(|| {
            tracing::error!(%record, "ignoring a stored record that cannot be read");
            Instant::now()
        });
    }
}

/// Writes an event if an operator's breaker override has been restored to the store from an
/// agent's copy (`brought`), because the override's original event may have been lost.
async fn report_adopted(
    ctx: &StateContext,
    name: &BackendName,
    brought: &Record,
    reply: &SyncReply,
) {
    let Some(over) = &brought.breaker.over else {
        return;
    };
    // The agent's override was restored if the store now holds an equal one. Overrides include
    // their timestamps, so two different overrides are never equal.
    let adopted = |state: &BackendState| {
        let record = state.record.as_ref();
        state.name == *name && record.is_some_and(|r| r.breaker.over.as_ref() == Some(over))
    };
    if reply.backends.iter().any(adopted) {
        let news = vec![events::of_adopted(ctx, name, over)];
        events::append(ctx, name.clone(), news).await;
    }
}

/// Awaits a store call and records its metrics, without changing whether the store counts as
/// available.
pub(crate) async fn measure<T>(
    metrics: &Metrics,
    call: &'static str,
    answer: Answer<'_, T>,
) -> Result<T, StoreError> {
    let start = Instant::now();
    let result = answer.await;
    metrics.store_call(call, result.is_ok(), start.elapsed());
    result
}

/// Awaits a store call that writes, and marks the store as available or unavailable according
/// to the result.
pub(crate) async fn write<T>(
    ctx: &StateContext,
    call: &'static str,
    answer: Answer<'_, T>,
) -> Result<T, StoreError> {
    let result = read(ctx, call, answer).await;
    if let Ok(_) | Err(StoreError::Repairing | StoreError::Corrupt(_)) = &result {
        set_available(ctx, None);
    }
    result
}

/// Writes a decision or an event like [`write()`]. An isolated replica writes to its own store.
pub(crate) async fn write_decision<T>(
    ctx: &StateContext,
    call: &'static str,
    make: impl FnOnce(&dyn Store) -> Answer<'_, T>,
) -> Result<T, StoreError> {
    if let Some(isolation) = isolation::current(ctx) {
        let _no_merge = isolation.merging.read().await;
        if isolation::is_isolated(ctx) {
            return make(&isolation.store).await;
        }
    }
    write(ctx, call, make(&*ctx.store)).await
}

/// Awaits a store call that only reads, and marks the store as unavailable if the call shows it
/// to be unreachable or unusable. Unlike with [`write`], success does not mark the store as
/// available, because a store that is out of memory still serves reads while rejecting writes.
pub(crate) async fn read<T>(
    ctx: &StateContext,
    call: &'static str,
    answer: Answer<'_, T>,
) -> Result<T, StoreError> {
    let result = measure(&ctx.metrics, call, answer).await;
    if let Err(error @ (StoreError::Unavailable(_) | StoreError::Wrong(_))) = &result {
        set_available(ctx, Some(error));
    }
    result
}

/// Returns whether the store has just recovered from a long outage. After such an outage, the
/// agents' local state may be more accurate than the stored records.
pub(crate) fn has_just_recovered(ctx: &StateContext) -> bool {
    let (changed, lasted) = *ctx.store_history.changed.lock();
    *ctx.store_up.borrow() && lasted >= LONG_ABSENCE && changed.elapsed() < JUST_RETURNED
}

/// Returns how long the store has been unavailable, or `None` if it is available.
pub(crate) fn unavailable_for(ctx: &StateContext) -> Option<Duration> {
    let changed = || ctx.store_history.changed.lock().0;
    let is_up = *ctx.store_up.borrow();
    (!is_up).then(|| changed().elapsed())
}

/// Returns an isolated replica to the shared store. `is_current` means that the store has received
/// up-to-date decisions, so that the outage does not count for [`has_just_recovered`].
pub(crate) fn end_isolation(ctx: &StateContext, is_current: bool) {
    if is_current {
        ctx.store_history.changed.lock().0 = Instant::now();
    }
    *ctx.store_history.regained.lock() = Instant::now();
    ctx.isolation.send_replace(None);
    set_available(ctx, None);
}

/// Returns for how long this replica has been using the store, or `None` if it has lost the store. Failures
/// that last less than [`LOST_AFTER`] do not count.
pub(crate) fn used_for(ctx: &StateContext) -> Option<Duration> {
    let is_lost = unavailable_for(ctx) >= Some(LOST_AFTER);
    (!is_lost).then(|| ctx.store_history.regained.lock().elapsed())
}

fn set_available(ctx: &StateContext, error: Option<&StoreError>) {
    let up = error.is_none();
    // The store counts as unavailable until an isolated replica has merged its decisions.
    if up && isolation::is_isolated(ctx) {
        return;
    }
    let changed = ctx
        .store_up
        .send_if_modified(|was| std::mem::replace(was, up) != up);
    if !changed {
        return;
    }
    let mut last = ctx.store_history.changed.lock();
    *last = (Instant::now(), last.0.elapsed());
    if up && last.1 >= LOST_AFTER {
        *ctx.store_history.regained.lock() = last.0;
    }
    drop(last);
    if let Some(parts) = ctx.follower() {
        parts.announce_store_availability(up);
    }
    match error {
        None => tracing::info!(store = %&ctx.store_name, "the store is available again"),
        Some(error) => tracing::warn!(
            store = %&ctx.store_name, %error,
            "the store is unavailable; the last decisions remain active"
        ),
    }
}
