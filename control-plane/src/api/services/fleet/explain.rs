//! Implements `ExplainBackend` (`rampctl explain`), which says in one response why a backend is in
//! its current state and what will happen next.

mod exceptions;
mod health;
mod next_step;

use std::time::Duration;

use fleet_rules::{
    BackendName, Breaker, BreakerPolicy, Circuit, Mode, Timestamp, breaker::Override, explain,
};
use prost::Message;
use rampmeter_api::{
    convert::{self, timestamp},
    v1,
};
use tonic::Status;

use self::{health::health, next_step::next};
use super::{decode, diversions, kept_writes, render, services};
use crate::{
    agent_streams::adapters::weights,
    aggregation::snapshots::BackendSnapshot,
    grpc_errors,
    plane::Plane,
    reporting::outages,
    state::{config::ActiveConfig, endpoint_drains, events},
    store::EventQuery,
};

/// The number of a backend's recent events that the response to `rampctl explain` includes.
const HISTORY: usize = 20;

pub(super) async fn explain(
    plane: &Plane,
    fleet: &ActiveConfig,
    name: &BackendName,
) -> Result<v1::ExplainBackendResponse, Status> {
    let configured = fleet.policy(name).ok_or_else(grpc_errors::no_config)?;
    let now = plane.clock.now();
    let seen = plane.snapshots.get(name);
    let active = configured.during_outage(plane.published.is_alone(name), Duration::MAX);
    let policy = &*active;
    let fresh = Breaker::new(0, fleet.applied);
    let breaker = seen.as_ref().map_or(&fresh, |s| &s.breaker);
    let diverted = diversions::of(plane, [name]);
    let is_slow = seen
        .as_ref()
        .is_some_and(|s| plane.snapshots.is_slow(name, s, now));
    let mut evidence = seen
        .as_ref()
        .and_then(|s| s.evidence.as_ref())
        .map(v1::Evidence::from);
    let is_left = plane.snapshots.queue(name).leaving > 0.1;
    let is_troubled = is_slow || is_left || !diverted.is_empty() || !breaker.is_unrestricted();
    if let Some(evidence) = &mut evidence
        && evidence.summary == explain::NO_TROUBLE
    {
        if plane.peers.population().is_empty() {
            "no agent is connected, so there is no data about the backend's requests"
                .clone_into(&mut evidence.summary);
        } else if is_troubled || is_refusing(plane, name) {
            "no recent request has failed".clone_into(&mut evidence.summary);
        }
    }
    let last = seen
        .as_ref()
        .map(|s| s.last_transition.clone())
        .unwrap_or_default();
    let last_transition = (!last.is_empty())
        .then(|| v1::Event::decode(last).ok())
        .flatten();
    let query = EventQuery {
        backend: Some(name.clone()),
        limit: HISTORY,
        ..EventQuery::default()
    };
    // If the store is unreachable, respond without the event history instead of failing.
    let history = events::read_page(plane, query).await.unwrap_or_default();
    let mut health = health(fleet, name, seen.as_ref().map(|s| &s.figures));
    let is_discovered = plane
        .config()
        .and_then(|fleet| Some(fleet.file.backend(name)?.is_discovered()));
    if !health.text.is_empty() && is_discovered == Some(true) {
        health.text.push_str(
            " Discovered endpoints are not health-checked or listed here: see /state on an agent.",
        );
    }
    let (next, next_time) = next(breaker, policy, health.hopeless, now);
    outages::observe(&plane.reporting, fleet, name);
    let backend = render::backend(plane, fleet, name);
    let outage = outages::sentence_about(plane, name);
    let outage_summary = outage.map_or_else(String::new, |outage| format!("{outage}. "));
    let mut text = outage_summary.clone();
    // Mention any drill or drain before the breaker's state, because the drill or drain explains
    // the backend's failures.
    text.push_str(&services::done_to(plane, name, now));
    text.push_str(&summary(
        name,
        breaker,
        policy,
        last_transition.as_ref(),
        evidence.as_ref(),
        backend.as_ref().is_some_and(|b| b.drain.is_some()),
        now,
    ));
    text.push_str(&exceptions::of_breaker(
        plane,
        name,
        breaker,
        breaker.mode(policy),
    ));
    let limit = plane.concurrency_limits.explain(fleet, name);
    if let Some(limit) = &limit {
        let waits = explain::waits(&plane.snapshots.queue(name));
        text.push_str(&format!(" The backend is slow: {waits}; it {limit}."));
    } else if is_slow || breaker.is_throttled_as_slow() {
        let queue = explain::queue(&plane.snapshots.queue(name));
        text.push_str(&format!(" The backend is slow: {queue}."));
    }
    if let Some(cap) = plane.concurrency_limits.explain_cap(fleet, name) {
        text.push_str(&format!(" The backend has a bulkhead: {cap}."));
    }
    text.push_str(&diverted);
    text.push_str(&kept_writes::sentence(plane, fleet, name, is_slow));
    if let Some(seen) = &seen {
        // Describe the backend's throttle, unless it was set because the backend is slow and the
        // text already describes a concurrency limit. Such a throttle only imitates that limit for
        // agents that cannot enforce the limit.
        if limit.is_none() || !breaker.is_throttled_as_slow() {
            text.push_str(&throttle(name, seen, now));
        }
        let live = breaker.admission(policy, None, now) > 0.0;
        text.push_str(&failed_how(fleet, name, seen, live));
    }
    let figures = seen.as_ref().map(|s| &s.figures);
    let wanted = figures.map_or(0.0, |f| f.demand_milli as f64 / 1000.0);
    text.push_str(&would_have_refused(breaker, policy, wanted, now));
    text.push_str(&services::by_plan(plane, name));
    text.push_str(&health.text);
    text.push_str(&plane.ejections.explain(name, now));
    let causes = plane.reporting.incidents.explain(name);
    text.push_str(&causes);
    if breaker.admission(policy, None, now) > 0.0 {
        text.push_str(&exceptions::of_endpoints(plane, fleet, name, &causes, now));
    }
    text.push_str(&endpoint_drains::sentences(plane, name));
    text.push_str(&weights::sentences(plane, fleet, name));
    if let Some(capacity) = plane.concurrency_limits.explain_capacity(name) {
        text.push_str(&format!(" {capacity}"));
    }
    Ok(v1::ExplainBackendResponse {
        summary: text,
        outage_summary,
        limit_summary: plane.concurrency_limits.summary(name).unwrap_or_default(),
        backend,
        last_transition,
        evidence,
        next,
        next_time: next_time.map(timestamp),
        policy: Some(policy.into()),
        config_revision: fleet.revision,
        history: decode(&history.events),
        failures: seen.as_ref().map(|seen| seen.figures.failures().into()),
    })
}

