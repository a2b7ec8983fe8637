//! Counts failures by endpoint, so that a breaker can judge a backend without its worst one.

use std::time::Duration;

use fleet_rules::{
    Counts, FailureKind, OutcomeClass, OutlierCandidate, Timestamp, Window, shed::ShedKey,
};

use crate::{
    addresses::TargetAddress,
    admit::{permit::Permit, samples::Sample},
    clock,
};

/// The number of endpoints whose failures are counted. Those that failed last are kept.
const MAX_TRACKED: usize = 4;

/// Whether a request's failure is attributed to one endpoint or to the whole backend.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) enum FailedAt {
    #[default]
    Nowhere,
    Endpoint(ShedKey),
    /// The request failed at several endpoints, or no other endpoint was serving.
    Backend,
}

impl Permit {
    /// If an attempt at `endpoint` failed, decides whether to blame that endpoint or the whole
    /// backend. Call this before recording the request's final outcome.
    #[inline]
    pub fn attempted(&mut self, endpoint: &TargetAddress, class: OutcomeClass) {
        let OutcomeClass::Failure(kind) = class else {
            return;
        };
        let own = FailedAt::Endpoint(endpoint.salt());
        // An endpoint is blamed only if a sibling works. After a reset, a sibling's health check
        // suffices, because all requests in flight break before any could show that.
        let has_sibling = || {
            self.shard.shared.addresses.has_sibling(
                endpoint,
                kind != FailureKind::Reset,
                clock::instant(),
            )
        };
        self.failed_at = if [FailedAt::Nowhere, own].contains(&self.failed_at) && has_sibling() {
            own
        } else {
            FailedAt::Backend
        };
    }
}

/// The failures by endpoint. The endpoint that failed last comes last.
#[derive(Debug, Default)]
pub(crate) struct EndpointFailures(Vec<Tracked>);

#[derive(Debug)]
struct Tracked {
    key: ShedKey,
    failures: Window,
    unreported: Window,
}

impl EndpointFailures {
    /// Counts the failure in `sample`, if it is attributed to one endpoint.
    pub(crate) fn add(&mut self, sample: &Sample, now: Timestamp) {
        let failures = sample.seen.counts.failures * u64::from(sample.weight);
        let (FailedAt::Endpoint(key), 1..) = (sample.failed_at, failures) else {
            return;
        };
        let mut tracked = match self.0.iter().position(|tracked| tracked.key == key) {
            Some(at) => self.0.remove(at),
            None => Tracked {
                key,
                failures: Window::default(),
                unreported: Window::default(),
            },
        };
        let counts = Counts {
            requests: failures,
            failures,
            ..Counts::default()
        };
        tracked.failures.record(now, counts);
        tracked.unreported.record(now, counts);
        if self.0.len() == MAX_TRACKED {
            self.0.remove(0);
        }
        self.0.push(tracked);
    }

    pub(super) fn expire(&mut self, now: Timestamp, keep: Duration) {
        self.0.retain_mut(|tracked| {
            tracked.failures.compact(now, keep);
            tracked.unreported.compact(now, keep);
            !tracked.failures.is_empty()
        });
    }

    pub(crate) fn evidence(&self) -> impl Iterator<Item = OutlierCandidate> {
        self.0
            .iter()
            .map(|tracked| OutlierCandidate::endpoint(tracked.key, tracked.failures.clone()))
    }

    pub(super) fn take_unreported(&mut self) -> impl Iterator<Item = OutlierCandidate> {
        let new = self
            .0
            .iter_mut()
            .filter(|tracked| !tracked.unreported.is_empty());
        new.map(|tracked| {
            OutlierCandidate::endpoint(tracked.key, std::mem::take(&mut tracked.unreported))
        })
    }
}
