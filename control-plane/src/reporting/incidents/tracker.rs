//! Decides whether a service has an incident, and how severe that incident is. This module does no
//! I/O and reads no clock.
//!
//! Throttles, limits and latency all fluctuate during an overload. The tracker therefore remembers
//! recent harm, so that one overload remains one incident.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{BackendName, Timestamp, ids::ServiceName, text::some_of};
use rampmeter_api::{
    convert::timestamp,
    v1::{Harm, Incident},
};

use super::{
    advice::advice,
    causes::{Cause, Effect, percent},
    facts::{Facts, Fault, Kind, State},
};
use crate::{
    aggregation::statistics::SPAN,
    reporting::{outages::describe::clock, priorities::served_shares},
    state::journal::time,
};

/// An incident stays open for this long after clients were last affected.
const HOLD: Duration = Duration::from_secs(30);

/// A backend must be slow in this many evaluations before it is reported, so that a brief pause is
/// not an incident.
const SLOW_EVALUATIONS: u8 = 3;

/// A role check must go without a result for this long before it is reported, so that agents have
/// time to connect and to start it.
const UNCHECKED_FOR: Duration = Duration::from_secs(10);

/// The highest severity within one kind of harm.
const WORST: u32 = 99;

/// The maximum number of causes that an incident lists.
const CAUSES: usize = 5;

/// The incident of one service, with the history that is needed to update it.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    incident: Option<Incident>,
    /// The incident's line in `rampctl status`, if it has one.
    line: Option<String>,
    causes: Vec<Cause>,
    last_harm: Option<Timestamp>,
    unchecked_since: Option<Timestamp>,
    pub(super) culprit: Option<ServiceName>,
    /// The backends that were slow within the last [`SPAN`].
    slow: BTreeMap<BackendName, Slowness>,
}

#[derive(Debug, Default)]
struct Slowness {
    first_seen: Timestamp,
    last_seen: Timestamp,
    evaluations: u8,
    was_limited: bool,
}

impl Tracker {
    pub(super) fn incident(&self) -> Option<&Incident> {
        self.incident.as_ref()
    }

    pub(super) fn line(&self) -> Option<&str> {
        self.line.as_deref()
    }

    /// Describes the causes that concern a backend. Its ejected and unhealthy endpoints are left out,
    /// because `rampctl explain` describes them anyway.
    pub(super) fn explain(&self, name: &BackendName) -> String {
        let relevant = self.causes.iter().filter(|one| {
            ["", name.as_str()].contains(&one.named.backend.as_str())
                && (one.effect > Effect::Avoided || !one.named.method.is_empty())
        });
        let sentences = relevant.map(|one| format!(" {} {}", one.sentence(), one.mitigation));
        sentences.collect()
    }

    /// Returns whether the service's clients get errors or slow responses now.
    pub(super) fn is_harmed(&self) -> bool {
        self.incident().is_some_and(|one| one.harm() > Harm::Recent)
    }

    pub(super) fn is_overloaded(&self, name: &BackendName) -> bool {
        self.slow.get(name).is_some_and(|slow| slow.was_limited)
    }

    /// Returns the time since which a backend has been slow, if it is.
    pub(super) fn slow_since(&self, name: &BackendName) -> Option<Timestamp> {
        Some(self.slow.get(name)?.first_seen)
    }

