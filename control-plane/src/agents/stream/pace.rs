//! Keeps the former import path of [`breaker_core::asking::pace`] working.

use std::time::Duration;

/// Returns the interval at which agents report during a fault, for a fleet of `agents` agents.
pub fn hot_reports(agents: usize) -> Duration {
    breaker_core::asking::pace::hot_reports(agents)
}
