//! Checks that no write reaches a region that it may not use.
//!
//! The check uses only what the model knows: which agent sent each request to which region, what
//! operators were told, and when the database changed its primary. The moves form a sequence of
//! placements, and each write must fit one of them:
//!
//! * A write follows no move that has not begun, or that was rejected.
//! * Once a move has been accepted, or any agent has followed it, no write follows an earlier one. So
//!   writes never return by themselves, and never go to two regions at once.
//! * An agent may miss a move that is forced or follows the role, but only if a fault of Rampmeter
//!   may have cut it off. It never goes back on a move that it has followed itself.
//! * Writes that an operator has moved to an old primary may follow the role again when its claim ends.

use std::{collections::BTreeMap, ops::Range};

use crate::{
    model::Stage,
    scenario::{
        REGIONS, Scenario, failover::Interchangeable, mishaps::SETTLES_WITHIN, orders::Promotion,
        trouble::Fault,
    },
};

/// The seconds within which writes must follow a promotion.
const FOLLOWS_WITHIN: f64 = 2.0;

/// The regions that may be the write region of each POP, as one bit per region. There are several if
/// the model cannot know the outcome of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Placement([u8; REGIONS.len()]);

impl Placement {
    pub(crate) const fn all_in(region: usize) -> Self {
        Self([1 << region; REGIONS.len()])
    }

    /// Returns the placement that the fleet file declares.
    pub(crate) fn home(stage: &Stage) -> Self {
        let own = Self(std::array::from_fn(|first| 1 << first));
        stage.scenario.primary.map_or(own, Self::all_in)
    }

    pub(crate) fn or(self, other: Self) -> Self {
        Self(std::array::from_fn(|at| self.0[at] | other.0[at]))
    }

    /// Returns whether the POPs whose first region is `first` may write to `region`.
    pub(super) const fn allows(self, first: usize, region: usize) -> bool {
        self.0[first] & (1 << region) != 0
    }
}

/// What an operator knows after a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Accepted,
    Rejected,
    /// The writes may move, at once or later.
    Unknown,
}

#[derive(Debug, Clone)]
pub(crate) struct Move {
    pub(crate) to: Placement,
    /// The time from the command to its response.
    pub(crate) during: Range<f64>,
    pub(crate) outcome: Outcome,
    /// Whether the move goes on without agents that do not confirm.
    pub(crate) is_forced: bool,
}

/// A request that an agent has sent to a backend.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sent {
    pub(crate) at: f64,
    pub(crate) agent: usize,
    pub(crate) region: usize,
    pub(crate) is_write: bool,
}

/// The moves and the requests of one run.
#[derive(Debug)]
pub(crate) struct Writes {
    /// The moves that were not rejected, in the order of their start. The first is the fleet file's.
    moves: Vec<Move>,
    promotions: Vec<Promotion>,
    pub(crate) sent: Vec<Sent>,
}

