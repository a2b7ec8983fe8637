//! Decides when a control-plane replica asks its agents to report immediately, and which agents it
//! asks first.
//!
//! Agents report failures immediately, but successes only once per second. The control plane needs
//! the successes to tell an overloaded backend, which it throttles, from a dead one, whose breaker
//! it opens. Waiting a second for them would let two hundred requests reach a dead backend.

pub mod pace;

use std::{collections::BTreeMap, time::Duration};

use crate::{ids::PopId, policy::StateName, time::Timestamp};

/// Agents are asked for immediate reports once a backend returns `OVERLOADS` overload responses
/// within `REFUSING_FOR`.
const OVERLOADS: u32 = 3;
const REFUSING_FOR: Duration = Duration::from_millis(500);

/// The minimum interval between two calls on agents to report immediately about a backend that may
/// need throttling. Asking sooner is unnecessary, because agents keep reporting at a faster rate
/// for a while after being asked.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The minimum interval between asking agents for immediate reports when those reports could open a
/// breaker. Asking sooner would not help, because receiving thousands of reports takes nearly this
/// long.
const AGAIN_SOON: Duration = Duration::from_millis(250);

/// With up to this many agents, all of them are asked for immediate reports at once. Larger fleets
/// are asked in two rounds.
const ASKED_AT_ONCE: usize = 300;

/// In a large fleet, only some agents are asked for immediate reports at first: `FIRST_OF_EACH_POP`
/// agents in each POP, and one in `FIRST_ONE_IN` of the rest. That is enough to show whether a
/// backend still serves requests, while thousands of reports would delay the decision.
const FIRST_OF_EACH_POP: usize = 4;
const FIRST_ONE_IN: usize = 3;

/// The delay between the first and second rounds of asking agents for immediate reports. The second
/// round reaches the remaining agents, because throttling needs reports from all of them. It is
/// skipped if the breaker has opened.
pub const OTHERS_AFTER: Duration = Duration::from_millis(150);

/// Counts a backend's recent overload responses, such as 503 and 429, to decide when to ask agents
/// for immediate reports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecentOverloads {
    since: Timestamp,
    count: u32,
}

impl RecentOverloads {
    /// Counts the overload responses, such as 503 and 429, from one agent's report. Returns true if
    /// the backend has recently sent so many that agents should be asked to report immediately.
    pub fn add(&mut self, overloads: u32, now: Timestamp) -> bool {
        if overloads == 0 {
            return false;
        }
        if now.since(self.since) > REFUSING_FOR {
            self.since = now;
            self.count = 0;
        }
        self.count = self.count.saturating_add(overloads);
        self.count >= OVERLOADS
    }
}

/// The agents to ask for immediate reports, in up to two rounds. `Agent` is the calling code's
/// handle for an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReportRounds<Agent> {
    /// The agents to ask for a report in the first round, which starts immediately.
    pub first: Vec<Agent>,
    /// The second round of agents to ask for a report, if one is needed. Pass this value to
    /// [`ReportRequests::second_turn`] after waiting for [`OTHERS_AFTER`].
    pub second: Option<SecondRound<Agent>>,
}

/// The agents to ask for immediate reports in the second round. `None` means every agent that is
/// using the backend when that round starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecondRound<Agent>(Option<Vec<Agent>>);

/// Tracks when a control-plane replica last asked its agents for reports about one backend, so that
/// it does not ask too often.
///
/// In the methods, `users` lists the replica's agents that recently used the backend, each with its
/// point of presence (POP). The list is built only when it is time to ask, because there may be
/// thousands of agents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReportRequests {
    for_throttle: Option<Timestamp>,
    at_all: Option<Timestamp>,
}

impl ReportRequests {
    /// Returns whether enough time has passed to ask agents again for reports about an overloaded
    /// backend (see [`RecentOverloads`]). If so, restarts the timer, and the caller may select the
    /// agents to ask with [`for_throttle`](Self::for_throttle).
    pub fn is_due_for_throttle(&mut self, now: Timestamp) -> bool {
        take_if_due(&mut self.for_throttle, AGAIN_AFTER, now)
    }

    /// Selects the agents to ask for immediate reports, so that the throttle can measure the
    /// backend's throughput.
    ///
    /// In a large fleet, nobody is asked until the second round. Reports sent right now would be
    /// too early to show whether the backend is down, and processing them would delay the later
    /// reports that can show it.
    pub fn for_throttle<Agent>(
        &mut self,
        users: Vec<(Agent, PopId)>,
        now: Timestamp,
    ) -> ReportRounds<Agent> {
        if users.len() <= ASKED_AT_ONCE {
            self.for_verdict(|| users, now)
        } else {
            ReportRounds {
                first: Vec::new(),
                second: Some(SecondRound(None)),
            }
        }
    }

    /// Selects the agents to ask for immediate reports about a failing backend. Call this when the
    /// controller [wants reports](crate::controller::Decision::wants_reports) to decide whether to
    /// open the backend's breaker.
    pub fn for_verdict<Agent>(
        &mut self,
        users: impl FnOnce() -> Vec<(Agent, PopId)>,
        now: Timestamp,
    ) -> ReportRounds<Agent> {
        let (first, others) = in_turns(self.unless_just_asked(users, now));
        let second = (!others.is_empty()).then_some(SecondRound(Some(others)));
        ReportRounds { first, second }
    }

