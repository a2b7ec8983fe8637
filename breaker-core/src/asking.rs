//! When a replica asks its agents for prompt reports, and whom first.
//!
//! Failures are reported at once and successes once a second. Where the throttle meters, a decision
//! needs both, and waiting a second would let a dead backend get two hundred requests.

pub mod pace;

use std::{collections::BTreeMap, time::Duration};

use crate::{breaker::StateName, ids::PopId, time::Timestamp};

/// So many refusals within this time are worth asking other agents about.
const REFUSALS: u32 = 3;
const REFUSING_FOR: Duration = Duration::from_millis(500);

/// Agents that were asked about a backend report on it more often for longer than this, so they need
/// not be asked again sooner.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

/// But so soon where a decision waits for nothing else. Thousands of answers take nearly as long.
const AGAIN_SOON: Duration = Duration::from_millis(250);

/// So many agents are asked at once.
const ASKED_AT_ONCE: usize = 300;

/// Of more, first so many of each POP, and one of so many others: a quarter shows whether a backend
/// still serves, and thousands of answers would keep the decision waiting.
const FIRST_OF_EACH_POP: usize = 4;
const FIRST_ONE_IN: usize = 3;

/// When the others are asked, if the backend has not opened: the throttle needs all.
pub const OTHERS_AFTER: Duration = Duration::from_millis(150);

/// A backend's latest refusals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Refusals {
    since: Timestamp,
    count: u32,
}

impl Refusals {
    /// Adds a report's overloads. Returns whether there are more than a few, which are everyday.
    pub fn add(&mut self, overloads: u32, now: Timestamp) -> bool {
        if overloads == 0 {
            return false;
        }
        if now.since(self.since) > REFUSING_FOR {
            (self.since, self.count) = (now, 0);
        }
        self.count = self.count.saturating_add(overloads);
        self.count >= REFUSALS
    }
}

/// Whom to ask. `Agent` is whatever the driver knows an agent by.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Turns<Agent> {
    /// These at once.
    pub first: Vec<Agent>,
    /// Pass this to [`Asking::second_turn`] after [`OTHERS_AFTER`].
    pub second: Option<SecondTurn<Agent>>,
}

/// The agents that were not asked at once; `None`: all that use the backend by then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecondTurn<Agent>(Option<Vec<Agent>>);

/// When one replica last asked about one backend.
///
/// `users` are the replica's agents that lately used the backend, with their POPs. They are listed
/// only if somebody may be asked, as there may be thousands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Asking {
    for_throttle: Option<Timestamp>,
    at_all: Option<Timestamp>,
}

impl Asking {
    /// Whether to call [`for_throttle`](Self::for_throttle) for a backend with [`Refusals`]. If so,
    /// it counts as done.
    pub fn is_due_for_throttle(&mut self, now: Timestamp) -> bool {
        take_if_due(&mut self.for_throttle, AGAIN_AFTER, now)
    }

    /// Asks so that the throttle knows what the backend serves. Of many agents none is asked at once:
    /// the answers would be too early to show that it is down, and would delay those that do.
    pub fn for_throttle<Agent>(
        &mut self,
        users: Vec<(Agent, PopId)>,
        now: Timestamp,
    ) -> Turns<Agent> {
        match users.len() <= ASKED_AT_ONCE {
            true => self.for_verdict(|| users, now),
            false => Turns {
                first: Vec::new(),
                second: Some(SecondTurn(None)),
            },
        }
    }

    /// Asks because the controller [wants reports](crate::controller::Decision::wants_reports).
    pub fn for_verdict<Agent>(
        &mut self,
        users: impl FnOnce() -> Vec<(Agent, PopId)>,
        now: Timestamp,
    ) -> Turns<Agent> {
        let (first, others) = in_turns(self.unless_just_asked(users, now));
        let second = (!others.is_empty()).then_some(SecondTurn(Some(others)));
        Turns { first, second }
    }

    /// Whom to ask now: nobody, unless the fleet's circuit is still CLOSED.
    pub fn second_turn<Agent>(
        &mut self,
        turn: SecondTurn<Agent>,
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

    /// Whether it is as good as new, and need not be kept.
    pub fn has_expired(&self, now: Timestamp) -> bool {
        is_due(self.for_throttle, AGAIN_AFTER, now) && is_due(self.at_all, AGAIN_SOON, now)
    }

    fn unless_just_asked<User>(
        &mut self,
        users: impl FnOnce() -> Vec<User>,
        now: Timestamp,
    ) -> Vec<User> {
        match take_if_due(&mut self.at_all, AGAIN_SOON, now) {
            true => users(),
            false => Vec::new(),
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

/// Those to ask first, and the others.
fn in_turns<Agent>(users: Vec<(Agent, PopId)>) -> (Vec<Agent>, Vec<Agent>) {
    let are_few = users.len() <= ASKED_AT_ONCE;
    let mut of_pop = BTreeMap::<PopId, usize>::new();
    let (mut first, mut others) = (Vec::new(), Vec::new());
    for (agent, pop) in users {
        let number = of_pop.entry(pop).or_default();
        *number += 1;
        match are_few || *number <= FIRST_OF_EACH_POP || *number % FIRST_ONE_IN == 1 {
            true => first.push(agent),
            false => others.push(agent),
        }
    }
    (first, others)
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Timestamp = Timestamp::from_millis(1000);

    /// Every fifth is in the second POP.
    fn users(count: usize) -> Vec<(usize, PopId)> {
        let pops = ["fra", "iad"].map(|name| PopId::new(name).expect("a name"));
        let user = |agent: usize| (agent, pops[usize::from(agent.is_multiple_of(5))].clone());
        (0..count).map(user).collect()
    }

    #[test]
    fn three_refusals_within_half_a_second_are_worth_asking() {
        let mut refusals = Refusals::default();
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
            let mut asking = Asking::default();
            let turn = asking.for_verdict(|| users(600), START).second;
            let turn = turn.expect("there are many");
            let others = asking.second_turn(turn, state, Vec::new, START + OTHERS_AFTER);
            assert_eq!(others.len(), asked);
        }
    }

    #[test]
    fn for_the_throttle_many_agents_are_all_asked_later_unless_a_verdict_came_first() {
        for (verdict_first, asked) in [(false, 600), (true, 0)] {
            let mut asking = Asking::default();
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
        let mut asking = Asking::default();
        let asked = |asking: &mut Asking, now| asking.for_verdict(|| users(2), now).first.len();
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
