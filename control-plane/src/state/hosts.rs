//! Keeps a record of the machine that each agent runs on, so that operators can locate agents,
//! including disconnected ones. The records are stored in the control plane's journal.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use fleet_rules::{AgentId, PopId, Timestamp, text::escape};
use rampmeter_api::{convert::timestamp, v1};

use super::{
    StateContext,
    journal::{Record, Table, time},
    peers,
};
use crate::store::AgentPresence;

/// The interval at which a connected agent's host record is rewritten, so that it does not expire.
const REFRESH_EVERY: Duration = Duration::from_hours(1);

/// The maximum length of a host name, a commit and an error message, in characters.
const NAME_LIMIT: usize = 253;
const COMMIT_LIMIT: usize = 64;
const ERROR_LIMIT: usize = 500;

/// The maximum number of problems that are stored for each agent.
const PROBLEMS_KEPT: usize = 5;

/// Records that an agent connected from the address `peer`, and clears the stored details about the
/// agent's machine. The agent sends new details after connecting, unless its version is too old to
/// do so.
pub(crate) fn connected(ctx: &StateContext, agent: &AgentId, peer: Option<IpAddr>) {
    change(ctx, agent, |host| {
        host.peer_address = peer.map(|peer| peer.to_string()).unwrap_or_default();
        (host.name, host.file_error, host.problems, host.notes) = Default::default();
        host.commit.clear();
    });
}

/// Stores the host name, commit and problems from an agent's host report.
pub(crate) fn record(ctx: &StateContext, agent: &AgentId, report: &v1::HostReport) {
    change(ctx, agent, |host| {
        host.name = kept(&report.name, NAME_LIMIT);
        host.commit = kept(&report.commit, COMMIT_LIMIT);
        host.file_error = kept(&report.file_error, ERROR_LIMIT);
        let problems = report.problems.iter().take(PROBLEMS_KEPT);
        host.problems = problems.map(|text| kept(text, ERROR_LIMIT)).collect();
    });
}

/// Sets the notes that `rampctl agents` shows for an Envoy or HAProxy.
pub(crate) fn set_notes(ctx: &StateContext, agent: &AgentId, notes: &[String]) {
    let notes = notes.iter().map(|note| kept(note, ERROR_LIMIT));
    change(ctx, agent, |host| host.notes = notes.collect());
}

fn kept(text: &str, limit: usize) -> String {
    escape(&text.chars().take(limit).collect::<String>()).into_owned()
}

/// Rewrites the host records of connected agents, so that they do not expire.
pub(crate) fn refresh(ctx: &StateContext) {
    let now = ctx.clock.now();
    for session in ctx.sessions.connected() {
        let agent = &session.who.agent;
        let written = ctx
            .journal
            .lock()
            .hosts
            .get(agent.as_str())
            .map(Record::time);
        if written.is_some_and(|at| now.since(at) >= REFRESH_EVERY) {
            change(ctx, agent, |_| {});
        }
    }
}

fn change(ctx: &StateContext, agent: &AgentId, edit: impl FnOnce(&mut v1::Host)) {
    let now = ctx.clock.now();
    let hosts = &mut ctx.journal.lock().hosts;
    let mut host = hosts.get(agent.as_str()).cloned().unwrap_or_default();
    agent.as_str().clone_into(&mut host.agent);
    host.create_time.get_or_insert(timestamp(now));
    host.update_time = Some(timestamp(now.max(host.time() + Duration::from_millis(1))));
    edit(&mut host);
    hosts.put(host);
}

/// Returns an agent's listen address, with `0.0.0.0` or `[::]` replaced by the IP address that the
/// agent connects from.
pub(crate) fn reachable(address: String, host: Option<&v1::Host>) -> String {
    let with_peer = || {
        let listens = address.parse::<SocketAddr>().ok();
        let port = listens.filter(|at| at.ip().is_unspecified())?.port();
        Some(SocketAddr::new(host?.peer_address.parse().ok()?, port).to_string())
    };
    with_peer().unwrap_or(address)
}

