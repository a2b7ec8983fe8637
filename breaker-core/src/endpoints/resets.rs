//! Whether a region's connections keep breaking.
//!
//! An error status may be the request's fault and come from any region. A broken connection is the
//! region's, and its request often cannot be sent again. A plain proxy leaves an endpoint after the
//! first, long before a breaker with few requests has its evidence.

use std::time::Duration;

/// Other regions are asked first for this long: nginx's `fail_timeout`.
pub const AVOIDED_FOR: Duration = Duration::from_secs(10);

/// Answers that make up for one broken connection, and for any number of them.
const ANSWERS_PER_RESET: u8 = 6;
const MAX_ANSWERS_OWED: u8 = 18;

/// Connections must break for this long. A restart breaks many at once, and with many requests the
/// breaker decides sooner.
const LASTING: Duration = Duration::from_secs(1);

/// One endpoint's broken connections that its answers have not made up for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Resets {
    answers_due: u8,
    /// When the first of them broke.
    since: Duration,
}

impl Resets {
    /// After a connection broke before its response began.
    #[must_use]
    pub fn broke(self, now: Duration) -> Self {
        Self {
            answers_due: (self.answers_due + ANSWERS_PER_RESET).min(MAX_ANSWERS_OWED),
            since: self.first().unwrap_or(now),
        }
    }

    /// After a response of any status.
    #[inline]
    #[must_use]
    pub const fn answered(mut self) -> Self {
        self.answers_due = self.answers_due.saturating_sub(1);
        self
    }

    fn first(self) -> Option<Duration> {
        (self.answers_due > 0).then_some(self.since)
    }
}

/// Whether connections break at all of a backend's usable `endpoints`, and not only for a moment.
pub fn keep_breaking(mut endpoints: impl Iterator<Item = Resets>, now: Duration) -> bool {
    let first = endpoints.try_fold(now, |first, resets| Some(first.min(resets.first()?)));
    first.is_some_and(|first| now - first >= LASTING)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether they keep breaking after these requests, `x` for a reset, so many milliseconds apart.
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