    /// Returns the agents to ask for immediate reports in the second round. Returns an empty list
    /// if the fleet-wide breaker is no longer CLOSED, because the reports are then not needed.
    pub fn second_turn<Agent>(
        &mut self,
        turn: SecondRound<Agent>,
        fleet: StateName,
        users: impl FnOnce() -> Vec<(Agent, PopId)>,
        now: Timestamp,
    ) -> Vec<Agent> {
        if fleet != StateName::Closed {
            return Vec::new();
        }
        turn.0.unwrap_or_else(|| {
            let all = self.unless_just_asked(users, now);
            all.into_iter().map(|(agent, _)| agent).collect()
        })
    }

    /// Returns whether this record of when agents were last asked for reports can be discarded.
    /// That is the case once all minimum intervals before asking again have passed.
    pub fn has_expired(&self, now: Timestamp) -> bool {
        is_due(self.for_throttle, AGAIN_AFTER, now) && is_due(self.at_all, AGAIN_SOON, now)
    }

    fn unless_just_asked<User>(
        &mut self,
        users: impl FnOnce() -> Vec<User>,
        now: Timestamp,
    ) -> Vec<User> {
        if take_if_due(&mut self.at_all, AGAIN_SOON, now) {
            users()
        } else {
            Vec::new()
        }
    }
}

fn is_due(asked: Option<Timestamp>, again: Duration, now: Timestamp) -> bool {
    asked.is_none_or(|at| now.since(at) >= again)
}

fn take_if_due(asked: &mut Option<Timestamp>, again: Duration, now: Timestamp) -> bool {
    let due = is_due(*asked, again, now);
    if due {
        *asked = Some(now);
    }
    due
}

/// Splits the agents into those asked for reports in the first round and those asked in the second.
fn in_turns<Agent>(users: Vec<(Agent, PopId)>) -> (Vec<Agent>, Vec<Agent>) {
    let are_few = users.len() <= ASKED_AT_ONCE;
    let mut of_pop = BTreeMap::<PopId, usize>::new();
    let mut first = Vec::new();
    let mut others = Vec::new();
    for (agent, pop) in users {
        let number = of_pop.entry(pop).or_default();
        *number += 1;
        if are_few || *number <= FIRST_OF_EACH_POP || *number % FIRST_ONE_IN == 1 {
            first.push(agent);
        } else {
            others.push(agent);
        }
    }
    (first, others)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Timestamp = Timestamp::from_millis(1000);

    /// Returns `count` agents, with every fifth one in the second POP.
    fn users(count: usize) -> Vec<(usize, PopId)> {
        let pops = ["fra", "iad"].map(|name| PopId::new(name).expect("a name"));
        let user = |agent: usize| (agent, pops[usize::from(agent.is_multiple_of(5))].clone());
        (0..count).map(user).collect()
    }

    #[test]
    fn three_refusals_within_half_a_second_are_worth_asking() {
        let mut refusals = RecentOverloads::default();
        assert!(!refusals.add(2, START));
        assert!(!refusals.add(2, START + Duration::from_millis(501)));
        assert!(refusals.add(1, START + Duration::from_millis(900)));
        assert!(!refusals.add(0, START + Duration::from_millis(900)));
    }

    #[test]
    fn of_many_agents_a_third_of_each_pop_is_asked_first() {
        let asked = |agents: usize| {
            let (first, others) = in_turns(users(agents));
            let in_iad = first.iter().filter(|agent| agent.is_multiple_of(5)).count();
            (first.len() - in_iad, in_iad, others.len())
        };
        assert_eq!(asked(300), (240, 60, 0));
        assert_eq!(asked(600), (162, 42, 396));
    }

    #[test]
    fn the_others_are_asked_only_while_the_backend_is_closed() {
        for (state, asked) in [(StateName::Closed, 396), (StateName::Open, 0)] {
            let mut asking = ReportRequests::default();
            let turn = asking.for_verdict(|| users(600), START).second;
            let turn = turn.expect("there are many");
            let others = asking.second_turn(turn, state, Vec::new, START + OTHERS_AFTER);
            assert_eq!(others.len(), asked);
        }
    }

    #[test]
    fn for_the_throttle_many_agents_are_all_asked_later_unless_a_verdict_came_first() {
        for (verdict_first, asked) in [(false, 600), (true, 0)] {
            let mut asking = ReportRequests::default();
            let turns = asking.for_throttle(users(600), START);
            assert!(turns.first.is_empty());
            if verdict_first {
                asking.for_verdict(|| users(600), START);
            }
            let turn = turns.second.expect("there are many");
            let all =
                asking.second_turn(turn, StateName::Closed, || users(600), START + OTHERS_AFTER);
            assert_eq!(all.len(), asked);
        }
    }

    #[test]
    fn a_verdict_may_ask_again_sooner_than_the_throttle() {
        let mut asking = ReportRequests::default();
        let asked =
            |asking: &mut ReportRequests, now| asking.for_verdict(|| users(2), now).first.len();
        assert!(asking.is_due_for_throttle(START));
        assert_eq!(asked(&mut asking, START), 2);
        assert_eq!(asked(&mut asking, START), 0);
        assert_eq!(asked(&mut asking, START + AGAIN_SOON), 2);
        assert!(!asking.is_due_for_throttle(START + AGAIN_SOON));
        assert!(!asking.has_expired(START + AGAIN_SOON));
        assert!(asking.has_expired(START + AGAIN_AFTER));
        assert!(asking.is_due_for_throttle(START + AGAIN_AFTER));
    }
}
