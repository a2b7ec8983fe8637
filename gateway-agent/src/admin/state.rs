//! Builds the `/state` page: a JSON view of what this agent is doing and why, for on-call operators
//! and for tests.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, RandomState},
    sync::{Arc, LazyLock},
};

use agent_core::{
    addresses::TargetAddress,
    admit::{
        counts::{
            errors::ErrorLabels,
            recorder::{Counters, OUTCOMES, REFUSALS, RETRIES, SERVED, Tally},
        },
        outliers::counts::{CandidateCounts, GroupBy},
        rejection::RejectionReason,
        routing::{Injection, RegionRouting, Strategy},
        rule::{AdmissionRule, Rule, ruling},
    },
    clock::{self, nanos},
    fleet::{
        apply::ReceivedDecision,
        backend_state::{BackendState, Change},
        control::Control,
        service_state::ServiceState,
    },
};
use fleet_config::RequestKey;
use fleet_rules::{
    Circuit, Mode, Timestamp, admission::Shares, breaker::StateName, steering::Fault,
};
use rampmeter_api::convert::decision::Decision;
use response_cache::kept::COUNTED;
use serde_json::{Value, json};

use crate::{
    admin::{diversions, metrics},
    attached::Serving,
};

/// Stands for the error in a file. The error itself can quote a secret, which viewers must not see.
pub(crate) const REJECTED: &str = "the file was rejected; see this agent's log for the cause";

/// The key for the hashes on this page. Without one, a reader could hash guessed addresses, paths
/// and API keys, and compare the results.
static HASH_KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Returns the complete JSON document served at `/state`.
pub fn state(control: &Control) -> Value {
    let now = control.clock.now();
    let backends = control.backends.values();
    let services = control.services.values();
    json!({
        "agent": control.identity.agent.as_str(),
        "pop": control.identity.pop.as_str(),
        "version": env!("CARGO_PKG_VERSION"),
        "features": fleet_config::features::known(),
        "ready": control.is_ready(),
        "lost_regions": control.lost_regions(),
        "config": {
            "revision": control.config_revision(),
            "rollout": control.rollout(),
            "source": control.source.as_str(),
            "error": control.config_error.as_ref().map(|_| REJECTED),
        },
        "host": {"error": control.host_error.as_ref().map(|_| REJECTED), "warning": control.host_warning()},
        "bootstrap": {"error": control.bootstrap_error().map(|_| REJECTED)},
        "problems": control.problems(),
        "control_plane": link(control),
        "errors": errors(control),
        "services": services.map(|service_state| service(control, service_state, now)).collect::<Vec<_>>(),
        "splits": metrics::splits(control),
        "cache": {
            "bytes": control.store().bytes(),
            "max_bytes": control.store().limit(),
            "entries": control.store().entries(),
        },
        "probing": probing(control, now),
        "backends": backends.map(|backend_state| backend(control, backend_state, now)).collect::<Vec<_>>(),
    })
}

/// Counts the error responses that this agent generated, by reason. The counts cover all services
/// and unrouted requests, and include each request once.
fn errors(control: &Control) -> Value {
    let services = control.services.values();
    let of_services = services.flat_map(|service_state| service_state.service.errors());
    sums(
        Serving::of(control)
            .telemetry
            .counts
            .errors
            .read()
            .chain(of_services),
    )
}

fn sums(errors: impl Iterator<Item = (ErrorLabels, u64)>) -> Value {
    let mut sums = BTreeMap::<_, u64>::new();
    for ((reason, _), count) in errors {
        *sums.entry(reason).or_default() += count;
    }
    json!(sums)
}

fn link(control: &Control) -> Value {
    let status = &control.status;
    let connected = status.connected.as_ref();
    json!({
        "connected": connected.is_some(),
        "address": connected.map(|c| &c.address),
        "replica": connected.map(|c| &c.replica),
        "connected_since_unix_ms": connected.map(|c| c.since_unix_ms),
        "last_error": status.last_error,
        "store_unavailable": status.store_unavailable,
        "isolated": control.has_isolated_replica(),
        "streams": status.streams,
        "reports": status.reports,
        "report_bytes": status.report_bytes,
        "valid_for_ms": control.valid_for.as_millis() as u64,
    })
}

