//! Collects the reports of this replica's agents for one stage of one rollout.
//!
//! An agent restarts its counts whenever any rollout begins or ends a stage. The counts from before
//! each restart are kept here, so that rollouts can run side by side.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_rules::{
    rollout::{AgentReport, Evidence, RouteEvidence, UNAFFECTED, Windows},
    text::escape,
};
use rampmeter_api::v1;

use super::{LONGEST, scope::Scope, stage::is_tested_by};
use crate::{
    grpc_errors::shorten,
    state::{StateContext, sessions::Session},
};

/// The time that an agent has to reconnect after its stream breaks during a rollout. After this
/// time, the agent counts as having vanished, which is evidence against the rollout.
const RETURNS_WITHIN: Duration = Duration::from_secs(4);

/// The maximum number of agent sessions whose reports are kept for one stage.
const MAX_SESSIONS: usize = 5000;

#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The reporting agents, by session number.
    agents: BTreeMap<u64, Agent>,
    evidence: Evidence,
}

#[derive(Debug, Default)]
struct Agent {
    /// The agent's session, or `None` once the agent has shut down cleanly.
    session: Option<Arc<Session>>,
    report: AgentReport,
    /// The counts up to the last time that the agent restarted them.
    earlier: BTreeMap<String, Windows>,
    earlier_routes: BTreeMap<String, RouteEvidence>,
    /// Whether the agent has run this rollout's change. If so, a later rejection is caused by
    /// another rollout's change.
    has_accepted: bool,
}

impl Reports {
    /// Records that an agent is being told to report, and will restart its counts.
    pub(super) fn enrol(&mut self, session: &Arc<Session>, rollout: &v1::Rollout) {
        if self.agents.len() >= MAX_SESSIONS && !self.agents.contains_key(&session.number) {
            return;
        }
        let agent = self.agents.entry(session.number).or_default();
        agent.session = Some(session.clone());
        agent.report.pop = session.who.pop.to_string();
        let is_tester = is_tested_by(rollout, &session.who.agent, &session.who.pop);
        agent.report.has_file = is_tester || rollout.is_watched();
        agent.report.was_tester = is_tester && rollout.is_watched();
        agent.earlier = agent.report.services.iter().cloned().collect();
        agent.earlier_routes = agent.report.routes.clone();
    }

    /// Records an agent's report. `counts_as` returns the name under which a service is counted, or
    /// `None` to ignore the service.
    pub(super) fn record<'r>(
        &mut self,
        session: &Session,
        report: &'r v1::StageReport,
        counts_as: impl Fn(&'r str) -> Option<&'r str>,
    ) {
        let Some(agent) = self.agents.get_mut(&session.number) else {
            return;
        };
        let mut latest = BTreeMap::<_, Windows>::new();
        for answers in &report.services {
            if let Some(name) = counts_as(&answers.service) {
                *latest.entry(name).or_default() += answers.windows();
            }
        }
        let mut services = agent.earlier.clone();
        for (name, windows) in latest {
            services
                .entry(name.to_owned())
                .and_modify(|earlier| earlier.extend(&windows))
                .or_insert(windows);
        }
        agent.report.services = services.into_iter().collect();
        agent.report.routes = agent.earlier_routes.clone();
        for routes in &report.routes {
            if let Some(name) = counts_as(&routes.service).filter(|name| *name != UNAFFECTED) {
                let latest = routes.evidence();
                (agent.report.routes.entry(name.to_owned()))
                    .and_modify(|earlier| earlier.extend(&latest))
                    .or_insert(latest);
            }
        }
        agent.has_accepted |= report.refusal.is_empty();
        if !agent.has_accepted {
            agent.report.refusal = format!(
                "agent {} rejected the file: {}",
                session.who.agent,
                escape(&shorten(&report.refusal, LONGEST))
            );
        }
    }

    pub(super) fn note_goodbye(&mut self, session: &Session) {
        if let Some(agent) = self.agents.get_mut(&session.number) {
            agent.session = None;
        }
    }

    /// Adds up the reports, and returns the totals as a message to share with other replicas.
    pub(super) fn sum(
        &mut self,
        ctx: &StateContext,
        rollout: &v1::Rollout,
        scope: &Scope,
    ) -> v1::StageSnapshot {
        let now = ctx.clock.now();
        let mut connected = None;
        let mut candidates = Vec::new();
        for Agent {
            session, report, ..
        } in self.agents.values_mut().filter(|_| rollout.is_open())
        {
            let Some(session) = session else { continue };
            // Treat a disconnected agent as vanished only while the store is reachable. Without the
            // store, this replica cannot tell whether the agent has merely moved to another
            // replica.
            report.has_vanished = session.is_gone()
                && now.since(session.heard()) > RETURNS_WITHIN
                && *ctx.store_up.borrow()
                && connected
                    .get_or_insert_with(|| ctx.peers.agents())
                    .iter()
                    .all(|(_, agent)| agent.instance != session.who.instance);
            if rollout.stage == 0 && !session.is_gone() {
                candidates.push(scope.candidate(session.who.agent.as_str(), report));
            }
        }
        self.evidence
            .update(self.agents.values().map(|agent| &agent.report));
        let mut snapshot = v1::StageSnapshot::from(&self.evidence);
        snapshot.rollout = rollout.id.clone();
        snapshot.stage = super::describe::stage_of(rollout);
        snapshot.candidates = candidates;
        snapshot.counts_failover = true;
        snapshot
    }
}
