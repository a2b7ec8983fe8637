//! Failed attempts that may be retried. Whether they count is known later.
//!
//! A request keeps one permit while it stays at a backend: one slot, one trial lease and one
//! outcome, however many endpoints it tries.

use std::time::Duration;

use breaker_core::outcome::OutcomeClass;

use crate::{admit::permit::Permit, clock};

/// A failed attempt. When dropped, it counts as the backend's failure, as its caller saw it.
#[derive(Debug)]
#[must_use = "dropped at once, it says that the caller saw the failure"]
pub struct PendingOutcome {
    attempt: Option<(Permit, OutcomeClass)>,
    /// It still waits for the backend: when dropped, it counts as a caller that has left.
    is_waiting: bool,
}

impl PendingOutcome {
    /// The request moves to another backend: counts the failure here, and not for the service.
    pub fn forget(mut self) {
        if let Some((permit, class)) = self.attempt.take() {
            permit.finish(class, None);
        }
    }

    /// Counts the failure now, without waiting for the next attempt, as no other endpoint of
    /// this backend will be tried.
    pub fn count_for_backend(&mut self) {
        if let Some((permit, class)) = &mut self.attempt {
            permit.count_for_backend(*class);
        }
    }

    /// Sets whether the request still waits for the backend, and so is part of its queue.
    pub fn set_waiting(&mut self, is_waiting: bool) {
        self.is_waiting = is_waiting;
        if let Some((permit, _)) = self.attempt.as_mut().filter(|_| is_waiting) {
            permit.resume_wait();
        }
    }

    /// The request's permit.
    pub fn permit(&self) -> Option<&Permit> {
        self.attempt.as_ref().map(|(permit, _)| permit)
    }

    /// The same backend is tried again. A failure that was not counted yet is dropped.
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
            match self.is_waiting {
                true => permit.latency = None,
                false => permit.finish(class, None),
            }
        }
    }
}

impl Permit {
    /// Keeps the outcome of an attempt that may be retried. `retry_after` is the backend's.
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
        PendingOutcome {
            attempt: Some((self, class)),
            is_waiting: false,
        }
    }
}
