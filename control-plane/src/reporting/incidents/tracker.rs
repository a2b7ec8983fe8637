//! Decides whether a service has an incident, and how severe that incident is. This module does no
//! I/O and reads no clock.
//!
//! Throttles, limits and latency all fluctuate during an overload. The tracker therefore remembers
//! recent harm, so that one overload remains one incident.

use std::{collections::BTreeMap, time::Duration};

use breaker_core::{BackendName, Timestamp};
use rampmeter_api::{
    convert::timestamp,
    v1::{Harm, Incident},
};

use super::{
    advice::advice,
    facts::{Facts, NOTABLE, State},
};
use crate::{aggregation::statistics::SPAN, state::journal::time};

/// An incident stays open for this long after clients were last affected.
const HOLD: Duration = Duration::from_secs(30);

/// A backend must be slow in this many evaluations before it is reported, so that a brief pause is
/// not an incident.
const SLOW_EVALUATIONS: u8 = 3;

/// Fewer failed requests than this within [`SPAN`] are ordinary errors, even at a low-traffic service.
const FEWEST_REQUESTS: f64 = 3.0;

/// The incident of one service, with the history that is needed to update it.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    incident: Option<Incident>,
    last_harm: Option<Timestamp>,
    /// The backends that were slow within the last [`SPAN`].
    slow: BTreeMap<BackendName, Slowness>,
}

#[derive(Debug, Default)]
struct Slowness {
    last_seen: Timestamp,
    evaluations: u8,
    was_limited: bool,
}

impl Tracker {
    pub(super) fn incident(&self) -> Option<&Incident> {
        self.incident.as_ref()
    }

    pub(super) fn is_overloaded(&self, name: &BackendName) -> bool {
        self.slow.get(name).is_some_and(|slow| slow.was_limited)
    }

    /// Opens, updates or closes the service's incident.
    pub(super) fn update(&mut self, service: &str, facts: &Facts, now: Timestamp) {
        let slow = self.slow_backends(facts, now);
        let before = self.incident.take();
        let was_harmed = self.last_harm.is_some_and(|at| now.since(at) < HOLD);
        let Some(harm) = harm(facts, !slow.is_empty(), was_harmed) else {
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
        incident.summary = summary(harm, facts, !slow.is_empty());
        incident.advice = advice(harm, facts, &slow, start);
        incident.start_time = Some(timestamp(start));
        incident.severity = severity(harm, facts);
        incident.slow_backends = slow.iter().map(ToString::to_string).collect();
    }

    /// Records which backends are slow now, and returns those that are reported as slow.
    fn slow_backends(&mut self, facts: &Facts, now: Timestamp) -> Vec<BackendName> {
        self.slow.retain(|_, slow| now.since(slow.last_seen) < SPAN);
        for backend in &facts.backends {
            if backend.is_slow {
                let slow = self.slow.entry(backend.name.clone()).or_default();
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
    let rates = &facts.rates;
    let is_notable = |rate: f64| {
        facts.share(rate) >= NOTABLE && (rate * SPAN.as_secs_f64()).round() >= FEWEST_REQUESTS
    };
    let has = |state| facts.find(state).is_some();
    let is_abnormal = facts
        .backends
        .iter()
        .any(|one| !matches!(one.state, State::Up | State::Failing));
    // A single failure is evidence enough if the cause is known and nothing else succeeds.
    let fails = is_notable(rates.failed) || (is_abnormal && rates.failed > rates.succeeded);
    let needs_operator = facts.awaits_approval
        || [State::Drill, State::TakenOut, State::DownUnprotected]
            .into_iter()
            .any(has);
    [
        (
            Harm::Unserved,
            fails || rates.refused > 0.0 || facts.has_no_region(),
        ),
        (Harm::Slow, is_slow),
        (Harm::OverQuota, is_notable(rates.over_quota)),
        (Harm::Moved, has(State::Down) && !needs_operator),
        (Harm::Recent, was_harmed),
        (Harm::None, is_abnormal || needs_operator),
    ]
    .into_iter()
    .find_map(|(harm, applies)| applies.then_some(harm))
}

/// Ranks by the kind of harm, and then by the rate of unserved requests times their share. A small
/// service that serves nobody thus precedes a larger one that loses a few requests. The logarithm
/// keeps small fluctuations from changing the order.
fn severity(harm: Harm, facts: &Facts) -> u32 {
    let lost = facts.rates.failed + facts.rates.refused;
    let weight = lost * SPAN.as_secs_f64() * facts.share(lost);
    100 * harm as u32 + (1.0 + weight).log2().min(99.0) as u32
}

fn summary(harm: Harm, facts: &Facts, is_slow: bool) -> String {
    let rates = &facts.rates;
    let percent = |rate| match 100.0 * facts.share(rate) {
        ..1.0 => "under 1%".to_owned(),
        percent => format!("{percent:.0}%"),
    };
    match harm {
        Harm::Unserved => {
            let outcome = match (rates.failed > 0.0, rates.refused > 0.0) {
                (true, true) => "fail or are rejected",
                (true, false) => "fail",
                (false, true) => "are rejected",
                (false, false) => return "no region is available".to_owned(),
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
    }
}
