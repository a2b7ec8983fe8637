//! Follows the periods in which a backend accepts requests but responds to nobody.

use std::time::Duration;

use super::Observations;
use crate::{
    breaker::{Breaker, Circuit},
    diagnosis::condition::NOTICED,
    queue::QueueState,
    time::Timestamp,
};

/// A breaker that opens within this time after a silence is taken to have opened because of it.
const AFTERMATH: Duration = Duration::from_secs(5);

/// A backend that has been silent for this long is hung, even if its clients are still waiting.
const HUNG_AFTER: Duration = Duration::from_secs(10);

/// When a backend last responded, and its latest silence.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Stall {
    responded_at: Timestamp,
    /// The silence during which the fleet-wide breaker opened, or might soon open.
    pub(super) silence: Option<Silence>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Silence {
    pub(super) began: Timestamp,
    pub(super) ended: Option<Timestamp>,
}

impl Stall {
    /// Records that the backend served a request at the time `at`.
    pub(super) fn responded(&mut self, at: Timestamp, now: Timestamp) {
        let silence = self.silence.as_mut();
        if let Some(silence) = silence.filter(|_| at > self.responded_at) {
            silence.ended.get_or_insert(now);
        }
        self.responded_at = self.responded_at.max(at);
    }

    /// Notices the start or the end of a silence.
    pub(super) fn observe(
        &mut self,
        observed: &Observations<'_>,
        queue: &QueueState,
        breaker: &Breaker,
        now: Timestamp,
    ) {
        // The clock may have jumped back.
        self.responded_at = self.responded_at.min(now);
        let served = observed.view.last_served().unwrap_or_default();
        self.responded(served.max(queue.responded_at).min(now), now);
        if observed.believed_retry_after().is_some() {
            // The backend has said how long it needs.
            self.silence = None;
            return;
        }
        let Circuit::Closed { since, .. } = breaker.fleet else {
            return;
        };
        let known = self.silence.filter(|silence| silence.began >= since);
        let from = self.responded_at.max(since);
        let ongoing = known.filter(|silence| silence.ended.is_none());
        // A silence lasts for as long as the backend is wanted, even if its requests go elsewhere.
        let is_avoided = ongoing.is_some() && observed.demand > Some(0.0);
        let seen = observed.view.outcomes().seen_since(from);
        let errors = seen.counts.failures.saturating_add(seen.counts.overloads);
        let fails_quickly = errors.saturating_sub(seen.late) > seen.overdue;
        let is_silent =
            now.since(from) >= NOTICED && (seen.overdue > 0 || is_avoided) && !fails_quickly;
        self.silence = if queue.loses_callers_in_silence() || is_silent {
            ongoing.or(Some(Silence {
                began: from.max(now - NOTICED),
                ended: None,
            }))
        } else {
            known.filter(|silence| silence.ended.is_some_and(|at| now.since(at) < AFTERMATH))
        };
    }

    /// Returns the time for which the backend has responded to nobody while requests were overdue.
    pub(super) fn silent_for(&self, now: Timestamp) -> Duration {
        let ongoing = self.silence.filter(|silence| silence.ended.is_none());
        ongoing.map_or(Duration::ZERO, |silence| now.since(silence.began))
    }

    /// Returns whether the backend still responds to nobody, and has done so for long enough to be
    /// treated as down. A breaker that opened for the overdue requests has settled that question.
    pub(super) fn is_hung(&self, breaker: &Breaker, now: Timestamp) -> bool {
        let ongoing = self.silence.filter(|silence| silence.ended.is_none());
        ongoing.is_some_and(|silence| {
            breaker.is_shut_for_slowness() || now.since(silence.began) >= HUNG_AFTER
        })
    }
}