/// Returns whether any requests to the backend's service are being rejected.
fn is_refusing(plane: &Plane, name: &BackendName) -> bool {
    let service = plane.snapshots.services.get(name.service());
    service.is_some_and(|seen| seen.figures.rates.refused > 0.0)
}

fn summary(
    name: &BackendName,
    breaker: &Breaker,
    policy: &BreakerPolicy,
    last: Option<&v1::Event>,
    evidence: Option<&v1::Evidence>,
    is_drained: bool,
    now: Timestamp,
) -> String {
    let mut text = match forced(breaker) {
        // An operator's override is active, so describe only the override. The breaker's own state
        // is frozen during an override and would mislead.
        Some((over, how)) => format!(
            "{name} {how} by {} for another {:.0} s: {}.",
            over.actor,
            now.until(over.expires).as_secs_f64(),
            over.reason
        ),
        None => decided(name, breaker, policy, last, is_drained, now),
    };
    // Show the request statistics only while the breaker admits requests. While it admits none, the
    // statistics still date from its last state change.
    let live = breaker.admission(policy, None, now) > 0.0;
    if let (true, Some(evidence)) = (live, evidence) {
        text.push_str(&format!(" Now: {}.", evidence.summary));
        text.push_str(&low_coverage(evidence, policy));
    }
    text
}

/// Returns an explanatory sentence if some POPs see failures, but the breaker cannot open
/// fleet-wide because too few agents are reporting.
fn low_coverage(evidence: &v1::Evidence, policy: &BreakerPolicy) -> String {
    if evidence.pops_failing == 0 || evidence.coverage >= policy.min_coverage {
        return String::new();
    }
    format!(
        " Only {:.0} % of the agents are reporting, but {:.0} % are needed to open the breaker \
         fleet-wide (breaker.min_coverage).",
        (evidence.coverage * 100.0).floor(),
        policy.min_coverage * 100.0
    )
}

