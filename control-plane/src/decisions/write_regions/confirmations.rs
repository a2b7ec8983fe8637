//! Finds the agents that each running switch waits for.
//!
//! Each replica knows only its own agents' confirmations, and tells the others which are missing. A
//! replica that has not heard of a switch yet therefore counts as unconfirmed with all its agents.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rampmeter_api::v1;

use super::{Published, switch::NAMED};
use crate::{
    decisions::DecisionContext,
    state::peers::{self, roster},
};

/// How long a changed decision is sent to the other replicas ahead of the journal.
const RECENT: Duration = Duration::from_secs(3);

/// How long a switch waits for an agent that has lost this replica, before the roster decides.
const LOST_FOR: Duration = Duration::from_secs(10);

/// Returns the first agents of the fleet that a running switch waits for, or `None` if they have not
/// been counted yet.
pub(super) fn unconfirmed(ctx: &DecisionContext, record: &v1::WriteRegion) -> Option<Vec<String>> {
    let key = (record.service.clone(), record.running_switch()?.term());
    (ctx.write_regions.state.lock().unconfirmed.get(&key)).cloned()
}

/// Returns the first agents that may be sending writes, but are not this replica's.
pub(super) fn elsewhere(ctx: &DecisionContext) -> Vec<String> {
    let agents = KnownAgents::of(ctx);
    let all = agents
        .of_others
        .into_values()
        .flatten()
        .chain(agents.missing);
    let all = BTreeSet::from_iter(all.filter(|one| !agents.own.contains(one)));
    all.into_iter().take(NAMED).collect()
}

/// Updates what the other replicas read, and which agents each running switch waits for.
pub(super) fn share(
    ctx: &DecisionContext,
    published: &Published,
    changed: &[&String],
    claims: Vec<v1::RoleClaims>,
) {
    let now = ctx.clock.now();
    let running = published
        .decisions
        .values()
        .filter_map(|record| Some((record.service.clone(), record.running_switch()?.term())));
    let running = BTreeSet::from_iter(running);
    let agents = (!running.is_empty()).then(|| KnownAgents::of(ctx));
    let agents = agents.unwrap_or_default();
    let state = &mut *ctx.write_regions.state.lock();
    state.confirmed.retain(|key, _| running.contains(key));
    state.begun_isolated.retain(|key| running.contains(key));
    state.callers.retain(|key, _| running.contains(key));
    state.recent.retain(|_, at| now.since(*at) < RECENT);
    state
        .recent
        .extend(changed.iter().map(|one| ((*one).clone(), now)));
    state.unconfirmed.clear();
    let mut switches = Vec::new();
    for key in &running {
        let confirmed = state.confirmed.get(key);
        let lacks = |agent: &&String| confirmed.is_none_or(|all| !all.contains(agent.as_str()));
        let own = Vec::from_iter(agents.own.iter().filter(lacks).take(NAMED).cloned());
        let mut all = BTreeSet::from_iter(own.iter().cloned());
        all.extend(agents.missing.iter().filter(lacks).take(NAMED).cloned());
        for (replica, listed) in &agents.of_others {
            let snapshot = state
                .others
                .iter()
                .find(|(name, _)| name.as_str() == replica);
            let mut switches = snapshot.iter().flat_map(|(_, other)| &other.switches);
            match switches.find(|one| (&one.service, one.term) == (&key.0, key.1)) {
                Some(progress) => all.extend(progress.unconfirmed_agents.iter().cloned()),
                None if listed.is_empty() => all.extend([format!("those of replica {replica}")]),
                None => all.extend(listed.iter().filter(lacks).take(NAMED).cloned()),
            }
        }
        let all = all.into_iter().take(NAMED).collect();
        state.unconfirmed.insert(key.clone(), all);
        switches.push(v1::SwitchProgress {
            service: key.0.clone(),
            term: key.1,
            unconfirmed_agents: own,
        });
    }
    let recent = state.recent.keys();
    let own = v1::WriteRegionsSnapshot {
        changes: (recent.filter_map(|one| published.decisions.get(one).cloned())).collect(),
        switches,
        claims,
    };
    if std::mem::replace(&mut state.own, own) != state.own {
        ctx.shared_resources.hurry();
    }
}

/// The agents that may be sending writes.
#[derive(Default)]
struct KnownAgents {
    /// This replica's connected agents, and its lost agents that the roster may not list yet.
    own: Vec<String>,
    /// The agents that are connected to each other replica.
    of_others: BTreeMap<String, Vec<String>>,
    /// The agents that disconnected without a clean shutdown, and have not been replaced.
    missing: BTreeSet<String>,
}

impl KnownAgents {
    fn of(ctx: &DecisionContext) -> Self {
        let now = ctx.clock.now();
        let mut of_others = BTreeMap::new();
        let mut connected = BTreeSet::new();
        for (replica, presence) in ctx.peers.replicas() {
            if replica != ctx.name {
                let agents = presence
                    .agents
                    .iter()
                    .filter(|one| peers::is_connected(one));
                let names = Vec::from_iter(agents.map(|one| one.agent.to_string()));
                connected.extend(names.iter().cloned());
                of_others.insert(replica.to_string(), names);
            }
        }
        let mut own = ctx.sessions.presence(now);
        own.retain(|one| {
            // The roster lists no agent that was lost in its first seconds.
            let is_unlisted = || (ctx.journal.lock().roster.get(one.agent.as_str())).is_none();
            peers::is_connected(one) || now.since(one.heard) < LOST_FOR || is_unlisted()
        });
        let own = Vec::from_iter(own.iter().map(|one| one.agent.to_string()));
        let orphans = ctx.peers.missing().into_iter().map(|one| one.to_string());
        let missing = roster::missing(ctx).into_iter().map(|entry| entry.agent);
        let missing = orphans.chain(missing);
        let missing = missing.filter(|one| !connected.contains(one) && !own.contains(one));
        Self {
            missing: missing.collect(),
            own,
            of_others,
        }
    }
}
