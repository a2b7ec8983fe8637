//! Describes evidence, throttles and queues in text for operators. Each text is a lower-case
//! fragment without a full stop, meant to follow a colon.

mod event;
pub mod steering;

use std::fmt::Write as _;

pub use self::event::{happening, suspect};
use crate::{
    backpressure::Limit,
    evidence::{CONVICT_SCORE, Evidence, PopEvidence, Score, TripReason},
    ids::PopId,
    outcome::FailureCounts,
    outliers::OutlierKind,
    queue::QueueState,
    shed::{Mix, Priority},
};

/// The text that [`evidence`] returns for a backend without failed or slow requests.
pub const NO_TROUBLE: &str = "no sign of failure in recent requests";

/// Describes the fleet-wide evidence about a backend, whether or not it is enough to open the
/// breaker.
pub fn evidence(evidence: &Evidence) -> String {
    let quiet = evidence.pops.iter().all(|pop| !pop.failing) && evidence.suspects.is_empty();
    let mut text = match evidence.overall.bad {
        0 if quiet => match failures(&evidence.failures) {
            none if none.is_empty() => return NO_TROUBLE.to_owned(),
            kinds => {
                return format!("too few failures to draw a conclusion: {kinds} in the last 10 s");
            }
        },
        0 => "no sign of failure fleet-wide".to_owned(),
        _ => fleet(evidence),
    };
    if let Some(blamed) = evidence.blamed.filter(|blamed| blamed.is_endpoint()) {
        let _ = write!(
            text,
            "; {} failed at a single endpoint or in one crash, so the breaker stays closed while the other \
             endpoints serve",
            blamed.bad
        );
    } else if let Some(blamed) = &evidence.blamed {
        let cause = match blamed.kind {
            _ if blamed.is_unfamiliar => "to URLs that were not served before",
            OutlierKind::Url => "to a single URL or path prefix",
            OutlierKind::Caller => "from a single client",
        };
        let bad = blamed.bad;
        let requests = blamed.requests;
        let _ = write!(
            text,
            "; {bad} of {requests} requests {cause} failed or were slow, but other requests are \
             not affected, so the breaker stays closed"
        );
    }
    if evidence.pops_failing < evidence.pops_needed {
        for pop in evidence.pops.iter().filter(|pop| pop.failing) {
            let _ = write!(text, "; POP {} has enough failures on its own: ", pop.pop);
            text.push_str(&alone(evidence.rule, pop));
        }
    }
    for suspect in &evidence.suspects {
        let _ = write!(
            text,
            "; suspect agent {} in POP {} is excluded because no other agent confirms its \
             failures ({})",
            suspect.agent,
            suspect.pop,
            seen(evidence.rule, &suspect.score),
        );
    }
    text
}

/// Describes how much traffic the throttle admits, and why.
pub fn throttle(name: &str, admission: f64, accepted: f64, wanted: f64) -> String {
    format!(
        "the throttle admits {:.0} % of requests: {name} accepted {} of {} requests/s",
        admission * 100.0,
        rate(accepted),
        rate(wanted),
    )
}

/// Describes a backend's queue: its latency, how long clients wait before giving up, and its
/// throughput.
pub fn queue(queue: &QueueState) -> String {
    let mut text = waits(queue);
    let served = rate(queue.served);
    let wanted = rate(queue.wanted);
    let _ = write!(text, "; the backend serves {served} of {wanted} requests/s");
    if queue.held >= 1.0 {
        let _ = write!(
            text,
            ", with {:.0} more requests queued at agents",
            queue.held
        );
    }
    text
}

/// Describes a backend's current and baseline latency, and how long clients wait before giving up.
pub fn waits(queue: &QueueState) -> String {
    let mut text = if queue.latency > 0.0 {
        format!("responses take {}", seconds(queue.latency))
    } else {
        "too few responses have arrived to measure the latency".to_owned()
    };
    if queue.usual > 0.0 {
        let _ = write!(text, " (normally {})", seconds(queue.usual));
    }
    if let Some(patience) = queue.patience {
        let _ = write!(text, ", clients give up after {}", seconds(patience));
    }
    text
}

/// Describes a learned concurrency limit: its value, the throughput, the queue length and the
/// rejected priorities.
pub fn limit(limit: &Limit) -> String {
    let slots = limit.memory.slots;
    let demand = &limit.demand;
    let wanted = demand.rate();
    let served = rate(demand.answered.min(wanted));
    let wanted = rate(wanted);
    let mut text = format!(
        "has a concurrency limit of {slots:.0} and serves {served} of {wanted} requests/s, with \
         {:.0} queued",
        demand.waiting
    );
    for (priority, share) in Priority::ALL.into_iter().zip(limit.refused()).rev() {
        let _ = match (share * 100.0).round() {
            0.0 => Ok(()),
            100.0 => write!(
                text,
                "; rejecting all {} priority requests",
                priority.as_str()
            ),
            percent => write!(
                text,
                "; rejecting {percent} % of {} priority requests",
                priority.as_str()
            ),
        };
    }
    text
}

fn seconds(seconds: f64) -> String {
    if seconds < 0.95 {
        format!("{:.0} ms", seconds * 1e3)
    } else {
        format!("{seconds:.1} s")
    }
}

