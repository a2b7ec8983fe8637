//! Decides when a failing endpoint is ejected from load balancing, for how long, and how many
//! endpoints may be ejected at once.

use std::time::Duration;

use crate::rules::{Exception, Mechanism};

/// The longest ejection, as a multiple of `base_ejection_time`. The cap ensures that a recovered
/// endpoint is used again within minutes.
const MAX_TIMES: u32 = 10;

/// The minimum time that an endpoint stays ejected before it may be restored early to make room for
/// another ejection. This is enough time for a restart. Room is needed only when the maximum number
/// of endpoints is already ejected. If the restored endpoint is still dead, one failed request
/// ejects it again.
const LEAST_OUT: Duration = Duration::from_secs(1);

/// The settings for ejecting an endpoint that fails while the backend's other endpoints do not.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ejection {
    /// The number of consecutive failures that ejects an endpoint, from 1 to 1,000, or 0 to disable
    /// ejection. Envoy's `consecutive_5xx` defaults to 5.
    pub consecutive_failures: u32,
    /// The duration of the first ejection, from 1 s to 1 h. The n-th consecutive ejection lasts n
    /// times as long.
    pub base_ejection_time: Duration,
    /// The maximum share of a backend's endpoints that may be ejected at once, in (0, 1]. One
    /// endpoint can always be ejected.
    pub max_ejection: f64,
}

impl Default for Ejection {
    fn default() -> Self {
        Self {
            consecutive_failures: 5,
            base_ejection_time: Duration::from_secs(30),
            max_ejection: 0.5,
        }
    }
}

/// Why an endpoint is ejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EjectionReason {
    /// The endpoint failed as many requests in a row as [`Ejection::consecutive_failures`]
    /// specifies.
    FailuresInARow,
    /// The endpoint fails clearly more often than the backend's other endpoints.
    FailsMoreOften,
    /// The endpoint returns overload responses clearly more often than the backend's other
    /// endpoints.
    RefusesMoreOften,
    /// The endpoint hangs or responds slowly clearly more often than the backend's other endpoints.
    SlowerThanSiblings,
}

impl EjectionReason {
    /// Returns the reason's name in logs and JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::FailuresInARow => "failures_in_a_row",
            Self::FailsMoreOften => "fails_more_than_siblings",
            Self::RefusesMoreOften => "refuses_more_than_siblings",
            Self::SlowerThanSiblings => "slower_than_siblings",
        }
    }

    /// Returns the rule that lets responses other than failures eject an endpoint, if this is such a reason.
    pub const fn mechanism(self) -> Option<Mechanism> {
        match self {
            Self::FailuresInARow | Self::FailsMoreOften => None,
            Self::RefusesMoreOften => Some(Mechanism::EjectRejecting),
            Self::SlowerThanSiblings => Some(Mechanism::EjectSlow),
        }
    }

    /// Returns the reason with this name. A name from a newer version counts as failing.
    pub fn named(name: &str) -> Self {
        let all = [
            Self::FailuresInARow,
            Self::RefusesMoreOften,
            Self::SlowerThanSiblings,
        ];
        let known = all.into_iter().find(|reason| reason.as_str() == name);
        known.unwrap_or(Self::FailsMoreOften)
    }
}

impl Ejection {
    /// Returns whether an endpoint must be compared with the backend's other endpoints before being
    /// ejected for `reason`. The comparison is skipped only if both of these hold:
    ///
    /// * The reason is consecutive failures.
    /// * The fleet file changes the default ejection settings.
    pub fn heeds_siblings(&self, reason: EjectionReason) -> bool {
        reason != EjectionReason::FailuresInARow || *self == Self::default()
    }

    /// Returns whether another endpoint failed recently enough to suggest a fault of the whole
    /// backend. `last_failure` is the time of that failure. During such a fault any endpoint may
    /// have consecutive failures by chance, so an endpoint is ejected only if it fails
    /// significantly more often than the rest.
    pub fn shares_trouble(&self, last_failure: Duration, now: Duration) -> bool {
        now < last_failure + self.base_ejection_time
    }

    /// Returns whether a new failure counts towards ejecting the endpoint. It does not count if
    /// ejection is disabled or the endpoint is already ejected.
    pub fn counts_failure(&self, record: EjectionRecord, now: Duration) -> bool {
        self.consecutive_failures > 0 && !record.is_ejected(now)
    }

    /// Returns whether this many consecutive failures are enough to eject an endpoint.
    pub const fn is_due(&self, failures: u32) -> bool {
        failures >= self.consecutive_failures
    }

    /// Returns the count of consecutive failures with which an endpoint returns from an ejection.
    /// The count is one below the threshold, so that a single further failure ejects the endpoint
    /// again.
    pub const fn probation(&self) -> u32 {
        self.consecutive_failures.saturating_sub(1)
    }

