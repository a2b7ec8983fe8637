//! Remembers a service's latest served requests, to tell how much of its working traffic a failing
//! URL, client or group had.
//!
//! All regions of a service share this record. Failures that follow a client into a standby are then
//! a small part of the service there too, although the standby gets nothing else.

use std::collections::VecDeque;

use fleet_rules::outliers::group;

use crate::admit::{
    outliers::counts::{GroupBy, Part},
    samples::Sample,
};

/// The number of requests that are remembered. It measures a share to within a few percent.
const KEPT: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Served(VecDeque<Request>);

/// A request, with the low halves of its URL's and client's hashes.
#[derive(Debug)]
struct Request {
    url: u32,
    client: u32,
    groups: [u16; group::LEVELS],
}

impl Served {
    /// Adds the served requests among `samples`, which are sorted by time.
    pub(crate) fn add(&mut self, samples: &[Sample]) {
        let served = samples.iter().filter(|sample| {
            let counts = sample.seen.counts;
            counts.requests > counts.failures + counts.overloads
        });
        for sample in served.rev().take(KEPT) {
            if self.0.len() == KEPT {
                self.0.pop_front();
            }
            self.0.push_back(Request {
                url: sample.class.url as u32,
                client: sample.client as u32,
                groups: sample.groups(),
            });
        }
    }

    /// Returns the number of served requests of a URL, group or client, and the number of all.
    pub(crate) fn part(&self, by: GroupBy, hash: u64) -> Part {
        let level = group::level(hash);
        let own = self.0.iter().filter(|request| match (by, level) {
            (GroupBy::Caller, _) => request.client == hash as u32,
            (GroupBy::Url, None) => request.url == hash as u32,
            (GroupBy::Url, Some(level)) => request.groups.get(level) == Some(&(hash as u16)),
        });
        (own.count() as u64, self.0.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admit::outliers::prefixes::Prefixes;

    #[test]
    fn only_the_latest_served_requests_count_towards_a_share() {
        let samples = Vec::from_iter((0..1024).map(|nth| {
            let mut sample = Sample {
                client: nth % 2,
                prefixes: Prefixes::of("/photos/a"),
                ..Sample::default()
            };
            sample.class.url = nth % 8;
            sample.seen.counts.requests = 1;
            sample.seen.counts.failures = nth % 2;
            sample
        }));
        let mut served = Served::default();
        assert_eq!(served.part(GroupBy::Url, 2), (0, 0));
        served.add(&samples);
        assert_eq!(served.part(GroupBy::Url, 2), (32, 128));
        assert_eq!(served.part(GroupBy::Caller, 0), (128, 128));
        assert_eq!(served.part(GroupBy::Caller, 1), (0, 128));
        let photos = group::hash(1, samples[0].groups()[1]);
        assert_eq!(served.part(GroupBy::Url, photos), (128, 128));
    }
}