fn service(control: &Control, service_state: &ServiceState, now: Timestamp) -> Value {
    let routing = service_state.way();
    let service = &service_state.service;
    let held = control.steerings.get(service.name.as_str());
    let counters = service_state.counters();
    let plan = held.map(|held| {
        json!({
            "epoch": held.decision.version.epoch,
            "revision": held.decision.version.revision,
            "heard_ms_ago": now.since(held.heard).as_millis() as u64,
            "stale": !held.is_fresh(now, control.valid_for),
            "applied_unix_ms": held.applied_unix_ms,
        })
    });
    json!({
        "name": service.name.as_str(),
        "course": course(&routing),
        "decision": plan,
        "regions": regions(service_state, &routing),
        "shed": routing.plan().map(|(bands, _)| bands.shed()),
        "mix": routing.mix.shares().0,
        "drill": routing.drill.as_ref().map(|drill| injection(control, drill, now)),
        "quota": quota(service_state, now),
        "kept": kept(service_state),
        "demand": counters.wanted().total() as u64,
        "demand_by_priority": counters.wanted().0.map(|count| count as u64),
        "served": named(&counters, &SERVED),
        "errors": sums(service.errors().into_iter()),
    })
}

fn quota(service_state: &ServiceState, now: Timestamp) -> Option<Value> {
    let quota = service_state.service.quota.as_ref()?;
    let settings = quota.settings();
    let standing = quota.standing(nanos(now));
    let key = settings.key.as_ref().map(|RequestKey::Header(name)| name);
    Some(json!({
        "configured_rate": settings.rate,
        "configured_burst": settings.burst,
        "key": key,
        "rate": standing.rate,
        "lent": standing.lent,
        "keys": standing.keys,
    }))
}

/// Returns the service's cache counters, or `None` if the service has no cache.
fn kept(service_state: &ServiceState) -> Option<Value> {
    let kept = service_state.service.kept.as_ref()?;
    let counts = COUNTED.into_iter().zip(kept.counts.read());
    let counts = counts.map(|((name, _), count)| (name.to_owned(), count.into()));
    Some(Value::Object(counts.collect()))
}

/// Returns the name that `/state` shows for the way in which the agent chooses a region for a
/// service's requests: in the configured order, by a failover plan, or by a plan that has gone
/// stale.
fn course(routing: &RegionRouting) -> &'static str {
    match routing.course {
        Strategy::InOrder(_) => "IN_ORDER",
        Strategy::Planned(_) => "PLANNED",
        Strategy::Stale { .. } => "STALE_PLAN",
    }
}

fn regions(service_state: &ServiceState, routing: &RegionRouting) -> Vec<Value> {
    let regions = service_state.service.regions.iter().enumerate();
    let bands = routing.plan().map(|(bands, _)| bands.regions());
    regions
        .map(|(at, backend)| {
            let band = bands.and_then(|bands| bands.get(at));
            json!({
                "name": backend.name.region(),
                "share": band.map(|band| band.share),
                "headroom": band.map(|band| band.headroom),
            })
        })
        .collect()
}

fn injection(control: &Control, drill: &Injection, now: Timestamp) -> Value {
    let mut backends = control
        .backends
        .values()
        .map(|backend_state| &backend_state.backend);
    let backend = backends.find(|backend| backend.index == drill.backend);
    json!({
        "id": drill.id,
        "backend": backend.map(|backend| backend.name.as_str()),
        "fault": match drill.fault {
            Fault::Error => "ERROR",
            Fault::Delay(_) => "DELAY",
            Fault::Dead => "DEAD",
        },
        "share": drill.share,
        "ends_in_ms": now.until(drill.until).as_millis() as u64,
    })
}

