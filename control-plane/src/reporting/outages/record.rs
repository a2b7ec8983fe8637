//! The rules for opening, updating and closing an outage record. The functions do no I/O and read
//! no clock, so they can be tested in virtual time.

use std::time::Duration;

use fleet_rules::Timestamp;
use rampmeter_api::{
    store::OutageRecord,
    v1::{OutageCause, OutageState},
};

use super::{end, situation::Situation, start};
use crate::{
    aggregation::{statistics::SPAN, traffic::priorities::Outcomes},
    state::journal::{Record, records::trials_of},
};

/// If a backend fails again within this time after its outage ended, that outage's record is
/// reopened instead of starting a new one.
pub(super) const CONTINUES_WITHIN: Duration = Duration::from_mins(1);

/// The maximum time that an outage record stays open after the backend has recovered, waiting for
/// the failover plan to move traffic back. A limit is needed because a region that is at capacity
/// may never get all its traffic back.
const RETURNS_WITHIN: Duration = Duration::from_mins(1);

/// An outage's request counts start this long before the outage itself, so that they include the
/// failures that opened the breaker.
const ONSET: Duration = Duration::from_secs(3);

/// The longest gap between two updates of an outage record for which request counts are still
/// estimated from the current request rates. For a longer gap, the record reports the time that the
/// rates do not cover as "not counted".
const LONGEST_STEP: Duration = Duration::from_secs(15);

/// The interval, in milliseconds, at which a record is written to the store when only its request
/// counts have changed.
pub(super) const STORED_EVERY_MS: u64 = 5000;

/// Opens, updates or closes a backend's outage record to match the backend's current `situation`,
/// and returns the records that changed.
///
/// `latest` is the backend's most recent outage, which may have ended. `trials` is the number of
/// failed trial requests that `replica` has committed since the last update.
pub(super) fn advance(
    latest: Option<OutageRecord>,
    backend: &str,
    situation: &Situation,
    (replica, trials): (&str, u64),
    now: Timestamp,
) -> Vec<OutageRecord> {
    let is_trouble = situation
        .state
        .is_some_and(|state| state != OutageState::Recovering);
    let drill = situation.drill.as_ref().map_or("", |[id, ..]| id);
    let mut changed = Vec::new();
    let mut not_before = Timestamp::default();
    let mut current = None;
    if let Some(mut latest) = latest {
        // A drill (a simulated outage) and a real outage never share a record. Nor does a backend
        // that goes down continue the record of an overload, unless that overload has just begun.
        let is_after_overload = !has_been_down(&latest)
            && situation.state >= Some(OutageState::DownAtPops)
            && (end(&latest).is_some() || now.since(start(&latest)) >= CONTINUES_WITHIN);
        let is_other = is_trouble && (latest.drill_id != drill || is_after_overload);
        not_before = (start(&latest) + Duration::from_secs(1)).max(latest.time());
        match end(&latest) {
            None if is_other => {
                latest.end_ms = latest.update_ms;
                latest.state = OutageState::Ended.into();
                changed.push(latest);
            }
            None => current = Some(latest),
            Some(end) if is_trouble && !is_other && now.since(end) < CONTINUES_WITHIN => {
                latest.end_ms = 0;
                latest.failed_counted = latest.failed;
                latest.refused_counted = latest.refused;
                latest.counted_ms = end.max(now - ONSET).as_millis();
                latest.update_ms = now.as_millis();
                current = Some(latest);
            }
            Some(_) => {}
        }
    }
    let begun = || is_trouble.then(|| begin(backend, situation, not_before, now));
    if let Some(mut outage) = current.or_else(begun) {
        if trials > 0 {
            *trials_of(&mut outage, replica) += trials;
        }
        if situation.is_failing || trials > 0 {
            outage.failure_ms = now.as_millis();
        }
        let last_evaluation = outage.time();
        follow(&mut outage, situation, last_evaluation, now);
        count(&mut outage, situation, now);
        changed.push(outage);
    }
    changed
}

/// Returns whether the backend has been down during an outage, and not only overloaded.
pub(super) fn has_been_down(outage: &OutageRecord) -> bool {
    outage.worst_state >= OutageState::DownAtPops.into()
}

fn begin(
    backend: &str,
    situation: &Situation,
    not_before: Timestamp,
    now: Timestamp,
) -> OutageRecord {
    let start = situation.since.max(not_before);
    let mut outage = OutageRecord::default();
    backend.clone_into(&mut outage.backend);
    outage.start_ms = start.as_millis();
    // An overload is dated back to its onset, in which no request was lost.
    let is_overload = situation.state == Some(OutageState::Throttled);
    let observed = if is_overload {
        start.max(now - SPAN)
    } else {
        start
    };
    outage.update_ms = observed.as_millis();
    outage.counted_ms = (start - ONSET).max(now - SPAN).as_millis();
    [outage.drill_id, outage.drill_actor, outage.drill_reason] =
        situation.drill.clone().unwrap_or_default();
    outage
}

