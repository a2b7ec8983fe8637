//! Gives a short outage a short effect.
//!
//! A backend that [stalls](super::stall), or refuses or breaks its connections, may only be restarting or
//! electing a leader. Its breaker therefore waits for its next trial, and later ramps up, no longer than the
//! outage has lasted. A backend that responds with errors is running, so it gets the normal open periods.
//! One whose trials are slow is cold, and gets the normal ramp until it responds normally.

use std::{borrow::Cow, time::Duration};

use super::{
    outage::{AGE_PARTS, FIRST_PAUSE},
    stall::Silence,
};
use crate::{
    breaker::{Breaker, Circuit},
    outcome::FailureCounts,
    policy::BreakerPolicy,
    rules::Exception,
    time::Timestamp,
};

/// The pause between trials that hang, if they can be resent. Such trials cost their clients little.
const RESENT_EVERY: Duration = Duration::from_secs(5);

/// A lost connection costs its client even less, so the pause is the outage's age divided by this number.
const LOST_PARTS: u32 = 4;

/// A cold backend is warm once at most one in `WARM_REQUESTS` has been slow or failed for `WARM_FOR`.
const WARM_REQUESTS: u64 = 10;
const WARM_FOR: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct ShortOutage {
    /// Whether most of the failures that opened the breaker, or may soon open it, are lost connections.
    loses_connections: bool,
    /// Whether the breaker had only just closed. A backend that keeps failing gets the normal open periods.
    is_relapse: bool,
    /// Whether a trial that hangs can be resent to another region.
    has_repeatable_trials: bool,
    /// When the backend first served a trial, and whether a trial has been slow.
    returned: Option<Timestamp>,
    is_cold: bool,
    /// The length of the outage, if it was shorter than the ramp.
    lasted: Option<Duration>,
}

impl ShortOutage {
    /// Notes how the backend fails.
    pub(super) fn observe(
        &mut self,
        observed: &super::Observations<'_>,
        breaker: &Breaker,
        now: Timestamp,
    ) {
        self.has_repeatable_trials = observed.wanting.iter().any(|one| one.idempotent > 0.0);
        let mut failures = FailureCounts::default();
        (observed.view.pops.iter()).for_each(|pop| failures += pop.failures);
        let lost = failures.connect.saturating_add(failures.reset);
        let loses = lost
            > failures
                .http_5xx
                .saturating_add(failures.grpc)
                .saturating_add(failures.timeout)
            && observed.believed_retry_after().is_none();
        match *affected(breaker) {
            Circuit::Closed {
                since,
                last_open,
                ramp,
                ..
            } => {
                let is_recent = now.since(since) < BreakerPolicy::default().open_duration;
                self.is_relapse = is_recent && !last_open.is_zero();
                (self.loses_connections, self.returned) = (loses, None);
                self.lasted.take_if(|_| ramp.is_none());
                self.is_cold &= self.lasted.is_some() && !is_warm(observed, since, now);
            }
            // Another replica may have opened the breaker before the failures arrived here.
            Circuit::Open { trips, .. } => {
                self.loses_connections |= loses && trips <= 1;
                (self.returned, self.lasted) = (None, None);
            }
            // Another replica, or a health check, may have found the backend working.
            Circuit::HalfOpen { successes: 1.., .. } => self.trial_served(false, now),
            Circuit::HalfOpen { .. } => {}
        }
    }

    /// Notes that the backend has served a trial.
    pub(super) fn trial_served(&mut self, is_slow: bool, now: Timestamp) {
        self.returned.get_or_insert(now);
        self.is_cold |= is_slow;
    }

    /// Shortens the default open period and ramp. The breaker has been open since `down_since`, perhaps
    /// because of a `silence`.
    pub(super) fn shorten(
        &mut self,
        policy: &mut Cow<'_, BreakerPolicy>,
        breaker: &Breaker,
        (silence, down_since): (Option<Silence>, Option<Timestamp>),
        now: Timestamp,
    ) {
        if policy.explicit.open_duration || policy.explicit.trials {
            return;
        }
        if !self.is_relapse {
            self.follow(policy, affected(breaker), (silence, down_since), now);
        }
        if let Some(lasted) = self.lasted
            && !self.is_cold
            && !policy.has_fixed_ramp()
            && Exception::ShortRamp.decides()
        {
            policy.to_mut().ramp_duration = lasted;
        }
    }