    /// Returns permission to eject one more of a backend's `endpoints`, or `None` if too many are
    /// already ejected. At the ejection limit, the permission may require restoring the endpoint
    /// that has been ejected longest, because that endpoint may have recovered.
    pub fn room<'a, T>(
        &self,
        endpoints: &'a [T],
        record: impl Fn(&T) -> EjectionRecord,
        now: Duration,
    ) -> Option<Room<'a, T>> {
        let ejected = || endpoints.iter().filter(|e| record(e).is_ejected(now));
        if may_eject(ejected().count(), endpoints.len(), self.max_ejection) {
            return Some(Room { restore: None });
        }
        let first = ejected().min_by_key(|e| record(e).since)?;
        (record(first).since + LEAST_OUT <= now && Mechanism::Rotation.decides()).then_some(Room {
            restore: Some(first),
        })
    }
}

/// Permission to eject one more endpoint.
#[derive(Debug)]
pub struct Room<'a, T> {
    /// The ejected endpoint that must return to load balancing, so that the new ejection does not
    /// exceed the limit on ejected endpoints.
    pub restore: Option<&'a T>,
}

/// An endpoint's ejection history. The default value means that the endpoint was never ejected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EjectionRecord {
    /// The time at which the endpoint was last ejected from load balancing.
    pub since: Duration,
    /// The time at which the endpoint's last ejection from load balancing ends or ended.
    pub until: Duration,
    /// The number of times in a row that the endpoint has been ejected. A higher count lengthens
    /// the next ejection.
    pub times: u32,
}

impl EjectionRecord {
    /// Creates the record of an endpoint that has been ejected `times` times in a row, most
    /// recently from `since` to `until`.
    pub const fn new(since: Duration, until: Duration, times: u32) -> Self {
        Self {
            since,
            until,
            times,
        }
    }

    /// Whether the endpoint is ejected.
    pub fn is_ejected(self, now: Duration) -> bool {
        now < self.until
    }

    /// Returns the remaining ejection time, or `None` if the endpoint is not ejected.
    pub fn left(self, now: Duration) -> Option<Duration> {
        self.is_ejected(now).then(|| self.until - now)
    }

    /// Returns the record for a new ejection starting at `now`. The ejection lasts a multiple of
    /// `base_ejection_time`. The multiple rises by one with each ejection, and falls by one for
    /// each `base_ejection_time` that has passed since the last ejection ended.
    #[must_use]
    pub fn ejected(self, now: Duration, settings: &Ejection) -> Self {
        let base = settings.base_ejection_time;
        let good = now.saturating_sub(self.until).as_millis() / base.as_millis().max(1);
        let good = u32::try_from(good).unwrap_or(u32::MAX);
        let times = self.times.saturating_sub(good).min(MAX_TIMES - 1) + 1;
        let times = if times > 1 && Mechanism::LongerEjection.decides() {
            times
        } else {
            1
        };
        Self::new(now, now + base * times, times)
    }

    /// Returns whether a passing health check ends the endpoint's ejection early. Returns false if
    /// `vouched` is true, which means that a health check ended the previous ejection but no
    /// request succeeded afterwards. The health checks are then evidently unreliable.
    pub fn ends_by_check(self, vouched: bool, now: Duration) -> bool {
        self.is_ejected(now) && !vouched
    }
}

/// Returns whether another endpoint may be ejected. At most `share` of all endpoints may be
/// ejected, but always at least one.
pub(super) fn may_eject(ejected: usize, all: usize, share: f64) -> bool {
    let allowed = (all as f64 * share) as usize;
    ejected < allowed.max(1) || !Exception::MaxEjection.decides()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn each_time_in_a_row_is_longer_and_good_times_are_forgiven() {
        let settings = Ejection::default();
        let mut record = EjectionRecord::default();
        for (now, times, until) in [
            (0, 1, 30),
            (31, 2, 91),
            (92, 3, 182),
            // One 30 s period without an ejection cancels one increase, so the count stays at 3.
            (182 + 31, 3, 213 + 90),
            (10_000, 1, 10_030),
        ] {
            record = record.ejected(now * SECOND, &settings);
            let expected = EjectionRecord::new(now * SECOND, until * SECOND, times);
            assert_eq!(record, expected, "at {now}");
        }
        for _ in 0..20 {
            record = record.ejected(record.until, &settings);
        }
        assert_eq!(record.times, MAX_TIMES);
    }

    #[test]
    fn half_of_the_endpoints_may_be_ejected_and_one_always() {
        for (all, allowed) in [(1, 1), (2, 1), (3, 1), (4, 2), (9, 4)] {
            let ejected = (0..).find(|n| !may_eject(*n, all, 0.5));
            assert_eq!(ejected, Some(allowed), "of {all}");
        }
    }

    #[test]
    fn at_the_limit_the_first_ejected_endpoint_gives_its_place_after_a_second() {
        let settings = Ejection::default();
        let good = EjectionRecord::default();
        let ejected_at = |now| good.ejected(now, &settings);
        let first = ejected_at(SECOND);
        let second = ejected_at(3 * SECOND / 2);
        let restores = |records: &[EjectionRecord], now| {
            let room = settings.room(records, |record| *record, now);
            room.map(|room| room.restore.copied())
        };
        assert_eq!(restores(&[first, good, good, good], SECOND), Some(None));
        let full = [second, first, good, good];
        assert_eq!(restores(&full, 3 * SECOND / 2), None);
        assert_eq!(restores(&full, 2 * SECOND), Some(Some(first)));
        assert_eq!(restores(&full, first.until), Some(None));
    }
}
