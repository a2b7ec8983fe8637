//! Evidence in sentences for operators: lower-case fragments without a full stop, to follow a
//! colon.

mod happening;
pub mod steering;

use std::fmt::Write as _;

pub use self::happening::{happening, suspect};
use crate::{
    accused::AccusedKind,
    backpressure::Limit,
    evidence::{CONVICT_SCORE, Evidence, PopEvidence, Score, TripReason},
    ids::PopId,
    outcome::FailureCounts,
    queue::QueueState,
    shed::{Mix, Priority},
};

/// The [`evidence`] of a backend without a bad outcome.
pub const NO_TROUBLE: &str = "no sign of trouble in the window";

/// The evidence for the fleet, convicted or not.
pub fn evidence(evidence: &Evidence) -> String {
    let quiet = evidence.pops.iter().all(|pop| !pop.failing) && evidence.suspects.is_empty();
    let mut text = match evidence.overall.bad {
        0 if quiet => match failures(&evidence.failures) {
            none if none.is_empty() => return NO_TROUBLE.to_owned(),
            kinds => return format!("too few failures to say anything: {kinds} in the last 10 s"),
        },
        0 => "nothing stands out fleet-wide".to_owned(),
        _ => fleet(evidence),
    };
    if let Some(blamed) = evidence.blamed.filter(|blamed| blamed.is_endpoint()) {
        let _ = write!(
            text,
            "; {} failed at one endpoint, so nothing is opened while its siblings serve",
            blamed.bad
        );
    } else if let Some(blamed) = &evidence.blamed {
        let cause = match blamed.kind {
            AccusedKind::Url => "are for one URL",
            AccusedKind::Caller => "are of one caller",
        };
        let (bad, requests) = (blamed.bad, blamed.requests);
        let _ = write!(
            text,
            "; {bad} of {requests} {cause}, and nobody else's fail, so nothing is opened for others"
        );
    }
    if evidence.pops_failing < evidence.pops_needed {
        for pop in evidence.pops.iter().filter(|pop| pop.failing) {
            let _ = write!(text, "; POP {} fails by itself: ", pop.pop);
            text.push_str(&alone(evidence.rule, pop));
        }
    }
    for suspect in &evidence.suspects {
        let _ = write!(
            text,
            "; left out as a suspect, since nobody confirms it: agent {} in POP {} ({})",
            suspect.agent,
            suspect.pop,
            seen(evidence.rule, &suspect.score),
        );
    }
    text
}

/// A throttle's effect, and the reason for it.
pub fn throttle(name: &str, admission: f64, accepted: f64, wanted: f64) -> String {
    format!(
        "the throttle lets {:.0} % through: {name} took {} of {} requests/s",
        admission * 100.0,
        rate(accepted),
        rate(wanted),
    )
}

/// A queue in callers' terms: "requests wait 2.4 s (usually 60 ms), callers leave after 2.9 s; it
/// serves 30 of 90 a second".
pub fn queue(queue: &QueueState) -> String {
    let mut text = waits(queue);
    let (served, wanted) = (rate(queue.served), rate(queue.wanted));
    let _ = write!(text, "; it serves {served} of {wanted} a second");
    if queue.held >= 1.0 {
        let _ = write!(text, ", and agents hold {:.0} more", queue.held);
    }
    text
}

/// The first half of that.
pub fn waits(queue: &QueueState) -> String {
    let mut text = format!("requests wait {}", seconds(queue.latency));
    if queue.usual > 0.0 {
        let _ = write!(text, " (usually {})", seconds(queue.usual));
    }
    if let Some(patience) = queue.patience {
        let _ = write!(text, ", callers leave after {}", seconds(patience));
    }
    text
}

/// A learned limit in callers' terms: "takes 6 at once, serves 12 of 24 a second; 9 wait; LOW is refused".
pub fn limit(limit: &Limit) -> String {
    let (places, demand) = (limit.memory.places, &limit.demand);
    let wanted = demand.rate();
    let (served, wanted) = (rate(demand.answered.min(wanted)), rate(wanted));
    let mut text = format!(
        "takes {places:.0} at once, serves {served} of {wanted} a second; {:.0} wait",
        demand.waiting
    );
    for (priority, share) in Priority::ALL.into_iter().zip(limit.refused()).rev() {
        let _ = match (share * 100.0).round() {
            0.0 => Ok(()),
            100.0 => write!(text, "; {} is refused", priority.as_str()),
            percent => write!(text, "; {percent} % of {} is refused", priority.as_str()),
        };
    }
    text
}

