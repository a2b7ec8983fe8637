//! Tracks the other replicas and their agents. Replicas do not talk to each other directly, so each
//! one regularly writes a presence record with its list of agents to the store and reads those of
//! the others.

pub(crate) mod roster;

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fleet_config::Kind;
use fleet_rules::{AgentId, PopId, Timestamp};
use parking_lot::Mutex;

use super::{
    StateContext, events,
    sessions::{AgentIdentity, Duplicate, KNOWN_FOR, SILENCE},
};
use crate::store::{About, AgentPresence, Presence, ReplicaId};

/// The interval at which presence records are written to and read from the store.
pub(crate) const PRESENCE: Duration = Duration::from_secs(1);

/// If a replica heard from an agent within this time, the replica's statistics are assumed to
/// include that agent's traffic.
const COUNTED: Duration = Duration::from_secs(2);

/// The known replicas and their agents, including this replica.
#[derive(Debug, Default)]
pub(crate) struct Peers(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    replicas: Vec<(ReplicaId, Presence)>,
    /// While this replica is isolated, the last list that it read from the store. Those replicas
    /// may still be running, so their shares of fleet-wide limits stay reserved.
    before_isolation: Option<Vec<(ReplicaId, Presence)>>,
    /// The time at which `replicas` was read from the store.
    learned: Timestamp,
    /// The number of connected agents in each POP.
    population: BTreeMap<PopId, u32>,
    /// For each agent that any replica lists, the time of the agent's last message. Used to count
    /// how many agents are still reporting.
    heard: Vec<Timestamp>,
    /// The agents whose replica has disappeared and that no other replica lists, each with the time
    /// of its last message.
    orphans: BTreeMap<AgentId, Timestamp>,
    /// The cached result of `coverage` (the numbers of known agents and of reporting agents) and
    /// the time it was computed. The result is cached because it is needed for every report from an
    /// agent.
    counted: Option<(Timestamp, (u32, u32))>,
    /// The cached result of [`Peers::all_enforce_learned_limits`].
    enforce_limits: OnceCell<bool>,
}

impl Known {
    /// Returns the list of replicas that was last read from the store.
    fn last_read(&self) -> &[(ReplicaId, Presence)] {
        self.before_isolation.as_ref().unwrap_or(&self.replicas)
    }
}

impl Peers {
    /// Returns the live replicas with their agents.
    pub(crate) fn replicas(&self) -> Vec<(ReplicaId, Presence)> {
        self.0.lock().replicas.clone()
    }

