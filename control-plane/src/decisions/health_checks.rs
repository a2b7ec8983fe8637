//! Assigns health checks to agents. Every replica computes the same assignment for the whole fleet
//! and sends it to its own agents.
//!
//! An agent whose stream has closed is replaced immediately, and a silent agent is replaced after
//! [`SILENCE`]. Other replicas follow when they read this replica's updated list of agents. That
//! takes at most two health check intervals, unless the intervals are very short. While the store
//! is unreachable, replicas cannot see each other, so each one assigns checks among its own agents
//! and has its own results.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_config::{Kind, model};
use fleet_rules::{
    AgentId, BackendName, PopId,
    probing::{Finding, Probed, Unhealthy, assign, merge},
};
use rampmeter_api::v1;

use crate::{
    state::{
        StateContext,
        sessions::{SILENCE, Sessions, health_checks::Assignment},
        shutdown::pause,
    },
    store::{EndpointView, ReplicaView},
};

/// The interval at which the assignment of health checks is recomputed.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The endpoints that need health checks, and the agents that are available to run the checks. The
/// checks are reassigned only when one of these lists changes.
#[derive(Debug, Default, PartialEq)]
struct Survey {
    endpoints: Vec<Probed>,
    agents: BTreeMap<PopId, BTreeSet<AgentId>>,
}

/// Keeps the agents' health check assignments up to date until the process exits.
pub(crate) async fn run(ctx: &StateContext) {
    let mut survey = Survey::default();
    let mut assigned = BTreeMap::<AgentId, Arc<Assignment>>::new();
    loop {
        let latest = check(ctx);
        let changed = latest != survey;
        if changed {
            survey = latest;
            assigned = assign(&survey.endpoints, &survey.agents)
                .into_iter()
                .map(|(agent, probed)| (agent, Arc::new(Assignment::of(&probed))))
                .collect();
        }
        if changed || !assigned.is_empty() {
            send(&ctx.sessions, &assigned);
        }
        if !pause(ctx, CHECK_EVERY).await {
            return;
        }
    }
}

fn check(ctx: &StateContext) -> Survey {
    let Some(fleet) = ctx.config() else {
        return Survey::default();
    };
    let backends = fleet.backends();
    let endpoints = backends.flat_map(|(name, service, backend)| {
        let check = service.health_check.as_ref();
        let endpoints = check.map(|_| &backend.endpoints).into_iter().flatten();
        endpoints.map(move |endpoint| Probed {
            backend: name.clone(),
            endpoint: endpoint.to_string(),
            probers: check.map_or(0, |check| check.probers_per_pop),
        })
    });
    let endpoints: Vec<_> = endpoints.collect();
    let agents = if endpoints.is_empty() {
        BTreeMap::new()
    } else {
        live(ctx, |version| Kind::of(version).can().probes)
    };
    Survey { endpoints, agents }
}

/// Returns the agents whose version `can_check`, grouped by POP. An agent must be connected to some
/// replica and have been heard from recently.
pub(super) fn live(
    ctx: &StateContext,
    can_check: impl Fn(&str) -> bool,
) -> BTreeMap<PopId, BTreeSet<AgentId>> {
    let now = ctx.clock.now();
    let mut pops = BTreeMap::<PopId, BTreeSet<AgentId>>::new();
    for session in ctx.sessions.connected() {
        if can_check(&session.who.version) && now.since(session.heard()) < SILENCE {
            let pop = pops.entry(session.who.pop.clone()).or_default();
            pop.insert(session.who.agent.clone());
        }
    }
    for (replica, agent) in ctx.peers.agents() {
        if replica != ctx.name && can_check(&agent.version) && now.since(agent.heard) < SILENCE {
            pops.entry(agent.pop).or_default().insert(agent.agent);
        }
    }
    pops
}

/// Tells each connected agent which endpoints to health-check, if its list has changed or its
/// stream is new. An empty list is also sent, so that the agent stops any checks that it was
/// assigned earlier.
fn send(sessions: &Sessions, assigned: &BTreeMap<AgentId, Arc<Assignment>>) {
    for session in sessions.connected() {
        let theirs = assigned.get(&session.who.agent).cloned();
        session.probes.send_if_modified(|held| {
            let theirs = match (&held, theirs) {
                (None, theirs) => theirs,
                (Some(_), theirs) => Some(theirs.unwrap_or_default()),
            };
            let changed = *held != theirs;
            if changed {
                *held = theirs;
            }
            changed
        });
    }
}

/// Returns the configured endpoints of a backend, or nothing if its service has no health check.
pub(crate) fn configured<'a>(
    config: &'a model::Fleet,
    name: &BackendName,
) -> impl Iterator<Item = String> + 'a {
    let is_checked = config.service(name.service()).health_check.is_some();
    let checked = config.backend(name).filter(|_| is_checked);
    let endpoints = checked.into_iter().flat_map(|backend| &backend.endpoints);
    endpoints.map(ToString::to_string)
}

