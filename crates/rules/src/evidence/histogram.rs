//! Bucket arithmetic for a log-linear latency histogram. Each power of two of microseconds has 32
//! buckets, which keeps the error within 1.6 %. Histograms are merged by adding their counts.

/// The number of histogram buckets into which each doubling of latency is divided.
const PER_OCTAVE: u64 = 32;

/// The number of buckets in the latency histogram, enough to cover 1 µs to 2³⁶ µs (19 hours).
pub const BUCKETS: usize = 32 * 32;

/// Returns the index of the histogram bucket for a latency in microseconds. Each of the first 64
/// buckets holds exactly one value. Latencies beyond the histogram's range fall into the last
/// bucket.
pub const fn bucket(micros: u64) -> usize {
    if micros < PER_OCTAVE {
        return micros as usize;
    }
    // The highest set bit selects the power-of-two range of latencies, and the five bits below it
    // select one of that range's 32 histogram buckets.
    let shift = micros.ilog2() - PER_OCTAVE.ilog2();
    let index = (shift as u64 * PER_OCTAVE + (micros >> shift)) as usize;
    if index < BUCKETS { index } else { BUCKETS - 1 }
}

/// Returns the latency at the middle of a histogram bucket's range, in microseconds.
pub const fn middle(bucket: usize) -> u64 {
    let bucket = if bucket < BUCKETS {
        bucket as u64
    } else {
        BUCKETS as u64 - 1
    };
    if bucket < 2 * PER_OCTAVE {
        return bucket;
    }
    let shift = bucket / PER_OCTAVE - 1;
    let first = (bucket % PER_OCTAVE + PER_OCTAVE) << shift;
    first + (1 << shift) / 2
}

/// Returns the `q` quantile (0 to 1) of the latencies in microseconds, or `None` if there are no
/// samples. `counts` yields (bucket, count) pairs in ascending bucket order.
pub fn quantile(counts: impl Iterator<Item = (usize, u64)> + Clone, q: f64) -> Option<u64> {
    let total: u64 = counts.clone().map(|(_, n)| n).fold(0, u64::saturating_add);
    let rank = ((total as f64 * q.clamp(0.0, 1.0)).ceil() as u64).max(1);
    let mut seen = 0_u64;
    for (bucket, n) in counts {
        seen = seen.saturating_add(n);
        if seen >= rank {
            return Some(middle(bucket));
        }
    }
    None
}
