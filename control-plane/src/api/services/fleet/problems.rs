//! Builds the list of problems that `rampctl status` and the dashboard show. Each problem names the
//! command that gives more detail.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fleet_config::secrets::Sight;
use fleet_rules::{explain, ids::ServiceName, incident::rejections_matter};
use rampmeter_api::v1::{self, ProblemKind, WriteState};

use super::render;
use crate::{
    api::notices,
    auth::durability,
    decisions::{config_changes::required_features, rollouts, splits, write_regions},
    plane::Plane,
    reporting::{
        outages::{self, region},
        unrouted,
    },
    state::{
        config::ActiveConfig, journal::Record, lost_decisions, peers::roster, problem::Problem,
        sessions::SILENCE,
    },
};

/// The maximum number of problems of one kind that `rampctl status` and the dashboard list. Further
/// problems are shown only as a count.
const NAMED: usize = 5;

/// For how many seconds an agent that has lost its connection is reported as a problem. The agent
/// stays in the agent list for longer.
const LOST_FOR: i64 = 3600;

/// A replica is named as behind once its work has waited this long.
const BEHIND_FROM: Duration = Duration::from_secs(2);

/// The problems that have been found, with what each is about.
#[derive(Default)]
pub(super) struct Problems {
    pub(super) texts: Vec<String>,
    pub(super) subjects: Vec<v1::ProblemSubject>,
}

impl Problems {
    /// Adds the first of the `found` problems, and counts the others as "N more `what`".
    fn add(
        &mut self,
        kind: ProblemKind,
        found: impl IntoIterator<Item = impl Into<Problem>>,
        what: &str,
    ) {
        let mut found = Vec::from_iter(found.into_iter().map(Into::into));
        if found.len() > NAMED {
            let more = found.drain(NAMED..).count();
            found.push(format!("{more} more {what}").into());
        }
        for Problem { text, name, minor } in found {
            self.texts.push(text);
            self.subjects.push(v1::ProblemSubject {
                kind: kind.into(),
                name,
                minor,
            });
        }
    }
}

/// Returns all current problems, most urgent first.
pub(super) fn all(
    plane: &Plane,
    fleet: Option<&ActiveConfig>,
    agents: &[v1::Agent],
    sight: &Sight,
) -> Problems {
    use ProblemKind::{
        IdleBackend, Incident, Outage, PartialView, RegionOutage, Rollback, Unspecified as Other,
    };
    let mut all = Problems::default();
    all.add(PartialView, notices::warnings(plane), "");
    // The `rampctl` of 727ad14d recognises a region outage by the start and the end of this text.
    let regions = region::ongoing(&plane.journal).into_iter();
    let regions = regions.map(|outage| format!("{}: `rampctl regions`", outage.summary));
    all.add(RegionOutage, regions, "regions are down");
    let what = "services have affected clients or a fault: `rampctl top`";
    all.add(Incident, plane.reporting.incidents.problems(), what);
    let what = "backends have an outage: `rampctl outages`";
    all.add(Outage, outages::problems(plane), what);
    let what = "decisions were lost: `rampctl events`";
    all.add(Other, lost_decisions::sentences(&plane.journal), what);
    all.add(Other, unrouted::problem(plane, sight), "");
    let rolled_back = rollouts::problems(plane).into_iter();
    let rolled_back = rolled_back.map(|one| format!("{}: `rampctl rollout`", one.summary));
    all.add(Rollback, rolled_back, "rollouts were rolled back");
    all.add(Incident, refusing(plane), "services are rejecting requests");
    if let Some(live) = plane.config() {
        let what = "services' writes have not followed failover.primary: `rampctl primary`";
        all.add(Other, write_regions::failed_changes(plane, &live), what);
        let unmet = required_features::unmet(plane, &live.file);
        all.add(Other, unmet, "required features are unsupported");
        let ignored = required_features::ignored_keys(plane, &live.file, None);
        all.add(Other, ignored, "keys are ignored by older agents");
    }
    let what = "splits are rolled back: `rampctl split list`";
    all.add(Rollback, splits::sentences(&plane.journal, None), what);
    let what = "problems are reported by agents";
    all.add(Other, of_agents(plane, agents), what);
    all.add(Other, missing(plane, agents), "");
    all.add(Other, plane.endpoints_needed.problem(), "");
    let what = "idle backends have unreachable endpoints";
    all.add(IdleBackend, plane.standbys.problems(), what);
    all.add(Incident, slow(plane), "backends are slow");
    all.add(Other, behind(plane), "replicas are behind");
    all.add(Other, foreign(plane), "control planes use a different CA");
    all.add(Other, waiting(plane), "plans are waiting for approval");
    all.add(Other, empty_pops(fleet, agents), "POPs have no agent");
    let lost = agents.iter().filter(|agent| agent.lost && is_recent(agent));
    let lost = lost.map(|a| {
        format!(
            "agent {} in POP {} has lost its connection: `rampctl agents`",
            a.name, a.pop
        )
    });
    all.add(Other, lost, "agents have lost their connection");
    let what = "agents rejected their host file";
    all.add(Other, host_files(plane, agents), what);
    all.add(Other, files(plane), "fleet files are not active");
    all.add(Other, durability::problem(&plane.auth), "");
    all.add(Other, plane.backups.problem(), "");
    all
}

