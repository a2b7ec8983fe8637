//! Remembers a service's latest served requests, to tell how much of its working traffic a failing
//! URL, client or group had, and whether a request is like those.
//!
//! All regions of a service share this record. Failures that follow a client into a standby are then
//! a small part of the service there too, although the standby gets nothing else.

use std::{cell::OnceCell, collections::VecDeque};

use fleet_rules::{outliers::group, traffic::End};

use crate::admit::{
    latency::request_class::RequestClass,
    outliers::counts::{GroupBy, Part},
    samples::Sample,
};

/// The number of requests that are remembered. It measures a share to within a few percent.
const KEPT: usize = 128;

/// The number of a folder's latest requests that are compared. If all differ, new URLs are normal there.
const DIFFERENT: usize = 6;

#[derive(Debug, Default)]
pub(crate) struct Served {
    requests: VecDeque<Request>,
    /// The result of [`Self::unfamiliar_part`], which compares all pairs.
    unfamiliar: OnceCell<Part>,
}

/// A request, with the low halves of its URL's, folder's and client's hashes.
#[derive(Debug)]
struct Request {
    url: u32,
    folder: u32,
    /// Whether the URL exists, as opposed to a response such as 404.
    exists: bool,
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
            self.unfamiliar.take();
            if self.requests.len() == KEPT {
                self.requests.pop_front();
            }
            self.requests.push_back(Request {
                url: sample.class.url as u32,
                folder: sample.class.folder as u32,
                exists: sample
                    .attempt
                    .is_none_or(|attempt| attempt.end != End::ClientError),
                client: sample.client as u32,
                groups: sample.groups(),
            });
        }
    }

    /// Returns the number of served requests of a URL, group or client, and the number of all.
    pub(crate) fn part(&self, by: GroupBy, hash: u64) -> Part {
        if (by, hash) == (GroupBy::Url, group::UNFAMILIAR) {
            return self.unfamiliar_part();
        }
        let level = group::level(hash);
        let own = self.requests.iter().filter(|request| match (by, level) {
            (GroupBy::Caller, _) => request.client == hash as u32,
            (GroupBy::Url, None) => request.url == hash as u32,
            (GroupBy::Url, Some(level)) => request.groups.get(level) == Some(&(hash as u16)),
        });
        (own.count() as u64, self.requests.len() as u64)
    }

    /// Returns whether the service has served a request like this one.
    pub(crate) fn is_familiar(&self, class: &RequestClass) -> bool {
        is_among(self.existing(), class.url as u32, class.folder as u32)
    }

    /// Returns whether a request is unfamiliar, although most of the service's requests are not.
    pub(crate) fn is_odd(&self, class: &RequestClass) -> bool {
        !self.is_familiar(class) && {
            let (unfamiliar, all) = self.unfamiliar_part();
            2 * unfamiliar < all
        }
    }

    /// Returns whether the response in `sample` is to an odd request, while others with its method are served.
    pub(crate) fn is_odd_in_its_method(&self, sample: &Sample) -> bool {
        let method = sample.groups()[0];
        sample.has_response
            && self.is_odd(&sample.class)
            && self.existing().any(|one| one.groups[0] == method)
    }

    /// Counts the served requests that were unlike all others, which predicts the share of new ones.
    fn unfamiliar_part(&self) -> Part {
        let unlike = self.existing().filter(|one| {
            let others = self.existing().filter(|other| !std::ptr::eq(*other, *one));
            !is_among(others, one.url, one.folder)
        });
        *(self.unfamiliar).get_or_init(|| (unlike.count() as u64, self.existing().count() as u64))
    }

    /// Returns the requests for URLs that exist, latest first.
    fn existing(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().rev().filter(|request| request.exists)
    }
}

/// Returns whether `served` has this `url`, or shows that its `folder` holds names.
fn is_among<'a>(served: impl Iterator<Item = &'a Request>, url: u32, folder: u32) -> bool {
    let (mut latest, mut count, mut repeats) = ([0; DIFFERENT], 0, false);
    for request in served {
        if request.url == url {
            return true;
        }
        if request.folder == folder && count < DIFFERENT {
            repeats |= latest[..count].contains(&request.url);
            latest[count] = request.url;
            count += 1;
        }
    }
    count > 1 && !repeats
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
