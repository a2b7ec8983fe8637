//! The former place of [`breaker_core::asking::pace`].

use std::time::Duration;

/// How often agents report when something is wrong.
pub fn hot_reports(agents: usize) -> Duration {
    breaker_core::asking::pace::hot_reports(agents)
}
