//! Tracks which agents' reports may be late. After an agent, its stream or this replica has
//! stalled, several seconds of requests are reported at once and must not be mistaken for a burst.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{AgentId, Timestamp};

use super::granting;

/// If two passes of the loop that grants quota leases are further apart than this, the replica is
/// considered to have stalled, so agents' reports may arrive late. The value is twice the loop's
/// longest regular interval.
const STOOD_STILL: Duration = granting::EVERY.saturating_mul(2);

/// The time that an agent needs after a stall to report the request counts that have piled up: one
/// and a half normal report intervals.
const CATCHES_UP: Duration = Duration::from_millis(1_500);

#[derive(Debug, Default)]
pub(super) struct LateAgents {
    /// The last time at which each agent was found to be stalled.
    agents: BTreeMap<AgentId, Timestamp>,
    looked: Option<Timestamp>,
}

impl LateAgents {
    /// Records which agents are stalled, so that their next reports are treated as late. An agent
    /// counts as stalled if it is silent or if this replica itself has stalled. Each item of
    /// `agents` is an agent and whether it is silent.
    pub(super) fn look<'a>(
        &mut self,
        agents: impl Iterator<Item = (&'a AgentId, bool)>,
        now: Timestamp,
    ) {
        let before = self.looked.replace(now);
        let stood_still = before.is_some_and(|before| now.since(before) > STOOD_STILL);
        let stalled = agents.filter(|(_, is_silent)| stood_still || *is_silent);
        self.agents
            .extend(stalled.map(|(agent, _)| (agent.clone(), now)));
        self.agents.retain(|_, at| now.since(*at) <= CATCHES_UP);
    }

    pub(super) fn has(&self, agent: &AgentId) -> bool {
        self.agents.contains_key(agent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_late_for_a_moment_after_a_silence_or_a_stall_of_the_replica() {
        let agent = AgentId::new("a").unwrap();
        let mut late = LateAgents::default();
        let seconds = [10, 11, 12, 13, 16, 17, 18].into_iter().filter(|second| {
            let now = Timestamp::from_millis(1000 * second);
            late.look([(&agent, *second == 11)].into_iter(), now);
            late.has(&agent)
        });
        assert_eq!(Vec::from_iter(seconds), [11, 12, 16, 17]);
    }
}
