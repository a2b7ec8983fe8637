//! Which of two endpoints gets a request.
//!
//! The one with fewer requests in flight, times their latency if one is much slower. But an
//! endpoint may look idle because its errors are quick, because its callers leave, or because it
//! is new. Such an endpoint keeps only a part of the requests that it would win.

use std::time::Duration;

use super::{Ending, MORE_OFTEN, peak_ewma::PeakEwma};

/// The least part that an endpoint keeps of the requests that it would win: enough to see it
/// recover, or to warm it.
const LEAST_PART: f64 = 1.0 / 16.0;

/// An endpoint has a queue if it has so many times as many requests in flight as another.
const BUSIER: f64 = 6.0;

/// The share of misses is an average over about so many requests.
const LATELY: f64 = 8.0;

/// Time in which a new endpoint rises to its whole share: enough for a JVM to compile its hot
/// paths and for caches to fill.
pub const SLOW_START: Duration = Duration::from_secs(30);

/// An endpoint's latest requests that got no good answer, for whatever reason.
#[derive(Debug, Clone, Copy, Default)]
pub struct Misses {
    in_a_row: u8,
    /// The latest of those, if they were failures or refusals.
    errors_in_a_row: u8,
    refusals_in_a_row: u8,
    share: f64,
}

impl Misses {
    /// After one more request.
    #[inline]
    #[must_use]
    pub fn with(self, ending: Ending) -> Self {
        let kept = self.share * (1.0 - 1.0 / LATELY);
        match ending {
            Ending::Served(_) => Self {
                in_a_row: 0,
                errors_in_a_row: 0,
                refusals_in_a_row: 0,
                // Arithmetic on subnormal numbers is slow.
                share: if kept < f64::EPSILON { 0.0 } else { kept },
            },
            _ => Self {
                in_a_row: self.in_a_row.saturating_add(1),
                errors_in_a_row: match ending.is_error() {
                    true => self.errors_in_a_row.saturating_add(1),
                    false => 0,
                },
                refusals_in_a_row: match ending {
                    Ending::Refused => self.refusals_in_a_row.saturating_add(1),
                    _ => 0,
                },
                share: kept + 1.0 / LATELY,
            },
        }
    }

    /// Whether it has refused its last two requests.
    #[inline]
    pub const fn keeps_refusing(self) -> bool {
        self.refusals_in_a_row >= 2
    }

    /// Whether it has missed more requests in a row than a flaky endpoint does by chance.
    #[inline]
    pub fn serves_nothing(self) -> bool {
        f64::from(self.in_a_row) >= 2.0 * LATELY
    }

    /// The part that it keeps: halved for each miss in a row, if it misses clearly more often
    /// than the `other` or serves clearly less often.
    #[inline]
    fn part_beside(self, other: Self) -> f64 {
        let is_worse = || {
            self.share > MORE_OFTEN * other.share
                || 1.0 - other.share > MORE_OFTEN * (1.0 - self.share)
        };
        // Callers leave an endpoint that has a queue, and that is better than one error after another.
        let is_only_late = || self.errors_in_a_row == 0 && other.errors_in_a_row >= 2;
        match self.in_a_row > 0 && is_worse() && !is_only_late() {
            true => 0.5_f64.powi(self.in_a_row.into()).max(LEAST_PART),
            false => 1.0,
        }
    }
}

/// What a balancer knows of an endpoint.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    latency: PeakEwma,
    misses: Misses,
    in_flight: u32,
    /// How far its slow start has come, up to 1.
    warmth: f64,
    is_needed: bool,
}

impl Cost {
    /// The cost of an endpoint with so many requests in flight.
    #[inline]
    pub const fn new(latency: PeakEwma, misses: Misses, in_flight: u32) -> Self {
        Self {
            latency,
            misses,
            in_flight,
            warmth: 1.0,
            is_needed: false,
        }
    }

    /// With so much `left` of its [`SLOW_START`].
    #[inline]
    #[must_use]
    pub fn starting(mut self, left: Duration) -> Self {
        if !left.is_zero() {
            self.warmth = (1.0 - left.div_duration_f64(SLOW_START)).max(LEAST_PART);
        }
        self
    }

    /// Of an endpoint that serves a part of its requests, and that its siblings could not replace.
    #[inline]
    #[must_use]
    pub const fn needed(mut self, is_needed: bool) -> Self {
        self.is_needed = is_needed;
        self
    }

    /// Whether it gets the request rather than the `other`; among equals it does. `luck` is
    /// uniform in [0, 1).
    #[inline]
    pub(super) fn wins(self, other: Self, luck: f64) -> bool {
        match self.times(other) * self.load() <= other.load() {
            true => luck < self.part_beside(other),
            false => luck >= other.part_beside(self),
        }
    }

    /// How many times as long it takes as the `other`, where that counts.
    #[inline]
    fn times(self, other: Self) -> f64 {
        let times = self.latency.times(other.latency);
        let quicker = if times < 1.0 { self } else { other };
        // A cold endpoint is slow, and stays so unless it gets requests. And the latency of one
        // that misses is of earlier times.
        match self.warmth < 1.0 || other.warmth < 1.0 || quicker.misses.in_a_row > 0 {
            true => 1.0,
            false => times,
        }
    }

    #[inline]
    fn load(self) -> f64 {
        f64::from(self.in_flight) + 1.0
    }

    /// The part that it keeps of the requests that it would win against the `other`.
    #[inline]
    fn part_beside(self, other: Self) -> f64 {
        // A new endpoint always takes its part of the requests in flight, so that it relieves
        // siblings that have a queue.
        let has_its_part = self.load() * other.warmth > other.load() * self.warmth;
        let started = match has_its_part {
            true => (self.warmth / other.warmth).min(1.0),
            false => 1.0,
        };
        let part = self.misses.part_beside(other.misses);
        // Avoiding it would overload the other just as its ejection did, so it keeps an equal share.
        let relieves =
            self.is_needed && other.load() > BUSIER * self.load() && !self.misses.serves_nothing();
        started * if relieves { part.max(0.5) } else { part }
    }
}
