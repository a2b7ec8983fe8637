//! Failures by endpoint, so that evidence against a backend can be judged without its worst one.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use breaker_core::{Accused, Counts, FailureKind, OutcomeClass, Timestamp, Window, shed::ShedKey};

use crate::{addresses::TargetAddress, admit::permit::Permit, clock};

/// Failures between two turns of the control side that are named: more than one endpoint has in flight.
const MAX_NAMED: usize = 16_384;

/// Endpoints that are tracked at a time, those that failed last.
const MAX_TRACKED: usize = 4;

const FAILED: Counts = Counts {
    requests: 1,
    failures: 1,
    overloads: 0,
    slow: 0,
};

/// Whose failure a request's is.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) enum FailedAt {
    #[default]
    Nowhere,
    Endpoint(ShedKey),
    /// It failed at several endpoints, or at one whose siblings do not serve.
    Backend,
}

impl Permit {
    /// An attempt at this endpoint has ended so. Call it before the outcome is recorded.
    #[inline]
    pub fn attempted(&mut self, endpoint: &TargetAddress, class: OutcomeClass) {
        let OutcomeClass::Failure(kind) = class else {
            return;
        };
        let own = FailedAt::Endpoint(endpoint.salt());
        // All requests in flight break at once, before any could try a sibling that was out.
        let has_sibling = || {
            self.shard.shared.addresses.has_sibling(
                endpoint,
                kind != FailureKind::Reset,
                clock::instant(),
            )
        };
        self.failed_at = match [FailedAt::Nowhere, own].contains(&self.failed_at) && has_sibling() {
            true => own,
            false => FailedAt::Backend,
        };
    }
}

/// The endpoint of each failure that the control side has not read. Only requests that fail take its lock.
#[derive(Debug, Default)]
pub(crate) struct FailedEndpoints(Mutex<VecDeque<ShedKey>>);

impl FailedEndpoints {
    /// Call it before the failure is counted.
    pub(crate) fn add(&self, endpoint: ShedKey) {
        let mut named = self.lock();
        if named.len() < MAX_NAMED {
            named.push_back(endpoint);
        }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<ShedKey>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// On the control side; the endpoint that failed last is last.
#[derive(Debug, Default)]
pub(crate) struct EndpointFailures(Vec<Tracked>);

#[derive(Debug)]
struct Tracked {
    key: ShedKey,
    failures: Window,
    unreported: Window,
}

impl EndpointFailures {
    /// Takes the endpoints of so many `failures`, which were counted in the slot of `now`. Later ones stay for their own slot.
    pub(crate) fn add(&mut self, named: &FailedEndpoints, failures: u64, now: Timestamp) {
        for key in (0..failures).map_while(|_| named.lock().pop_front()) {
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

    pub(crate) fn evidence(&self) -> impl Iterator<Item = Accused> {
        self.0
            .iter()
            .map(|tracked| Accused::endpoint(tracked.key, tracked.failures.clone()))
    }

    pub(super) fn take_unreported(&mut self) -> impl Iterator<Item = Accused> {
        let new = self
            .0
            .iter_mut()
            .filter(|tracked| !tracked.unreported.is_empty());
        new.map(|tracked| Accused::endpoint(tracked.key, std::mem::take(&mut tracked.unreported)))
    }
}
