//! Describes moved requests for operators.

use std::time::Duration;

use fleet_rules::{
    Timestamp,
    text::{span, whole},
};
use rampmeter_api::{
    store::MovePeriod,
    v1::{self, DiversionReason, OutageCause},
};

use crate::{
    reporting::outages::describe::{self, clock, plain, with_timeline},
    state::journal::records::date_and_time,
};

/// Returns the description of a reason for moving or rejecting requests, worded to follow a colon.
pub(crate) fn why(reason: DiversionReason) -> &'static str {
    match reason {
        DiversionReason::RetryAfter => {
            "the backend keeps rejecting requests with a Retry-After header"
        }
        DiversionReason::Resets => "connections to all of the backend's endpoints keep breaking",
        DiversionReason::Loaded => {
            "the backend is a heavily loaded standby, and another standby has more spare capacity"
        }
        DiversionReason::Slow => "the backend's latency from there is far above its baseline",
        DiversionReason::Unhealthy => "all of the backend's endpoints fail their health checks",
        DiversionReason::FailingUrl => "the requests are for a URL that fails at this backend",
        DiversionReason::LocalOpen => "the local breaker is open",
        DiversionReason::LocalRamp => "the local breaker is ramping up after being open",
        DiversionReason::Limit => describe::cause(OutageCause::Limit),
        DiversionReason::AfterRefusal => {
            "the backend rejected the requests, so they are retried in another region"
        }
        DiversionReason::AfterFailure => {
            "the requests failed at the backend, so they are retried in another region"
        }
        DiversionReason::BreakerOpen => "the breaker of the fleet or the POP was open",
        DiversionReason::Ramp => "the breaker was ramping up after being open",
        DiversionReason::Override => "an operator had forced the breaker open",
        DiversionReason::Throttle => "the throttle did not admit the requests",
        DiversionReason::LearnedLimit => "the backend was at its learned concurrency limit",
        DiversionReason::Decision => {
            "a breaker, an override, the throttle or the learned concurrency limit applied, and \
             these agents are too old to say which"
        }
        DiversionReason::Drain => "an operator has drained the region",
        DiversionReason::Plan => {
            "the failover plan finds too little capacity in the region, or has not moved all \
             traffic back yet"
        }
        _ => "the reason is unknown to this control plane",
    }
}

/// Describes stored reasons, separated by semicolons.
pub(super) fn reasons(stored: &[i32]) -> String {
    let texts = stored
        .iter()
        .map(|reason| why(DiversionReason::try_from(*reason).unwrap_or_default()));
    Vec::from_iter(texts).join("; ")
}

/// Describes a period without naming its backend, such as "requests left the region for 12 s from
/// 18:30 UTC: the local breaker is open; 29 moved".
pub(super) fn summary(period: &MovePeriod, now: Timestamp) -> String {
    let start = Timestamp::from_millis(period.start_ms);
    let began = clock(start, now);
    let when = if period.has_ended {
        let took = Duration::from_millis(period.last_move_ms.saturating_sub(period.start_ms));
        format!("requests left the region for {} from {began}", span(took))
    } else {
        format!(
            "requests have been leaving the region since {began} ({})",
            span(now.since(start))
        )
    };
    format!(
        "{when}: {}; {} moved",
        reasons(&period.reasons),
        whole(period.moved.max(1.0))
    )
}

/// Renders a period and its events as a Markdown report. `events` is `None` if they could not be read.
pub(crate) fn markdown(
    period: &MovePeriod,
    events: Option<&[v1::FoldedEvent]>,
    now: Timestamp,
) -> String {
    let text = format!(
        "# Requests moved from {backend}, {} UTC\n\n{backend} was not down, but {}.\n",
        date_and_time(Timestamp::from_millis(period.start_ms)),
        plain(&summary(period, now)),
        backend = period.backend,
    );
    with_timeline(text, events)
}
