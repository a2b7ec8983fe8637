//! Renders the output of `rampctl explain`, which shows why a backend is in its current state.

use rampmeter_api::v1::{
    Backend, BreakerState, ByPriority, EndpointStatus, Event, Evidence, ExplainBackendResponse,
    Graph, ListEndpointsResponse, Mode, Plan, Policy,
};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::{
        Eye,
        backends::{admission, mode, note},
        events, graph, plans, traffic,
    },
    words, wrap,
};

/// The number of health-checked endpoints that an explanation lists.
const CHECKED: usize = 10;

pub(crate) fn render(answer: &ExplainBackendResponse, eye: Eye) -> String {
    with_more(answer, None, None, None, eye)
}

/// Renders the explanation of a backend's state. Adds those of the following that are given: the
/// traffic that the failover `plan` assigns to the backend, its `graph` and its `worst` endpoints.
pub(crate) fn with_more(
    answer: &ExplainBackendResponse,
    plan: Option<&Plan>,
    graph: Option<&Graph>,
    worst: Option<&ListEndpointsResponse>,
    eye: Eye,
) -> String {
    let mut out = String::new();
    Word::plain(&answer.summary).write(&mut out, 0, eye.colour);
    out += "\n\n";
    let worst = worst.filter(|list| !list.endpoints.is_empty());
    facts(answer, plan, worst.is_some(), eye).write(&mut out, "", eye.colour);
    if let Some(width) = eye.width {
        out = wrap::text(&out, width, eye.colour);
    }
    out.extend(graph.map(|graph| graph::last_hour(graph, eye)));
    if let Some(worst) = worst {
        let name = &worst.endpoints[0].backend;
        let more = format!("run `rampctl endpoints {name}` for more");
        out += "\nEndpoints, worst first\n";
        out += &traffic::endpoints(worst, "  ", &more, eye);
    }
    let status = answer.backend.iter().flat_map(|b| &b.endpoint_status);
    let mut status: Vec<_> = status.collect();
    if !status.is_empty() {
        out += "\nHealth checks\n";
        if status.len() > CHECKED {
            status.sort_by_key(|one| (one.healthy, one.unhealthy_pops.is_empty()));
        }
        let more = status.split_off(status.len().min(CHECKED)).len();
        endpoints(&status).write(&mut out, "  ", eye.colour);
        if more > 0 {
            out += &format!("  and {more} more, which `-o json` lists\n");
        }
    }
    if let Some(evidence) = &answer.evidence {
        reporters(&mut out, evidence, eye);
    }
    if !answer.history.is_empty() {
        out += "\nHistory\n";
        let oldest_first = answer.history.iter().rev();
        out += &events::table(oldest_first, "  ", eye);
    }
    out
}

