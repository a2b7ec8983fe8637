//! When a failing endpoint is ejected, for how long, and how many may be at a time.

use std::time::Duration;

/// Longest ejection as a multiple of the base time, so that an endpoint is used again minutes
/// after its recovery.
const MAX_TIMES: u32 = 10;

/// An endpoint ejected for this long may be restored so that another failing one can be
/// ejected: enough time for a restart, and one that is still dead costs one request.
const LEAST_OUT: Duration = Duration::from_secs(1);

/// When an agent stops using one endpoint that fails while others do not.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ejection {
    /// Failures in a row, 1 to 1,000; 0: never. Envoy's `consecutive_5xx` is 5.
    pub consecutive_failures: u32,
    /// For how long the first time; the n-th time in a row n times as long. 1 s to
    /// 1 h.
    pub base_ejection_time: Duration,
    /// Share of a backend's endpoints that may be ejected at a time, (0, 1]; one
    /// always may.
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
#[non_exhaustive]
pub enum EjectionReason {
    /// [`Ejection::consecutive_failures`].
    FailuresInARow,
    /// It fails clearly more often than its siblings.
    FailsMoreOften,
    /// It refuses clearly more often than its siblings.
    RefusesMoreOften,
}

impl EjectionReason {
    /// Its name in logs and JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::FailuresInARow => "failures_in_a_row",
            Self::FailsMoreOften => "fails_more_than_siblings",
            Self::RefusesMoreOften => "refuses_more_than_siblings",
        }
    }
}

impl Ejection {
    /// Whether an ejection for this reason depends on how the siblings fare. Failures in a row do
    /// not where a file has changed these settings.
    pub fn heeds_siblings(&self, reason: EjectionReason) -> bool {
        reason != EjectionReason::FailuresInARow || *self == Self::default()
    }

    /// Whether a sibling that last failed at this time shares an endpoint's trouble.
    /// Failures in a row may then be chance, and only a comparison can tell.
    pub fn shares_trouble(&self, last_failure: Duration, now: Duration) -> bool {
        now < last_failure + self.base_ejection_time
    }

    /// Whether a failure of this endpoint adds to its failures in a row.
    pub fn counts_failure(&self, record: EjectionRecord, now: Duration) -> bool {
        self.consecutive_failures > 0 && !record.is_ejected(now)
    }

    /// Whether so many failures in a row eject an endpoint.
    pub const fn is_due(&self, failures: u32) -> bool {
        failures >= self.consecutive_failures
    }

    /// The failures in a row with which an endpoint returns: one more ejects it again.
    pub const fn probation(&self) -> u32 {
        self.consecutive_failures.saturating_sub(1)
    }

    /// Room for one more ejection among all `endpoints` of a backend; `None`: there is none.
    /// At the limit, the endpoint that was ejected first gives its place, as it may have
    /// recovered.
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
        (record(first).since + LEAST_OUT <= now).then_some(Room {
            restore: Some(first),
        })
    }
}

/// Permission to eject one more endpoint.
#[derive(Debug)]
#[non_exhaustive]
pub struct Room<'a, T> {
    /// The endpoint whose ejection must end for it.
    pub restore: Option<&'a T>,
}

/// An endpoint's ejections. The default was never ejected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EjectionRecord {
    /// When the last one began.
    pub since: Duration,
    /// When it ends.
    pub until: Duration,
    /// Ejections in a row.
    pub times: u32,
}

impl EjectionRecord {
    /// A record from its fields.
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

    /// The rest of its ejection, if it is ejected.
    pub fn left(self, now: Duration) -> Option<Duration> {
        self.is_ejected(now).then(|| self.until - now)
    }

    /// The next ejection: longer for each one in a row, and shorter for each period without
    /// one.
    #[must_use]
    pub fn ejected(self, now: Duration, settings: &Ejection) -> Self {
        let base = settings.base_ejection_time;
        let good = now.saturating_sub(self.until).as_millis() / base.as_millis().max(1);
        let good = u32::try_from(good).unwrap_or(u32::MAX);
        let times = self.times.saturating_sub(good).min(MAX_TIMES - 1) + 1;
        Self::new(now, now + base * times, times)
    }

    /// Whether a health check that passes ends the ejection. `vouched`: a check ended the last
    /// one, and no request has succeeded since; checks then say nothing about requests.
    pub fn ends_by_check(self, vouched: bool, now: Duration) -> bool {
        self.is_ejected(now) && !vouched
    }
}

/// Whether another endpoint may be ejected: up to a share of all, and always one.
fn may_eject(ejected: usize, all: usize, share: f64) -> bool {
    let allowed = (all as f64 * share) as usize;
    ejected < allowed.max(1)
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
            // One period of 30 s without: as many as before.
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
        let (first, second) = (ejected_at(SECOND), ejected_at(3 * SECOND / 2));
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