/// Adds the requests that failed, were rejected or were moved since the last update to the outage's
/// totals.
///
/// The rates in `situation` are averages over the last [`SPAN`], so they give an exact count only
/// for a whole period of that length. The failed and rejected totals therefore advance once per
/// period, except that the outage's first and last periods are counted before they are complete.
fn count(outage: &mut OutageRecord, situation: &Situation, now: Timestamp) {
    let step = now.since(outage.time());
    let counted = Timestamp::from_millis(outage.counted_ms);
    let mut open = now.since(counted);
    if step > LONGEST_STEP {
        let uncounted = step.saturating_sub(SPAN).as_millis() as u64;
        outage.uncounted_ms = outage.uncounted_ms.saturating_add(uncounted);
        outage.failed_counted = outage.failed;
        outage.refused_counted = outage.refused;
        open = SPAN;
    }
    let covered = if step > LONGEST_STEP { SPAN } else { step }.as_secs_f64();
    outage.moved += situation.moved * covered;
    if let Some(rates) = &situation.priorities {
        let mut sums = Outcomes::from_stored(&outage.priorities).unwrap_or_default();
        sums.add(rates, covered);
        outage.priorities = sums.stored();
    }
    let seconds = match open {
        // The outage has just started, so count all failures of the last measuring period (`SPAN`)
        // as part of it.
        _ if counted < start(outage) => open.max(SPAN),
        _ if open >= SPAN || end(outage).is_some() => open,
        _ => Duration::ZERO,
    }
    .as_secs_f64();
    let failed = outage.failed_counted + situation.failed * seconds;
    let refused = outage.refused_counted + situation.refused * seconds;
    outage.failed = outage.failed.max(failed);
    outage.refused = outage.refused.max(refused);
    if open >= SPAN {
        outage.failed_counted = failed;
        outage.refused_counted = refused;
        outage.counted_ms = now.as_millis();
    }
    outage.update_ms = outage.update_ms.max(now.as_millis());
}

/// Updates the outage's state and cause, and closes it once the backend is back to normal.
fn follow(
    outage: &mut OutageRecord,
    situation: &Situation,
    last_evaluation: Timestamp,
    now: Timestamp,
) {
    outage.shadow = situation.is_shadow;
    let Some(state) = situation.state else {
        if outage.unrestricted_ms == 0 {
            outage.unrestricted_ms = now.as_millis();
        }
        outage.state = OutageState::Recovering.into();
        let waited = now.since(Timestamp::from_millis(outage.unrestricted_ms));
        if !situation.is_returning || waited >= RETURNS_WITHIN {
            // End the outage now, but at most `LONGEST_STEP` after the record's last update,
            // because the real end time is unknown after a long gap between updates.
            let mut end = now.min(last_evaluation + LONGEST_STEP);
            // An overload is over with its last fault, although its limit and its averages linger.
            if !has_been_down(outage) && outage.failure_ms > 0 {
                end = end.min(Timestamp::from_millis(outage.failure_ms));
            }
            outage.end_ms = end.max(start(outage)).as_millis();
            outage.state = OutageState::Ended.into();
        }
        return;
    };
    outage.state = state.into();
    outage.unrestricted_ms = 0;
    outage.worst_state = outage.worst_state.max(state.into());
    if !situation.pops.is_empty() {
        outage.pops.clone_from(&situation.pops);
    }
    if state != OutageState::Recovering && situation.cause != OutageCause::Unspecified {
        if is_named(situation.cause.into()) || !is_named(outage.cause) {
            outage.cause = situation.cause.into();
        }
        if !is_named(outage.first_cause) {
            outage.first_cause = outage.cause;
        }
    }
}

/// Returns whether a stored outage cause is specific, rather than unknown or just "requests fail".
fn is_named(stored: i32) -> bool {
    ![OutageCause::Unspecified, OutageCause::Failures]
        .map(i32::from)
        .contains(&stored)
}

/// Returns whether the updated outage record `next` differs enough from its previous version
/// `before` to be shared with the other replicas immediately.
pub(super) fn is_news(before: &OutageRecord, next: &OutageRecord) -> bool {
    let notable = |o: &OutageRecord| {
        (
            o.start_ms,
            o.end_ms,
            o.state,
            o.cause,
            o.update_ms / STORED_EVERY_MS,
        )
    };
    notable(before) != notable(next) || before.failed_trials != next.failed_trials
}
