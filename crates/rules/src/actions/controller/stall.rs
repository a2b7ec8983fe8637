//! Follows the periods in which a backend accepts requests but responds to nobody.
//!
//! Such a silence may be a database failover that is over in seconds, or a dead region. The breaker
//! therefore waits for its next trial, and later ramps up, only for as long as the silence has lasted.
//! Trials that can be resent cost their clients little, so they stay frequent.

use std::{borrow::Cow, time::Duration};

use super::{
    Observations,
    outage::{AGE_PARTS, FIRST_PAUSE},
};
use crate::{
    breaker::{Breaker, Circuit},
    diagnosis::condition::NOTICED,
    policy::BreakerPolicy,
    queue::QueueState,
    rules::Exception,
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
    silence: Option<Silence>,
    /// Whether a trial that hangs can be resent to another region.
    has_repeatable_trials: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Silence {
    began: Timestamp,
    ended: Option<Timestamp>,
    /// Whether the breaker had only just closed. A backend that stalls again and again gets the
    /// normal open periods.
    is_relapse: bool,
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
        self.has_repeatable_trials = observed.wanting.iter().any(|one| one.idempotent > 0.0);
        // The clock may have jumped back.
        self.responded_at = self.responded_at.min(now);
        let served = observed.view.last_served().unwrap_or_default();
        self.responded(served.max(queue.responded_at).min(now), now);
        if observed.believed_retry_after().is_some() {
            // The backend has said how long it needs.
            self.silence = None;
            return;
        }
        let Circuit::Closed {
            since, last_open, ..
        } = breaker.fleet
        else {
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
            let is_recent = now.since(since) < BreakerPolicy::default().open_duration;
            ongoing.or(Some(Silence {
                began: from.max(now - NOTICED),
                ended: None,
                is_relapse: is_recent && !last_open.is_zero(),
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

    /// Limits the default open period to the time for which the backend has been silent, or has
    /// been responding again. Limits the default ramp to the length of the outage.
    pub(super) fn shorten(
        &self,
        policy: &mut Cow<'_, BreakerPolicy>,
        fleet: &Circuit,
        now: Timestamp,
    ) {
        let is_fixed = policy.explicit.open_duration || policy.explicit.trials;
        let Some(silence) = self
            .silence
            .filter(|silence| !silence.is_relapse && !is_fixed)
        else {
            return;
        };
        let opens = match *fleet {
            Circuit::Open { since, .. } => since,
            Circuit::Closed { .. } | Circuit::HalfOpen { .. } => now,
        };
        let period = opens
            .since(silence.ended.unwrap_or(silence.began))
            .max(FIRST_PAUSE);
        let frequent = self
            .has_repeatable_trials
            .then(|| AFTERMATH + period / AGE_PARTS);
        let pause = period.min(frequent.unwrap_or(period));
        if pause < policy.max_open_duration && Exception::ShortStall.decides() {
            let policy = policy.to_mut();
            policy.max_open_duration = pause;
            if silence.ended.is_none() {
                // The backend may lose an early trial, which must not hold up the next for long.
                policy.trial_timeout = policy.trial_timeout.min(2 * period);
            }
        }
        // Use whole seconds, because each change of the ramp's duration is sent to all agents.
        let lasted = Duration::from_secs(now.since(silence.began).as_secs());
        let is_trying = silence.ended.is_some() && matches!(fleet, Circuit::HalfOpen { .. });
        if is_trying
            && lasted < policy.ramp_duration
            && !policy.has_fixed_ramp()
            && Exception::ShortRamp.decides()
        {
            policy.to_mut().ramp_duration = lasted;
        }
    }
}