fn backend(control: &Control, backend_state: &BackendState, now: Timestamp) -> Value {
    let rule = backend_state.stance();
    let held = control.decisions.get(backend_state.backend.name.as_str());
    let newest = backend_state.changes.back();
    json!({
        "name": backend_state.backend.name.as_str(),
        "state": state_name(backend_state.state),
        "decided_by": decided_by(control, &rule, held),
        "admission": rule.admission(now),
        "throttle": rule.throttle(),
        "shadow": rule.shadow,
        "since_unix_ms": newest.map(|change| change.unix_ms),
        "changes": backend_state.changes.iter().map(change).collect::<Vec<_>>(),
        "decision": held.map(|held| decision(control, held, now)),
        "local": { "state": state_name(backend_state.local.state()), "trips": backend_state.local.circuit().trips() },
        "leases": leases(backend_state),
        "in_flight": backend_state.backend.in_flight(),
        "queued": backend_state.backend.shared.queue.len(),
        "held": backend_state.backend.shared.stall.held(),
        "learned_limit": backend_state.backend.learned_limit(),
        "failover_limit": backend_state.backend.learned_limit(),
        "max_concurrency": backend_state.max_concurrency(),
        "unhealthy_endpoints": backend_state.backend.shared.addresses.unhealthy().0,
        "endpoints": endpoints(backend_state),
        "discovery": metrics::discovery(control, &backend_state.backend.name, now),
        "avoided": diversions::avoided(&backend_state.backend, now),
        "moved_urls": backend_state.backend.shared.moved.count(),
        "accused": backend_state.blame.accused().iter().map(accused).collect::<Vec<_>>(),
        "counters": counts(backend_state),
    })
}

/// Describes each endpoint address of the backend: its ejection, drain, health check and slow start
/// status.
fn endpoints(backend_state: &BackendState) -> Vec<Value> {
    let addresses = &backend_state.backend.shared.addresses;
    let now = clock::instant();
    let targets = addresses.targets();
    let endpoint = |target: &Arc<TargetAddress>| {
        let left = addresses.ejected_for(target, now);
        let starting = target.slow_start_left(addresses.since_start(now));
        json!({
            "endpoint": target.endpoint.to_string(),
            "address": target.address.map(|address| address.to_string()),
            "ejected_for_ms": left.map(|left| left.as_millis() as u64),
            "ejection_reason": addresses.ejected_because(target, now).map(|reason| reason.as_str()),
            "ejected_by_fleet": addresses.is_ejected_by_fleet(target, now),
            "needed_by_siblings": target.is_needed(addresses.since_start(now)),
            "drained": addresses.is_drained(target),
            "fails_health_check": target.is_failing(),
            "awaits_health_check": target.is_unchecked(),
            "slow_start_for_ms": (!starting.is_zero()).then_some(starting.as_millis() as u64),
        })
    };
    targets.iter().map(endpoint).collect()
}

/// Returns the `/state` entry for a URL or client whose requests have recently failed: its hash,
/// and its counts of requests, failures, overloads and slow responses.
fn accused(accused: &CandidateCounts) -> Value {
    let seen = accused.outcomes.seen_since(Timestamp::default());
    let outcomes = seen.as_slow();
    json!({
        "by": match accused.by {
            GroupBy::Url => "URL",
            GroupBy::Caller => "CALLER",
        },
        "hash": format!("{:016x}", HASH_KEY.hash_one(accused.hash)),
        "requests": outcomes.requests,
        "failures": outcomes.failures,
        "overloads": outcomes.overloads,
        "slow": outcomes.slow,
    })
}

/// Describes the health checks that this agent runs, with their latest results.
fn probing(control: &Control, now: Timestamp) -> Value {
    let alone = control.probing.alone.iter();
    let found = control.probing.found().map(|(target, found)| {
        json!({
            "backend": target.backend.as_str(),
            "endpoint": target.endpoint,
            "healthy": found.health.is_healthy(),
            "error": found.error,
            "probed_ms_ago": now.since(found.at).as_millis() as u64,
        })
    });
    json!({
        "alone_for": alone.map(|service| service.as_str()).collect::<Vec<_>>(),
        "endpoints": found.collect::<Vec<_>>(),
    })
}

/// Returns the conventional upper-case name of a breaker state, such as `HALF_OPEN`.
pub fn state_name(state: StateName) -> &'static str {
    match state {
        StateName::Closed => "CLOSED",
        StateName::Open => "OPEN",
        StateName::HalfOpen => "HALF_OPEN",
    }
}

fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Enforce => "ENFORCE",
        Mode::Shadow => "SHADOW",
        Mode::ForcedOpen => "FORCED_OPEN",
        Mode::ForcedClosed => "FORCED_CLOSED",
        Mode::Disabled => "DISABLED",
    }
}

