//! Decides which of two endpoints gets a request.
//!
//! The endpoint with fewer requests in flight wins, weighted by latency if one is much slower.
//! However, an endpoint may look idle because it fails quickly, because its clients give up, or
//! because it is new. Such an endpoint gets only a share of the requests that it would otherwise
//! win.

use std::time::Duration;

use super::{Ending, MORE_OFTEN, peak_ewma::PeakEwma};
use crate::rules::{Exception, Mechanism};

/// A failing or new endpoint still gets at least this share of the requests that load balancing
/// would normally give it. That is enough to notice a recovery, or to warm up a new endpoint.
const LEAST_PART: f64 = 1.0 / 16.0;

/// The ratio of requests in flight at which the busier endpoint is assumed to have a queue.
const BUSIER: f64 = 6.0;

/// The number of requests over which an endpoint's misses are averaged.
const LATELY: f64 = 8.0;

/// The rate of unsuccessful requests below which an endpoint counts as having none. Its record then
/// stops changing, so successful requests need not write it.
const NEGLIGIBLE: f64 = 1.0 / 1024.0;

pub use crate::diagnosis::warmup::SLOW_START;

/// An endpoint's recent requests that got no successful response, for whatever reason.
#[derive(Debug, Clone, Copy, Default)]
pub struct Misses {
    in_a_row: u8,
    rejections_in_a_row: u8,
    share: f64,
}

impl Misses {
    /// Returns these counts with one more request.
    #[inline]
    #[must_use]
    pub fn with(self, ending: Ending) -> Self {
        let kept = self.share * (1.0 - 1.0 / LATELY);
        match ending {
            Ending::Served(_) => Self {
                in_a_row: 0,
                rejections_in_a_row: 0,
                share: if kept < NEGLIGIBLE { 0.0 } else { kept },
            },
            _ => Self {
                in_a_row: self.in_a_row.saturating_add(1),
                rejections_in_a_row: match ending {
                    Ending::Refused => self.rejections_in_a_row.saturating_add(1),
                    _ => 0,
                },
                share: kept + 1.0 / LATELY,
            },
        }
    }

    /// Packs these counts into one integer, so that threads can share them without a lock.
    #[inline]
    pub const fn to_bits(self) -> u64 {
        let counts = [self.in_a_row, self.rejections_in_a_row, 0, 0];
        (u32::from_le_bytes(counts) as u64) << 32 | (self.share as f32).to_bits() as u64
    }

    /// Unpacks the result of [`Self::to_bits`]. Zero gives the default value.
    #[inline]
    pub const fn from_bits(bits: u64) -> Self {
        let [in_a_row, rejections_in_a_row, ..] = ((bits >> 32) as u32).to_le_bytes();
        Self {
            in_a_row,
            rejections_in_a_row,
            share: f32::from_bits(bits as u32) as f64,
        }
    }

    /// Returns whether the endpoint rejected its last two requests as overloaded.
    #[inline]
    pub const fn keeps_refusing(self) -> bool {
        self.rejections_in_a_row >= 2
    }

    /// Returns whether the endpoint has missed more requests in a row than a flaky one would.
    #[inline]
    pub fn serves_nothing(self) -> bool {
        f64::from(self.in_a_row) >= 2.0 * LATELY
    }

    /// Returns the probability that this endpoint wins against a busier one. It halves with each miss in
    /// a row, if this endpoint is clearly less reliable than `other`.
    #[inline]
    fn part_beside(self, other: Self) -> f64 {
        let is_worse = || {
            self.share > MORE_OFTEN * other.share
                || 1.0 - other.share > MORE_OFTEN * (1.0 - self.share)
        };
        if self.in_a_row > 0 && is_worse() && Mechanism::Misses.decides() {
            0.5_f64.powi(self.in_a_row.into()).max(LEAST_PART)
        } else {
            1.0
        }
    }
}

/// The measurements by which the load balancer compares one endpoint with another.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    latency: PeakEwma,
    misses: Misses,
    in_flight: u32,
    /// The share of its slow start that the endpoint has completed.
    warmth: f64,
    is_needed: bool,
}

impl Cost {
    /// Describes a warm endpoint.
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

    /// Marks the endpoint as warming up, with `left` remaining of its [`SLOW_START`] period.
    #[inline]
    #[must_use]
    pub fn starting(mut self, left: Duration) -> Self {
        if !left.is_zero() {
            self.warmth = (1.0 - left.div_duration_f64(SLOW_START)).max(LEAST_PART);
        }
        self
    }

    /// Sets whether the other endpoints have failed to take over this one's load.
    #[inline]
    #[must_use]
    pub const fn needed(mut self, is_needed: bool) -> Self {
        self.is_needed = is_needed;
        self
    }

    /// Returns whether this endpoint gets the request instead of `other`. Ties go to this endpoint.
    /// `luck` is a uniform random number in [0, 1).
    #[inline]
    pub(super) fn wins(self, other: Self, luck: f64) -> bool {
        let counts_load = self.in_flight != other.in_flight && Mechanism::LeastRequests.decides();
        let load = |one: Self| if counts_load { one.load() } else { self.load() };
        if self.times(other) * load(self) <= load(other) {
            luck < self.part_beside(other)
        } else {
            luck >= other.part_beside(self)
        }
    }

    /// Returns the ratio of this endpoint's latency to that of `other`, or 1 if it does not count.
    #[inline]
    fn times(self, other: Self) -> f64 {
        let times = self.latency.times(other.latency);
        // A cold endpoint stays slow unless it gets requests.
        let is_cold =
            || (self.warmth < 1.0 || other.warmth < 1.0) && Exception::ColdEndpoint.decides();
        if times != 1.0 && !is_cold() && Mechanism::Latency.decides() {
            times
        } else {
            1.0
        }
    }

    #[inline]
    fn load(self) -> f64 {
        f64::from(self.in_flight) + 1.0
    }

    /// Returns the probability that this endpoint gets a request when it is less loaded than
    /// `other`. The result is below 1 if this endpoint is failing or still warming up.
    #[inline]
    fn part_beside(self, other: Self) -> f64 {
        // A new endpoint takes requests freely up to its part, which relieves siblings that have a
        // queue.
        let has_its_part = self.load() * other.warmth > other.load() * self.warmth;
        let started =
            if has_its_part && self.warmth < other.warmth && Mechanism::SlowStart.decides() {
                self.warmth / other.warmth
            } else {
                1.0
            };
        let part = self.misses.part_beside(other.misses);
        // A needed endpoint keeps half of its requests while the other one has a queue.
        let relieves = self.is_needed
            && other.load() > BUSIER * self.load()
            && !self.misses.serves_nothing()
            && part < 0.5
            && Exception::Relief.decides();
        started * if relieves { 0.5 } else { part }
    }
}