/// Returns whether an agent lost its connection recently enough to be reported as a problem.
/// Without this time limit, a host that was removed for good would be reported for a whole day.
fn is_recent(agent: &v1::Agent) -> bool {
    let silence = agent.last_heard.as_ref();
    silence.is_some_and(|ago| ago.seconds < LOST_FOR)
}

/// Reports the missing agents that are not `listed` as connected or lost, because their replica has
/// disappeared or restarted.
fn missing(plane: &Plane, listed: &[v1::Agent]) -> Vec<String> {
    let now = plane.clock.now();
    let listed = BTreeSet::from_iter(listed.iter().map(|agent| agent.name.as_str()));
    let unlisted = roster::missing(plane).into_iter().filter(|entry| {
        let ago = now.since(entry.time());
        ago >= SILENCE && ago.as_secs() < LOST_FOR as u64 && !listed.contains(entry.agent.as_str())
    });
    let mut agents = BTreeSet::from_iter(unlisted.map(|entry| entry.agent));
    agents.extend(plane.peers.missing().iter().map(ToString::to_string));
    let names: Vec<_> = agents.iter().take(NAMED).map(String::as_str).collect();
    let more = if agents.len() > NAMED { ", …" } else { "" };
    let text = format!(
        "agents missing from this view: {} ({}{more}); their replica is down, has restarted or \
         cannot reach the store",
        agents.len(),
        names.join(", ")
    );
    Vec::from_iter((!agents.is_empty()).then_some(text))
}

fn slow(plane: &Plane) -> Vec<String> {
    let Some(fleet) = plane.config() else {
        return Vec::new();
    };
    let board = &plane.snapshots;
    let now = plane.clock.now();
    let all = board.all().into_iter();
    let said = all.filter_map(|(name, seen)| {
        let limit = plane
            .concurrency_limits
            .explain(&fleet, &name)
            .map(|limit| format!("it {limit}"))
            .or_else(|| plane.concurrency_limits.explain_cap(&fleet, &name));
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
    let services = plane.snapshots.services.all().into_iter();
    let refusing = services.filter_map(|(name, seen)| {
        let rates = &seen.figures.rates;
        let refused = rates.refused + rates.over_quota;
        let wanted = rates.succeeded + rates.failed + refused;
        rejections_matter(refused, wanted).then(|| {
            format!(
                "{name} is rejecting {refused:.1} of {wanted:.1} requests/s: `rampctl service \
                 {name}`"
            )
        })
    });
    refusing.collect()
}

fn behind(plane: &Plane) -> Vec<String> {
    let replicas = plane.peers.replicas().into_iter();
    let behind = replicas.filter(|(_, presence)| presence.behind >= BEHIND_FROM);
    let behind = behind.map(|(replica, presence)| {
        format!(
            "replica {replica} is {} s behind, so its agents get decisions late: check its CPU \
             and its connection to the store",
            presence.behind.as_secs()
        )
    });
    behind.collect()
}

/// Returns a problem for each replica whose CA this replica does not trust, because this replica
/// would reject agents with a certificate from that CA.
fn foreign(plane: &Plane) -> Vec<String> {
    let Some(pki) = &plane.auth.access.pki else {
        return Vec::new();
    };
    let trusted = pki.current().roots.fingerprints();
    let replicas = plane.peers.replicas().into_iter();
    let foreign = replicas.filter(|(_, p)| !trusted.contains(&p.authority));
    let foreign = foreign.map(|(replica, _)| {
        format!(
            "{replica} uses a different CA from {}: copy the --pki directory from one to the other",
            plane.name
        )
    });
    foreign.collect()
}

fn waiting(plane: &Plane) -> Vec<String> {
    let services = plane.snapshots.services.all().into_iter();
    // The incident of a service whose writes wait already gives the command that moves them.
    let has_incident = |name: &ServiceName| {
        let status = plane
            .config()
            .and_then(|fleet| write_regions::status(plane, &fleet, name));
        status.is_some_and(|status| matches!(status.state(), WriteState::Down | WriteState::NoRole))
    };
    let waiting =
        services.filter(|(name, seen)| seen.steering.proposed.is_some() && !has_incident(name));
    let waiting = waiting.map(|(name, _)| {
        format!("a failover plan for {name} is waiting for approval: `rampctl plan {name}`")
    });
    waiting.collect()
}

fn empty_pops(fleet: Option<&ActiveConfig>, agents: &[v1::Agent]) -> Vec<String> {
    let pops = fleet.iter().flat_map(|fleet| fleet.file.pops.keys());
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
        format!("agent {agent} on {name} rejected its host file or a certificate: `rampctl agents`")
    });
    said.collect()
}

/// Reports the problems that keep agents from fully applying the fleet file. If several agents have
/// the same problem, it is listed once.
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

/// Reports the fleet files on disk that are not active. A problem that several replicas share is
/// listed once.
fn files(plane: &Plane) -> Vec<String> {
    let mut replicas = BTreeMap::<_, Vec<_>>::new();
    for (replica, file) in render::files(plane) {
        if !file.problem.is_empty() {
            let same = replicas.entry((file.path, file.problem)).or_default();
            same.push(replica.to_string());
        }
    }
    let other = replicas.into_iter().map(|((path, problem), replicas)| {
        format!("the fleet file {path} on {} {problem}", replicas.join(", "))
    });
    other.collect()
}
