//! Describes the events of a backend's breaker in sentences for operators.

use super::{scope, throttle};
use crate::{
    breaker::{BreakerEvent, Override, StateName, TrialOutcome},
    evidence::{Suspect, TripReason},
    ids::PopId,
    time::Timestamp,
};

/// Describes an event of the backend `name`. Remaining times are relative to `now`.
pub fn happening(name: &str, happening: &BreakerEvent, now: Timestamp) -> String {
    match happening {
        BreakerEvent::Transition {
            pop,
            from,
            to,
            reason,
            evidence,
            next,
        } => {
            // Work out whether traffic is ramping up after the breaker closed. A scheduled state
            // change (`next`) shows this, because the only change ever scheduled for a closed
            // breaker is the end of the ramp.
            let ramps = next.is_some() && *reason != Some(TripReason::Override);
            let what = format!(
                "{name} {} {}",
                verb(*from, *to, ramps),
                for_scope(pop.as_ref())
            );
            match (evidence, reason) {
                (Some(evidence), _) => format!("{what}: {}", scope(evidence, pop.as_ref())),
                (None, Some(reason)) => format!("{what} {}", because(*reason)),
                (None, None) => what,
            }
        }
        BreakerEvent::TrialGranted(lease) => format!(
            "agent {} in POP {} may send one trial request to {name} within {:.1} s",
            lease.agent,
            lease.pop,
            now.until(lease.expires).as_secs_f64(),
        ),
        BreakerEvent::TrialEnded(lease, outcome) => {
            let how = match outcome {
                TrialOutcome::Succeeded => "succeeded",
                TrialOutcome::Failed => "failed",
                TrialOutcome::Returned => "ended without a result, so the trial will be reassigned",
            };
            format!(
                "the trial request from agent {} to {name} {how}",
                lease.agent
            )
        }
        BreakerEvent::TrialLost(lease) => format!(
            "agent {} reported no result before its trial lease for {name} expired, so the trial \
             will be reassigned",
            lease.agent
        ),
        BreakerEvent::ProbeSucceeded { pop } => format!(
            "{name} has too little traffic for trial requests{}, so a successful health check \
             counts as a trial",
            at(pop.as_ref())
        ),
        BreakerEvent::RampCut { pop, admission } => format!(
            "new failures during the recovery of {name} reduced its admitted traffic{} to {:.0} %",
            at(pop.as_ref()),
            admission * 100.0
        ),
        BreakerEvent::RampFinished { pop } => {
            format!(
                "{name} finished ramping up and admits all traffic again{}",
                at(pop.as_ref())
            )
        }
        BreakerEvent::ShadowTrip {
            pop,
            evidence,
            limited,
            ..
        } => {
            let why = if *limited {
                "too many backends opened within a minute, so look for a cause that they share"
            } else {
                "its mode is SHADOW"
            };
            format!(
                "{name} would have opened {}, but {why}: {}",
                for_scope(pop.as_ref()),
                scope(evidence, pop.as_ref())
            )
        }
        BreakerEvent::ThrottleSet {
            admission,
            accepted,
            wanted,
        } => format!(
            "overload: {}",
            throttle(name, *admission, *accepted, *wanted)
        ),
        BreakerEvent::ThrottleEnded(lasted) => format!(
            "{name} is no longer throttled; the throttle lasted {:.0} s",
            lasted.as_secs_f64()
        ),
        BreakerEvent::OverrideSet(over) => set(name, over, now),
        BreakerEvent::OverrideEnded(over, expired) => format!(
            "the override of {name} to {} set by {} {}",
            over.mode.as_str(),
            over.actor,
            if *expired { "expired" } else { "was cleared" }
        ),
    }
}

/// Describes an agent that sees failures of the backend `name` which no other agent confirms.
pub fn suspect(name: &str, suspect: &Suspect) -> String {
    format!(
        "agent {} in POP {} sees {} of {} requests to {name} fail or run slowly, but no other \
         agent confirms this: its network path is suspect, and only its local breaker will act",
        suspect.agent, suspect.pop, suspect.score.bad, suspect.score.requests
    )
}

const fn verb(from: StateName, to: StateName, ramps: bool) -> &'static str {
    match (from, to) {
        (StateName::HalfOpen, StateName::Open) => "opened again",
        (_, StateName::Open) => "opened",
        (_, StateName::HalfOpen) => "became HALF_OPEN (trial requests only)",
        (_, StateName::Closed) if ramps => "closed and is ramping up traffic",
        (_, StateName::Closed) => "closed",
    }
}

fn for_scope(pop: Option<&PopId>) -> String {
    match pop {
        None => "for the fleet".to_owned(),
        Some(pop) => format!("for POP {pop} only"),
    }
}

fn at(pop: Option<&PopId>) -> String {
    pop.map_or_else(String::new, |pop| format!(" at POP {pop}"))
}

const fn because(reason: TripReason) -> &'static str {
    match reason {
        TripReason::FailureRate => "because of its failure rate",
        TripReason::OverloadRate => "because of its rate of failures and overload responses",
        TripReason::SlowCallRate => "because of its rate of slow calls",
        TripReason::TrialFailed => "because a trial request failed",
        TripReason::Override => "because of an operator's override",
    }
}

fn set(name: &str, over: &Override, now: Timestamp) -> String {
    format!(
        "{} set {name} to {} for {:.0} s: {}",
        over.actor,
        over.mode.as_str(),
        now.until(over.expires).as_secs_f64(),
        over.reason
    )
}
