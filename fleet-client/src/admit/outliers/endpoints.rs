//! Counts failures per endpoint, so that a backend's health can be evaluated without its worst
//! endpoint.

use std::{collections::VecDeque, time::Duration};

use breaker_core::{
    Counts, FailureKind, OutcomeClass, OutlierCandidate, Timestamp, Window, shed::ShedKey,
};
use parking_lot::Mutex;

use crate::{addresses::TargetAddress, admit::permit::Permit, clock};

/// The capacity of the buffer that tells the background task at which endpoint each request failed.
/// The buffer is large enough for all of one endpoint's requests in flight to fail at once.
const MAX_NAMED: usize = 16_384;

/// The maximum number of a backend's endpoints whose failures are counted at a time. The endpoints
/// that failed most recently are kept.
const MAX_TRACKED: usize = 4;

const FAILED: Counts = Counts {
    requests: 1,
    failures: 1,
    overloads: 0,
    slow: 0,
};

/// Whether a request's failure is attributed to one endpoint or to the whole backend.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) enum FailedAt {
    #[default]
    Nowhere,
    Endpoint(ShedKey),
    /// The failure is attributed to the whole backend, because the request failed at several
    /// endpoints or because no other endpoint was serving requests.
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
        // Blame a single endpoint only if the backend has another endpoint that works. After a
        // connection reset, an endpoint that was taken out of rotation also counts as working if it
        // passes its health checks. The reason is that all requests in flight break at once, before
        // any of them could show that another endpoint works.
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

/// A queue with one entry per failed request, naming the endpoint at which the request failed. The
/// background task drains the queue to count failures per endpoint. Successful requests never take
/// this lock.
#[derive(Debug, Default)]
pub(crate) struct FailedEndpoints(Mutex<VecDeque<ShedKey>>);

impl FailedEndpoints {
    /// Queues the endpoint at which a request failed. Call this before incrementing the backend's
    /// failure count, because the background task takes one queued endpoint for each counted
    /// failure.
    pub(crate) fn add(&self, endpoint: ShedKey) {
        let mut named = self.0.lock();
        if named.len() < MAX_NAMED {
            named.push_back(endpoint);
        }
    }
}

/// The background task's failure counts per endpoint, ordered so that the most recently failed
/// endpoint is last.
#[derive(Debug, Default)]
pub(crate) struct EndpointFailures(Vec<Tracked>);

#[derive(Debug)]
struct Tracked {
    key: ShedKey,
    failures: Window,
    unreported: Window,
}

impl EndpointFailures {
    /// Counts new failures per endpoint, dated `now`. `named` queues the endpoint of each failed
    /// request, and `failures` is the number of entries to take from its front. Any further entries
    /// stay queued for a later call.
    pub(crate) fn add(&mut self, named: &FailedEndpoints, failures: u64, now: Timestamp) {
        for key in (0..failures).map_while(|_| named.0.lock().pop_front()) {
            let mut tracked = match self.0.iter().position(|tracked| tracked.key == key) {
                Some(at) => self.0.remove(at),
                None => Tracked {
                    key,
                    failures: Window::default(),
                    unreported: Window::default(),
                },
            };
            tracked.failures.record(now, FAILED);
            tracked.unreported.record(now, FAILED);
            if self.0.len() == MAX_TRACKED {
                self.0.remove(0);
            }
            self.0.push(tracked);
        }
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