    /// Opens, updates or closes the service's incident.
    pub(super) fn update(&mut self, service: &str, facts: &Facts, now: Timestamp) {
        let slow = self.slow_backends(facts, now);
        let before = self.incident.take();
        self.line = None;
        self.culprit.clone_from(&facts.culprit);
        self.causes = facts.causes.iter().take(CAUSES).cloned().collect();
        let was_harmed = self.last_harm.is_some_and(|at| now.since(at) < HOLD);
        let harm = harm(facts, !slow.is_empty(), was_harmed);
        // A missing role check must not hide a problem that clients have now.
        let of_writes = self.fault_of_writes(facts, now);
        let of_writes =
            of_writes.filter(|fault| fault.kind != Kind::Unchecked || harm <= Some(Harm::Recent));
        let harm = harm.max(of_writes.as_ref().map(|fault| match fault.kind {
            Kind::Unchecked => Harm::None,
            Kind::Waiting | Kind::Contested => Harm::Unserved,
        }));
        let Some(harm) = harm else {
            return;
        };
        // New harm starts a new incident, even if a backend has been down or drained for hours.
        let continued = before.filter(|_| was_harmed || harm < Harm::Recent);
        let start = continued.map_or(now, |before| time(before.start_time));
        if harm > Harm::Recent {
            self.last_harm = Some(now);
        }
        let incident = self.incident.insert(Incident::default());
        incident.service = service.to_owned();
        incident.set_harm(harm);
        let main = facts.main_cause(!slow.is_empty(), now);
        let main = main.filter(|_| harm != Harm::OverQuota);
        let overall = summary(harm, facts, !slow.is_empty());
        incident.summary = match (&overall, main.or(facts.causes.first())) {
            (Some(overall), Some(cause)) if main.is_some() => {
                format!("{overall}; {}", cause.headline)
            }
            (None, Some(cause)) => cause.headline.clone(),
            _ => overall.clone().unwrap_or_default(),
        };
        if let Some(culprit) = facts.culprit.as_ref().filter(|_| harm >= Harm::Slow) {
            incident.summary = format!("{}; the cause is {culprit}", incident.summary);
        }
        incident.advice = advice(harm, facts, main, &slow, start);
        incident.causes = self.causes.iter().map(|one| one.named.clone()).collect();
        incident
            .mitigation
            .extend(self.causes.first().map(|one| one.mitigation.as_str()));
        incident.start_time = Some(timestamp(start));
        incident.severity = severity(harm, facts);
        incident.slow_backends = slow.iter().map(ToString::to_string).collect();
        let priorities = facts.priorities.filter(|_| harm == Harm::Unserved);
        incident.priorities =
            priorities.map(|rates| rates.wire(|rate| (10.0 * rate).round() / 10.0));
        let overall = overall.map(|overall| match &priorities {
            Some(rates) => format!("{overall}; {} are served", served_shares(rates)),
            None => overall,
        });
        self.line = match of_writes {
            Some(fault) => Some(lead_with(incident, fault, facts, now)),
            None => line(incident, overall, &facts.causes, now),
        };
    }

    fn fault_of_writes(&mut self, facts: &Facts, now: Timestamp) -> Option<Fault> {
        let since = self.unchecked_since.take().unwrap_or(now);
        let fault = facts.writes.as_ref()?.fault(&facts.backends)?;
        if fault.kind != Kind::Unchecked {
            return Some(fault);
        }
        self.unchecked_since = Some(since);
        (now.since(since) >= UNCHECKED_FOR).then_some(fault)
    }

    /// Records which backends are slow now, and returns those that are reported as slow.
    fn slow_backends(&mut self, facts: &Facts, now: Timestamp) -> Vec<BackendName> {
        self.slow.retain(|_, slow| now.since(slow.last_seen) < SPAN);
        for backend in &facts.backends {
            if backend.is_slow {
                let slow = self.slow.entry(backend.name.clone()).or_default();
                if slow.evaluations == 0 {
                    slow.first_seen = now;
                }
                slow.last_seen = now;
                slow.evaluations = slow.evaluations.saturating_add(1);
                slow.was_limited |= backend.is_limited;
            } else if backend.state == State::Down {
                self.slow.remove(&backend.name);
            }
        }
        let reported = self
            .slow
            .iter()
            .filter(|(_, slow)| slow.was_limited || slow.evaluations >= SLOW_EVALUATIONS);
        reported.map(|(name, _)| name.clone()).collect()
    }
}

/// Returns the effect on the service's clients, or `None` if the service needs no attention.
fn harm(facts: &Facts, is_slow: bool, was_harmed: bool) -> Option<Harm> {
    let has = |state| facts.find(state).is_some();
    let worst = facts.causes.first().map(|cause| cause.effect);
    let needs_operator = facts.awaits_approval
        || worst.is_some()
        || [State::Drill, State::TakenOut, State::DownUnprotected]
            .into_iter()
            .any(has);
    [
        (
            Harm::Unserved,
            facts.is_unserved() || worst == Some(Effect::Severe),
        ),
        (Harm::Slow, is_slow),
        (Harm::OverQuota, facts.is_notable(facts.rates.over_quota)),
        (
            Harm::Moved,
            facts.find_used(State::Down).is_some() && !needs_operator,
        ),
        (Harm::Recent, was_harmed),
        (Harm::None, facts.is_abnormal() || needs_operator),
    ]
    .into_iter()
    .find_map(|(harm, applies)| applies.then_some(harm))
}

