//! Converts latency histograms to and from their sparse encoding, which lists only non-empty
//! buckets. Each bucket index is stored as the difference from the previous one.

use std::collections::BTreeMap;

use fleet_rules::histogram::BUCKETS;

use super::WireError;
use crate::v1;

/// A latency histogram, as a map from the index of a latency range (bucket) to the number of
/// requests in that range. Histograms are merged by adding their counts.
pub type Buckets = BTreeMap<u32, u64>;

/// Encodes a histogram as two lists with one entry per non-empty bucket. The first list holds each
/// bucket's index minus the previous bucket's index, and the second holds the counts.
pub fn sparse(buckets: &Buckets) -> (Vec<u32>, Vec<u32>) {
    let mut before = 0;
    buckets
        .iter()
        .map(|(index, count)| {
            let delta = index - std::mem::replace(&mut before, *index);
            (delta, u32::try_from(*count).unwrap_or(u32::MAX))
        })
        .unzip()
}

/// Decodes a histogram from two lists with one entry per non-empty bucket. `deltas` holds each
/// bucket's index minus the previous bucket's index, and `counts` holds the counts.
pub fn from_sparse(deltas: &[u32], counts: &[u32]) -> Result<Buckets, WireError> {
    let field = "histogram";
    if deltas.len() != counts.len() || deltas.len() > BUCKETS {
        let value = format!(
            "encoded as {} deltas and {} counts",
            deltas.len(),
            counts.len()
        );
        let allowed =
            format!("encoded with as many deltas as counts, and at most {BUCKETS} of each");
        return Err(WireError::range(field, value, allowed));
    }
    let mut index: u32 = 0;
    let mut buckets = Buckets::new();
    for (delta, count) in deltas.iter().zip(counts) {
        index = index.saturating_add(*delta);
        if index as usize >= BUCKETS {
            let allowed = format!("in a bucket below {BUCKETS}");
            return Err(WireError::range(
                field,
                format!("in bucket {index}"),
                allowed,
            ));
        }
        *buckets.entry(index).or_default() += u64::from(*count);
    }
    Ok(buckets)
}

/// Decodes the histogram in an agent's report.
pub fn from_histogram(wire: &v1::Histogram) -> Result<Buckets, WireError> {
    from_sparse(&wire.index_deltas, &wire.counts)
}

/// Returns the latency, in microseconds, below which `share` of the requests lie.
pub fn quantile(buckets: &Buckets, share: f64) -> Option<u64> {
    let counts = buckets
        .iter()
        .map(|(index, count)| (*index as usize, *count));
    fleet_rules::histogram::quantile(counts, share)
}
