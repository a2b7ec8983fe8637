//! Remembers which agents belong to the fleet, so that missing reports are not taken for missing
//! traffic.
//!
//! Presence records end with their replica. The roster is in the journal, so it still lists a
//! missing agent after every replica has restarted. Each connection of an agent has one record,
//! whose state only advances. Replicas can therefore write what they see in any order.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use fleet_rules::{AgentId, PopId, Timestamp};
use prost::Message;
use rampmeter_api::store::{LastDemand, RosterEntry, RosterState};

use super::is_connected;
use crate::{
    state::{
        StateContext,
        journal::{Record, Table},
        sessions::SILENCE,
    },
    store::AgentPresence,
};

/// The time after which the statistics include the whole demand of a newly connected agent.
const COUNTED_AFTER: Duration = Duration::from_secs(3);

/// The interval at which a connected agent's record is rewritten, so that it does not expire.
const REFRESH_EVERY: Duration = Duration::from_hours(1);

/// The time that a new replica needs to read the other replicas' statistics, and to notice which
/// agents have not returned.
const STARTS_WITHIN: Duration = Duration::from_secs(6);

impl Record for RosterEntry {
    const KIND: &'static str = "roster";
    const IS_DECISION: bool = false;
    const MOST: usize = 50_000;
    /// An agent that has been missing for this long is assumed to be gone.
    const KEPT_FOR: Duration = Duration::from_hours(24);

    fn key(&self) -> String {
        self.agent.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.update_ms)
    }

    fn merge_copy(&mut self, other: Self) {
        let rank = |of: &Self| (of.counted_ms, of.state, of.encode_to_vec());
        if rank(&other) > rank(self) {
            *self = other;
        }
    }
}

/// Brings the roster up to date. `last_demand` returns the demand of an agent that this replica has
/// just lost.
pub(crate) fn update(ctx: &StateContext, last_demand: impl Fn(&AgentPresence) -> Vec<LastDemand>) {
    let now = ctx.clock.now();
    let own = ctx.sessions.presence(now);
    let mut others = ctx.peers.agents();
    others.retain(|(replica, _)| replica != &ctx.name);
    let has_read_presence = !ctx.peers.0.lock().replicas.is_empty();
    let mut tables = ctx.journal.lock();
    if tables.is_read && has_read_presence {
        let others = others.iter().map(|(_, agent)| agent);
        advance(&mut tables.roster, &own, others, last_demand, now);
    }
}

/// Updates `roster` from this replica's connected and lost agents (`own`), and from the agents that
/// are connected to `others`.
fn advance<'a>(
    roster: &mut Table<RosterEntry>,
    own: &'a [AgentPresence],
    others: impl Iterator<Item = &'a AgentPresence>,
    last_demand: impl Fn(&AgentPresence) -> Vec<LastDemand>,
    now: Timestamp,
) {
    for agent in own {
        let known = roster.get(agent.agent.as_str());
        let since = agent.connected.as_millis()..=agent.heard.as_millis();
        let current = known.filter(|entry| since.contains(&entry.counted_ms));
        if is_connected(agent) {
            let is_valid = current.is_some_and(|entry| {
                entry.state() == RosterState::Reporting && now.since(entry.time()) < REFRESH_EVERY
            });
            let is_news = known.is_none_or(|entry| entry.time() < agent.heard);
            if !is_valid && is_news && is_counted(agent) {
                roster.put(reporting(agent, known));
            }
        } else if let Some(entry) = current.filter(|entry| entry.state() < RosterState::Lost) {
            let mut lost = with_state(entry, RosterState::Lost, now);
            lost.demand = last_demand(agent);
            roster.put(lost);
        }
    }
    let own = own.iter().filter(|agent| is_connected(agent));
    let connected: HashMap<_, _> = own.chain(others).map(|a| (a.agent.as_str(), a)).collect();
    let changes = roster.all().filter_map(|entry| {
        let state = match connected.get(entry.agent.as_str()) {
            None => RosterState::Unseen,
            // The new connection gets its own record, unless its replica is too old to write one.
            Some(agent) if agent.connected.as_millis() > entry.counted_ms && is_counted(agent) => {
                RosterState::Left
            }
            Some(_) => return None,
        };
        (state > entry.state()).then(|| with_state(entry, state, now))
    });
    for entry in Vec::from_iter(changes) {
        roster.put(entry);
    }
}

fn is_counted(agent: &AgentPresence) -> bool {
    agent.heard.since(agent.connected) >= COUNTED_AFTER
}

fn reporting(agent: &AgentPresence, before: Option<&RosterEntry>) -> RosterEntry {
    let mut entry = RosterEntry::default();
    entry.agent = agent.agent.to_string();
    entry.pop = agent.pop.to_string();
    entry.counted_ms = agent.heard.as_millis();
    entry.update_ms = entry.counted_ms;
    entry.first_ms = before.map_or(entry.counted_ms, |before| before.first_ms);
    entry.set_state(RosterState::Reporting);
    entry
}

fn with_state(entry: &RosterEntry, state: RosterState, now: Timestamp) -> RosterEntry {
    let mut next = entry.clone();
    next.set_state(state);
    next.update_ms = now.as_millis();
    next.demand.clear();
    next
}

/// Records that an agent was stopped on purpose.
pub(crate) fn note_goodbye(ctx: &StateContext, agent: &AgentId) {
    let now = ctx.clock.now();
    let roster = &mut ctx.journal.lock().roster;
    if let Some(entry) = roster.get(agent.as_str()) {
        roster.put(with_state(entry, RosterState::Left, now));
    }
}