fn facts(
    answer: &ExplainBackendResponse,
    plan: Option<&Plan>,
    has_endpoints: bool,
    eye: Eye,
) -> Table {
    let mut table = Table::plain();
    let mut fact = |name: &str, value: Word| table.row([Word::new(name, Tone::Faint), value]);
    if let Some(backend) = &answer.backend {
        fact("state", words::state(backend.state()));
        fact("since", since(backend, eye).into());
        let forced = matches!(backend.mode(), Mode::ForcedOpen | Mode::ForcedClosed);
        fact(
            "mode",
            if forced {
                overrules(backend)
            } else {
                mode(backend)
            },
        );
        fact("admission", admission(backend));
        if let Some(share) = backend.throttle {
            fact("throttle", Word::new(throttle(share), Tone::Warn));
        }
        if let Some(mix) = backend.mix.filter(|mix| words::total(mix) > 0.0) {
            fact("demand", mixed(&mix, &backend.shedding).into());
        }
        if let Some(planned) = plan.and_then(|plan| planned(backend, plan)) {
            fact("plan", planned.into());
        } else if let Some(capacity) = backend.capacity_per_second {
            fact("capacity", format!("{}/s", words::rate(capacity)).into());
        }
        fact("decision", words::version(backend.version).into());
        if backend.trips > 0 {
            fact("trips", format!("{} consecutive", backend.trips).into());
        }
        let note = note(backend, eye);
        if !note.is_empty() {
            fact("note", note.into());
        }
        if backend.endpoint_status.is_empty() && !has_endpoints {
            fact("endpoints", backend.endpoints.join(", ").into());
        }
    }
    if !answer.next.is_empty() {
        let names_time = answer
            .backend
            .as_ref()
            .is_some_and(|one| one.state() == BreakerState::Open && one.mode() != Mode::ForcedOpen);
        let when = words::until(answer.next_time, eye.now).filter(|_| !names_time);
        let when = when.map(|when| format!(" ({when})")).unwrap_or_default();
        fact("next", format!("{}{when}", answer.next).into());
    }
    if let Some(last) = &answer.last_transition {
        fact("last change", last_change(last).into());
    }
    if let Some(evidence) = &answer.evidence {
        fact("evidence", strength(evidence).into());
        fact("quorum", vantage(evidence).into());
    }
    if let Some(policy) = &answer.policy {
        fact("policy", rules(policy).into());
        fact("", pace(policy, answer.config_revision).into());
    }
    table
}

/// Formats a backend's FORCED_OPEN or FORCED_CLOSED mode, adding a note that the mode takes
/// precedence over the breaker's state.
fn overrules(backend: &Backend) -> Word {
    let mode = words::mode(backend.mode());
    Word::new(
        format!("{mode}, regardless of the breaker state"),
        Tone::Warn,
    )
}

fn throttle(share: f64) -> String {
    let share = words::percent(share);
    format!("admitting {share} of requests, because demand exceeds what the backend accepts")
}

fn mixed(mix: &ByPriority, shedding: &str) -> String {
    let mix = words::by_priority(mix);
    match shedding {
        "" => format!("{mix} requests/s; the breaker is shedding none"),
        shedding => format!("{mix} requests/s; shedding {shedding}"),
    }
}

/// Describes how much traffic the failover plan sends to the backend, and the backend's capacity.
fn planned(backend: &Backend, plan: &Plan) -> Option<String> {
    let (_, region) = backend.name.split_once('/')?;
    let figures = plan.regions.iter().find(|f| f.region == region)?;
    let version = words::version(plan.version);
    let drained = if figures.drained { "; drained" } else { "" };
    let capacity = match figures.capacity_per_second {
        Some(_) => format!("; capacity {}", plans::capacity(figures)),
        None => " and sets no upper bound".to_owned(),
    };
    Some(format!(
        "version {version} sends {} requests/s here{capacity}{drained}",
        words::rate(figures.planned_per_second),
    ))
}

fn endpoints(all: &[&EndpointStatus]) -> Table {
    let mut table = Table::new(&["ENDPOINT", "HEALTH", "CHECKED BY", "CHECKS/S", "ERROR"]);
    for status in all {
        let health = match (status.healthy, status.unhealthy_pops.as_slice()) {
            (true, []) => Word::new("healthy", Tone::Good),
            (true, pops) => Word::new(format!("unhealthy at {}", pops.join(", ")), Tone::Warn),
            (false, _) => Word::new("unhealthy", Tone::Bad),
        };
        table.row([
            Word::plain(&status.endpoint),
            health,
            status.probers.join(", ").into(),
            words::rate(status.probes_per_second).into(),
            Word::plain(&status.error),
        ]);
    }
    table
}

fn since(backend: &Backend, eye: Eye) -> String {
    let clock = words::clock(backend.state_time);
    format!(
        "{clock} UTC, {} ago",
        words::ago(backend.state_time, eye.now)
    )
}

fn last_change(event: &Event) -> String {
    let clock = words::clock(event.event_time);
    format!("{clock} UTC by {}: {}", event.actor, event.summary)
}

