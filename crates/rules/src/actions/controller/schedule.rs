//! Decides when to evaluate a backend next. Unhealthy backends are evaluated more often, so that
//! healthy ones cost little.

use std::time::Duration;

use super::Observations;
use crate::{
    breaker::{Breaker, StateName},
    evidence::{CONVICT_SCORE, Evidence},
    time::Timestamp,
};

/// The interval between evaluations of a healthy backend.
pub const CALM: Duration = Duration::from_secs(1);

/// The interval between evaluations of a backend that is failing, slow or rejecting requests.
pub const HOT: Duration = Duration::from_millis(100);

/// The minimum interval between evaluations of a backend, however many agents report.
pub const SPACING: Duration = Duration::from_millis(5);

/// Returns the regular interval between evaluations of a backend. The interval is short while the
/// backend is failing, is queueing requests, or has its traffic restricted. Occasional failures do
/// not shorten the interval, because each report of a failure triggers an evaluation anyway.
pub(super) fn interval(
    breaker: &Breaker,
    evidence: &Evidence,
    is_full: bool,
    observed: &Observations<'_>,
) -> Duration {
    let is_well = breaker.is_unrestricted() && evidence.is_calm() && !is_full;
    // Do not use the longer idle interval for a backend with health checks. Its first check results
    // do not trigger an evaluation, so they would be noticed late.
    let is_checked = observed.check_interval.is_some();
    match observed.idle_interval {
        _ if !is_well => HOT,
        Some(idle) if !is_checked => idle,
        Some(_) | None => CALM,
    }
}

/// Returns the time until the next evaluation: the regular interval, or less if the breaker has an
/// earlier deadline.
pub(super) fn next_evaluation(
    interval: Duration,
    wake_at: Option<Timestamp>,
    now: Timestamp,
) -> Duration {
    let wake = wake_at.map_or(interval, |at| now.until(at) + Duration::from_millis(1));
    interval.min(wake).max(SPACING)
}

/// Returns whether the breaker is about to open. That is the case if the backend has just begun to
/// fail, and the breaker is still closed only because reports from more agents are needed.
pub(super) fn is_about_to_open(breaker: &Breaker, evidence: &Evidence, now: Timestamp) -> bool {
    let score = &evidence.overall;
    breaker.fleet.state() == StateName::Closed
        && score.nats >= CONVICT_SCORE
        && now.since(score.onset) <= HOT
}
