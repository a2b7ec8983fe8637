//! Tracks this replica's agents in the current rollout stage: which of them run the new fleet file,
//! which report for comparison, and what they report. Each report is complete in itself, so reports
//! are kept only in memory.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use breaker_core::{
    rollout::{AgentReport, Evidence, ServiceEvidence},
    text::escape,
};
use fleet_config::{Kind, features};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::v1::{self, RolloutState};
use tokio::sync::watch;

use super::{LONGEST, scope::Scope};
use crate::{
    grpc_errors::shorten,
    state::{
        StateContext,
        config::{self, ActiveConfig},
        sessions::Session,
    },
};

/// The approximate size of the control group at each replica: the agents that stay on the active
/// fleet file and report their results for comparison with the new one.
const COMPARED: usize = 200;

/// The time that an agent has to reconnect after its stream breaks during a rollout. After this
/// time, the agent counts as having vanished, which is evidence against the rollout.
const RETURNS_WITHIN: Duration = Duration::from_secs(4);

/// One replica's in-memory state for the current rollout.
#[derive(Debug, Default)]
pub(crate) struct Rollouts {
    /// The lock that must be held while changing a rollout.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// Wakes the tasks that serve the agents' streams when the current rollout stage changes.
    pub(crate) changed: watch::Sender<()>,
    stage: Mutex<Option<Stage>>,
}

#[derive(Debug, Default)]
struct Stage {
    rollout: v1::Rollout,
    /// The hash of the active fleet file that the rollout is based on.
    base: u64,
    yaml: String,
    /// The agents that report their results in this rollout stage, keyed by session number. Each
    /// value holds the agent's session (`None` once the agent has shut down cleanly) and what the
    /// agent has reported.
    witnesses: BTreeMap<u64, (Option<Arc<Session>>, AgentReport)>,
    own: Evidence,
    /// The combined reports of this replica's agents for the rollout stage, encoded for sharing
    /// with other replicas.
    register: Vec<u8>,
    /// The request outcomes in this rollout stage, summed over the agents of all replicas, for
    /// display to operators.
    shown: ServiceEvidence,
}

/// Returns whether an agent of this version can take part in a staged rollout.
pub(super) fn takes_part(version: &str) -> bool {
    Kind::of(version) == Kind::Gateway
        && !features::lacks(features::level_of(version), features::ROLLOUT)
}

impl Stage {
    fn is(&self, rollout: &str, stage: u32) -> bool {
        (&*self.rollout.id, self.rollout.stage) == (rollout, stage)
    }
}

impl Rollouts {
    pub(crate) fn has_stage(&self) -> bool {
        self.stage.lock().is_some()
    }

    /// Updates this replica's current rollout stage from the shared rollout records, and notifies
    /// the agents' streams of any change. The stage of a completed rollout stays in effect until
    /// the new configuration revision has reached this replica.
    pub(super) fn follow(&self, ctx: &dyn StateContext) {
        let (mut stage, Some(live)) = (self.stage.lock(), ctx.config()) else {
            return;
        };
        let is_arriving = |one: &v1::Rollout| {
            one.state() == RolloutState::Done
                && stage
                    .as_ref()
                    .is_some_and(|own| own.rollout.id == one.id && own.base == live.yaml_hash)
                && live.revision < one.revision
        };
        let rollout = super::all(ctx.journal(), |one| one.is_open() || is_arriving(one))
            .into_iter()
            .next();
        let is_same = |(own, new): (&Stage, &v1::Rollout)| {
            own.is(&new.id, new.stage)
                && own.base == live.yaml_hash
                && (&own.rollout.agents, &own.rollout.pop) == (&new.agents, &new.pop)
        };
        if stage.as_ref().zip(rollout.as_ref()).is_some_and(is_same) {
            return;
        }
        let next = rollout
            .filter(|new| new.base_digest == config::digest(&live.yaml))
            .and_then(|rollout| {
                let yaml = ctx
                    .journal()
                    .lock()
                    .staged_files
                    .get(&rollout.id)?
                    .yaml
                    .clone();
                Some(Stage {
                    rollout,
                    base: live.yaml_hash,
                    yaml,
                    ..Stage::default()
                })
            });
        if std::mem::replace(&mut *stage, next).is_some() || stage.is_some() {
            self.changed.send_replace(());
        }
    }

