//! The blast-radius limit, which caps how many breakers may open within a minute.
//!
//! When very many backends appear to fail at once, faulty telemetry is the more likely cause. The
//! limit is derived only from the committed breakers, so every replica reaches the same result.

use std::time::Duration;

use crate::{
    breaker::{Breaker, Circuit},
    time::Timestamp,
};

/// The maximum share of all backends whose breakers may open within [`SPAN`].
const MAX_OPEN_SHARE: f64 = 0.5;

/// The period over which newly opened breakers are counted, to cap how many may open at once.
const SPAN: Duration = Duration::from_mins(1);

/// The time for which a breaker that has just closed still counts towards the cap on open breakers.
/// Another backend may have failed and recovered at the same time, without its recovery being
/// reported yet. If the cap were freed at once, that backend's breaker could open needlessly.
const AFTER_CLOSING: Duration = Duration::from_secs(2);

/// The number of breakers that may always open together, even if that exceeds the usual cap of half
/// of all backends. Without this minimum, a small fleet could not handle two regions of one service
/// failing together.
const ALWAYS: usize = 2;

/// Returns whether one more backend's breaker may open fleet-wide without exceeding the cap on
/// recently opened breakers. `others` are the breakers of all other backends.
pub fn may_open<'a>(others: impl Iterator<Item = &'a Breaker>, now: Timestamp) -> bool {
    let (all, opened) = count(others, now);
    let share = ((all + 1) as f64 * MAX_OPEN_SHARE) as usize;
    opened < share.max(ALWAYS)
}

/// Returns whether a fault is confined to one region, because few of the breakers in other regions
/// (`elsewhere`) opened recently. Faulty telemetry would affect every region, so a confined fault
/// is real, and the cap on how many breakers may open does not apply.
pub fn is_confined<'a>(elsewhere: impl Iterator<Item = &'a Breaker>, now: Timestamp) -> bool {
    let (all, opened) = count(elsewhere, now);
    (opened as f64) < all as f64 * MAX_OPEN_SHARE / 2.0
}

/// Returns the total number of breakers and the number that opened recently.
fn count<'a>(breakers: impl Iterator<Item = &'a Breaker>, now: Timestamp) -> (usize, usize) {
    breakers.fold((0, 0), |(all, opened), one| {
        (
            all + 1,
            opened + usize::from(opened_lately(&one.fleet, now)),
        )
    })
}

/// Returns whether this breaker recently opened at the start of a new outage. Reopening after a
/// failed trial request does not count, because a long-dead backend would then permanently use up
/// the cap on how many breakers may open.
fn opened_lately(circuit: &Circuit, now: Timestamp) -> bool {
    let opened = match circuit {
        Circuit::Open { since, .. } => *since,
        Circuit::HalfOpen {
            since, last_open, ..
        } => *since - *last_open,
        Circuit::Closed {
            since, last_open, ..
        } if !last_open.is_zero() && now.since(*since) < AFTER_CLOSING => *since - *last_open,
        Circuit::Closed { .. } => return false,
    };
    circuit.trips() <= 1 && now.since(opened) < SPAN
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_millis(1_000_000);

    fn with(fleet: Circuit) -> Breaker {
        Breaker {
            fleet,
            ..Breaker::new(1, NOW)
        }
    }

    fn open(ago: u64, trips: u32) -> Breaker {
        let since = NOW - Duration::from_secs(ago);
        with(Circuit::Open {
            since,
            until: since + Duration::from_secs(300),
            trips,
        })
    }

    #[test]
    fn half_of_a_fleet_may_open_within_a_minute_and_two_backends_always() {
        let cases = [
            (0, 0, true),
            (1, 1, true),
            (2, 2, false),
            (9, 4, true),
            (9, 5, false),
            (999, 499, true),
            (999, 500, false),
        ];
        for (others, opened, expected) in cases {
            let closed = (opened..others).map(|_| Breaker::new(1, NOW));
            let all: Vec<Breaker> = (0..opened).map(|_| open(1, 1)).chain(closed).collect();
            let may = may_open(all.iter(), NOW);
            assert_eq!(may, expected, "{opened} of {others} others");
        }
    }

    #[test]
    fn trouble_is_confined_while_other_regions_exist_and_stay_closed() {
        for (closed, opened, expected) in [(0, 0, false), (1, 0, true), (9, 1, true), (3, 1, false)]
        {
            let all = [vec![Breaker::new(1, NOW); closed], vec![open(1, 1); opened]].concat();
            assert_eq!(is_confined(all.iter(), NOW), expected, "{closed} {opened}");
        }
    }

    #[test]
    fn only_first_trips_of_the_last_minute_count() {
        let half_open = |ago| {
            let since = NOW - Duration::from_secs(ago);
            with(Circuit::HalfOpen {
                since,
                trips: 1,
                last_open: Duration::from_secs(30),
                successes: 0,
                leases: Vec::new(),
                tried: Vec::new(),
            })
        };
        let closed = |ago| {
            let since = NOW - Duration::from_secs(ago);
            with(Circuit::Closed {
                since,
                ramp: None,
                trips: 1,
                last_open: Duration::from_secs(30),
                served: Duration::ZERO,
                served_at: since,
            })
        };
        let cases = [
            (closed(1), true),
            (closed(2), false),
            (open(59, 1), true),
            (open(60, 1), false),
            (open(0, 2), false),
            (half_open(29), true),
            (half_open(30), false),
        ];
        for (breaker, counts) in cases {
            assert_eq!(opened_lately(&breaker.fleet, NOW), counts, "{breaker:?}");
        }
    }
}
