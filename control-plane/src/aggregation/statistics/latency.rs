//! Keeps a latency histogram for each recent second of one backend's traffic, so that old data can
//! be dropped a second at a time.

use fleet_rules::{Timestamp, histogram::BUCKETS};
use rampmeter_api::convert::histogram::Buckets;

use super::{SPAN, first_second, intake::COUNT_LIMIT, seconds};

/// A latency histogram that omits empty buckets. It consists of (bucket index, request count)
/// pairs, sorted by index.
type Sparse = Vec<(u32, u32)>;

/// A backend's latency histograms, one for each second of the last [`SPAN`], newest last.
#[derive(Debug, Default)]
pub(super) struct Latency(fleet_rules::Buckets<Sparse>);

impl Latency {
    /// Adds a reported latency histogram to the totals for the current second. The histogram must
    /// already have been validated.
    pub(super) fn add(&mut self, buckets: Buckets, now: Timestamp) {
        self.forget(now);
        let sum = self.0.at(self.0.newest().max(seconds(now)));
        for (bucket, count) in buckets {
            let count = count.min(COUNT_LIMIT) as u32;
            match sum.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
                Ok(at) => sum[at].1 = sum[at].1.saturating_add(count),
                Err(at) => sum.insert(at, (bucket, count)),
            }
        }
    }

    pub(super) fn forget(&mut self, now: Timestamp) {
        self.0.keep_from(first_second(SPAN, now));
    }
}

/// Sums the latency histograms of the given backends, starting at the second `since`.
pub(super) fn sum<'a>(backends: impl IntoIterator<Item = &'a Latency>, since: u64) -> Sparse {
    let mut all = [0_u32; BUCKETS];
    let seconds = backends
        .into_iter()
        .flat_map(|latency| latency.0.since(since));
    for (bucket, count) in seconds.flatten() {
        let sum = &mut all[*bucket as usize];
        *sum = sum.saturating_add(*count);
    }
    (0..).zip(all).filter(|(_, count)| *count > 0).collect()
}
