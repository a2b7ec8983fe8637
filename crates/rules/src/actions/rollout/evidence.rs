//! Adds up the agents' reports for one rollout stage, separately for the agents with and without
//! the new fleet file.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    ClientGroups, Counts, Criteria, Predicted, RouteChange, RouteEvidence, Windows,
    clients::DOMINANT_SHARE, symptoms::Symptom,
};
use crate::diagnosis::comparison::CONFIRMING;

/// The name under which the services that a change cannot affect are counted together. Their
/// problems never cause a rollback, but can reveal an outage. No real service can have this name.
pub const UNAFFECTED: &str = "(other services)";

/// The minimum number of requests from which a rollout draws any conclusion.
pub(super) const MIN_REQUESTS: f64 = 3.0;

/// The number of served requests that are assumed for a service without a baseline.
const ASSUMED_REQUESTS: f64 = 10.0;

/// One agent's latest report during a rollout stage.
#[derive(Debug, Clone, Default)]
pub struct AgentReport {
    /// The POP that the agent belongs to.
    pub pop: String,
    /// Whether the agent was given the new fleet file.
    pub has_file: bool,
    /// Whether all agents have the new fleet file, and this agent tested it in an earlier stage.
    pub was_tester: bool,
    /// Whether the agent lost its connection to the control plane and its process did not
    /// reconnect.
    pub has_vanished: bool,
    /// The reason why the agent rejects the new fleet file, or empty if it does not.
    pub refusal: String,
    /// The agent's request counts for each service, by service name.
    pub services: Vec<(String, Windows)>,
    /// The outcomes by route for each affected service.
    pub routes: BTreeMap<String, RouteEvidence>,
}

/// One service's request outcomes during a rollout stage.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServiceEvidence {
    /// The outcomes at the agents that have the new fleet file.
    pub staged: Counts,
    /// The earlier outcomes of the agents that now have the new fleet file, from before they got
    /// it.
    pub before: Counts,
    /// The outcomes at the agents that do not have the new fleet file.
    pub others: Counts,
    /// The severity of any outage that is unrelated to the rollout, with one entry per kind of
    /// problem. A problem counts as unrelated in a POP if it also grew at agents without the new
    /// fleet file. Each entry is the highest share of affected requests in any such POP. The new
    /// file is blamed only for clearly higher shares.
    pub outage: [f64; 4],
    /// The equivalent of `outage` for requests that needed a retry or another region.
    pub failover_outage: f64,
    /// The part of `staged` that comes from the agents which tested the file in earlier stages.
    pub testers: Counts,
    /// The last few requests of the `before` period.
    pub just_before: Counts,
    /// The outcomes at the agents without the new fleet file, from before the stage.
    pub others_before: Counts,
    /// The last few requests at the agents without the new fleet file.
    pub others_recent: Counts,
    /// The earlier requests at all agents, and the problems at the agents with the new fleet file,
    /// for each group of clients.
    pub clients: ClientGroups,
    /// How the service is evaluated. Replicas do not exchange this field.
    pub criteria: Criteria,
}

impl ServiceEvidence {
    /// Returns whether the service also had problems at agents without the new fleet file.
    pub fn has_outage(&self) -> bool {
        self.outage.iter().any(|share| *share > 0.0) || self.failover_outage > 0.0
    }

    pub(super) fn outage_share(&self, symptom: Symptom) -> f64 {
        *self
            .outage
            .get(symptom as usize)
            .unwrap_or(&self.failover_outage)
    }

    /// Turns the results of the last stage into the baseline for the time when all agents have the
    /// new fleet file.
    ///
    /// If the stage had fewer than `min_requests` requests, they remain part of the evidence. Their
    /// weight is limited, because they say little about the other POPs.
    #[must_use]
    pub fn into_baseline(self, min_requests: f64) -> Self {
        let weight = f64::from(self.staged.requests < min_requests) * MIN_REQUESTS
            / self.staged.requests.max(MIN_REQUESTS);
        Self {
            staged: Counts::default().plus(weight, self.staged),
            before: self
                .before
                .plus(1.0, self.others_before)
                .plus(1.0, self.others),
            just_before: self.others_recent,
            clients: self.clients.weighted(weight),
            ..Self::default()
        }
    }

    /// Replaces the agents' own baselines with one from [`Self::into_baseline`]. Once a fleet file
    /// is active, the agents' baselines include its effects.
    pub fn use_baseline(&mut self, baseline: &Self) {
        self.before = baseline.before;
        self.just_before = baseline.just_before;
        self.staged += baseline.staged;
        self.clients.before = baseline.clients.before;
        self.clients += baseline.clients.stage_only();
    }

    /// Assumes that the service worked before the change, if it had too few requests to tell and
    /// none of them failed.
    pub fn assume_healthy_baseline(&mut self) {
        if self.before.requests >= MIN_REQUESTS || Symptom::Errors.share(self.before).bad >= 0.5 {
            return;
        }
        self.before.requests = ASSUMED_REQUESTS;
        // The usual clients are unknown too, so a client with nearly all requests stands for them.
        if self.clients.worst(false) >= DOMINANT_SHARE * self.staged.requests {
            self.clients.before = self.clients.problems;
        }
    }

