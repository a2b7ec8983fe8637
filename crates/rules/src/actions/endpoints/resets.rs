//! Detects a region whose connections keep breaking, so that agents can prefer another.
//!
//! Broken connections are treated more strictly than error statuses. An error status may be caused
//! by the request itself. A broken connection is the region's fault, and its request often cannot
//! be retried. At low traffic, the breaker would take much longer to react than a plain proxy,
//! which avoids an endpoint after one broken connection.

use std::time::Duration;

/// The time for which other regions are preferred once a region's connections keep breaking. This
/// matches nginx's `fail_timeout`.
pub const AVOIDED_FOR: Duration = Duration::from_secs(10);

/// The number of responses that an endpoint must send before its broken connections stop counting
/// against it. Each broken connection requires `RESPONSES_PER_RESET` responses, up to a total of
/// `MAX_RESPONSES_OWED`.
const RESPONSES_PER_RESET: u8 = 6;
const MAX_RESPONSES_OWED: u8 = 18;

/// The minimum time for which connections must keep breaking before a region is avoided. The delay
/// prevents a reaction to a restart, which breaks many connections in one instant. Under heavy
/// traffic, the breaker reacts to a real fault sooner than this anyway.
const SUSTAINED_FOR: Duration = Duration::from_secs(1);

/// Tracks one endpoint's recently broken connections. They are forgotten once the endpoint has sent
/// enough responses.
#[derive(Debug, Clone, Copy, Default)]
pub struct Resets {
    responses_due: u8,
    /// The time at which the first of the endpoint's recently broken connections broke. It shows
    /// for how long connections have kept breaking.
    since: Duration,
}

impl Resets {
    /// Records a connection that broke before its response began.
    #[must_use]
    pub fn broke(self, now: Duration) -> Self {
        Self {
            responses_due: (self.responses_due + RESPONSES_PER_RESET).min(MAX_RESPONSES_OWED),
            since: self.first().unwrap_or(now),
        }
    }

    /// Records that the endpoint sent a response, with any status code. Enough responses cause its
    /// earlier broken connections to be forgotten.
    #[inline]
    #[must_use]
    pub const fn answered(mut self) -> Self {
        self.responses_due = self.responses_due.saturating_sub(1);
        self
    }

    /// Packs this record into one integer, so that threads can share it without a lock.
    #[inline]
    pub const fn to_bits(self) -> u64 {
        (self.since.as_millis() as u64) << 8 | self.responses_due as u64
    }

    /// Unpacks the result of [`Self::to_bits`]. Zero gives the default value.
    #[inline]
    pub const fn from_bits(bits: u64) -> Self {
        Self {
            responses_due: bits as u8,
            since: Duration::from_millis(bits >> 8),
        }
    }

    /// Returns whether a connection has broken recently.
    pub const fn is_recent(self) -> bool {
        self.responses_due > 0
    }

    fn first(self) -> Option<Duration> {
        self.is_recent().then_some(self.since)
    }
}

/// Returns whether connections have kept breaking for more than a moment at all of a backend's
/// usable `endpoints`. If so, agents prefer another region.
pub fn keep_breaking(mut endpoints: impl Iterator<Item = Resets>, now: Duration) -> bool {
    let first = endpoints.try_fold(now, |first, resets| Some(first.min(resets.first()?)));
    first.is_some_and(|first| now - first >= SUSTAINED_FOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether connections count as breaking after the given requests, sent `apart`
    /// milliseconds apart. An `x` is a connection reset.
    fn after(endpoints: &[&str], apart: u64) -> bool {
        let at = |nth: usize| Duration::from_millis(apart * nth as u64);
        let resets = endpoints.iter().map(|requests| {
            let requests = requests.char_indices();
            requests.fold(Resets::default(), |resets, (nth, request)| match request {
                'x' => resets.broke(at(nth)),
                _ => resets.answered(),
            })
        });
        keep_breaking(resets, at(endpoints[0].len() - 1))
    }

    #[test]
    fn two_resets_count_unless_six_answers_lie_between_them() {
        assert!(after(&["x.....x"], 1000));
        assert!(!after(&["x......x"], 1000));
    }

    #[test]
    fn resets_of_one_moment_do_not_count() {
        assert!(!after(&["xxxxxxxx"], 10));
    }

    #[test]
    fn one_endpoint_does_not_speak_for_its_siblings() {
        assert!(!after(&["xxxx", "...."], 1000));
        assert!(after(&["...x", ".x.."], 1000));
    }

    #[test]
    fn a_long_outage_is_forgotten_after_eighteen_answers() {
        let requests = format!("{}{}x", "x".repeat(1000), ".".repeat(18));
        assert!(!after(&[&requests], 1000));
    }
}
