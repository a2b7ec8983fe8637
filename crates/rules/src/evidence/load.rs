//! Limits the request rate to a backend according to the load that the backend reports about
//! itself.
//!
//! The limit is `served rate / sqrt(load)`, where a load of 1 means full. This steers the backend
//! towards full load whether it reports its utilisation or its queue length.
//!
//! Below full load the limit keeps rising over time. A failover plan may use only part of the
//! limit, and would otherwise keep shedding requests despite spare capacity. A lightly loaded
//! backend has no limit, because a low load says little about its capacity.

use std::time::Duration;

use crate::time::Timestamp;

/// The reported load, as a share of full load, at which a backend gets a rate limit.
const NEARLY_FULL: f64 = 0.5;

/// A backend's rate limit is removed after its reported load has stayed below `NEARLY_FULL` (half
/// of full load) for this long.
const ENDS_AFTER: Duration = Duration::from_secs(10);

/// The bounds of the rate limit, as multiples of the rate that the backend currently serves.
const MIN_FACTOR: f64 = 0.5;
const MAX_FACTOR: f64 = 1.5;

/// While a backend is below full load, its rate limit grows by a factor of `1 / sqrt(load)` per
/// period of this length. The period is longer than the delay of a load report, so that the limit
/// does not overshoot.
const RISES_IN: Duration = Duration::from_secs(2);

/// Lower bounds on the rate limit: `FLOOR_SHARE` of the highest rate served since limiting began,
/// and `FLOOR_RATE` requests per second. Without them, load caused by something other than our
/// requests would drive the limit to zero.
const FLOOR_SHARE: f64 = 0.1;
const FLOOR_RATE: f64 = 1.0;

/// Computes one backend's request rate limit from the load that it reports.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct LoadLimiter {
    limit: Option<f64>,
    most_served: f64,
    nearly_full_at: Timestamp,
    followed_at: Timestamp,
}

impl LoadLimiter {
    /// Returns the limit in requests per second, or `None` if there is no limit.
    pub const fn limit(&self) -> Option<f64> {
        self.limit
    }

    /// Updates the limit for a backend that serves `served` requests per second at the reported
    /// `load`, where 1 means full.
    pub fn follow(&mut self, load: f64, served: f64, now: Timestamp) {
        if load >= NEARLY_FULL {
            self.nearly_full_at = now;
        } else if self.limit.is_none() || now.since(self.nearly_full_at) >= ENDS_AFTER {
            *self = Self::default();
            return;
        }
        self.most_served = self.most_served.max(served);
        let step = now.since(std::mem::replace(&mut self.followed_at, now));
        let factor = load.recip().sqrt().clamp(MIN_FACTOR, MAX_FACTOR);
        let mut limit = served * factor;
        let before = self.limit.unwrap_or_default();
        if load < NEARLY_FULL {
            // The backend is lightly loaded, so do not lower its rate limit: serving fewer requests
            // then reflects lower demand, not lower capacity.
            limit = limit.max(before);
        } else if load < 1.0 {
            let risen = before * factor.powf(step.min(RISES_IN).div_duration_f64(RISES_IN));
            limit = limit.max(risen.min(MAX_FACTOR * served));
        }
        self.limit = Some(limit.max(FLOOR_SHARE * self.most_served).max(FLOOR_RATE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: f64 = 0.25;

    /// Offers a backend 200 requests/s for a minute. `backend` maps an offered rate to the served
    /// rate and the load. Returns the final served rate and load.
    fn settle(mut backend: impl FnMut(f64) -> (f64, f64)) -> (f64, f64) {
        let mut limiter = LoadLimiter::default();
        let mut last = (0.0, 0.0);
        let mut mean = 100.0;
        for step in 0..240 {
            last = backend(limiter.limit().unwrap_or(f64::MAX).min(200.0));
            mean += (last.0 - mean) / 6.0;
            limiter.follow(last.1, mean, Timestamp::from_millis(250 * step));
        }
        last
    }

    #[test]
    fn a_utilisation_settles_at_full() {
        let (served, load) = settle(|rate| (rate, 0.2 + rate / 100.0));
        assert!((served - 80.0).abs() < 1.0, "{served} at {load}");
    }

    #[test]
    fn a_standby_that_gets_only_a_part_of_its_limit_is_filled_all_the_same() {
        let mut loads = Vec::new();
        settle(|rate| {
            let served = 0.75 * rate;
            loads.push(served / 80.0);
            (served, served / 80.0)
        });
        let late = &loads[120..];
        let mean = late.iter().sum::<f64>() / late.len() as f64;
        assert!(
            mean > 0.8 && late.iter().all(|load| *load < 1.1),
            "{late:?}"
        );
    }

    #[test]
    fn a_queue_settles_at_full_and_the_backend_stays_busy() {
        let mut queue = 0.0_f64;
        let (served, load) = settle(|rate| {
            let served = (queue / STEP + rate).min(100.0);
            queue += (rate - served) * STEP;
            (served, queue / 20.0)
        });
        assert!(
            served > 99.0 && (0.8..1.2).contains(&load),
            "{served} at {load}"
        );
    }

    #[test]
    fn a_load_of_another_cause_leaves_a_tenth_of_the_rate() {
        let (served, _) = settle(|rate| (rate, 3.0));
        assert!((10.0..13.0).contains(&served), "{served}");
    }

    #[test]
    fn the_limit_ends_once_it_is_far_from_full() {
        let mut limiter = LoadLimiter::default();
        let at = |s: u64| Timestamp::from_millis(1000 * s);
        limiter.follow(0.4, 50.0, at(100));
        assert_eq!(limiter.limit(), None);
        limiter.follow(1.0, 50.0, at(101));
        limiter.follow(0.0, 5.0, at(110));
        assert_eq!(limiter.limit(), Some(50.0));
        limiter.follow(0.0, 5.0, at(111));
        assert_eq!(limiter.limit(), None);
    }
}