    /// Shortens the open period, and measures the outage once the backend has returned.
    fn follow(
        &mut self,
        policy: &mut Cow<'_, BreakerPolicy>,
        circuit: &Circuit,
        (silence, down_since): (Option<Silence>, Option<Timestamp>),
        now: Timestamp,
    ) {
        let opens = match *circuit {
            Circuit::Open { since, .. } => since,
            Circuit::Closed { .. } | Circuit::HalfOpen { .. } => now,
        };
        let down_since = down_since.unwrap_or(now);
        if let Some(silence) = silence {
            self.after_silence(policy, silence, opens);
        } else if self.loses_connections {
            let age = opens.since(down_since);
            let is_short = age < policy.open_duration;
            limit_pause(policy, if is_short { age / LOST_PARTS } else { age });
        }
        let ended = self
            .returned
            .or(silence.and_then(|silence| silence.ended).map(|_| now));
        let began = silence.map_or(down_since, |silence| silence.began);
        // Use whole seconds, because each change of the ramp's duration is sent to all agents.
        let lasted = ended.map(|ended| Duration::from_secs(ended.since(began).as_secs()));
        // The shortest normal open period is four fifths of `open_duration`.
        let is_short =
            |lasted: &Duration| *lasted < policy.ramp_duration.min(policy.open_duration * 4 / 5);
        if matches!(circuit, Circuit::HalfOpen { .. }) {
            self.lasted = lasted.filter(is_short);
        }
    }

    /// Limits the open period to the time for which the backend has been silent, or has been responding again.
    fn after_silence(
        &self,
        policy: &mut Cow<'_, BreakerPolicy>,
        silence: Silence,
        opens: Timestamp,
    ) {
        let period = opens
            .since(silence.ended.unwrap_or(silence.began))
            .max(FIRST_PAUSE);
        let frequent = self
            .has_repeatable_trials
            .then(|| RESENT_EVERY + period / AGE_PARTS);
        if limit_pause(policy, period.min(frequent.unwrap_or(period))) && silence.ended.is_none() {
            // The backend may lose an early trial, which must not hold up the next for long.
            policy.to_mut().trial_timeout = policy.trial_timeout.min(2 * period);
        }
    }
}

/// Returns whether a backend whose breaker `closed` then has been responding normally.
fn is_warm(observed: &super::Observations<'_>, closed: Timestamp, now: Timestamp) -> bool {
    let seen = observed
        .view
        .outcomes()
        .seen_since(now - WARM_FOR)
        .as_slow();
    let bad = seen.slow.saturating_add(seen.failures);
    now.since(closed) >= WARM_FOR
        && seen.requests >= WARM_REQUESTS
        && bad <= seen.requests / WARM_REQUESTS
}

/// Limits the open period to `pause`, and returns whether that has changed it.
fn limit_pause(policy: &mut Cow<'_, BreakerPolicy>, pause: Duration) -> bool {
    let pause = pause.max(FIRST_PAUSE);
    let is_shorter = pause < policy.max_open_duration && Exception::ShortStall.decides();
    if is_shorter {
        policy.to_mut().max_open_duration = pause;
    }
    is_shorter
}

/// Returns the first breaker that is not closed, or else the one that has closed last.
fn affected(breaker: &Breaker) -> &Circuit {
    let circuits = breaker.circuits().map(|(_, circuit)| circuit);
    let latest = circuits.min_by_key(|circuit| match circuit {
        Circuit::Closed { since, .. } => Some(std::cmp::Reverse(*since)),
        Circuit::Open { .. } | Circuit::HalfOpen { .. } => None,
    });
    latest.unwrap_or(&breaker.fleet)
}
