//! Determines how far back request outcomes count as evidence for opening a breaker. Outcomes
//! expire when later requests replace them, not by time alone, so that low-traffic backends still
//! have enough evidence.

use std::time::Duration;

use super::{Window, slot_start};
use crate::time::Timestamp;

/// This many of a backend's most recent requests count as evidence for its breaker, even if they
/// are older than the policy's `window`. A low-traffic backend then still has enough evidence.
const LATEST: u64 = 40;

/// The maximum age of a request outcome that still counts as evidence for opening a breaker.
pub const LONGEST_REACH: Duration = Duration::from_hours(1);

/// Returns how far back a backend's `outcomes` count as evidence for its breaker. The result is
/// `window`, or longer if the backend has too few requests within `window`.
pub fn reach<'a>(
    outcomes: impl Iterator<Item = &'a Window> + Clone,
    window: Duration,
    now: Timestamp,
) -> Duration {
    let within = outcomes.clone().flat_map(|one| {
        one.slots()
            .rev()
            .take_while(move |(index, _)| slot_start(*index) >= now - window)
    });
    let mut requests = 0;
    for (_, counts) in within {
        requests += counts.requests;
        if requests >= LATEST {
            return window;
        }
    }
    let mut requests = 0;
    let mut oldest = now;
    for (index, seen) in Window::sum(outcomes).seen().rev() {
        requests += seen.counts.requests.max(seen.overdue);
        if requests > LATEST {
            break;
        }
        oldest = slot_start(index);
    }
    now.since(oldest).min(LONGEST_REACH).max(window)
}