fn strength(e: &Evidence) -> String {
    let rule = words::reason(e.rule());
    let Evidence {
        score,
        score_threshold,
        bad,
        requests,
        ..
    } = e;
    let onset = match e.onset_time {
        Some(_) => format!(" since {} UTC", words::clock(e.onset_time)),
        None => String::new(),
    };
    format!(
        "{rule}: score {score:.1} (threshold {score_threshold:.1}); {bad} of {requests} requests \
         failed or were slow{onset} (a rate of {} is tolerated, {} is not)",
        words::percent(e.tolerated_rate),
        words::percent(e.intolerable_rate),
    )
}

fn vantage(e: &Evidence) -> String {
    format!(
        "{} of {} active POPs see the problem, {} needed; {} of agents are reporting",
        e.pops_failing,
        e.pops_active,
        e.pops_needed,
        words::percent(e.coverage)
    )
}

fn rules(p: &Policy) -> String {
    let slow = match p.slow_call_duration {
        Some(slow) => format!(
            ", or {} slower than {}",
            words::percent(p.slow_call_rate_threshold),
            words::wire_duration(Some(slow))
        ),
        None if p.slow_call_factor > 0.0 => format!(
            ", or {} slower than {} times the baseline",
            words::percent(p.slow_call_rate_threshold),
            p.slow_call_factor
        ),
        None => String::new(),
    };
    let alone = if p.alone {
        "no other region can serve, so the breaker "
    } else {
        ""
    };
    format!(
        "{alone}opens at {} failures, {} failures and overloads{slow}, over {} with at least {} \
         requests",
        words::percent(p.failure_rate_threshold),
        words::percent(p.overload_rate_threshold),
        words::wire_duration(p.window),
        p.min_request_volume
    )
}

fn pace(p: &Policy, revision: u64) -> String {
    format!(
        "stays open for {}, backing off to {}; closes after {} successful trials, {} at a time; \
         ramps up over {} (config revision {revision})",
        words::wire_duration(p.open_duration),
        words::wire_duration(p.max_open_duration),
        p.half_open_successes,
        match p.half_open_max_trials {
            u32::MAX => "several".to_owned(),
            most => most.to_string(),
        },
        words::wire_duration(p.ramp_duration)
    )
}

fn reporters(out: &mut String, evidence: &Evidence, eye: Eye) {
    if !evidence.pops.is_empty() {
        *out += "\nPOPs\n";
        let mut table = Table::new(&[
            "POP",
            "SCORE",
            "FAILED/SLOW",
            "REQUESTS",
            "AGENTS",
            "VOTE",
            "EXCLUDED AGENT",
        ]);
        for pop in &evidence.pops {
            let vote = match (pop.failing, pop.votes_failing) {
                (true, _) => Word::new("failing (POP scope)", Tone::Bad),
                (false, true) => Word::new("failing", Tone::Warn),
                (false, false) => Word::new("healthy", Tone::Good),
            };
            table.row([
                Word::plain(&pop.pop),
                format!("{:.1}", pop.score).into(),
                pop.bad.into(),
                pop.requests.into(),
                pop.agents.into(),
                vote,
                Word::plain(&pop.left_out_agent),
            ]);
        }
        table.write(out, "  ", eye.colour);
    }
    if !evidence.suspects.is_empty() {
        *out += "\nSuspect agents, whose failures no other agent confirms\n";
        let mut table = Table::new(&["AGENT", "POP", "SCORE", "FAILED/SLOW", "REQUESTS"]);
        for suspect in &evidence.suspects {
            table.row([
                Word::new(&suspect.agent, Tone::Warn),
                Word::plain(&suspect.pop),
                format!("{:.1}", suspect.score).into(),
                suspect.bad.into(),
                suspect.requests.into(),
            ]);
        }
        table.write(out, "  ", eye.colour);
    }
}