/// Describes how recent requests failed, and names the configured timeout if any requests timed
/// out.
fn failed_how(
    fleet: &ActiveConfig,
    name: &BackendName,
    seen: &BackendSnapshot,
    live: bool,
) -> String {
    let counts = seen.figures.failures();
    let mut text = match (live, explain::failures(&counts)) {
        // Do not list the failures while the breaker admits requests (`live`), because the "Now: …"
        // sentence of the explanation already lists them.
        (true, _) => String::new(),
        (false, none) if none.is_empty() => none,
        (false, kinds) => format!(" Failures in the last 10 s: {kinds}."),
    };
    let service = fleet.backend(name).map(|(service, _)| service);
    if let Some(service) = service.filter(|_| counts.timeout > 0) {
        let wait = service.timeouts.response_headers.as_secs_f64();
        text.push_str(&format!(
            " The response timeout is {wait} s (timeouts.response_headers)."
        ));
    }
    text
}

/// Returns the operator's override if it forces the breaker open, forces it closed or disables it.
/// The second value is a phrase that describes the override's effect on requests.
fn forced(breaker: &Breaker) -> Option<(&Override, &'static str)> {
    let over = breaker.over.as_ref()?;
    match over.mode {
        Mode::ForcedOpen => Some((over, "admits no requests because it is forced open")),
        Mode::ForcedClosed => Some((over, "admits all requests because it is forced closed")),
        Mode::Disabled => Some((over, "admits all requests because its breaker is disabled")),
        Mode::Enforce | Mode::Shadow => None,
    }
}

/// Describes a breaker's state and its last state change. This is used when no operator's override
/// forces or disables the breaker.
fn decided(
    name: &BackendName,
    breaker: &Breaker,
    policy: &BreakerPolicy,
    last: Option<&v1::Event>,
    is_drained: bool,
    now: Timestamp,
) -> String {
    let circuit = &breaker.fleet;
    let mut text = format!("{name} is {}", circuit.state().as_str());
    if matches!(circuit, Circuit::Closed { .. }) && !is_drained {
        let throttle = breaker.throttle.map_or(1.0, |t| t.admission);
        let share = circuit.admission(now).min(throttle) * 100.0;
        text.push_str(&format!(", admits {share:.0} % of requests"));
    }
    let since = now.since(convert::backend::since(circuit)).as_secs_f64();
    match last {
        Some(last) => {
            // Strip the backend's name from the start of the event's summary, because the sentence
            // being built already names the backend.
            let what = last.summary.strip_prefix(name.as_str());
            let what = what.unwrap_or(&last.summary).trim_start();
            text.push_str(&format!(" (state changed {since:.1} s ago): {what}."));
        }
        None => text.push_str(" and has never changed state."),
    }
    for (pop, circuit) in &breaker.pops {
        text.push_str(&format!(
            " For POP {pop} only, the breaker is {}.",
            circuit.state().as_str()
        ));
    }
    if let Some(over) = &breaker.over {
        let left = now.until(over.expires).as_secs_f64();
        let mode = over.mode.as_str();
        text.push_str(&format!(
            " An override by {} sets the mode to {mode} for another {left:.0} s: {}.",
            over.actor, over.reason
        ));
    } else if policy.mode != Mode::Enforce {
        let mode = policy.mode.as_str();
        text.push_str(&format!(
            " The mode is {mode}, so decisions are not enforced."
        ));
    }
    text
}

/// For a breaker in SHADOW mode, returns a sentence (with a leading space) that says how many
/// requests it would reject if it were enforced. `wanted` is the demand in requests per second.
/// Returns an empty string in other modes, or if no requests would be rejected.
fn would_have_refused(
    breaker: &Breaker,
    policy: &BreakerPolicy,
    wanted: f64,
    now: Timestamp,
) -> String {
    let throttle = breaker.throttle.map_or(1.0, |throttle| throttle.admission);
    let refused = wanted * (1.0 - breaker.fleet.admission(now).min(throttle));
    match breaker.mode(policy) {
        Mode::Shadow if refused > 0.0 => {
            format!(
                " Without SHADOW mode, {refused:.1} of {wanted:.1} requests/s would be rejected."
            )
        }
        _ => String::new(),
    }
}

