//! Keeps the assignment of role checks to this replica's agents.

use std::{collections::BTreeMap, sync::Arc};

use fleet_config::{Kind, features};
use fleet_rules::AgentId;

use super::{roles, with_write_region};
use crate::{decisions::DecisionContext, state::config::ActiveConfig};

/// The choice of the agents that run role checks. It is made again when agents or services change.
#[derive(Default)]
pub(super) struct Checkers {
    made_for: (u64, Vec<u64>),
    of_agent: Arc<BTreeMap<AgentId, Vec<String>>>,
}

impl Checkers {
    pub(super) fn follow(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
    ) -> Arc<BTreeMap<AgentId, Vec<String>>> {
        let checked = with_write_region(fleet).filter(|(_, service)| service.role_check.is_some());
        let checked = Vec::from_iter(checked.map(|(name, _)| name));
        if checked.is_empty() {
            return Arc::default();
        }
        let mut sessions = ctx.sessions.connected();
        sessions.retain(|one| {
            let level = features::level_of(&one.who.version);
            one.kind == Kind::Gateway && !features::lacks(level, "write_region")
        });
        let inputs = (fleet.yaml_hash, sessions.iter().map(|s| s.number).collect());
        if self.made_for != inputs {
            let agents = Vec::from_iter(sessions.iter().map(|s| (&s.who.agent, &s.who.pop)));
            let mut of_agent = BTreeMap::<_, Vec<_>>::new();
            for name in checked {
                for agent in roles::checkers(name.as_str(), &agents) {
                    of_agent
                        .entry(agent.clone())
                        .or_default()
                        .push(name.to_string());
                }
            }
            (self.made_for, self.of_agent) = (inputs, Arc::new(of_agent));
        }
        self.of_agent.clone()
    }
}