    /// Returns the message that tells an agent its part in the current rollout stage, or `None` if
    /// that part has not changed. `base` is the hash of the agent's fleet file, and `told` is the
    /// last such message sent to the agent.
    pub(crate) fn news(
        &self,
        ctx: &dyn StateContext,
        session: &Arc<Session>,
        base: u64,
        told: &mut v1::Stage,
    ) -> Option<v1::Stage> {
        let mut stage = self.stage.lock();
        let mut part = v1::Stage::default();
        let who = &session.who;
        let mut yaml = String::new();
        if let Some(stage) = stage
            .as_mut()
            .filter(|stage| stage.base == base && takes_part(&who.version))
        {
            let rollout = &stage.rollout;
            let has_file = rollout.agents.iter().any(|name| name == who.agent.as_str())
                || (rollout.stage > 1 && rollout.pop == who.pop.as_str());
            if has_file
                || session
                    .number
                    .is_multiple_of(ctx.sessions().count().div_ceil(COMPARED) as u64)
            {
                part.rollout = rollout.id.clone();
                part.stage = rollout.stage;
                part.has_file = has_file;
                // Isolate an agent that tests the new fleet file: it stops reporting the affected
                // backends' outcomes, so that a bad file cannot open breakers for other agents. A
                // fleet's only agent is not isolated, because there are no other agents to protect
                // or to report in its place.
                part.is_isolated = has_file
                    && ctx
                        .peers()
                        .coverage(ctx.clock().now())
                        .0
                        .max(ctx.sessions().count() as u32)
                        > 1;
                let (_, witness) = stage
                    .witnesses
                    .entry(session.number)
                    .or_insert_with(|| (Some(session.clone()), AgentReport::default()));
                witness.pop = who.pop.to_string();
                witness.has_file = has_file;
            }
            if has_file && !(told.has_file && told.rollout == rollout.id) {
                yaml.clone_from(&stage.yaml);
            }
        }
        let is_new = std::mem::replace(told, part.clone()) != part;
        part.yaml = yaml;
        is_new.then_some(part)
    }

    /// Records one agent's report on its request outcomes in the current rollout stage.
    pub(crate) fn record(&self, live: &ActiveConfig, session: &Session, report: &v1::StageReport) {
        let mut stage = self.stage.lock();
        let stage = stage
            .as_mut()
            .filter(|stage| stage.is(&report.rollout, report.stage));
        if let Some((_, witness)) = stage.and_then(|stage| stage.witnesses.get_mut(&session.number))
        {
            let known = report
                .services
                .iter()
                .filter(|of| live.file.services.contains_key(of.service.as_str()));
            witness.services = known.map(|of| (of.service.clone(), of.windows())).collect();
            if !report.refusal.is_empty() {
                witness.refusal = format!(
                    "agent {} rejected the file: {}",
                    session.who.agent,
                    escape(&shorten(&report.refusal, LONGEST))
                );
            }
        }
    }

    /// Records that an agent shut down cleanly, so that its absence does not count against the
    /// rollout.
    pub(crate) fn note_goodbye(&self, session: &Session) {
        if let Some((own, _)) = self
            .stage
            .lock()
            .as_mut()
            .and_then(|stage| stage.witnesses.get_mut(&session.number))
        {
            *own = None;
        }
    }

    /// Sums the reports of this replica's agents for the current rollout stage, and returns the
    /// totals as a message to share with other replicas.
    pub(super) fn gather(
        &self,
        ctx: &dyn StateContext,
        rollout: &v1::Rollout,
        scope: &Scope,
    ) -> Option<v1::StageRegister> {
        let mut stage = self.stage.lock();
        let now = ctx.clock().now();
        let stage = stage
            .as_mut()
            .filter(|stage| stage.is(&rollout.id, rollout.stage))?;
        let mut connected = None;
        let mut candidates = Vec::new();
        for (session, witness) in stage.witnesses.values_mut() {
            let Some(session) = session else { continue };
            // Treat a disconnected agent as vanished only while the store is reachable. Without the
            // store, this replica cannot tell whether the agent has merely moved to another
            // replica.
            witness.has_vanished = session.is_gone()
                && now.since(session.heard()) > RETURNS_WITHIN
                && *ctx.store_up().borrow()
                && connected
                    .get_or_insert_with(|| ctx.peers().agents())
                    .iter()
                    .all(|(_, agent)| agent.instance != session.who.instance);
            if rollout.stage == 0 && !session.is_gone() {
                candidates.push(scope.candidate(session.who.agent.as_str(), witness));
            }
        }
        stage
            .own
            .update(stage.witnesses.values().map(|(_, witness)| witness));
        let mut register = v1::StageRegister::from(&stage.own);
        register.rollout = rollout.id.clone();
        register.stage = rollout.stage;
        register.candidates = candidates;
        stage.register = register.encode_to_vec();
        Some(register)
    }

    /// Returns the encoded totals of the agents' reports for the current rollout stage, as last
    /// computed by `gather` for sharing with other replicas. Returns an empty vector if there is no
    /// rollout.
    pub(crate) fn register(&self) -> Vec<u8> {
        self.stage
            .lock()
            .as_ref()
            .map(|stage| stage.register.clone())
            .unwrap_or_default()
    }

    pub(super) fn show(&self, sum: ServiceEvidence) {
        if let Some(stage) = &mut *self.stage.lock() {
            stage.shown = sum;
        }
    }

    pub(super) fn add_counts(&self, rollout: &mut v1::Rollout) {
        if let Some(stage) = self
            .stage
            .lock()
            .as_ref()
            .filter(|stage| stage.is(&rollout.id, rollout.stage))
        {
            rollout.staged = Some(stage.shown.staged.into());
            rollout.others = Some(stage.shown.others.into());
        }
    }
}
