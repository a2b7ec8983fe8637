//! Learns the baseline of one group of requests, in fixed periods.
//!
//! A period with normal latencies is merged into the baseline. A period with many slow calls is
//! not, so that a backend that is slow for a few minutes does not raise its own threshold. If the
//! slowdown lasts for [`FOR_GOOD`], the higher latency becomes the baseline.

use std::time::Duration;

use super::normal::{NormalLatency, Times};
use crate::Timestamp;

/// The number of responses needed for a baseline.
const KNOWN_FROM: u32 = 20;

/// The length of one period. Periods are short because the start of a slowdown may still be merged,
/// which distorts the baseline.
const PERIOD: Duration = Duration::from_secs(10);

/// The factor by which the baseline's counts decay after each period. This value keeps about five
/// minutes of history.
const FADES: f32 = 31.0 / 32.0;

/// If more than this share of the calls in a period are slow, the period counts as a slowdown.
const SLOW_SHARE: f32 = 0.2;

/// How long a slowdown must last before the higher latency becomes the new baseline.
const FOR_GOOD: Duration = Duration::from_secs(600);

/// How long a group must go unused before its baseline may be discarded to make room for another.
const UNUSED: Duration = Duration::from_secs(600);

/// For this long, a new history may have been learned from a slowdown, because the fleet's
/// baselines may arrive after the first responses.
const YOUNG_FOR: Duration = Duration::from_secs(30);

/// The multiple of the baseline at which a call is slow if the service has disabled slow calls.
/// Slowdowns must still be recognised, to keep them out of the baseline.
pub(super) const DEFAULT_FACTOR: f32 = 3.0;

/// Where a baseline comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Basis {
    /// Too few responses, which give only a first impression.
    Few,
    /// The fleet, with a margin because this agent's distance from the backend is unknown.
    Distant,
    /// Another learner.
    Adopted,
    Learned,
}

/// The latency history of one group of requests.
#[derive(Debug)]
pub(super) struct History {
    /// The baseline. While the basis is `Few`, this is a cache that each response clears.
    normal: Option<NormalLatency>,
    basis: Basis,
    /// When the baseline was last computed from responses.
    confirmed: Timestamp,
    created: Timestamp,
    known: Times,
    /// The latencies that have not been merged into `known` yet. While the backend is slow, this
    /// histogram covers the whole slowdown.
    lately: Times,
    /// The number of responses in the current period, and how many of them were slow.
    responses: u32,
    slow: u32,
    last_was_slow: bool,
    began: Timestamp,
    slow_since: Option<Timestamp>,
    used: Timestamp,
}

impl History {
    pub(super) fn new(at: Timestamp) -> Self {
        Self {
            normal: None,
            basis: Basis::Few,
            confirmed: at,
            created: at,
            known: Times::default(),
            lately: Times::default(),
            responses: 0,
            slow: 0,
            last_was_slow: false,
            began: at,
            slow_since: None,
            used: at,
        }
    }

    /// Returns the baseline, unless it is only a first impression.
    pub(super) fn baseline(&self) -> Option<NormalLatency> {
        self.normal.filter(|_| self.basis != Basis::Few)
    }

    pub(super) fn basis(&self) -> Basis {
        self.basis
    }

    /// Returns the baseline, even if it is only a first impression.
    pub(super) fn so_far(&mut self) -> Option<NormalLatency> {
        self.normal = self.normal.or_else(|| self.lately.normal());
        self.normal
    }

    /// Returns how much this history is worth keeping, or `None` if it must be kept. Counting
    /// responses keeps a flood of unique paths from displacing a kind that is still being learned.
    pub(super) fn worth(&self, now: Timestamp) -> Option<(u32, Timestamp)> {
        if now.since(self.used) >= UNUSED {
            return Some((0, self.used));
        }
        (self.basis == Basis::Few).then_some((self.responses, self.used))
    }

    /// Takes over another learner's baseline, unless recent responses have confirmed this one.
    pub(super) fn adopt(&mut self, normal: NormalLatency, basis: Basis, now: Timestamp) {
        let is_slow = |own: NormalLatency| own.times(1.0) >= normal.slow_from(DEFAULT_FACTOR);
        let is_doubtful = now.since(self.created) < YOUNG_FOR && self.normal.is_some_and(is_slow);
        match self.basis {
            Basis::Learned if is_doubtful => *self = Self::new(now),
            Basis::Learned if now.since(self.confirmed) < FOR_GOOD => return,
            Basis::Learned => self.known = Times::default(),
            // Nothing has checked these responses, so they may belong to a slowdown.
            Basis::Few => *self = Self::new(now),
            Basis::Distant | Basis::Adopted => {}
        }
        (self.normal, self.basis) = (Some(normal), basis);
    }

    /// Adds a response, and returns whether the baseline may have changed.
    pub(super) fn add(&mut self, took: Duration, factor: f32, at: Timestamp) -> bool {
        let is_slow = |history: &Self| {
            let baseline = history.baseline();
            baseline.is_some_and(|normal| took >= normal.slow_from(factor))
        };
        let is_full = self.responses >= KNOWN_FROM;
        let has_lasted = self.responses > 0 && at.since(self.began) >= PERIOD;
        let is_over = match self.basis {
            Basis::Few => is_full,
            Basis::Distant | Basis::Adopted => is_full || has_lasted,
            Basis::Learned => has_lasted,
        };
        if is_over {
            self.end_period(self.last_was_slow && is_slow(self), at);
        }
        if self.responses == 0 {
            self.began = at;
        }
        self.last_was_slow = is_slow(self);
        self.used = at;
        self.responses += 1;
        self.slow += u32::from(self.last_was_slow);
        self.lately.add(took);
        self.normal = self.baseline();
        is_over || self.basis == Basis::Few
    }

    /// Merges the period's latencies into the baseline, unless the period belongs to a slowdown.
    /// `ends_slow` reveals a slowdown that began late in the period.
    fn end_period(&mut self, ends_slow: bool, at: Timestamp) {
        let slow = ends_slow || self.slow as f32 > SLOW_SHARE * self.responses as f32;
        match self.slow_since {
            None if slow => {
                self.slow_since = Some(self.began);
                self.lately = Times::default();
            }
            Some(since) if slow && at.since(since) < FOR_GOOD => {}
            Some(since) if slow => {
                // The slowdown has lasted long enough to become the new baseline. Scale its counts
                // down to those of a single period, so that new latencies quickly outweigh them if
                // the backend recovers.
                let periods = at.since(since).as_secs_f32() / PERIOD.as_secs_f32();
                self.known = std::mem::take(&mut self.lately);
                self.known.scale(1.0 / periods.max(1.0));
                self.slow_since = None;
                self.confirm(at);
            }
            // The slowdown ended partway through this period, whose slow calls would distort the
            // baseline.
            Some(_) => {
                self.slow_since = None;
                self.lately = Times::default();
            }
            None => {
                self.known.scale(FADES);
                self.known.take(&mut self.lately);
                if self.basis == Basis::Learned || self.known.total() >= KNOWN_FROM as f32 {
                    self.confirm(at);
                }
            }
        }
        (self.responses, self.slow) = (0, 0);
    }

    fn confirm(&mut self, at: Timestamp) {
        (self.normal, self.basis) = (self.known.normal(), Basis::Learned);
        self.confirmed = at;
    }
}
