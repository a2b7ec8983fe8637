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

/// The load ratio at which the busier of two endpoints is assumed to have a queue. Load is measured
/// as the number of requests in flight.
const BUSIER: f64 = 6.0;

/// The approximate number of requests over which an endpoint's rate of unsuccessful requests is
/// averaged.
const LATELY: f64 = 8.0;

/// The rate of unsuccessful requests below which an endpoint counts as having none. Its record then
/// stops changing, so successful requests need not write it.
const NEGLIGIBLE: f64 = 1.0 / 1024.0;

/// The time over which a new endpoint ramps up to its full share of traffic. This is long enough
/// for a JVM to compile its hot paths and for caches to fill.
pub const SLOW_START: Duration = Duration::from_secs(30);

/// Tracks an endpoint's recent misses: requests that got no successful response, for whatever
/// reason.
#[derive(Debug, Clone, Copy, Default)]
pub struct Misses {
    in_a_row: u8,
    /// Two counts of the endpoint's latest consecutive requests. The first counts requests that
    /// failed or were rejected, and the second counts only rejected requests.
    errors_in_a_row: u8,
    rejections_in_a_row: u8,
    share: f64,
}

impl Misses {
    /// Returns the endpoint's counts of recent unsuccessful requests, updated with one more
    /// request. `ending` is that request's outcome.
    #[inline]
    #[must_use]
    pub fn with(self, ending: Ending) -> Self {
        let kept = self.share * (1.0 - 1.0 / LATELY);
        match ending {
            Ending::Served(_) => Self {
                in_a_row: 0,
                errors_in_a_row: 0,
                rejections_in_a_row: 0,
                share: if kept < NEGLIGIBLE { 0.0 } else { kept },
            },
            _ => Self {
                in_a_row: self.in_a_row.saturating_add(1),
                errors_in_a_row: if ending.is_error() {
                    self.errors_in_a_row.saturating_add(1)
                } else {
                    0
                },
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
        let counts = [
            self.in_a_row,
            self.errors_in_a_row,
            self.rejections_in_a_row,
            0,
        ];
        (u32::from_le_bytes(counts) as u64) << 32 | (self.share as f32).to_bits() as u64
    }

    /// Unpacks the result of [`Self::to_bits`]. Zero gives the default value.
    #[inline]
    pub const fn from_bits(bits: u64) -> Self {
        let [in_a_row, errors_in_a_row, rejections_in_a_row, _] =
            ((bits >> 32) as u32).to_le_bytes();
        Self {
            in_a_row,
            errors_in_a_row,
            rejections_in_a_row,
            share: f32::from_bits(bits as u32) as f64,
        }
    }

    /// Returns whether the endpoint rejected its last two requests as overloaded.
    #[inline]
    pub const fn keeps_refusing(self) -> bool {
        self.rejections_in_a_row >= 2
    }

    /// Returns whether the endpoint seems to serve no requests at all. This is so once it has had
    /// more consecutive unsuccessful requests than a merely flaky endpoint would have by chance.
    #[inline]
    pub fn serves_nothing(self) -> bool {
        f64::from(self.in_a_row) >= 2.0 * LATELY
    }

    /// Returns the probability that this endpoint gets a request when it is less loaded than the
    /// endpoint `other`. The probability is normally 1. If this endpoint is clearly less reliable
    /// than `other`, the probability halves with each consecutive unsuccessful request, so that
    /// traffic moves away.
    #[inline]
    fn part_beside(self, other: Self) -> f64 {
        let is_worse = || {
            self.share > MORE_OFTEN * other.share
                || 1.0 - other.share > MORE_OFTEN * (1.0 - self.share)
        };
        // Do not penalise this endpoint for requests that its clients abandoned if the endpoint
        // `other` keeps returning errors, because a slow endpoint is better than a failing one.
        let is_only_late = || {
            self.errors_in_a_row == 0 && other.errors_in_a_row >= 2 && Exception::OnlyLate.decides()
        };
        if self.in_a_row > 0 && is_worse() && !is_only_late() && Mechanism::Misses.decides() {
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
    /// How far a new endpoint has progressed through slow start, the period in which its traffic is
    /// gradually increased. 1 means fully warmed up.
    warmth: f64,
    is_needed: bool,
}

impl Cost {
    /// Collects the measurements by which the load balancer compares an endpoint with others: its
    /// latency, recent errors and requests in flight.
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

    /// Sets whether the backend needs this endpoint despite the endpoint's errors. An endpoint is
    /// needed if it serves some requests and the other endpoints could not take over its load.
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

    /// Returns the ratio of this endpoint's latency to that of `other`, or 1 if latency should be
    /// ignored.
    #[inline]
    fn times(self, other: Self) -> f64 {
        let times = self.latency.times(other.latency);
        let quicker = if times < 1.0 { self } else { other };
        // Ignore latency if either endpoint is still warming up, because a cold endpoint stays slow
        // unless it gets requests. Also ignore latency if the faster endpoint is failing, because
        // its latency measurement is then out of date.
        let is_cold =
            || (self.warmth < 1.0 || other.warmth < 1.0) && Exception::ColdEndpoint.decides();
        let is_stale = || quicker.misses.in_a_row > 0 && Exception::StaleLatency.decides();
        if times != 1.0 && !is_cold() && !is_stale() && Mechanism::Latency.decides() {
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
        // Reduce a new endpoint's traffic only if it has too many requests in flight for how far it
        // has warmed up. Until then the new endpoint takes requests freely, which relieves
        // endpoints that have a queue.
        let has_its_part = self.load() * other.warmth > other.load() * self.warmth;
        let started =
            if has_its_part && self.warmth < other.warmth && Mechanism::SlowStart.decides() {
                self.warmth / other.warmth
            } else {
                1.0
            };
        let part = self.misses.part_beside(other.misses);
        // Let this failing endpoint keep at least half of its requests if the other endpoint is far
        // busier and cannot take over its load.
        let relieves = self.is_needed
            && other.load() > BUSIER * self.load()
            && !self.misses.serves_nothing()
            && part < 0.5
            && Exception::Relief.decides();
        started * if relieves { 0.5 } else { part }
    }
}
