//! Defers counting a failed attempt until it is known whether the request will be retried.
//!
//! A request keeps one permit as long as it stays at the same backend. It has one concurrency slot,
//! one trial lease and one outcome, however many endpoints it tries.

use std::time::Duration;

use fleet_rules::outcome::OutcomeClass;

use crate::{
    admit::permit::{Permit, sampling::Counted},
    clock,
};

/// A failed attempt that has not been counted yet, because the request may be retried. Dropping
/// this value means that there is no retry. The failure is then counted both against the backend
/// and as an error that the client received.
#[derive(Debug)]
#[must_use = "keep this value while a retry is possible: dropping it records that the client saw the \
     failure"]
pub struct PendingOutcome {
    attempt: Option<(Permit, OutcomeClass)>,
    /// Whether the request is still waiting to try the backend again. If this is `true`, dropping
    /// the `PendingOutcome` records a client disconnect instead of the failure.
    is_waiting: bool,
}

impl PendingOutcome {
    /// Counts the failed attempt against this backend, but not as an error that the client
    /// received, because the request is being retried at another backend.
    pub fn forget(mut self) {
        if let Some((permit, class)) = self.attempt.take() {
            permit.finish(class, None);
        }
    }

    /// Counts the failed attempt against the backend immediately, because the request will not be
    /// retried at another endpoint of this backend.
    pub fn count_for_backend(&mut self) {
        if let Some((permit, class)) = &mut self.attempt {
            permit.count_for_backend(*class);
        }
    }

    /// Sets whether the request is waiting to try the backend again after its failed attempt. If
    /// so, the request is counted among those that are waiting for the backend.
    pub fn set_waiting(&mut self, is_waiting: bool) {
        self.is_waiting = is_waiting;
        if let Some((permit, _)) = self.attempt.as_mut().filter(|_| is_waiting) {
            permit.resume_wait();
        }
    }

    pub fn permit(&self) -> Option<&Permit> {
        self.attempt.as_ref().map(|(permit, _)| permit)
    }

    /// Returns the request's permit so that a retry at the same backend can reuse it. The failed
    /// attempt is left out of the statistics, unless it has already been counted.
    pub fn go_on(mut self) -> Option<Permit> {
        let (mut permit, _) = self.attempt.take()?;
        permit.tentative = false;
        permit.latency = None;
        permit.resume_wait();
        Some(permit)
    }
}

impl Drop for PendingOutcome {
    fn drop(&mut self) {
        if let Some((mut permit, class)) = self.attempt.take() {
            permit.tentative = false;
            if self.is_waiting {
                permit.latency = None;
            } else {
                permit.finish(class, None);
            }
        }
    }
}

impl Permit {
    /// Ends an attempt that may be retried, and defers counting its outcome. `retry_after` is the
    /// Retry-After that the backend sent, if any.
    pub fn finish_attempt(
        mut self,
        class: OutcomeClass,
        retry_after: Option<Duration>,
    ) -> PendingOutcome {
        if let Some(wanted) = retry_after {
            self.shard.recorder.retry_after(wanted);
        }
        self.tentative = true;
        let started = self.started;
        self.latency.get_or_insert_with(|| clock::elapsed(started));
        self.sample_end(class, Counted::default());
        PendingOutcome {
            attempt: Some((self, class)),
            is_waiting: false,
        }
    }
}
