//! A slow backend is metered if load is the cause, and may be opened only if it is not.

use std::time::Duration;

use super::Observations;
use crate::{
    breaker::Breaker,
    evidence::TripReason,
    latency_limit::{Flow, LatencyLimiter, SPAN, Slowness},
    policy::BreakerPolicy,
    time::Timestamp,
    vantage::Verdict,
    window::Window,
};

/// Shares of a metered backend that differ by less are not worth a commit that every agent gets.
const SHARE_STEP: f64 = 0.02;

/// Nor are those that differ by less than one in so many of the share in force.
const SHARE_PARTS: f64 = 20.0;

/// Whether a backend is slow because of its load, as far as that is known.
pub(super) fn cause(
    limiter: &mut LatencyLimiter,
    breaker: &Breaker,
    observed: &Observations<'_>,
    now: Timestamp,
) -> Slowness {
    let Some(flow) = flow(observed, now) else {
        return Slowness::None;
    };
    if breaker.is_metered_for_slowness() {
        // Another replica may have started to meter it.
        limiter.go_on(flow, now);
    }
    limiter.update(flow, now)
}

/// `None` without usual latencies, which older agents do not report.
fn flow(observed: &Observations<'_>, now: Timestamp) -> Option<Flow> {
    let each = |all_us: u64| {
        all_us
            .checked_div(observed.timed)
            .map(Duration::from_micros)
    };
    let (took, usual) = (each(observed.took_us)?, each(observed.usual_us)?);
    let without_overloads = |window: &Window| {
        let counts = window.total_since(now - SPAN);
        counts.requests.saturating_sub(counts.overloads)
    };
    let pops = observed.view.pops.iter();
    let answered: u64 = pops.map(|pop| without_overloads(&pop.total)).sum();
    let refused = observed.metered.map_or(0, without_overloads);
    Some(Flow {
        in_flight: observed.waiting as f64,
        answered: answered as f64 / SPAN.as_secs_f64(),
        refused: refused as f64 / SPAN.as_secs_f64(),
        took,
        usual,
    })
}

/// Keeps slow calls from opening a backend while load may be the cause, which is metered and moved
/// elsewhere. Learned latencies open no single POP either, as its agents prefer other regions already.
pub(super) fn veto(verdict: &mut Verdict, slowness: Slowness, policy: &BreakerPolicy) {
    if verdict.evidence.rule != TripReason::SlowCallRate {
        return;
    }
    if matches!(slowness, Slowness::Unclear | Slowness::Load(_)) {
        verdict.fleet = false;
        verdict.pops.clear();
    }
    if policy.slow_call_duration.is_none() {
        verdict.pops.clear();
    }
}

/// The share of the demand to let through, if it differs enough from the one in force. 1 ends the
/// metering.
pub(super) fn share_to_commit(slowness: Slowness, breaker: &Breaker) -> Option<f64> {
    let share = match slowness {
        Slowness::Load(share) => share,
        _ if breaker.is_metered_for_slowness() => 1.0,
        Slowness::None | Slowness::Unclear | Slowness::Itself => return None,
    };
    let held = breaker.throttle.map_or(1.0, |held| held.admission);
    let moved = (share - held).abs() >= SHARE_STEP.max(held / SHARE_PARTS);
    (moved || share >= 1.0).then_some(share)
}
