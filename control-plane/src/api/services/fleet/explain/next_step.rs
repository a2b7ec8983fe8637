//! Says what a backend's breaker will do next, and when.

use fleet_rules::{Breaker, BreakerPolicy, Circuit, Timestamp};

use super::forced;

pub(super) fn next(
    breaker: &Breaker,
    policy: &BreakerPolicy,
    hopeless: Option<bool>,
    now: Timestamp,
) -> (String, Option<Timestamp>) {
    if let Some((over, _)) = forced(breaker) {
        return ("the override expires".to_owned(), Some(over.expires));
    }
    match &breaker.fleet {
        Circuit::Open { until, .. } => {
            let left = now.until(*until).as_secs_f64();
            let text = if policy.tries_side_by_side() {
                format!(
                    "HALF_OPEN in {left:.1} s, because no other region can serve all of this \
                         backend's clients"
                )
            } else {
                format!("HALF_OPEN in {left:.1} s, then one trial request at a time")
            };
            (text, Some(*until))
        }
        Circuit::HalfOpen {
            since,
            successes,
            leases,
            ..
        } => {
            let missing = policy.half_open_successes.saturating_sub(*successes);
            let last_resort = *since + policy.max_open_duration;
            let text = match (leases.first(), hopeless) {
                (Some(lease), _) => format!(
                    "agent {} sends a trial request; {missing} more successes close the breaker, \
                     and one failure reopens it",
                    lease.agent
                ),
                (None, Some(true)) if now < last_resort => format!(
                    "waiting for a health check to pass, because every endpoint is failing them; \
                     a trial request is sent anyway in {:.0} s",
                    now.until(last_resort).as_secs_f64()
                ),
                (None, Some(_)) => format!(
                    "waiting for an agent with a request to use as a trial (health checks count \
                     as trials if there is no traffic); {missing} more successes close the \
                     breaker"
                ),
                (None, None) => format!(
                    "waiting for an agent with a request to use as a trial; {missing} more \
                     successes close the breaker"
                ),
            };
            (text, leases.iter().map(|l| l.expires).min())
        }
        Circuit::Closed {
            ramp: Some(ramp), ..
        } => (
            "all requests are admitted when the ramp ends".to_owned(),
            Some(ramp.ends()),
        ),
        Circuit::Closed { ramp: None, .. } => match (&breaker.over, &breaker.throttle) {
            (Some(over), _) => ("the override expires".to_owned(), Some(over.expires)),
            (None, Some(_)) if breaker.slow => (
                "until the backend's queue is gone, the throttle admits only as many requests as \
                 the backend serves in time; the rest go to regions with spare capacity"
                    .to_owned(),
                None,
            ),
            (None, Some(_)) => (
                "the throttle admits 10 % more requests than the backend accepts, until the \
                 backend accepts all requests"
                    .to_owned(),
                None,
            ),
            (None, None) => (
                "no change is expected unless the request outcomes change".to_owned(),
                None,
            ),
        },
    }
}