/// Describes what share of each priority's requests is rejected when only the share `admission` of
/// all requests is admitted. Returns an empty string if everything or nothing is admitted.
pub fn shedding(mix: Mix, admission: f64) -> String {
    if admission <= 0.0 {
        return String::new();
    }
    let shed = |priority: Priority| {
        let share = (1.0 - mix.admitted(priority, admission)) * 100.0;
        let name = priority.as_str();
        match share.round() {
            _ if mix.shares()[priority] <= 0.0 => None,
            0.0 => None,
            100.0 => Some(format!("all {name}")),
            share => Some(format!("{share:.0} % of {name}")),
        }
    };
    let words: Vec<String> = Priority::ALL.into_iter().rev().filter_map(shed).collect();
    words.join(", ")
}

/// Formats a request rate, with one decimal place if it is below 10.
fn rate(per_second: f64) -> String {
    match per_second {
        few if few < 9.95 => format!("{few:.1}"),
        many => format!("{many:.0}"),
    }
}

/// Lists failures by kind, most frequent first, for example "7 failed connections, 3 gRPC errors".
/// Returns an empty string if there are none.
pub fn failures(counts: &FailureCounts) -> String {
    let mut kinds = [
        (counts.timeout, "timeout", "timeouts"),
        (counts.connect, "failed connection", "failed connections"),
        (counts.reset, "broken response", "broken responses"),
        (counts.http_5xx, "5xx response", "5xx responses"),
        (counts.grpc, "gRPC error", "gRPC errors"),
        (
            counts.abandoned,
            "client gave up waiting",
            "clients gave up waiting",
        ),
    ];
    kinds.sort_by_key(|(count, ..)| std::cmp::Reverse(*count));
    let words = kinds
        .iter()
        .filter(|(count, ..)| *count > 0)
        .map(|(count, one, many)| format!("{count} {}", if *count == 1 { one } else { many }));
    words.collect::<Vec<_>>().join(", ")
}

/// Formats the backend's recent failures by kind, as a suffix for an operator message. An example
/// is " (7 timeouts in the last 10 s)".
fn how(evidence: &Evidence) -> String {
    match failures(&evidence.failures) {
        none if none.is_empty() => none,
        kinds => format!(" ({kinds} in the last 10 s)"),
    }
}

/// Describes a backend's failures so far, and what is still needed to open its breaker fleet-wide.
/// The text omits the numeric scores, which are available in [`Evidence`].
fn fleet(evidence: &Evidence) -> String {
    let Evidence { overall, score, .. } = evidence;
    let mut text = format!(
        "{} since the problem began{}",
        seen(evidence.rule, overall),
        how(evidence)
    );
    let failing = evidence.pops_failing;
    let needed = evidence.pops_needed;
    let is_rare = (overall.bad as f64) < evidence.intolerable * overall.requests as f64;
    if overall.failing && needed == 0 {
        return text
            + if overall.nats < CONVICT_SCORE {
                "; no request has succeeded since, and either the backend was recently down \
                     or its whole region is down"
            } else {
                "; no request has succeeded since"
            };
    }
    // Name the agents' open local breakers as the cause if the backend counts as failing despite a
    // low evidence score or failure rate. The only other possible cause, a series of consecutive
    // failures, was handled above.
    if overall.failing && (is_rare || overall.nats < CONVICT_SCORE) {
        return text + "; the local breakers of all agents are open";
    } else if is_rare {
        let _ = write!(
            text,
            "; the breaker opens at {:.0} %",
            evidence.intolerable * 100.0
        );
    } else if overall.nats < CONVICT_SCORE {
        text.push_str("; too few requests to be sure");
    }
    if evidence.pops_active > 1 {
        let _ = write!(
            text,
            "; {failing} of {} POPs see the problem",
            evidence.pops_active
        );
        if failing < needed {
            let _ = write!(text, ", but opening fleet-wide needs {needed}");
        } else if score.nats < evidence.score_needed() {
            text.push_str(", but the evidence is too weak without the worst POP");
        }
    }
    text
}

/// Describes the evidence that a backend is failing, as seen from the point of presence `pop`. If
/// `pop` is `None`, describes the evidence from the whole fleet.
pub fn scope(figures: &Evidence, pop: Option<&PopId>) -> String {
    let own = figures.pops.iter().find(|own| Some(&own.pop) == pop);
    own.map_or_else(|| evidence(figures), |own| alone(figures.rule, own))
}

fn alone(rule: TripReason, pop: &PopEvidence) -> String {
    let figures = seen(rule, &pop.score);
    match &pop.left_out {
        Some(agent) => format!("{figures} in that POP, even without agent {agent}"),
        None => format!("{figures} in that POP"),
    }
}

/// Describes how many requests failed, were rejected or were slow, for example "23 of 24 requests
/// failed".
fn seen(rule: TripReason, score: &Score) -> String {
    let how = match rule {
        TripReason::OverloadRate => "failed or were rejected as overload",
        TripReason::SlowCallRate => "were slow",
        TripReason::FailureRate | TripReason::TrialFailed | TripReason::Override => "failed",
    };
    format!("{} of {} requests {how}", score.bad, score.requests)
}
