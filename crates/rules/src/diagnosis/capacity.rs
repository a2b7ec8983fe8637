//! Estimates a backend's capacity as the load that it has often served while healthy, plus a
//! margin.

use std::{collections::BTreeMap, time::Duration};

use crate::{histogram, time::Timestamp};

/// The number of seconds for which a backend's load must be measured before its capacity is
/// estimated.
const KNOWN_FROM: u64 = 60;

/// A backend's capacity is estimated as this multiple of its typical peak load (the `OFTEN`
/// quantile of the loads that it has served).
const MORE: f64 = 1.3;

/// A backend's capacity is estimated from this quantile of the request rates that it has served, so
/// that rare peaks are ignored.
const OFTEN: f64 = 0.95;

/// Once this many seconds of load measurements have accumulated, all counts are halved so that old
/// data fades. The estimate thus covers the last 3.5 to 7 days, and on a Monday still reflects the
/// previous working week.
const FADING: u64 = 7 * 24 * 3600;

/// The weight of a capacity estimate inherited from another replica, expressed in seconds of load
/// measurements. With this weight, it takes about a day of lower loads to replace the inherited
/// value.
const RESUMED: u64 = 3600;

/// The scale factor for storing request rates as integers: rates are recorded in thousandths of a
/// request per second.
const MILLI: f64 = 1000.0;

/// The minimum interval between two load samples.
const SECOND: Duration = Duration::from_secs(1);

/// Estimates a backend's capacity from the request rates that it has served. The rates are kept in
/// a log-linear histogram of at most [`histogram::BUCKETS`] buckets, with an error of at most 1.6
/// %.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LearnedCapacity {
    /// A histogram of the backend's load. Each key is the index of a range of request rates, and
    /// its value is the number of seconds spent in that range.
    seconds: BTreeMap<usize, u64>,
    /// The total number of seconds of load measurements in the histogram.
    total: u64,
    /// The time of the last load sample.
    counted: Option<Timestamp>,
}

impl LearnedCapacity {
    /// Creates an estimate from a capacity, in requests per second, that another replica has
    /// learned.
    pub fn resume(capacity: f64) -> Self {
        let mut learned = Self::default();
        learned.count(capacity / MORE, RESUMED);
        learned
    }

    /// Records that the backend is serving `served` requests per second. At most one sample per
    /// second is kept. Call this only while the backend is healthy: its breaker is closed, its
    /// traffic is neither ramping up nor throttled, and it shows no signs of failure.
    pub fn observe(&mut self, served: f64, now: Timestamp) {
        if self.counted.is_some_and(|last| now.since(last) < SECOND) {
            return;
        }
        self.counted = Some(now);
        self.count(served, 1);
        if self.total > FADING {
            self.fade();
        }
    }

    /// Returns the estimated capacity in requests per second. Returns `None` with less than a
    /// minute of data, or if the backend served nothing.
    pub fn capacity(&self) -> Option<f64> {
        if self.total < KNOWN_FROM {
            return None;
        }
        let counts = self.seconds.iter().map(|(bucket, n)| (*bucket, *n));
        let borne = histogram::quantile(counts, OFTEN)?;
        (borne > 0).then(|| borne as f64 / MILLI * MORE)
    }

    fn count(&mut self, load: f64, seconds: u64) {
        if load.is_finite() && load >= 0.0 {
            let bucket = histogram::bucket((load * MILLI).round() as u64);
            *self.seconds.entry(bucket).or_default() += seconds;
            self.total += seconds;
        }
    }

    /// Halves all counts in the load histogram, so that old measurements lose weight. Entries that
    /// reach zero are removed.
    fn fade(&mut self) {
        self.seconds.values_mut().for_each(|n| *n /= 2);
        self.seconds.retain(|_, n| *n > 0);
        self.total = self.seconds.values().sum();
    }
}