    /// Returns the names of the live replicas.
    pub(crate) fn names(&self) -> Vec<ReplicaId> {
        let replicas = &self.0.lock().replicas;
        replicas.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Returns all connected agents, sorted by ID, each with the replica that serves it. If two
    /// replicas list an agent, the agent is paired with the replica that heard from it last.
    pub(crate) fn agents(&self) -> Vec<(ReplicaId, AgentPresence)> {
        let known = self.0.lock();
        let connected = latest(&known.replicas, is_connected).into_iter();
        connected.map(|(r, a)| (r.clone(), a.clone())).collect()
    }

    /// Returns whether every connected agent of the fleet enforces the learned concurrency limit.
    /// Envoy and HAProxy do not.
    pub(crate) fn all_enforce_learned_limits(&self) -> bool {
        let known = self.0.lock();
        *known.enforce_limits.get_or_init(|| {
            let agents = known
                .replicas
                .iter()
                .flat_map(|(_, presence)| &presence.agents);
            agents
                .filter(|agent| is_connected(agent))
                .all(|agent| Kind::of(&agent.version).can().reads_fleet_file)
        })
    }

    /// Returns the agents like [`Self::agents`], including those that an isolated replica no longer
    /// sees.
    pub(crate) fn last_known_agents(&self) -> Vec<(ReplicaId, AgentPresence)> {
        let known = self.0.lock();
        let connected = latest(known.last_read(), is_connected).into_iter();
        connected.map(|(r, a)| (r.clone(), a.clone())).collect()
    }

    /// Returns whether any replica other than `me` was alive when the store was last read.
    pub(crate) fn has_others(&self, me: &ReplicaId) -> bool {
        self.0
            .lock()
            .last_read()
            .iter()
            .any(|(replica, _)| replica != me)
    }

    /// Returns whether `me` is the first live replica in name order. This selects a single replica
    /// for work that should not be done twice.
    pub(crate) fn is_first(&self, me: &ReplicaId) -> bool {
        self.0
            .lock()
            .replicas
            .iter()
            .all(|(replica, _)| replica >= me)
    }

    /// Returns the agents that are unaccounted for: their replica has disappeared and no other
    /// replica lists them. Only agents that were heard from in the last minute are included.
    pub(crate) fn missing(&self) -> Vec<AgentId> {
        self.0.lock().orphans.keys().cloned().collect()
    }

    /// Returns whether any agent is [missing](Self::missing).
    pub(crate) fn has_missing(&self) -> bool {
        !self.0.lock().orphans.is_empty()
    }

    /// Returns the number of connected agents in each POP.
    pub(crate) fn population(&self) -> BTreeMap<PopId, u32> {
        self.0.lock().population.clone()
    }

    /// Returns the agents that disconnected unexpectedly and have not reconnected, each with the
    /// replica that served it last.
    pub(crate) fn lost(&self, now: Timestamp) -> Vec<(ReplicaId, AgentPresence)> {
        let known = self.0.lock();
        let gone = |a: &AgentPresence| !is_connected(a) && now.since(a.heard) >= SILENCE;
        let is_back = |agent: &AgentId| {
            let mut lists = known.replicas.iter();
            lists.any(|(_, presence)| listed(presence, agent).is_some_and(is_connected))
        };
        let lost = latest(&known.replicas, gone).into_iter();
        let lost = lost.filter(|(_, a)| !is_back(&a.agent));
        lost.map(|(r, a)| (r.clone(), a.clone())).collect()
    }

    /// Returns the last time at which `replica` was known to be alive.
    pub(crate) fn heard(&self, me: &ReplicaId, replica: &ReplicaId, now: Timestamp) -> Timestamp {
        if me == replica {
            now
        } else {
            self.0.lock().learned
        }
    }

    /// Returns, for each other replica, the fraction of its agents that have moved to this replica.
    /// `is_here` tells whether an agent is connected to this replica.
    ///
    /// A stopped replica's statistics stay in the store for a few seconds, so the fraction is
    /// needed to avoid counting the moved agents twice.
    pub(crate) fn moved(
        &self,
        me: &ReplicaId,
        is_here: impl Fn(&AgentId) -> bool,
        now: Timestamp,
    ) -> BTreeMap<ReplicaId, f64> {
        let known = self.0.lock();
        let others = known.replicas.iter().filter(|(replica, _)| replica != me);
        let shares = others.map(|(replica, presence)| {
            // Count only the agents that the replica heard from recently. "Recently" is measured
            // from the newest entry in the replica's list rather than from now, because the list
            // itself may be old.
            let latest = presence.agents.iter().map(|agent| agent.heard).max();
            let since = latest.unwrap_or(now).min(now) - COUNTED;
            let counted = presence.agents.iter().filter(|agent| agent.heard >= since);
            let (all, moved) = counted.fold((0_u32, 0_u32), |(all, moved), agent| {
                (all + 1, moved + u32::from(is_here(&agent.agent)))
            });
            (replica.clone(), f64::from(moved) / f64::from(all.max(1)))
        });
        shares.collect()
    }

    /// Returns two counts of agents: first those heard from in the last minute, then those that are
    /// currently reporting. The counts are cached and may be up to a second old.
    pub(crate) fn coverage(&self, now: Timestamp) -> (u32, u32) {
        let mut known = self.0.lock();
        if let Some((at, counts)) = known.counted
            && now.since(at) < PRESENCE
        {
            return counts;
        }
        let count = |age: Duration| {
            // An isolated replica decides only for its own agents, so it waits for no others.
            let orphans = known
                .orphans
                .values()
                .filter(|_| known.before_isolation.is_none());
            let all = known.heard.iter().chain(orphans);
            let within = all.filter(|at| now.since(**at) <= age);
            u32::try_from(within.count()).unwrap_or(u32::MAX)
        };
        let counts = (count(KNOWN_FOR), count(SILENCE));
        known.counted = Some((now, counts));
        counts
    }

    /// Detects a duplicate agent ID: returns the agent process, if any, that is connected to
    /// another replica with the ID in `identity` but is a different process.
    pub(crate) fn duplicate(
        &self,
        me: &ReplicaId,
        identity: &AgentIdentity,
        now: Timestamp,
    ) -> Option<Duplicate> {
        let known = self.0.lock();
        let others = known.replicas.iter().filter(|(r, _)| r != me);
        let mut same = others.filter_map(|(_, presence)| listed(presence, &identity.agent));
        let other = same.find(|a| {
            let is_live = is_connected(a) && now.since(a.heard) < SILENCE;
            is_live && a.instance != identity.instance
        })?;
        Some(Duplicate {
            address: other.address.clone(),
            instance: other.instance.clone(),
        })
    }

    /// Records the replicas that the store lists.
    pub(crate) fn learn(&self, replicas: Vec<(ReplicaId, Presence)>, now: Timestamp) {
        self.replace(replicas, false, now);
    }

    /// Records that the isolated replica `me` sees only its own agents.
    pub(crate) fn learn_alone(&self, me: &ReplicaId, own: Presence, now: Timestamp) {
        self.replace(vec![(me.clone(), own)], true, now);
    }

    fn replace(&self, replicas: Vec<(ReplicaId, Presence)>, is_isolated: bool, now: Timestamp) {
        let mut population = BTreeMap::<PopId, u32>::new();
        for (_, agent) in latest(&replicas, is_connected) {
            *population.entry(agent.pop.clone()).or_default() += 1;
        }
        let all = latest(&replicas, |_| true).into_iter();
        let heard = all.map(|(_, agent)| agent.heard).collect();
        let mut known = self.0.lock();
        let before = std::mem::take(&mut known.replicas);
        let last_read = known.before_isolation.take();
        known.before_isolation = is_isolated.then(|| last_read.unwrap_or_else(|| before.clone()));
        // Track an agent as missing (an orphan) only if its replica has disappeared. If a live
        // replica stops listing an agent, that agent has shut down cleanly.
        let is_gone = |replica: &ReplicaId| replicas.iter().all(|(live, _)| live != replica);
        if before.iter().any(|(replica, _)| is_gone(replica)) {
            let all = latest(&before, |_| true).into_iter();
            let orphans = all.filter(|(replica, _)| is_gone(replica));
            known
                .orphans
                .extend(orphans.map(|(_, a)| (a.agent.clone(), a.heard)));
        }
        known.orphans.retain(|agent, at| {
            let mut entries = replicas.iter().filter_map(|(_, p)| listed(p, agent));
            !entries.any(|entry| entry.heard >= *at) && now.since(*at) <= KNOWN_FOR
        });
        known.replicas = replicas;
        known.population = population;
        known.heard = heard;
        known.learned = now;
        known.counted = None;
        known.enforce_limits.take();
        // Release the lock before the previous agent lists are freed, so that freeing them does not
        // block the handling of agents' reports.
        drop(known);
    }
}

/// Merges the agent lists of all `replicas` and returns the agents that `keep` selects, sorted by
/// ID. If several replicas list an agent, the most recent entry is used.
fn latest(
    replicas: &[(ReplicaId, Presence)],
    keep: impl Fn(&AgentPresence) -> bool,
) -> Vec<(&ReplicaId, &AgentPresence)> {
    let lists = replicas.iter();
    let all = lists.flat_map(|(replica, p)| p.agents.iter().map(move |agent| (replica, agent)));
    let mut all: Vec<_> = all.filter(|(_, agent)| keep(agent)).collect();
    // Sort and remove duplicates only if there are several replicas, because a single replica's
    // list of agents is already sorted and has no duplicates.
    if replicas.len() > 1 {
        all.sort_by(|(_, a), (_, b)| a.agent.cmp(&b.agent).then(b.heard.cmp(&a.heard)));
        all.dedup_by(|(_, a), (_, b)| a.agent == b.agent);
    }
    all
}

/// Looks up an agent in a replica's sorted list of agents.
fn listed<'a>(presence: &'a Presence, agent: &AgentId) -> Option<&'a AgentPresence> {
    let at = presence.agents.binary_search_by(|a| a.agent.cmp(agent));
    presence.agents.get(at.ok()?)
}