/// Returns which kind of breaker decision is currently rejecting requests to the backend: one for
/// the whole fleet (`FLEET`), one for this agent's POP (`POP`), this agent's own (`AGENT`), or an
/// operator's override (`OPERATOR`). Returns `None` if no decision is rejecting requests.
fn decided_by(
    control: &Control,
    rule: &AdmissionRule,
    held: Option<&ReceivedDecision<Decision>>,
) -> Option<&'static str> {
    let own = |held: &ReceivedDecision<Decision>| {
        let pop = &control.identity.pop;
        let of_pop = held.decision.pops.get(pop);
        of_pop
            .is_some_and(|own| std::ptr::eq(own, ruling(&held.decision, pop, control.clock.now())))
    };
    let fleet = if held.is_some_and(own) {
        "POP"
    } else {
        "FLEET"
    };
    match &rule.rule {
        Rule::Pass => None,
        Rule::Share(Shares {
            fleet: None,
            pop: None,
            throttle: None,
            ..
        }) => Some("AGENT"),
        Rule::Share(_) => Some(fleet),
        Rule::Refuse { reason, .. } => Some(match reason {
            RejectionReason::Override => "OPERATOR",
            RejectionReason::Local => "AGENT",
            RejectionReason::Open
            | RejectionReason::HalfOpen
            | RejectionReason::Ramp
            | RejectionReason::Throttle
            | RejectionReason::QueueTimeout
            | RejectionReason::WriteRegion
            | RejectionReason::Limit => fleet,
        }),
    }
}

fn change(change: &Change) -> Value {
    json!({
        "unix_ms": change.unix_ms,
        "from": state_name(change.from),
        "to": state_name(change.to),
        "by": if change.by_fleet { "FLEET" } else { "AGENT" },
    })
}

fn decision(control: &Control, held: &ReceivedDecision<Decision>, now: Timestamp) -> Value {
    let decision = &held.decision;
    let own = decision.pops.get(&control.identity.pop);
    let expires_in = decision.over.as_ref().map(|over| now.until(over.expires));
    json!({
        "epoch": decision.version.epoch,
        "revision": decision.version.revision,
        "mode": mode_name(decision.mode),
        "override_expires_in_ms": expires_in.map(|left| left.as_millis() as u64),
        "throttle": decision.throttle,
        "mix": decision.mix.shares().0,
        "fleet": circuit(&decision.fleet, now),
        "pop": own.map(|own| circuit(own, now)),
        "heard_ms_ago": now.since(held.heard).as_millis() as u64,
        "stale": !held.is_fresh(now, control.valid_for),
        "applied_unix_ms": held.applied_unix_ms,
    })
}

fn circuit(circuit: &Circuit, now: Timestamp) -> Value {
    let retry_in = match circuit {
        Circuit::Open { until, .. } => Some(now.until(*until).as_millis() as u64),
        Circuit::Closed { .. } | Circuit::HalfOpen { .. } => None,
    };
    json!({
        "state": state_name(circuit.state()),
        "admission": circuit.admission(now),
        "trips": circuit.trips(),
        "retry_in_ms": retry_in,
    })
}

fn leases(backend_state: &BackendState) -> Vec<Value> {
    let fleet = backend_state.leases.iter().map(|lease| ("FLEET", lease));
    let local = backend_state.local.lease().map(|lease| ("AGENT", lease));
    fleet
        .chain(local)
        .map(|(scope, lease)| {
            json!({ "id": lease.id, "scope": scope, "claimed": lease.is_claimed() })
        })
        .collect()
}

fn counts(backend_state: &BackendState) -> Value {
    let counters = &backend_state.counters();
    json!({
        "demand": counters.get(Tally::Demand),
        "directed": counters.wanted().total() as u64,
        "slow": counters.slow(),
        "overdue": counters.get(Tally::Overdue),
        "took_ms": counters.get(Tally::TookUs) / 1000,
        "usual_ms": counters.get(Tally::UsualUs) / 1000,
        "shadowed": counters.get(Tally::Shadowed),
        "outcomes": named(counters, &OUTCOMES),
        "refused": named(counters, &REFUSALS),
        "moved": diversions::moved(&backend_state.backend),
        "retries": named(counters, &RETRIES),
    })
}

fn named(counters: &Counters, names: &[(&str, Tally)]) -> Value {
    let counts = names
        .iter()
        .map(|(name, tally)| ((*name).to_owned(), json!(counters.get(*tally))));
    Value::Object(counts.collect())
}
