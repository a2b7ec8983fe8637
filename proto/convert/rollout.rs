//! Converts to and from protobuf the request statistics by which each stage of a configuration
//! rollout is judged.

use breaker_core::rollout::{Candidate, Counts, Evidence, Windows};

use crate::v1;

impl From<Counts> for v1::AnswerCounts {
    fn from(counts: Counts) -> Self {
        let [requests, client_errors, failed, refused, unrouted, slow] =
            counts.figures().map(|count| count as f32);
        Self {
            requests,
            client_errors,
            failed,
            refused,
            unrouted,
            slow,
        }
    }
}

fn counts(wire: Option<v1::AnswerCounts>) -> Counts {
    let wire = wire.unwrap_or_default();
    Counts::of(
        [
            wire.requests,
            wire.client_errors,
            wire.failed,
            wire.refused,
            wire.unrouted,
            wire.slow,
        ]
        .map(f64::from),
    )
}

impl v1::StageAnswers {
    /// Builds the message that reports one service's request outcomes during a configuration
    /// rollout: before the current stage, during the stage, and recently.
    pub fn new(service: &str, windows: Windows) -> Self {
        let [before, stage, recent] =
            [windows.before, windows.stage, windows.recent].map(|counts| Some(counts.into()));
        Self {
            service: service.to_owned(),
            before,
            stage,
            recent,
        }
    }

    /// Converts the message back to the service's request counts for three periods: before the
    /// current rollout stage, during the stage, and recently.
    pub fn windows(&self) -> Windows {
        let mut windows = Windows::default();
        [windows.before, windows.stage, windows.recent] =
            [self.before, self.stage, self.recent].map(counts);
        windows
    }
}

impl From<&Evidence> for v1::StageRegister {
    fn from(evidence: &Evidence) -> Self {
        let services = evidence.services.iter().map(|(name, of)| {
            let [staged, before, others] =
                [of.staged, of.before, of.others].map(|counts| Some(counts.into()));
            let outage = if of.has_outage() {
                of.outage.to_vec()
            } else {
                Vec::new()
            };
            v1::StageEvidence {
                service: name.clone(),
                staged,
                before,
                others,
                outage,
            }
        });
        Self {
            services: services.collect(),
            agents: evidence.agents.to_vec(),
            vanished: evidence.vanished.to_vec(),
            refusal: evidence.refusal.clone(),
            ..Self::default()
        }
    }
}

impl From<v1::StageRegister> for Evidence {
    fn from(register: v1::StageRegister) -> Self {
        let mut evidence = Self::default();
        for wire in register.services {
            let of = evidence.services.entry(wire.service).or_default();
            [of.staged, of.before, of.others] = [wire.staged, wire.before, wire.others].map(counts);
            of.outage = wire.outage.try_into().unwrap_or_default();
        }
        [evidence.agents, evidence.vanished] =
            [register.agents, register.vanished].map(|sides| sides.try_into().unwrap_or_default());
        evidence.refusal = register.refusal;
        evidence
    }
}

impl From<v1::StageCandidate> for Candidate {
    fn from(wire: v1::StageCandidate) -> Self {
        let mut agent = Self::default();
        agent.name = wire.name;
        agent.pop = wire.pop;
        agent.requests = wire.requests;
        agent.affected = wire.affected;
        agent
    }
}

impl v1::Rollout {
    /// Returns whether the rollout is still in progress, meaning running or paused.
    pub fn is_open(&self) -> bool {
        matches!(
            self.state(),
            v1::RolloutState::Running | v1::RolloutState::Paused
        )
    }
}
