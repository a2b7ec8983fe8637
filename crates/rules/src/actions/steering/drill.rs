//! Evaluates a failure drill by the outcomes that clients see, and aborts it if they cross its
//! safety limits.

use std::{collections::BTreeMap, time::Duration};

use super::{ClientOutcomes, Drill, DrillObservation, DrillReport, DrillState};
use crate::{explain, ids::RegionName, plan::Plan, time::Timestamp};

/// A drill is aborted for a low success rate only if the last second had at least this many
/// requests. A smaller sample would be unreliable.
const JUDGED_FROM: f64 = 5.0;

/// During a drill, traffic counts as having failed over once the region gets at most this share of
/// its earlier request rate. The rate need not reach zero, because of requests in flight and trial
/// requests.
const STAYS: f64 = 0.1;

/// A drill's worst p99 latency is updated in the store only when a new measurement exceeds it by
/// this factor.
const WORSE: f64 = 1.1;

impl Drill {
    /// Returns the drill's report, updated with the traffic `seen` up to `now`. The stored report
    /// may be older, because it is saved only on significant changes.
    pub fn report_with(
        &self,
        seen: &DrillObservation,
        plan: Option<&Plan>,
        now: Timestamp,
    ) -> DrillReport {
        let mut report = self.report.clone();
        let elapsed = now.since(self.started);
        let region = self.backend.region();
        let planned = plan.and_then(|plan| plan.regions.get(region));
        if report.before.is_empty() {
            // Take the baseline request rates from the drill's first measurement. That measurement
            // covers the preceding second, nearly all of which was before the drill started.
            report.before.clone_from(&seen.rates);
        }
        if seen.open || planned.is_some_and(|figures| figures.admission <= 0.0) {
            report.detected_after.get_or_insert(elapsed);
        }
        if report.detected_after.is_some() && self.moved(&report, seen) {
            // Request rates are measured over a whole second, so record the failover as having
            // happened at the start of that second.
            let by = seen.rates_since.unwrap_or(now).since(self.started);
            let moved = by.max(report.detected_after.unwrap_or_default());
            report.moved_after.get_or_insert(moved);
        }
        report.requests = seen.total.requests() as u64;
        report.succeeded = seen.total.succeeded as u64;
        report.failed = seen.total.failed as u64;
        report.shed = seen.total.refused as u64;
        report.worst_latency_p99 = report.worst_latency_p99.max(seen.latency_p99);
        report.at_end.clone_from(&seen.rates);
        report
    }

    /// Returns whether the traffic has failed over: the drilled region has lost its traffic, and
    /// clients are still served.
    fn moved(&self, report: &DrillReport, seen: &DrillObservation) -> bool {
        let rate = |rates: &BTreeMap<RegionName, f64>| {
            let own = rates
                .iter()
                .find(|(name, _)| name.as_str() == self.backend.region());
            own.map_or(0.0, |(_, rate)| *rate)
        };
        // Skip the check that the region has lost its traffic if the drill covers only some POPs,
        // because the other POPs keep using the region.
        let left = !self.pops.is_empty() || rate(&seen.rates) <= STAYS * rate(&report.before);
        left && recent(seen).is_some_and(|rate| rate >= self.success_rate)
    }
}

/// Evaluates a running failure drill. Returns the updated drill if it has ended or its report has
/// changed enough to be worth storing, and `None` if nothing needs to be stored.
pub(super) fn judge(
    drill: &Drill,
    seen: &DrillObservation,
    plan: Option<&Plan>,
    now: Timestamp,
) -> Option<Drill> {
    let report = drill.report_with(seen, plan, now);
    let old = &drill.report;
    let worse = match (old.worst_latency_p99, report.worst_latency_p99) {
        (Some(old), Some(new)) => new > old.mul_f64(WORSE),
        (old, new) => old != new,
    };
    let new = worse
        || old.before.is_empty() != report.before.is_empty()
        || old.detected_after != report.detected_after
        || old.moved_after != report.moved_after;
    let verdict = guard(drill, seen, now).or_else(|| time_is_up(drill, &report, seen, now));
    let next = Drill {
        report,
        ..drill.clone()
    };
    match verdict {
        Some((state, why)) => Some(end(next, state, &why, now)),
        None => new.then_some(next),
    }
}

/// Returns the drill marked as ended by an external request, such as an operator's.
pub(super) fn ended(drill: Drill, state: DrillState, now: Timestamp) -> Drill {
    end(drill, state, "", now)
}

fn end(mut drill: Drill, state: DrillState, why: &str, now: Timestamp) -> Drill {
    drill.state = state;
    drill.ends = now;
    drill.report.summary = explain::steering::drill(&drill, why);
    drill
}

fn guard(drill: &Drill, seen: &DrillObservation, now: Timestamp) -> Option<(DrillState, String)> {
    let guard = &drill.guard;
    let judges = now.since(drill.started) >= guard.grace && seen.recent.requests() >= JUDGED_FROM;
    if !judges {
        return None;
    }
    let rate = seen.recent.success_rate()?;
    if rate < guard.min_success_rate {
        let why = format!(
            "{:.1} % of requests succeeded in the last second, below the minimum of {:.1} %",
            rate * 100.0,
            guard.min_success_rate * 100.0
        );
        return Some((DrillState::GuardTripped, why));
    }
    let too_slow = |p99: &Duration| guard.max_latency_p99.is_some_and(|max| *p99 > max);
    seen.latency_p99.filter(too_slow).map(|p99| {
        let max = guard.max_latency_p99.unwrap_or_default();
        let why = format!(
            "p99 latency was {} ms in the last second, above the maximum of {} ms",
            p99.as_millis(),
            max.as_millis()
        );
        (DrillState::GuardTripped, why)
    })
}

fn time_is_up(
    drill: &Drill,
    report: &DrillReport,
    seen: &DrillObservation,
    now: Timestamp,
) -> Option<(DrillState, String)> {
    if now < drill.ends {
        return None;
    }
    let Some(rate) = served(seen) else {
        let why = "the service received no requests, so the drill showed nothing".to_owned();
        return Some((DrillState::Failed, why));
    };
    let figures = format!(
        "{:.1} % of requests succeeded at the end, and {:.1} % were required",
        rate * 100.0,
        drill.success_rate * 100.0
    );
    Some(match report.detected_after {
        None => (
            DrillState::Failed,
            format!("the injected fault was not detected; {figures}"),
        ),
        Some(_) if rate >= drill.success_rate => (DrillState::Passed, figures),
        Some(_) => (DrillState::Failed, figures),
    })
}

/// Returns the success rate of the last second, or of the whole drill if that second had no
/// requests.
fn served(seen: &DrillObservation) -> Option<f64> {
    let recent = recent(seen);
    recent.or_else(|| seen.total.success_rate())
}

/// Returns the success rate of the last second of a drill, ignoring a single failure. A drill makes
/// the breaker's trial requests fail by design, and at low traffic one failed trial would decide
/// the drill's result.
fn recent(seen: &DrillObservation) -> Option<f64> {
    let ClientOutcomes {
        succeeded, failed, ..
    } = seen.recent;
    let trial = succeeded > 0.0 && failed <= 1.0;
    let callers = ClientOutcomes {
        failed: if trial { 0.0 } else { failed },
        ..seen.recent
    };
    callers.success_rate()
}
