//! Problems that an operator should look at, each with the command that shows more.

use std::collections::BTreeMap;

use breaker_core::explain;
use rampmeter_api::v1;

use super::render;
use crate::{
    access::durability,
    backup::losses,
    config::{Fleet, requires},
    outages,
    plane::Plane,
    rollouts, splits, traffic,
};

/// Problems of one kind that are named.
const NAMED: usize = 5;

/// For how many seconds a lost agent is a problem; it is listed for longer.
const LOST_FOR: i64 = 3600;

/// Everything, the most urgent first.
pub(super) fn all(plane: &Plane, fleet: Option<&Fleet>, agents: &[v1::Agent]) -> Vec<String> {
    let mut all = Vec::new();
    let mut add = |found: Vec<String>, what: &str| {
        let more = found.len().saturating_sub(NAMED);
        all.extend(found.into_iter().take(NAMED));
        if more > 0 {
            all.push(format!("{more} more {what}"));
        }
    };
    // `rampctl` and the dashboard know a region's outage by this command.
    let regions = outages::region::ongoing(plane).into_iter();
    add(
        regions
            .map(|outage| format!("{}: `rampctl regions`", outage.summary))
            .collect(),
        "regions are down",
    );
    add(
        outages::sentences(plane),
        "backends have an outage: `rampctl outages`",
    );
    add(
        losses::sentences(plane),
        "decisions are lost: `rampctl events`",
    );
    add(Vec::from_iter(traffic::problem(plane)), "");
    add(
        rollouts::problems(plane)
            .iter()
            .map(|one| format!("{}: `rampctl rollout`", one.summary))
            .collect(),
        "rollouts were taken back",
    );
    add(refusing(plane), "services refuse requests");
    if let Some(live) = plane.in_force() {
        add(requires::unmet(plane, &live.file), "features are lacking");
    }
    add(
        splits::sentences(plane, None),
        "splits are rolled back: `rampctl split list`",
    );
    add(of_agents(plane, agents), "problems of agents");
    add(missing(plane), "");
    add(slow(plane), "backends are slow");
    add(foreign(plane), "control planes have another authority");
    add(waiting(plane), "plans wait for approval");
    add(empty_pops(fleet, agents), "POPs have no agent");
    let lost = agents.iter().filter(|agent| agent.lost && is_recent(agent));
    let lost = lost.map(|a| {
        format!(
            "agent {} of POP {} is lost: `rampctl agents`",
            a.name, a.pop
        )
    });
    add(lost.collect(), "agents are lost");
    add(host_files(plane, agents), "agents refuse their host file");
    add(files(plane), "fleet files are not in force");
    all.extend(durability::problem(plane));
    all.extend(plane.backups.problem());
    all
}

/// A host that was taken away for good is no problem for a whole day.
fn is_recent(agent: &v1::Agent) -> bool {
    let silence = agent.last_heard.as_ref();
    silence.is_some_and(|ago| ago.seconds < LOST_FOR)
}

fn missing(plane: &Plane) -> Vec<String> {
    let agents = plane.peers.missing();
    let names: Vec<_> = agents.iter().take(NAMED).map(|a| a.as_str()).collect();
    let more = if agents.len() > NAMED { ", …" } else { "" };
    let text = format!(
        "agents missing from this view: {} ({}{more}); their replica is gone or has no store",
        agents.len(),
        names.join(", ")
    );
    Vec::from_iter((!agents.is_empty()).then_some(text))
}

fn slow(plane: &Plane) -> Vec<String> {
    let (board, now) = (&plane.board, plane.clock.now());
    let all = board.all().into_iter();
    let said = all.filter_map(|(name, seen)| {
        let limit = plane
            .usage
            .limits
            .explain(&name)
            .map(|limit| format!("it {limit}"));
        let how = limit.or_else(|| {
            board
                .is_slow(&name, &seen, now)
                .then(|| explain::queue(&board.queue(&name)))
        })?;
        Some(format!("{name} is slow, {how}: `rampctl explain {name}`"))
    });
    said.collect()
}

fn refusing(plane: &Plane) -> Vec<String> {
    let services = plane.board.services.all().into_iter();
    let refusing = services.filter_map(|(name, seen)| {
        let rates = &seen.figures.rates;
        let refused = rates.refused + rates.over_quota;
        let wanted = rates.succeeded + rates.failed + refused;
        (refused > 0.0).then(|| {
            format!(
                "{name} refuses {refused:.1} of {wanted:.1} requests/s: `rampctl service {name}`"
            )
        })
    });
    refusing.collect()
}

/// Agents of one control plane would be refused by the other.
fn foreign(plane: &Plane) -> Vec<String> {
    let Some(pki) = &plane.access.pki else {
        return Vec::new();
    };
    let trusted = pki.current().roots.fingerprints();
    let replicas = plane.peers.replicas().into_iter();
    let foreign = replicas.filter(|(_, p)| !trusted.contains(&p.authority));
    let foreign = foreign.map(|(replica, _)| {
        format!(
            "{replica} has another authority than {}: copy --pki from one to the other",
            plane.name
        )
    });
    foreign.collect()
}

fn waiting(plane: &Plane) -> Vec<String> {
    let services = plane.board.services.all().into_iter();
    let waiting = services.filter(|(_, seen)| seen.steering.proposed.is_some());
    let waiting = waiting
        .map(|(name, _)| format!("a plan of {name} waits for approval: `rampctl plan {name}`"));
    waiting.collect()
}

fn empty_pops(fleet: Option<&Fleet>, agents: &[v1::Agent]) -> Vec<String> {
    let pops = fleet.iter().flat_map(|fleet| fleet.config.pops.keys());
    let has_agent = |pop: &str| agents.iter().any(|agent| !agent.lost && agent.pop == pop);
    let empty = pops.filter(|pop| !has_agent(pop.as_str()));
    empty.map(|pop| format!("POP {pop} has no agent")).collect()
}

fn host_files(plane: &Plane, agents: &[v1::Agent]) -> Vec<String> {
    let hosts = &plane.journal.lock().hosts;
    let connected = agents.iter().filter(|agent| !agent.lost);
    let hosts = connected.filter_map(|agent| hosts.get(&agent.name));
    let refusing = hosts.filter(|host| !host.file_error.is_empty());
    let said = refusing.map(|v1::Host { agent, name, .. }| {
        format!("agent {agent} on {name} refuses its host file or a certificate: `rampctl agents`")
    });
    said.collect()
}

/// What agents lack for the fleet file, each thing once.
fn of_agents(plane: &Plane, agents: &[v1::Agent]) -> Vec<String> {
    let hosts = &plane.journal.lock().hosts;
    let connected = agents.iter().filter(|agent| !agent.lost);
    let mut problems = BTreeMap::<_, (&str, usize)>::new();
    for host in connected.filter_map(|agent| hosts.get(&agent.name)) {
        for problem in &host.problems {
            problems.entry(problem).or_insert((&host.agent, 0)).1 += 1;
        }
    }
    let said = problems
        .into_iter()
        .map(|(problem, (first, count))| match count {
            1 => format!("agent {first}: {problem}"),
            _ => format!("agent {first} and {} more: {problem}", count - 1),
        });
    said.collect()
}

fn files(plane: &Plane) -> Vec<String> {
    let files = render::files(plane).into_iter();
    let other = files.filter(|(_, file)| !file.problem.is_empty());
    let other = other.map(|(replica, file)| {
        format!("the fleet file {} on {replica} {}", file.path, file.problem)
    });
    other.collect()
}