/// Returns whether a listed agent is connected. An agent that disconnected unexpectedly stays in
/// the list, but with an empty `instance`.
pub(crate) fn is_connected(agent: &AgentPresence) -> bool {
    !agent.instance.is_empty()
}

/// Removes the agents that have connected to another replica from this replica's list of lost
/// (unexpectedly disconnected) agents.
pub(crate) fn forget_moved(ctx: &StateContext) {
    let known = ctx.peers.0.lock();
    let agents = latest(&known.replicas, is_connected).into_iter();
    let others = agents.filter(|(replica, _)| **replica != ctx.name);
    let elsewhere: BTreeSet<AgentId> = others.map(|(_, a)| a.agent.clone()).collect();
    drop(known);
    ctx.sessions.forget_moved(|agent| elsewhere.contains(agent));
}

/// Records an event for agents that disconnected unexpectedly and have not reconnected.
pub(crate) async fn report_lost(ctx: &StateContext, now: Timestamp) {
    let lost = ctx.sessions.newly_lost(now);
    if lost.is_empty() {
        return;
    }
    let news = vec![events::of_lost(ctx, &lost)];
    events::append(ctx, About::Fleet, news).await;
}

/// Closes this replica's streams to agents that have moved to another replica. Also resolves
/// duplicate IDs: if two agents connect to different replicas with the same ID, the later agent is
/// disconnected.
pub(crate) fn settle_moved(ctx: &StateContext) {
    for session in ctx.sessions.connected() {
        let peers = ctx.peers.0.lock();
        let others = peers.replicas.iter().filter(|(r, _)| *r != ctx.name);
        let mut same = others.filter_map(|(_, p)| listed(p, &session.who.agent));
        let other = same.find(|a| is_connected(a));
        let Some(other) = other else { continue };
        let moved = other.instance == session.who.instance && other.connected > session.connected;
        let lost = other.instance != session.who.instance
            && (other.connected, &other.instance) < (session.connected, &session.who.instance);
        if moved {
            session.dismiss("the agent has opened a newer stream to another replica");
        } else if lost {
            tracing::warn!(
                agent = %session.who.agent, sent_away = %session.who.address, serving = %other.address,
                "two agents connected to different replicas with the same ID; disconnecting the \
                 later one"
            );
            session.dismiss("another agent with this ID connected first");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_that_move_between_replicas_are_counted_once() {
        let at = Timestamp::from_millis;
        let agent = |name: &str, heard| AgentPresence {
            agent: AgentId::new(name).expect("a name"),
            instance: "1".to_owned(),
            pop: PopId::new("fra1").expect("a name"),
            version: String::new(),
            address: String::new(),
            connected: at(0),
            heard: at(heard),
            round_trip: Duration::ZERO,
            in_sync: true,
            config_revision: 1,
            config_error: String::new(),
        };
        // Agent c was last heard from long before the others.
        let agents = vec![agent("a", 9_500), agent("b", 9_900), agent("c", 1_000)];
        let presence = Presence {
            agents,
            ..Presence::default()
        };
        let peers = Peers::default();
        let replicas = ["one", "two"].map(|name| (ReplicaId::new(name), presence.clone()));
        peers.learn(replicas.into(), at(10_000));
        let is_here = |agent: &AgentId| agent.as_str() != "b";
        // Two seconds later, the statistics of replica "two" are still in the store.
        let moved = peers.moved(&ReplicaId::new("one"), is_here, at(12_000));
        assert_eq!(moved, BTreeMap::from([(ReplicaId::new("two"), 0.5)]));
        assert_eq!(peers.coverage(at(10_000)), (3, 2), "each counts once");
        assert_eq!(peers.population().into_values().sum::<u32>(), 3);

        // The agents of a replica that has disappeared remain known for a minute.
        peers.learn(Vec::new(), at(20_000));
        assert_eq!(peers.coverage(at(20_000)), (3, 0));
        let third = |agents| {
            let presence = Presence {
                agents,
                ..Presence::default()
            };
            vec![(ReplicaId::new("three"), presence)]
        };
        peers.learn(third(vec![agent("a", 21_000)]), at(21_000));
        assert_eq!(peers.coverage(at(21_000)), (3, 1));
        peers.learn(third(Vec::new()), at(22_000));
        assert_eq!(peers.coverage(at(22_000)), (2, 0), "a said goodbye");
        assert_eq!(peers.coverage(at(80_000)), (0, 0));
    }
}