    fn merge(&mut self, other: &Self) {
        self.testers += other.testers;
        self.just_before += other.just_before;
        self.others_before += other.others_before;
        self.others_recent += other.others_recent;
        self.clients += other.clients;
        self.failover_outage = self.failover_outage.max(other.failover_outage);
        self.staged += other.staged;
        self.before += other.before;
        self.others += other.others;
        self.outage = std::array::from_fn(|at| self.outage[at].max(other.outage[at]));
    }

    fn note_outage(&mut self, pop: &Windows) {
        let shares = self.outage.iter_mut().chain([&mut self.failover_outage]);
        for (symptom, highest) in Symptom::ALL.into_iter().zip(shares) {
            for now in [pop.stage, pop.recent].map(|counts| symptom.share(counts)) {
                if now.bad >= MIN_REQUESTS
                    && now.evidence(symptom.share(pop.before), symptom.margin()) >= CONFIRMING
                {
                    *highest = highest.max(now.rate());
                }
            }
        }
    }
}

/// The results of a rollout stage. Results from several replicas can be merged.
#[derive(Debug, Clone, Default)]
pub struct Evidence {
    /// The results for each service, by service name.
    pub services: BTreeMap<String, ServiceEvidence>,
    /// The number of agents without the new fleet file, followed by the number with it.
    pub agents: [u32; 2],
    /// The number of agents that disconnected and did not return: first those without the new fleet
    /// file, then those with it.
    pub vanished: [u32; 2],
    /// The reason that an agent gave for rejecting the new fleet file, or empty if no agent
    /// rejected the file.
    pub refusal: String,
    /// The predicted effects of the change. Replicas do not exchange this field.
    pub predicted: Arc<Predicted>,
    /// The results by route for each service whose routes some agent reports.
    pub routes: BTreeMap<String, RouteEvidence>,
    /// What the change does to each route, by route key. Replicas do not exchange this field.
    pub route_changes: Arc<BTreeMap<u64, RouteChange>>,
}

impl Evidence {
    /// Recomputes the rollout stage's results from the agents' latest reports. Outages that were
    /// found earlier to be unrelated to the rollout are remembered, because their failed requests
    /// are still in the counts.
    pub fn update<'w>(&mut self, reporters: impl Iterator<Item = &'w AgentReport>) {
        (self.agents, self.vanished, self.routes) = Default::default();
        for service in self.services.values_mut() {
            *service = ServiceEvidence {
                outage: service.outage,
                failover_outage: service.failover_outage,
                ..ServiceEvidence::default()
            };
        }
        let mut groups = BTreeMap::<(&str, Option<&str>), Windows>::new();
        for reporter in reporters {
            self.agents[usize::from(reporter.has_file)] += 1;
            self.vanished[usize::from(reporter.has_file)] += u32::from(reporter.has_vanished);
            if reporter.has_file && !reporter.refusal.is_empty() {
                self.refusal.clone_from(&reporter.refusal);
            }
            for (name, routes) in &reporter.routes {
                let sum = self.routes.entry(name.clone()).or_default();
                if reporter.has_file {
                    sum.merge(routes);
                } else {
                    sum.merge_as_others(routes);
                }
            }
            for (name, windows) in &reporter.services {
                if reporter.was_tester {
                    self.services.entry(name.clone()).or_default().testers += windows.stage;
                }
                let group = groups
                    .entry((name, (!reporter.has_file).then_some(&reporter.pop)))
                    .or_default();
                *group += *windows;
            }
        }
        for ((name, pop_of_others), windows) in groups {
            let service = self.services.entry(name.to_owned()).or_default();
            if pop_of_others.is_some() {
                service.others += windows.stage;
                service.others_before += windows.before;
                service.others_recent += windows.recent;
                service.clients += windows.clients.as_others();
                service.note_outage(&windows);
            } else {
                service.staged = windows.stage;
                service.before = windows.before;
                service.just_before = windows.just_before;
                service.clients += windows.clients;
            }
        }
    }

    /// Adds the results that another control-plane replica collected from its own agents for this
    /// rollout stage.
    pub fn merge(&mut self, other: Self) {
        for (name, service) in other.services {
            self.services.entry(name).or_default().merge(&service);
        }
        for (name, routes) in other.routes {
            self.routes.entry(name).or_default().merge(&routes);
        }
        self.agents = [0, 1].map(|side| self.agents[side].saturating_add(other.agents[side]));
        self.vanished = [0, 1].map(|side| self.vanished[side].saturating_add(other.vanished[side]));
        self.refusal = other.refusal.max(std::mem::take(&mut self.refusal));
    }

    /// Returns the combined rollout results of the services for which `is_meant` returns true.
    pub fn sum(&self, is_meant: impl Fn(&str, &ServiceEvidence) -> bool) -> ServiceEvidence {
        let mut sum = ServiceEvidence::default();
        let meant = self
            .services
            .iter()
            .filter(|(name, service)| is_meant(name, service));
        meant.for_each(|(_, service)| sum.merge(service));
        sum
    }
}
