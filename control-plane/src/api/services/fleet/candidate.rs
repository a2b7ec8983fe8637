//! Reports what the candidate configuration would have done, as statistics and as sentences. A
//! candidate is evaluated alongside the live configuration, but is not enforced.

use fleet_config::secrets::Sight;
use fleet_rules::{BackendName, Mode, Timestamp, breaker::StateName};
use rampmeter_api::{convert::timestamp, v1};

use crate::{
    decisions::{
        candidate::{CandidateBreaker, Episode, policies},
        config_changes,
    },
    plane::Plane,
    state::config::{ActiveConfig, CandidateConfig},
};

pub(super) fn render(
    plane: &Plane,
    fleet: &ActiveConfig,
    service: &str,
) -> v1::GetCandidateResponse {
    let Some(candidate) = &fleet.candidate else {
        return v1::GetCandidateResponse {
            summary: "there is no candidate configuration: set one with `rampctl candidate set`"
                .to_owned(),
            ..v1::GetCandidateResponse::default()
        };
    };
    let now = plane.clock.now();
    let wanted = |name: &&BackendName| service.is_empty() || name.service() == service;
    let names = fleet.backends().map(|(name, ..)| name);
    let differing: Vec<_> = names
        .filter(wanted)
        .filter(|name| fleet.candidate_differs(name))
        .collect();
    let backends: Vec<_> = differing
        .into_iter()
        .map(|name| backend(plane, fleet, candidate, name, now))
        .collect();
    let changes = fleet.file.changes_to(&candidate.file, &Sight::PUBLIC);
    let rest = config_changes::not_judged(&changes).map(|rest| format!("; but {rest}"));
    v1::GetCandidateResponse {
        source: candidate.source.clone(),
        apply_time: Some(timestamp(candidate.applied)),
        changes,
        summary: summary(fleet, &backends, candidate, now) + &rest.unwrap_or_default(),
        backends,
    }
}

fn backend(
    plane: &Plane,
    fleet: &ActiveConfig,
    candidate: &CandidateConfig,
    name: &BackendName,
    now: Timestamp,
) -> v1::CandidateBackend {
    let live = plane.snapshots.get(name);
    let live = live.map_or(StateName::Closed, |seen| seen.breaker.fleet.state());
    let beside = match policies(fleet, name) {
        Some((set, _)) => plane.candidates.get(set, name),
        None => None,
    };
    let state = beside.as_ref().map(|beside| beside.state().into());
    let state = state.unwrap_or(v1::BreakerState::Unspecified);
    let episodes = beside
        .iter()
        .flat_map(CandidateBreaker::episodes)
        .map(episode);
    let rejected = beside.as_ref().map_or(0.0, |beside| beside.total().1);
    v1::CandidateBackend {
        name: name.as_str().to_owned(),
        live_state: v1::BreakerState::from(live).into(),
        candidate_state: state.into(),
        episodes: episodes.collect(),
        would_have_rejected: rejected.round() as u64,
        summary: in_words(fleet, candidate, name, beside.as_ref(), now),
    }
}

fn episode(episode: &Episode) -> v1::CandidateEpisode {
    v1::CandidateEpisode {
        open_time: Some(timestamp(episode.opened)),
        close_time: episode.closed.map(timestamp),
        reason: v1::TripReason::from(episode.reason).into(),
        would_have_rejected: episode.rejected.round() as u64,
        would_have_moved_per_second: episode.moved,
    }
}

fn in_words(
    fleet: &ActiveConfig,
    candidate: &CandidateConfig,
    name: &BackendName,
    beside: Option<&CandidateBreaker>,
    now: Timestamp,
) -> String {
    let policy = candidate.policy(name);
    if policy.is_some_and(|policy| policy.mode == Mode::Disabled) {
        return "would do nothing, because its mode is DISABLED".to_owned();
    }
    let mut text = match beside {
        None => "not evaluated yet".to_owned(),
        Some(beside) => outcome(beside, now),
    };
    let alone: Vec<_> = beside.iter().flat_map(|b| b.pops()).collect();
    if !alone.is_empty() {
        let pops: Vec<_> = alone.iter().map(|pop| pop.as_str()).collect();
        text += &format!("; would be open only for {}", pops.join(", "));
    }
    let live = fleet.policy(name);
    let slow = policy.and_then(|policy| policy.slow_call_duration);
    match live.and_then(|live| live.slow_call_duration) {
        _ if slow.is_none() => {}
        None => {
            text += "; slow calls are not evaluated, because the live configuration does not count them";
        }
        counted if counted != slow => {
            text += "; slow calls are counted with the live configuration's threshold, not the \
                 candidate's";
        }
        _ => {}
    }
    text
}

