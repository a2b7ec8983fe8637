//! Counts failures by endpoint, so that a breaker can judge a backend without its worst one.
//!
//! A crash breaks all requests in flight at once, and at several endpoints if they share a machine. That is
//! one event, so those requests are counted like the failures of one further endpoint.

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
    /// The request was in flight when its endpoint crashed.
    Crash(ShedKey),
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
        let own = endpoint.salt();
        // An endpoint is blamed only if a sibling works. After a reset, a sibling's health check
        // suffices, because all requests in flight break before any could show that.
        let has_sibling = || {
            self.shard.shared.addresses.has_sibling(
                endpoint,
                kind != FailureKind::Reset,
                clock::instant(),
            )
        };
        self.failed_at = match self.failed_at {
            FailedAt::Backend => FailedAt::Backend,
            _ if !has_sibling() => FailedAt::Backend,
            FailedAt::Nowhere | FailedAt::Crash(_)
                if kind == FailureKind::Reset && self.met_crash() =>
            {
                FailedAt::Crash(own)
            }
            FailedAt::Endpoint(first) | FailedAt::Crash(first) if first != own => FailedAt::Backend,
            _ => FailedAt::Endpoint(own),
        };
    }

    /// Records that a reused connection to `endpoint` closed before the response. That says nothing
    /// against the endpoint, but may be part of a crash.
    pub fn lost_connection(&mut self, endpoint: &TargetAddress) {
        if self.failed_at == FailedAt::Nowhere && self.met_crash() {
            self.attempted(endpoint, OutcomeClass::Failure(FailureKind::Reset));
        }
    }

    /// Returns whether this request, whose connection has broken, was in flight when connections began to break.
    fn met_crash(&self) -> bool {
        let addresses = &self.shard.shared.addresses;
        let now = addresses.since_start(clock::instant());
        addresses.is_of_one_crash(now.saturating_sub(clock::elapsed(self.started)), now)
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
        match sample.failed_at {
            _ if failures == 0 => {}
            FailedAt::Nowhere | FailedAt::Backend => {}
            FailedAt::Endpoint(key) => self.count(key, failures, now),
            FailedAt::Crash(key) => {
                self.count(key, failures, now);
                self.count(ShedKey::of(b"crash"), failures, now);
            }
        }
    }

    fn count(&mut self, key: ShedKey, failures: u64, now: Timestamp) {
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
