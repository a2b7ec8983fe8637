//! Describes breaker states in sentences, for the output of the trace tests.

use std::{fmt::Write as _, time::Duration};

use fleet_rules::{Breaker, BreakerPolicy, Circuit, Mode, Timestamp, Verdict, explain};

/// Describes why `breaker` is in its current state, and what happens next.
pub(crate) fn breaker(
    breaker: &Breaker,
    verdict: &Verdict,
    policy: &BreakerPolicy,
    now: Timestamp,
) -> String {
    let mut text = mode(breaker, policy, now);
    let held = match breaker.mode(policy) {
        Mode::Enforce | Mode::Shadow => "The fleet is",
        Mode::ForcedOpen | Mode::ForcedClosed | Mode::Disabled => "Otherwise the fleet would be",
    };
    let fleet = circuit(&breaker.fleet, policy, now);
    let _ = write!(text, "{held} {fleet}.");
    for (pop, own) in &breaker.pops {
        let _ = write!(text, " POP {pop} is {}.", circuit(own, policy, now));
    }
    let _ = write!(text, " {}.", capital(&explain::evidence(&verdict.evidence)));
    if verdict.thin {
        text.push_str(" Too few agents report to act on that for the fleet.");
    }
    text
}

fn mode(breaker: &Breaker, policy: &BreakerPolicy, now: Timestamp) -> String {
    let what = match breaker.mode(policy) {
        Mode::Enforce => return String::new(),
        Mode::Shadow => "Mode SHADOW: decisions are counted, not applied",
        Mode::ForcedOpen => "Mode FORCED_OPEN: every request is refused",
        Mode::ForcedClosed => "Mode FORCED_CLOSED: every request passes",
        Mode::Disabled => "Mode DISABLED: every request passes and nothing is decided",
    };
    match &breaker.over {
        None => format!("{what}, by configuration. "),
        Some(over) => format!(
            "{what}, set by {} {} ago ({}), for another {}. ",
            over.actor,
            span(now.since(over.created)),
            over.reason,
            span(now.until(over.expires)),
        ),
    }
}

/// Describes one circuit: its state, how long it has been in that state, and what happens next.
pub(crate) fn circuit(circuit: &Circuit, policy: &BreakerPolicy, now: Timestamp) -> String {
    match circuit {
        Circuit::Closed {
            ramp: None,
            trips: 0,
            ..
        } => "CLOSED, every request passes".to_owned(),
        Circuit::Closed {
            since,
            ramp,
            trips,
            last_open,
            served,
            ..
        } => {
            let mut text = format!("CLOSED for {}", span(now.since(*since)));
            if let Some(ramp) = ramp {
                let share = percent(ramp.admission(now));
                let left = span(now.until(ramp.ends()));
                let _ = write!(
                    text,
                    ", lets {share} of requests through, all of them in {left}"
                );
            }
            if *trips > 0 {
                let left = span(last_open.saturating_sub(*served));
                let _ = write!(
                    text,
                    ", forgets {} after {left} more of good traffic",
                    times(*trips, "trip")
                );
            }
            text
        }
        Circuit::Open {
            since,
            until,
            trips,
        } => format!(
            "OPEN for {} after {} in a row, the first trial may run in {}",
            span(now.since(*since)),
            times(*trips, "trip"),
            span(now.until(*until)),
        ),
        Circuit::HalfOpen {
            since,
            successes,
            leases,
            ..
        } => {
            let trials = match &leases[..] {
                [] => "waits for an agent with a request to try".to_owned(),
                [one] => format!(
                    "agent {} holds the trial for another {}",
                    one.agent,
                    span(now.until(one.expires))
                ),
                more => format!("{} trials are out", more.len()),
            };
            format!(
                "HALF_OPEN for {}, {successes} of {} trials succeeded, {trials}",
                span(now.since(*since)),
                policy.half_open_successes,
            )
        }
    }
}

/// Formats a duration, for example "340 ms", "1.2 s", "12 s" or "5 min 3 s".
fn span(span: Duration) -> String {
    let ms = span.as_millis();
    match ms {
        0..1_000 => format!("{ms} ms"),
        1_000..10_000 => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
        10_000..60_000 => format!("{} s", ms / 1_000),
        _ => format!("{} min {} s", ms / 60_000, ms % 60_000 / 1_000),
    }
}

fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

fn times(n: u32, what: &str) -> String {
    format!("{n} {what}{}", if n == 1 { "" } else { "s" })
}

fn capital(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map_or_else(String::new, |first| {
        first.to_uppercase().chain(chars).collect()
    })
}