/// Describes what a backend's breaker would have done under the candidate configuration, such as
/// "would have opened 14:02–14:06, rejected 31,000, moved 8,000 requests/s".
fn outcome(beside: &CandidateBreaker, now: Timestamp) -> String {
    let (count, rejected) = beside.total();
    let Some(last) = beside.episodes().last() else {
        return "would not have opened".to_owned();
    };
    let moved = beside.episodes().map(|e| e.moved).fold(0.0, f64::max);
    let figures = format!(
        "rejected {}, moved {} requests/s",
        thousands(rejected),
        thousands(moved)
    );
    match (count, last.closed) {
        (1, None) => format!("would be open since {}, {figures}", clock(last.opened, now)),
        (1, Some(_)) => format!("would have opened {}, {figures}", times(last, now)),
        (_, None) => format!(
            "would have opened {count} times and would still be open (since {}), {figures}",
            clock(last.opened, now)
        ),
        (_, Some(_)) => format!(
            "would have opened {count} times, most recently {}, {figures}",
            times(last, now)
        ),
    }
}

fn times(episode: &Episode, now: Timestamp) -> String {
    let from = clock(episode.opened, now);
    match episode.closed {
        None => format!("{from}–"),
        Some(closed) => format!("{from}–{}", clock(closed, now)),
    }
}

/// Formats `at` as a UTC time of day in hours and minutes. Seconds are added if `at` is within the
/// last hour. If `at` is older and was not today, the date is added.
fn clock(at: Timestamp, now: Timestamp) -> String {
    const HOUR_MS: u64 = 3_600_000;
    let text = timestamp(at).to_string();
    let age = at.until(now).as_millis() as u64;
    let (day, rest) = text.split_once('T').unwrap_or(("", &text));
    match age {
        0..HOUR_MS => rest.get(..8).unwrap_or(rest).to_owned(),
        _ if timestamp(now).to_string().starts_with(day) => {
            rest.get(..5).unwrap_or(rest).to_owned()
        }
        _ => format!("{day} {}", rest.get(..5).unwrap_or(rest)),
    }
}

/// Formats a number with thousands separators, such as `31,000`.
fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

fn summary(
    fleet: &ActiveConfig,
    backends: &[v1::CandidateBackend],
    candidate: &CandidateConfig,
    now: Timestamp,
) -> String {
    let since = format!(
        "compared with revision {} since {}",
        fleet.revision,
        clock(candidate.applied, now)
    );
    if backends.is_empty() {
        return format!(
            "{since}: no breaker settings differ, so the candidate would have made the same \
             decisions"
        );
    }
    let opened = backends.iter().filter(|b| !b.episodes.is_empty()).count();
    let rejected: u64 = backends.iter().map(|b| b.would_have_rejected).sum();
    let of = match backends.len() {
        1 => "the one backend whose settings differ".to_owned(),
        all => format!("the {all} backends whose settings differ"),
    };
    match opened {
        0 => format!("{since}: would have opened none of {of}"),
        some => format!(
            "{since}: would have opened {some} of {of}, and rejected {} requests",
            thousands(rejected as f64)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_by_thousands() {
        for (value, expected) in [
            (0.0, "0"),
            (999.4, "999"),
            (31_000.0, "31,000"),
            (1_234_567.0, "1,234,567"),
        ] {
            assert_eq!(thousands(value), expected);
        }
    }

    #[test]
    fn a_time_is_as_exact_as_it_matters() {
        let now = Timestamp::from_millis(1_795_442_531_500);
        let ago = |ms: u64| Timestamp::from_millis(now.as_millis() - ms);
        assert_eq!(clock(ago(4_000), now), "14:02:07");
        assert_eq!(clock(ago(2 * 3_600_000), now), "12:02");
        assert_eq!(clock(ago(20 * 3_600_000), now), "2026-11-22 18:02");
    }
}
