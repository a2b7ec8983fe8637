//! Keeps a latency histogram for each recent second of one backend's traffic, so that old data can
//! be dropped a second at a time.

use std::collections::VecDeque;

use fleet_rules::{Timestamp, histogram::BUCKETS};
use rampmeter_api::convert::histogram::Buckets;

use super::{SPAN, intake::COUNT_LIMIT, seconds};

/// A latency histogram that omits empty buckets. It consists of (bucket index, request count)
/// pairs, sorted by index.
type Sparse = Vec<(u32, u32)>;

/// A backend's latency histograms, one for each second of the last [`SPAN`], newest last.
#[derive(Debug, Default)]
pub(super) struct Latency(VecDeque<(u64, Sparse)>);

impl Latency {
    /// Adds a reported latency histogram to the totals for the current second. The histogram must
    /// already have been validated.
    pub(super) fn add(&mut self, buckets: Buckets, now: Timestamp) {
        if self.0.back().is_none_or(|(at, _)| *at < seconds(now)) {
            self.forget(now);
            self.0.push_back((seconds(now), Sparse::new()));
        }
        let Some((_, sum)) = self.0.back_mut() else {
            return;
        };
        for (bucket, count) in buckets {
            let count = count.min(COUNT_LIMIT) as u32;
            match sum.binary_search_by_key(&bucket, |(bucket, _)| *bucket) {
                Ok(at) => sum[at].1 = sum[at].1.saturating_add(count),
                Err(at) => sum.insert(at, (bucket, count)),
            }
        }
    }

    pub(super) fn forget(&mut self, now: Timestamp) {
        let oldest = seconds(now).saturating_sub(SPAN.as_secs());
        self.0.retain(|(second, _)| *second > oldest);
    }
}

/// Sums the latency histograms of the given backends, starting at the second `since`.
pub(super) fn sum<'a>(backends: impl IntoIterator<Item = &'a Latency>, since: u64) -> Sparse {
    let mut all = [0_u32; BUCKETS];
    let seconds = backends.into_iter().flat_map(|latency| &latency.0);
    let seconds = seconds.filter(|(second, _)| *second >= since);
    for (bucket, count) in seconds.flat_map(|(_, sparse)| sparse) {
        let sum = &mut all[*bucket as usize];
        *sum = sum.saturating_add(*count);
    }
    (0..).zip(all).filter(|(_, count)| *count > 0).collect()
}
