//! When to look at a backend again.

use std::time::Duration;

use super::Observations;
use crate::{
    breaker::{Breaker, StateName},
    evidence::{CONVICT_SCORE, Evidence},
    time::Timestamp,
};

/// Time between two looks at a healthy backend.
pub const CALM: Duration = Duration::from_secs(1);

/// Time between two looks at one that fails, is slow or refuses requests.
pub const HOT: Duration = Duration::from_millis(100);

/// Least time between two looks, however many agents report.
pub const SPACING: Duration = Duration::from_millis(5);

/// The regular time between looks. A report with a failure wakes the driver, so everyday failures need
/// no more looks; a queue is limited by frequent ones.
pub(super) fn interval(
    breaker: &Breaker,
    evidence: &Evidence,
    is_full: bool,
    observed: &Observations<'_>,
) -> Duration {
    let is_well = breaker.is_unrestricted() && evidence.is_calm() && !is_full;
    // The first findings of health checks wake nobody.
    let is_checked = observed.check_interval.is_some();
    match observed.idle_interval {
        _ if !is_well => HOT,
        Some(idle) if !is_checked => idle,
        Some(_) | None => CALM,
    }
}

/// The regular interval, or less if the breaker changes by time before it ends.
pub(super) fn next_look(
    interval: Duration,
    wake_at: Option<Timestamp>,
    now: Timestamp,
) -> Duration {
    let wake = wake_at.map_or(interval, |at| now.until(at) + Duration::from_millis(1));
    interval.min(wake).max(SPACING)
}

/// Whether a closed backend has just begun to fail, and only more witnesses are missing.
pub(super) fn is_about_to_open(breaker: &Breaker, evidence: &Evidence, now: Timestamp) -> bool {
    let score = &evidence.overall;
    breaker.fleet.state() == StateName::Closed
        && score.nats >= CONVICT_SCORE
        && now.since(score.onset) <= HOT
}