impl Writes {
    pub(crate) fn new(stage: &Stage) -> Self {
        let first = Move {
            to: Placement::home(stage),
            during: f64::NEG_INFINITY..f64::NEG_INFINITY,
            outcome: Outcome::Accepted,
            is_forced: false,
        };
        let promotions = stage.scenario.promotions.iter().map(|one| Move {
            to: Placement::all_in(one.to),
            during: one.done()..one.done() + FOLLOWS_WITHIN,
            outcome: Outcome::Accepted,
            is_forced: true,
        });
        Self {
            moves: std::iter::once(first).chain(promotions).collect(),
            promotions: stage.scenario.promotions.clone(),
            sent: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, next: Move) {
        if next.outcome == Outcome::Rejected {
            return;
        }
        let begun = next.during.start;
        let is_contested = |one: &&Promotion| {
            let claim = one.relapses();
            !claim.is_empty() && (claim.start..claim.end + FOLLOWS_WITHIN).contains(&begun)
        };
        let back = self.promotions.iter().find(is_contested).map(|one| {
            let start = one.relapses().end.max(begun);
            Move {
                to: Placement::all_in(one.to),
                during: start..start + FOLLOWS_WITHIN,
                outcome: Outcome::Unknown,
                is_forced: true,
            }
        });
        for new in std::iter::once(next).chain(back) {
            let at = (self.moves).partition_point(|one| one.during.start <= new.during.start);
            self.moves.insert(at, new);
        }
    }

    /// Returns where the writes may be after all moves.
    pub(crate) fn possible_placement(&self) -> Placement {
        let last = (self.moves.iter()).rposition(|one| one.outcome == Outcome::Accepted);
        let possible = self.moves[last.unwrap_or(0)..].iter();
        possible.fold(Placement([0; _]), |all, one| all.or(one.to))
    }

    /// Describes the first request that went to a region that it may not use.
    pub(super) fn first_misplaced(&self, stage: &Stage) -> Option<String> {
        let scenario = &stage.scenario;
        // The latest move that any agent has followed, and that each agent has.
        let (mut of_fleet, mut of_agents) = (0, BTreeMap::new());
        for sent in self.sent.iter().filter(|_| scenario.has_write_region()) {
            let Sent {
                at, agent, region, ..
            } = *sent;
            let first = stage.order(agent)[0];
            let begun = &self.moves[..self.moves.partition_point(|one| one.during.start <= at)];
            let name = REGIONS[region];
            if !sent.is_write {
                let is_confined = scenario.interchangeable == Interchangeable::False;
                if is_confined && !begun.iter().any(|one| one.to.allows(first, region)) {
                    return Some(format!("agent{agent} sent a read to {name} at {at:.3} s"));
                }
                continue;
            }
            let binds = |nth: &usize| {
                let one = &begun[*nth];
                let is_accepted = one.outcome == Outcome::Accepted && one.during.end < at;
                (is_accepted || *nth == of_fleet) && !may_have_missed(scenario, one, sent)
            };
            let own = of_agents.entry(agent).or_insert(0);
            let least = (*own..begun.len()).rfind(binds).unwrap_or(*own);
            let Some(followed) =
                (least..begun.len()).find(|nth| begun[*nth].to.allows(first, region))
            else {
                let since = begun[least].during.start.max(0.0);
                return Some(format!(
                    "agent{agent} sent a write to {name} at {at:.3} s, although its writes belong \
                     elsewhere since {since:.1} s"
                ));
            };
            (*own, of_fleet) = (followed, of_fleet.max(followed));
        }
        None
    }
}

/// Returns whether a fault may have kept the news of a move from the agent that has `sent` a write.
fn may_have_missed(scenario: &Scenario, one: &Move, sent: &Sent) -> bool {
    let faults = scenario
        .troubles
        .iter()
        .filter(|it| it.fault.is_in_rampmeter());
    let mut periods = faults.map(|it| scenario.start_of(it)..scenario.start_of(it) + it.lasts);
    let was_disturbed =
        periods.any(|it| it.start <= one.during.end && one.during.start <= it.end + SETTLES_WITHIN);
    let is_unsettled = sent.at <= scenario.end_of(Fault::is_in_rampmeter) + SETTLES_WITHIN;
    one.is_forced && was_disturbed && is_unsettled
}

#[cfg(test)]
mod tests {
    use super::{Outcome::*, *};

    /// Returns whether the writes are accepted if a move to west runs from 20 to 22 s. Each write has its
    /// time, its agent and its region.
    fn holds(
        scenario: &str,
        (outcome, is_forced): (Outcome, bool),
        sent: &[(f64, usize, usize)],
    ) -> bool {
        let line = format!("{scenario} regions=2 interchangeable=unset warm=0 rate=1");
        let stage = Stage::new(Scenario::parse_line(&line, 1).unwrap());
        let mut writes = Writes::new(&stage);
        writes.add(Move {
            to: Placement::all_in(1),
            during: 20.0..22.0,
            outcome,
            is_forced,
        });
        writes
            .sent
            .extend(sent.iter().map(|&(at, agent, region)| Sent {
                at,
                agent,
                region,
                is_write: true,
            }));
        writes.first_misplaced(&stage).is_none()
    }

    #[test]
    fn a_write_may_not_be_early_or_late_return_or_overlap_with_another_region() {
        for (outcome, sent, expected) in [
            (
                Accepted,
                &[(20.5, 0, 0), (21.0, 1, 1), (30.0, 0, 1)][..],
                true,
            ),
            (Accepted, &[(19.0, 0, 1)], false),
            (Accepted, &[(23.0, 0, 0)], false),
            (Accepted, &[(20.5, 0, 1), (21.0, 1, 0)], false),
            (Rejected, &[(30.0, 0, 0)], true),
            (Rejected, &[(30.0, 0, 1)], false),
            (Unknown, &[(30.0, 0, 0), (31.0, 0, 1)], true),
            (Unknown, &[(30.0, 0, 1), (31.0, 1, 0)], false),
        ] {
            assert_eq!(
                holds("kill", (outcome, false), sent),
                expected,
                "{outcome:?} {sent:?}"
            );
        }
    }

    #[test]
    fn an_agent_may_miss_a_forced_move_only_while_a_fault_may_cut_it_off() {
        for (scenario, sent, expected) in [
            ("kill", &[(23.0, 0, 1), (24.0, 1, 0)][..], true),
            ("replicas", &[(23.0, 0, 1), (24.0, 1, 0)], false),
            ("kill", &[(23.0, 0, 1), (24.0, 0, 0)], false),
            ("kill", &[(50.0, 1, 0)], false),
        ] {
            assert_eq!(
                holds(scenario, (Accepted, true), sent),
                expected,
                "{scenario} {sent:?}"
            );
        }
    }
}