/// Ranks by the kind of harm, and then by the rate of unserved requests times their share. A small
/// service that serves nobody thus precedes a larger one that loses a few requests. The logarithm
/// keeps small fluctuations from changing the order.
fn severity(harm: Harm, facts: &Facts) -> u32 {
    let uncounted: f64 = facts.causes.iter().map(|cause| cause.uncounted).sum();
    let lost = facts.rates.failed + facts.rates.refused + uncounted;
    let weight = lost * SPAN.as_secs_f64() * facts.share(lost).min(1.0);
    100 * harm as u32 + (1.0 + weight).log2().min(f64::from(WORST - 1)) as u32
}

/// Describes what the service's clients get overall, or returns `None` if its worst cause says it all.
fn summary(harm: Harm, facts: &Facts, is_slow: bool) -> Option<String> {
    let rates = &facts.rates;
    let percent = |rate| percent(facts.share(rate));
    Some(match harm {
        Harm::Unserved if !facts.is_unserved() => return None,
        Harm::Recent | Harm::None if !facts.causes.is_empty() => return None,
        Harm::Unserved => {
            let outcome = match (rates.failed > 0.0, rates.refused > 0.0) {
                (true, true) => "fail or are rejected",
                (true, false) => "fail",
                (false, true) => "are rejected",
                (false, false) => return Some("no region is available".to_owned()),
            };
            let slow = if is_slow {
                ", and responses are slow"
            } else {
                ""
            };
            format!(
                "{} of requests {outcome}{slow}",
                percent(rates.failed + rates.refused)
            )
        }
        Harm::Slow => "responses are much slower than normal".to_owned(),
        Harm::OverQuota => format!("{} of requests exceed a quota", percent(rates.over_quota)),
        Harm::Recent => "clients are being served again".to_owned(),
        Harm::Moved => "other regions serve the clients".to_owned(),
        _ => "no clients are affected".to_owned(),
    })
}

/// Makes a fault of the service's writes the subject of its incident, and returns the incident's line
/// in `rampctl status`.
fn lead_with(incident: &mut Incident, fault: Fault, facts: &Facts, now: Timestamp) -> String {
    let rates = &facts.rates;
    let overall =
        summary(Harm::Unserved, facts, false).filter(|_| rates.failed + rates.refused > 0.0);
    incident.summary = match overall {
        Some(overall) => format!("{}; {overall}", fault.summary),
        None => fault.summary,
    };
    incident.advice = fault.advice;
    let since = clock(time(incident.start_time), now);
    let state = match fault.kind {
        Kind::Unchecked => "served, but".to_owned(),
        Kind::Waiting => format!("affected since {since}:"),
        Kind::Contested => {
            incident.severity = 100 * Harm::Unserved as u32 + WORST;
            format!("at risk of losing data since {since}:")
        }
    };
    format!(
        "clients of {} are {state} {}. {}",
        incident.service, incident.summary, incident.advice
    )
}

/// Returns an incident's line in `rampctl status`. `overall` is the result of [`summary`].
fn line(
    incident: &Incident,
    overall: Option<String>,
    causes: &[Cause],
    now: Timestamp,
) -> Option<String> {
    let what = match (overall, causes.first()) {
        (Some(overall), Some(cause)) => format!("{overall}. {}", cause.sentence()),
        (None, Some(cause)) => format!("{}.", cause.named.summary),
        (overall, None) => format!("{}.", overall?),
    };
    let state = match incident.harm() {
        harm if harm > Harm::Recent => {
            format!("affected since {}:", clock(time(incident.start_time), now))
        }
        _ if causes.first()?.effect == Effect::Avoided => "served, but".to_owned(),
        _ => "mostly served, but".to_owned(),
    };
    let also = match some_of(causes.iter().skip(1).map(|cause| &cause.headline)) {
        none if none.is_empty() => none,
        others => format!("Also, {others}."),
    };
    let parts = [&what, &incident.mitigation, &incident.advice, &also];
    let parts = Vec::from_iter(
        parts
            .into_iter()
            .map(String::as_str)
            .filter(|part| !part.is_empty()),
    );
    Some(format!(
        "clients of {} are {state} {}",
        incident.service,
        parts.join(" ")
    ))
}