/// Returns the lost agents that a new agent has replaced. A new agent counts as a replacement if it
/// is in the same POP and its name first appeared after the loss. Each new agent replaces at most
/// one lost agent.
pub(crate) fn replaced<'a>(
    agents: impl Iterator<Item = &'a AgentPresence> + Clone,
    hosts: &Table<v1::Host>,
) -> BTreeSet<AgentId> {
    let mut lost: Vec<_> = agents.clone().filter(|a| !peers::is_connected(a)).collect();
    lost.sort_by_key(|agent| std::cmp::Reverse(agent.heard));
    let Some(first_loss) = lost.last().map(|agent| agent.heard) else {
        return BTreeSet::new();
    };
    let mut arrivals = BTreeMap::<&PopId, Vec<Timestamp>>::new();
    for agent in agents {
        // Determine when the agent first appeared, capped at the time of its last message. The cap
        // is needed because the agent's host record may be newer than that message, which would
        // make a lost agent count as its own replacement.
        let came = hosts
            .get(agent.agent.as_str())
            .map(|host| time(host.create_time).min(agent.heard));
        let came = came.filter(|came| *came > first_loss);
        arrivals.entry(&agent.pop).or_default().extend(came);
    }
    arrivals
        .values_mut()
        .for_each(|times| times.sort_unstable());
    // Keep only the lost agents that have a replacement, by pairing each POP's most recently lost
    // agent with its most recently added one. A new agent counts as a replacement even if it was
    // later lost too.
    lost.retain(|agent| {
        let times = arrivals.get_mut(&agent.pop);
        times.is_some_and(|times| times.pop_if(|came| *came > agent.heard).is_some())
    });
    lost.into_iter().map(|agent| agent.agent.clone()).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        plane::Plane,
        store::{ReplicaId, memory::MemoryStore},
    };

    #[tokio::test]
    async fn a_commit_is_forgotten_when_the_agent_reconnects_because_it_may_be_older_now() {
        let name = ReplicaId::new("one");
        let plane = Plane::new(
            name.clone(),
            Arc::new(MemoryStore::new(name)),
            String::new(),
        );
        let agent = AgentId::new("a").unwrap();
        let commit = || plane.journal.lock().hosts.get("a").unwrap().commit.clone();
        let report = v1::HostReport {
            commit: "9bbb8654ab".to_owned(),
            ..Default::default()
        };
        record(&plane, &agent, &report);
        assert_eq!(commit(), "9bbb8654ab");
        connected(&plane, &agent, None);
        assert_eq!(commit(), "");
    }

    #[test]
    fn each_new_agent_replaces_one_of_its_pop_that_was_lost_before() {
        let at = Timestamp::from_millis;
        let mut hosts = Table::<v1::Host>::default();
        // Each row has the agent's name, its POP, when it first connected, and when it was lost.
        let agents = [
            ("old", "fra1", 1, None),
            ("lost-1", "fra1", 1, Some(10)),
            ("lost-2", "fra1", 1, Some(20)),
            ("crashed", "fra1", 21, Some(30)),
            ("new", "fra1", 31, None),
            ("lost-3", "iad1", 1, Some(10)),
            ("lost-at-once", "sin1", 41, Some(40)),
            ("earlier", "iad1", 9, None),
        ];
        let agents = agents.map(|(name, pop, came, lost): (_, _, _, Option<u64>)| {
            let host = v1::Host {
                agent: name.to_owned(),
                create_time: Some(timestamp(at(came))),
                ..Default::default()
            };
            hosts.put(host);
            AgentPresence {
                agent: AgentId::new(name).unwrap(),
                instance: lost.map_or("1", |_| "").to_owned(),
                pop: PopId::new(pop).unwrap(),
                version: String::new(),
                address: String::new(),
                connected: at(came),
                heard: at(lost.unwrap_or(99)),
                round_trip: Duration::ZERO,
                in_sync: true,
                config_revision: 1,
                config_error: String::new(),
            }
        });
        let replaced = replaced(agents.iter(), &hosts);
        let names: Vec<_> = replaced.iter().map(AgentId::as_str).collect();
        assert_eq!(names, ["crashed", "lost-2"]);
    }

    #[test]
    fn an_agent_that_listens_everywhere_is_shown_at_its_peer_address() {
        let host = v1::Host {
            peer_address: "fd00::7".to_owned(),
            ..Default::default()
        };
        let shown = |address: &str| reachable(address.to_owned(), Some(&host));
        assert_eq!(shown("0.0.0.0:8080"), "[fd00::7]:8080");
        assert_eq!(shown("10.0.0.1:8080"), "10.0.0.1:8080");
        assert_eq!(reachable("[::]:80".to_owned(), None), "[::]:80");
    }
}
