//! Converts to and from protobuf the request statistics by which each stage of a configuration
//! rollout is judged.

use fleet_rules::rollout::{CLIENT_GROUPS, Candidate, ClientGroups, Counts, Evidence, Windows};

use crate::v1;

/// The maximum size of the outcomes by route that a replica shares for one rollout, in bytes.
const MAX_ROUTE_BYTES: usize = 256 * 1024;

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
            retried: counts.retried as f32,
            moved: counts.moved as f32,
            ..Self::default()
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
    .with_failover(wire.retried.into(), wire.moved.into())
}

fn encode_clients(groups: &ClientGroups) -> v1::ClientGroupCounts {
    let encode = |counts: [f64; CLIENT_GROUPS]| counts.map(|count| count.round() as u32).to_vec();
    let unless_zero = |counts: [f64; CLIENT_GROUPS]| {
        if counts.iter().any(|count| *count >= 0.5) {
            encode(counts)
        } else {
            Vec::new()
        }
    };
    v1::ClientGroupCounts {
        before: encode(groups.before),
        problems: encode(groups.problems),
        client_errors: encode(groups.client_errors),
        served: unless_zero(groups.served),
        served_before: unless_zero(groups.earlier.served),
        failed_before: unless_zero(groups.earlier.failed),
        others_served: unless_zero(groups.others.served),
        others_failed: unless_zero(groups.others.failed),
    }
}

fn decode_clients(wire: Option<&v1::ClientGroupCounts>) -> ClientGroups {
    let decode = |counts: &[u32]| {
        <[u32; CLIENT_GROUPS]>::try_from(counts)
            .unwrap_or_default()
            .map(f64::from)
    };
    let mut groups = ClientGroups::default();
    if let Some(wire) = wire {
        groups.before = decode(&wire.before);
        groups.problems = decode(&wire.problems);
        groups.client_errors = decode(&wire.client_errors);
        groups.served = decode(&wire.served);
        groups.earlier.served = decode(&wire.served_before);
        groups.earlier.failed = decode(&wire.failed_before);
        groups.others.served = decode(&wire.others_served);
        groups.others.failed = decode(&wire.others_failed);
    }
    groups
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
            just_before: Some(windows.just_before.into()),
            clients: Some(encode_clients(&windows.clients)),
        }
    }

    /// Converts the message back to the service's request counts for three periods: before the
    /// current rollout stage, during the stage, and recently.
    pub fn windows(&self) -> Windows {
        let mut windows = Windows::default();
        [windows.before, windows.stage, windows.recent] =
            [self.before, self.stage, self.recent].map(counts);
        windows.just_before = counts(self.just_before);
        windows.clients = decode_clients(self.clients.as_ref());
        windows
    }
}

impl From<&Evidence> for v1::StageSnapshot {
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
                testers: Some(of.testers.into()),
                failover_outage: of.failover_outage,
                just_before: Some(of.just_before.into()),
                others_before: Some(of.others_before.into()),
                others_recent: Some(of.others_recent.into()),
                clients: Some(encode_clients(&of.clients)),
            }
        });
        let routes = evidence.routes.iter().map(|(name, of)| (name.as_str(), of));
        Self {
            services: services.collect(),
            routes: v1::StageRoutes::within(MAX_ROUTE_BYTES, routes),
            agents: evidence.agents.to_vec(),
            vanished: evidence.vanished.to_vec(),
            refusal: evidence.refusal.clone(),
            ..Self::default()
        }
    }
}

impl From<v1::StageSnapshot> for Evidence {
    fn from(snapshot: v1::StageSnapshot) -> Self {
        let mut evidence = Self::default();
        for wire in snapshot.services {
            let of = evidence.services.entry(wire.service).or_default();
            [of.staged, of.before, of.others] = [wire.staged, wire.before, wire.others].map(counts);
            of.testers = counts(wire.testers);
            of.failover_outage = wire.failover_outage;
            of.just_before = counts(wire.just_before);
            of.others_before = counts(wire.others_before);
            of.others_recent = counts(wire.others_recent);
            of.clients = decode_clients(wire.clients.as_ref());
            of.outage = wire.outage.try_into().unwrap_or_default();
        }
        [evidence.agents, evidence.vanished] =
            [snapshot.agents, snapshot.vanished].map(|sides| sides.try_into().unwrap_or_default());
        evidence.refusal = snapshot.refusal;
        let routes = snapshot.routes.iter();
        evidence.routes = routes
            .map(|of| (of.service.clone(), of.evidence()))
            .collect();
        evidence
    }
}

impl From<v1::StageCandidate> for Candidate {
    fn from(wire: v1::StageCandidate) -> Self {
        Self {
            name: wire.name,
            pop: wire.pop,
            requests: wire.requests,
            affected: wire.affected,
        }
    }
}

impl v1::Rollout {
    /// Returns whether all agents have the change, and the control plane may still roll it back.
    pub fn is_watched(&self) -> bool {
        self.watch.as_ref().is_some_and(|watch| {
            matches!(
                watch.state(),
                v1::WatchState::FinalStage | v1::WatchState::Background
            )
        })
    }

    /// Returns whether the rollout is still in progress, meaning running or paused.
    pub fn is_open(&self) -> bool {
        matches!(
            self.state(),
            v1::RolloutState::Running | v1::RolloutState::Paused
        )
    }
}