fn seconds(seconds: f64) -> String {
    match seconds < 0.95 {
        true => format!("{:.0} ms", seconds * 1e3),
        false => format!("{seconds:.1} s"),
    }
}

/// Which priorities an admission sheds: "LOW wholly, NORMAL 40 %". Empty if it admits
/// everything or nothing.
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
            100.0 => Some(format!("{name} wholly")),
            share => Some(format!("{name} {share:.0} %")),
        }
    };
    let words: Vec<String> = Priority::ALL.into_iter().rev().filter_map(shed).collect();
    words.join(", ")
}

/// Requests a second, with a decimal below 10.
fn rate(per_second: f64) -> String {
    match per_second {
        few if few < 9.95 => format!("{few:.1}"),
        many => format!("{many:.0}"),
    }
}

/// "7 time-outs, 3 refused connections": how requests failed, the most frequent first.
/// Empty if none did.
pub fn failures(counts: &FailureCounts) -> String {
    let mut kinds = [
        (counts.timeout, "time-out", "time-outs"),
        (counts.connect, "failed connection", "failed connections"),
        (counts.reset, "broken response", "broken responses"),
        (
            counts.http_5xx,
            "answer of 500 or more",
            "answers of 500 or more",
        ),
        (counts.grpc, "gRPC error", "gRPC errors"),
        (
            counts.abandoned,
            "caller gave up waiting",
            "callers gave up waiting",
        ),
    ];
    kinds.sort_by_key(|(count, ..)| std::cmp::Reverse(*count));
    let words = kinds
        .iter()
        .filter(|(count, ..)| *count > 0)
        .map(|(count, one, many)| format!("{count} {}", if *count == 1 { one } else { many }));
    words.collect::<Vec<_>>().join(", ")
}

/// The kinds of recent failures in brackets: " (7 time-outs in the last 10 s)".
fn how(evidence: &Evidence) -> String {
    match failures(&evidence.failures) {
        none if none.is_empty() => none,
        kinds => format!(" ({kinds} in the last 10 s)"),
    }
}

/// The evidence so far, and what is missing for the fleet to open the backend. The scores are in
/// [`Evidence`].
fn fleet(evidence: &Evidence) -> String {
    let Evidence { overall, score, .. } = evidence;
    let mut text = format!(
        "{} since the onset{}",
        seen(evidence.rule, overall),
        how(evidence)
    );
    let (failing, needed) = (evidence.pops_failing, evidence.pops_needed);
    let is_rare = (overall.bad as f64) < evidence.intolerable * overall.requests as f64;
    if overall.failing && needed == 0 {
        return text
            + match overall.nats < CONVICT_SCORE {
                true => "; no agent was served since, and it was down before or its region is down",
                false => "; no agent was served since",
            };
    }
    // Else only open local breakers convict below the thresholds.
    if overall.failing && (is_rare || overall.nats < CONVICT_SCORE) {
        return text + "; the local breakers of all agents are open";
    } else if is_rare {
        let _ = write!(
            text,
            "; {:.0} % would open it",
            evidence.intolerable * 100.0
        );
    } else if overall.nats < CONVICT_SCORE {
        text.push_str("; too few to be sure");
    }
    if evidence.pops_active > 1 {
        let _ = write!(text, "; {failing} of {} POPs see it", evidence.pops_active);
        if failing < needed {
            let _ = write!(text, ", {needed} needed");
        } else if score.nats < evidence.score_needed() {
            text.push_str(", too little of it without the worst one");
        }
    }
    text
}

/// The evidence for a POP; `None` is the fleet.
pub fn scope(figures: &Evidence, pop: Option<&PopId>) -> String {
    let own = figures.pops.iter().find(|own| Some(&own.pop) == pop);
    own.map_or_else(|| evidence(figures), |own| alone(figures.rule, own))
}

fn alone(rule: TripReason, pop: &PopEvidence) -> String {
    let figures = seen(rule, &pop.score);
    match &pop.left_out {
        Some(agent) => format!("{figures} there, even without agent {agent}"),
        None => format!("{figures} there"),
    }
}

/// "23 of 24 requests failed".
fn seen(rule: TripReason, score: &Score) -> String {
    let how = match rule {
        TripReason::OverloadRate => "failed or were refused as overload",
        TripReason::SlowCallRate => "were slow",
        TripReason::FailureRate | TripReason::TrialFailed | TripReason::Override => "failed",
    };
    format!("{} of {} requests {how}", score.bad, score.requests)
}
