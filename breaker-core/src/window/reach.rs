//! How far back evidence reaches: it ages by later requests, not by the clock alone.

use std::time::Duration;

use super::{Window, slot_start};
use crate::time::Timestamp;

/// So many of the latest requests are evidence, also beyond a policy's `window`.
const LATEST: u64 = 40;

/// None is for longer than this.
pub const LONGEST_REACH: Duration = Duration::from_hours(1);

/// The age of the oldest evidence among these `outcomes` of one backend: `window` at least.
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
    let (mut requests, mut oldest) = (0, now);
    for (index, seen) in Window::sum(outcomes).seen().rev() {
        requests += seen.counts.requests.max(seen.overdue);
        if requests > LATEST {
            break;
        }
        oldest = slot_start(index);
    }
    now.since(oldest).min(LONGEST_REACH).max(window)
}