/// Returns whether this replica is too new to know the fleet's demand.
pub(crate) fn is_starting(ctx: &StateContext) -> bool {
    ctx.clock.uptime() < STARTS_WITHIN
}

/// Returns whether at least half of the agents of any POP are missing.
pub(crate) fn is_a_pop_mostly_missing(ctx: &StateContext) -> bool {
    let mut counts = BTreeMap::<PopId, u32>::new();
    for pop in missing(ctx).iter().flat_map(|entry| PopId::new(&entry.pop)) {
        *counts.entry(pop).or_default() += 1;
    }
    let connected = ctx.peers.population();
    let mut counts = counts.into_iter();
    counts.any(|(pop, missing)| missing >= connected.get(&pop).copied().unwrap_or_default())
}

/// Returns whether the statistics include the demand of at least one agent.
pub(crate) fn is_any_counted(ctx: &StateContext) -> bool {
    let now = ctx.clock.now();
    let known = ctx.peers.0.lock();
    let mut agents = known.replicas.iter().flat_map(|(_, list)| &list.agents);
    agents.any(|agent| is_connected(agent) && is_counted(agent) && now.since(agent.heard) < SILENCE)
}

/// Returns the agents that may be serving requests without reporting them. An agent is left out once
/// it has been replaced, or its POP has left the fleet file.
pub(crate) fn missing(ctx: &StateContext) -> Vec<RosterEntry> {
    let mut missing = unreplaced(&ctx.journal.lock().roster);
    let fleet = ctx.config();
    let pops = fleet.as_ref().map(|fleet| &fleet.file.pops);
    missing.retain(|entry| pops.is_some_and(|pops| pops.contains_key(entry.pop.as_str())));
    missing
}

/// Returns the missing agents. Each agent whose name is new replaces one agent of its POP that went
/// missing earlier.
fn unreplaced(roster: &Table<RosterEntry>) -> Vec<RosterEntry> {
    let missing = roster
        .all()
        .filter(|entry| matches!(entry.state(), RosterState::Unseen | RosterState::Lost));
    let mut missing = Vec::from_iter(missing.cloned());
    missing.sort_by_key(|entry| std::cmp::Reverse(entry.update_ms));
    let first_loss = missing.last().map_or(u64::MAX, |entry| entry.update_ms);
    let mut arrivals = BTreeMap::<&str, Vec<u64>>::new();
    for entry in roster.all().filter(|entry| entry.first_ms > first_loss) {
        arrivals.entry(&entry.pop).or_default().push(entry.first_ms);
    }
    for times in arrivals.values_mut() {
        times.sort_unstable();
    }
    missing.retain(|entry| {
        let times = arrivals.get_mut(entry.pop.as_str());
        let replacement = times.and_then(|times| times.pop_if(|at| *at > entry.update_ms));
        replacement.is_none()
    });
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_millis(1000 * seconds)
    }

    fn agent(name: &str, connected: u64, heard: u64) -> AgentPresence {
        AgentPresence {
            agent: AgentId::new(name).expect("a name"),
            instance: "1".to_owned(),
            pop: PopId::new("fra1").expect("a name"),
            version: String::new(),
            address: String::new(),
            connected: at(connected),
            heard: at(heard),
            round_trip: Duration::ZERO,
            in_sync: true,
            config_revision: 1,
            config_error: String::new(),
        }
    }

    /// Advances the roster, and returns the names of the missing agents.
    fn missing_after(
        roster: &mut Table<RosterEntry>,
        own: &[AgentPresence],
        others: &[AgentPresence],
        now: u64,
    ) -> Vec<String> {
        advance(roster, own, others.iter(), |_| Vec::new(), at(now));
        let missing = unreplaced(roster).into_iter();
        missing.map(|entry| entry.agent).collect()
    }

    #[test]
    fn only_an_agent_that_appears_later_replaces_a_missing_one() {
        let roster = &mut Table::default();
        missing_after(roster, &[agent("a", 0, 5), agent("b", 0, 5)], &[], 5);
        let all = [agent("a", 0, 9), agent("b", 0, 9), agent("c", 5, 9)];
        missing_after(roster, &all, &[], 9);
        assert_eq!(
            missing_after(roster, &[agent("c", 5, 20)], &[], 20).len(),
            2
        );
        let restarted = [agent("c", 25, 30)];
        assert_eq!(missing_after(roster, &restarted, &[], 30).len(), 2);
        let one_new = [agent("c", 25, 40), agent("d", 35, 40)];
        assert_eq!(missing_after(roster, &one_new, &[], 40).len(), 1);
    }

    #[test]
    fn an_agent_that_moves_to_an_older_replica_is_not_missed_when_it_stops_there() {
        let roster = &mut Table::default();
        missing_after(roster, &[agent("a", 0, 5)], &[], 5);
        assert_eq!(missing_after(roster, &[], &[], 6), ["a"]);
        assert!(missing_after(roster, &[], &[agent("a", 7, 12)], 12).is_empty());
        assert!(missing_after(roster, &[], &[], 20).is_empty());
    }

    #[test]
    fn what_an_agents_own_replica_saw_wins_over_a_later_guess() {
        let first = reporting(&agent("a", 0, 5), None);
        let guess = with_state(&first, RosterState::Unseen, at(20));
        for seen in [
            with_state(&first, RosterState::Left, at(10)),
            with_state(&first, RosterState::Lost, at(10)),
            reporting(&agent("a", 0, 10), Some(&first)),
        ] {
            for [mut one, other] in [[seen.clone(), guess.clone()], [guess.clone(), seen.clone()]] {
                one.merge_copy(other);
                assert_eq!(one, seen);
            }
        }
    }
}