/// Describes the backend's throttle, and the request rates that it is based on.
fn throttle(name: &BackendName, seen: &BackendSnapshot, now: Timestamp) -> String {
    let Some(throttle) = &seen.breaker.throttle else {
        return String::new();
    };
    let suspects = seen.evidence.as_ref().map_or(&[][..], |e| &e.suspects);
    let load = seen
        .figures
        .load(suspects, seen.breaker.evidence_since(), now);
    let took = load.per_second(load.accepted);
    let wanted = load.per_second(load.wanted);
    let what = explain::throttle(name.as_str(), throttle.admission, took, wanted);
    let shed = match explain::shedding(seen.breaker.mix, throttle.admission) {
        shed if shed.is_empty() => shed,
        shed => format!("; shedding {shed}"),
    };
    format!(
        " Throttled for {:.0} s: {what} over the last {:.0} s{shed}.",
        now.since(throttle.since).as_secs_f64(),
        load.span.as_secs_f64()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_shown_while_requests_pass_and_not_as_leftovers() {
        let now = Timestamp::from_millis(9_000);
        let name = BackendName::parse("pay/us-east").expect("a valid name");
        let has_figures = |fleet: &Circuit, mode: Mode| {
            let breaker = Breaker {
                fleet: fleet.clone(),
                ..Breaker::new(1, now)
            };
            let policy = BreakerPolicy {
                mode,
                ..BreakerPolicy::default()
            };
            let evidence = v1::Evidence {
                summary: "6 of 6 requests failed".into(),
                ..v1::Evidence::default()
            };
            let text = summary(&name, &breaker, &policy, None, Some(&evidence), false, now);
            text.contains("Now: 6 of 6 requests failed.")
        };
        let closed = Breaker::new(1, now).fleet;
        let open = Circuit::Open {
            since: now,
            until: now + Duration::from_secs(30),
            trips: 1,
        };
        assert!(has_figures(&closed, Mode::Enforce));
        assert!(!has_figures(&open, Mode::Enforce));
        assert!(has_figures(&open, Mode::Shadow), "its traffic flows");
    }

    #[test]
    fn failures_that_too_few_agents_report_name_the_setting() {
        let said = |pops_failing, coverage| {
            let evidence = v1::Evidence {
                pops_failing,
                coverage,
                ..v1::Evidence::default()
            };
            low_coverage(&evidence, &BreakerPolicy::default())
        };
        assert_eq!(
            said(2, 0.499),
            " Only 49 % of the agents are reporting, but 50 % are needed to open the breaker \
             fleet-wide (breaker.min_coverage)."
        );
        assert_eq!(said(2, 0.5), "");
        assert_eq!(said(0, 0.2), "");
    }

    #[test]
    fn a_forced_backend_is_described_as_clients_meet_it_and_not_as_its_breaker_is() {
        let now = Timestamp::from_millis(9_000);
        let name = BackendName::parse("pay/us-east").expect("a valid name");
        let policy = BreakerPolicy::default();
        let open = Circuit::Open {
            since: now,
            until: now + Duration::from_secs(30),
            trips: 1,
        };
        let closed = Breaker::new(1, now).fleet;
        for (mode, fleet, met) in [
            (
                Mode::ForcedOpen,
                closed,
                "no requests because it is forced open",
            ),
            (
                Mode::ForcedClosed,
                open.clone(),
                "all requests because it is forced closed",
            ),
            (
                Mode::Disabled,
                open,
                "all requests because its breaker is disabled",
            ),
        ] {
            let over = Override {
                mode,
                actor: "ada".into(),
                reason: "the database moves".into(),
                created: now,
                expires: now + Duration::from_secs(600),
            };
            let breaker = Breaker {
                fleet,
                over: Some(over),
                ..Breaker::new(1, now)
            };
            assert_eq!(
                summary(&name, &breaker, &policy, None, None, false, now),
                format!("pay/us-east admits {met} by ada for another 600 s: the database moves.")
            );
            let (next, at) = next(&breaker, &policy, None, now);
            assert_eq!(next, "the override expires");
            assert_eq!(at, Some(now + Duration::from_secs(600)));
        }
    }

    #[test]
    fn in_shadow_it_says_what_it_would_refuse() {
        let now = Timestamp::from_millis(9_000);
        let text = |fleet: Circuit, mode: Mode| {
            let breaker = Breaker {
                fleet,
                ..Breaker::new(1, now)
            };
            let policy = BreakerPolicy {
                mode,
                ..BreakerPolicy::default()
            };
            would_have_refused(&breaker, &policy, 200.0, now)
        };
        let closed = Breaker::new(1, now).fleet;
        let open = Circuit::Open {
            since: now,
            until: now + Duration::from_secs(30),
            trips: 1,
        };
        assert_eq!(text(closed, Mode::Shadow), "");
        assert_eq!(text(open.clone(), Mode::Enforce), "", "it does refuse them");
        assert_eq!(
            text(open, Mode::Shadow),
            " Without SHADOW mode, 200.0 of 200.0 requests/s would be rejected."
        );
    }
}