/// Combines all agents' health check results and returns the configured endpoints that are
/// unhealthy.
pub(crate) fn unhealthy(
    config: &model::Fleet,
    name: &BackendName,
    figures: &ReplicaView,
) -> BTreeMap<String, Unhealthy> {
    if figures.endpoints.is_empty() {
        return BTreeMap::new();
    }
    let configured: BTreeSet<_> = configured(config, name).collect();
    let findings = figures.endpoints.iter().map(|view| Finding {
        endpoint: &view.endpoint,
        pop: &view.pop,
        healthy: view.healthy,
        unhealthy: view.unhealthy,
    });
    merge(findings.filter(|finding| configured.contains(finding.endpoint)))
}

/// Returns the endpoints that fail their health check at some, but not all, of their IP addresses.
/// Each endpoint is mapped to its error message.
pub(crate) fn partly_failing(figures: &ReplicaView) -> BTreeMap<&str, &str> {
    let views = figures.endpoints.iter();
    let views = views.filter(|view| {
        view.error
            .starts_with(fleet_rules::probing::SOME_ADDRESSES_FAIL)
    });
    views.map(|view| (&*view.endpoint, &*view.error)).collect()
}

/// Returns whether every endpoint of the backend has a recent health check result.
pub(crate) fn is_complete(
    config: &model::Fleet,
    name: &BackendName,
    figures: &ReplicaView,
) -> bool {
    let probed: BTreeSet<&str> = figures.endpoints.iter().map(|v| &*v.endpoint).collect();
    !probed.is_empty() && configured(config, name).all(|endpoint| probed.contains(&*endpoint))
}

/// Returns whether every endpoint of the backend is unhealthy, either as seen from `pop` or, if
/// `pop` is `None`, from all POPs.
pub(crate) fn is_hopeless(
    config: &model::Fleet,
    name: &BackendName,
    unhealthy: &BTreeMap<String, Unhealthy>,
    pop: Option<&PopId>,
) -> bool {
    let hopeless = |endpoint: String| match (unhealthy.get(&endpoint), pop) {
        (None, _) => false,
        (Some(unhealthy), Some(pop)) => unhealthy.at(pop),
        (Some(unhealthy), None) => *unhealthy == Unhealthy::Everywhere,
    };
    !unhealthy.is_empty() && configured(config, name).all(hopeless)
}

/// Builds the message that lists a backend's unhealthy endpoints for agents.
pub(crate) fn wire(
    name: &BackendName,
    unhealthy: &BTreeMap<String, Unhealthy>,
) -> v1::BackendHealth {
    let endpoint = |(endpoint, unhealthy): (&String, &Unhealthy)| v1::UnhealthyEndpoint {
        endpoint: endpoint.clone(),
        pops: pops(unhealthy),
    };
    v1::BackendHealth {
        backend: name.as_str().to_owned(),
        unhealthy: unhealthy.iter().map(endpoint).collect(),
    }
}

/// Returns every configured endpoint with its health check results, for the status API.
pub(crate) fn status(
    config: &model::Fleet,
    name: &BackendName,
    figures: &ReplicaView,
) -> Vec<v1::EndpointStatus> {
    let unhealthy = unhealthy(config, name, figures);
    let endpoints = configured(config, name).map(|endpoint| {
        let views = || figures.endpoints.iter().filter(|v| v.endpoint == endpoint);
        let probers = views().flat_map(|view| &view.probers);
        v1::EndpointStatus {
            healthy: !unhealthy.contains_key(&endpoint),
            unhealthy_pops: unhealthy.get(&endpoint).map(pops).unwrap_or_default(),
            probers: probers.map(|agent| agent.as_str().to_owned()).collect(),
            error: why(views()),
            probes_per_second: views().map(|view| view.probes).sum(),
            endpoint,
        }
    });
    endpoints.collect()
}

/// Returns the error of a recent failed health check, preferring one from a POP that considers the
/// endpoint unhealthy.
pub(crate) fn why<'a>(views: impl Iterator<Item = &'a EndpointView> + Clone) -> String {
    let failing = views
        .clone()
        .find(|v| v.unhealthy > 0 && !v.error.is_empty());
    let any = || views.clone().find(|v| !v.error.is_empty());
    failing
        .or_else(any)
        .map(|v| v.error.clone())
        .unwrap_or_default()
}

/// Returns the POPs at which an endpoint is unhealthy. An empty list means all POPs.
fn pops(unhealthy: &Unhealthy) -> Vec<String> {
    match unhealthy {
        Unhealthy::Everywhere => Vec::new(),
        Unhealthy::At(pops) => pops.iter().map(|pop| pop.as_str().to_owned()).collect(),
    }
}

/// Describes where an endpoint is unhealthy, for use in messages: "at every POP" or "at fra1,
/// iad1".
pub(crate) fn location(unhealthy: &Unhealthy) -> String {
    match unhealthy {
        Unhealthy::Everywhere => "at every POP".to_owned(),
        Unhealthy::At(_) => format!("at {}", pops(unhealthy).join(", ")),
    }
}
