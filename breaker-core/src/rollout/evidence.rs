//! Decides whether a rollout must be rolled back.
//!
//! To avoid blaming a new fleet file for an unrelated outage, the agents that run it must do
//! clearly worse than three references: the agents without the file, their own results before the
//! rollout, and any POP where the same problem began without the file.

use std::{collections::BTreeMap, time::Duration};

use super::{Counts, Windows};
use crate::{
    Timestamp,
    comparison::{CERTAIN, CONFIRMING, MORE_FAILED, MORE_SLOW, Share},
};

/// A new fleet file is blamed for 4xx responses only if their share of all requests rises by at
/// least this much. The value is large because clients also cause 4xx responses themselves.
const MORE_CLIENT_ERRORS: f64 = 0.1;

/// The minimum number of requests that a group of agents needs for its results to be used as a
/// reference during a rollout.
const MIN_REQUESTS: f64 = 3.0;

/// The time for which a problem must persist before a rollout is rolled back. The delay lets agents
/// without the new fleet file report the same problem, which would show that the file is not the
/// cause.
const STANDS_FOR: Duration = Duration::from_millis(1400);

#[derive(Debug, Clone, Copy)]
enum Symptom {
    Unrouted,
    /// The request failed, or the agent rejected it. Failures and rejections are counted together
    /// because, in the same outage, some agents see failures while others already reject requests.
    NotServed,
    /// The request failed, was rejected, or got a 4xx response.
    Errors,
    Slow,
}

impl Symptom {
    const ALL: [Self; 4] = [Self::Unrouted, Self::NotServed, Self::Errors, Self::Slow];

    fn share(self, counts: Counts) -> Share {
        let bad = match self {
            Self::Unrouted => counts.unrouted,
            Self::NotServed => counts.failed + counts.refused,
            Self::Errors => counts.failed + counts.refused + counts.client_errors,
            Self::Slow => counts.slow,
        };
        Share {
            bad: bad.min(counts.requests),
            all: counts.requests,
        }
    }

    fn margin(self) -> f64 {
        match self {
            Self::Unrouted | Self::NotServed => MORE_FAILED,
            Self::Errors => MORE_CLIENT_ERRORS,
            Self::Slow => MORE_SLOW,
        }
    }

    fn in_words(self) -> &'static str {
        match self {
            Self::Unrouted => "matched no route",
            Self::NotServed => "failed or were rejected",
            Self::Errors => "got a 4xx response",
            Self::Slow => "took over three times as long as before",
        }
    }
}

/// One agent's latest report during a rollout stage.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct AgentReport {
    /// The POP that the agent belongs to.
    pub pop: String,
    /// Whether the agent was given the new fleet file.
    pub has_file: bool,
    /// Whether the agent lost its connection to the control plane and its process did not
    /// reconnect.
    pub has_vanished: bool,
    /// The reason why the agent rejects the new fleet file, or empty if it does not.
    pub refusal: String,
    /// The agent's request counts for each service, by service name.
    pub services: Vec<(String, Windows)>,
}

/// One service's request outcomes during a rollout stage.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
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
}

impl ServiceEvidence {
    /// Returns whether the service also had problems at agents without the new fleet file.
    pub fn has_outage(&self) -> bool {
        self.outage.iter().any(|share| *share > 0.0)
    }

    fn merge(&mut self, other: &Self) {
        self.staged += other.staged;
        self.before += other.before;
        self.others += other.others;
        self.outage = std::array::from_fn(|at| self.outage[at].max(other.outage[at]));
    }

    fn note_outage(&mut self, pop: &Windows) {
        for (symptom, highest) in Symptom::ALL.into_iter().zip(&mut self.outage) {
            for now in [pop.stage, pop.recent].map(|counts| symptom.share(counts)) {
                if now.bad >= MIN_REQUESTS
                    && now.evidence(symptom.share(pop.before), symptom.margin()) >= CONFIRMING
                {
                    *highest = highest.max(now.rate());
                }
            }
        }
    }

    /// Checks whether the new fleet file harms this service. If so, returns the number of affected
    /// requests and a description of the problem for operators.
    fn finding(&self, name: &str) -> Option<(f64, String)> {
        let mut both = self.others;
        both += self.before;
        Symptom::ALL.into_iter().zip(self.outage).find_map(|(symptom, outage)| {
            let margin = symptom.margin();
            let [staged, before, others, both] = [self.staged, self.before, self.others, both].map(|counts| symptom.share(counts));
            let is_worse = staged.evidence(both, margin) >= CERTAIN
                && [before, others].iter().all(|side| side.all < MIN_REQUESTS || staged.evidence(*side, margin) >= CONFIRMING)
                && staged.is_clearly_above(outage, margin);
            is_worse.then(|| {
                let [with, before, others] = [staged, before, others].map(|share| format!("{:.0} of {:.0}", share.bad, share.all));
                (staged.bad, format!("{with} requests for {name} {}, compared with {others} at other agents and \
                     {before} before the rollout", symptom.in_words()))
            })
        })
    }
}

/// The results of a rollout stage. Results from several replicas can be merged.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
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
}

impl Evidence {
    /// Recomputes the rollout stage's results from the agents' latest reports. Outages that were
    /// found earlier to be unrelated to the rollout are remembered, because their failed requests
    /// are still in the counts.
    pub fn update<'w>(&mut self, witnesses: impl Iterator<Item = &'w AgentReport>) {
        (self.agents, self.vanished) = Default::default();
        for service in self.services.values_mut() {
            (service.staged, service.before, service.others) = Default::default();
        }
        let mut groups = BTreeMap::<(&str, Option<&str>), Windows>::new();
        for witness in witnesses {
            self.agents[usize::from(witness.has_file)] += 1;
            self.vanished[usize::from(witness.has_file)] += u32::from(witness.has_vanished);
            if witness.has_file && !witness.refusal.is_empty() {
                self.refusal.clone_from(&witness.refusal);
            }
            for (name, windows) in &witness.services {
                let group = groups
                    .entry((name, (!witness.has_file).then_some(&witness.pop)))
                    .or_default();
                group.before += windows.before;
                group.stage += windows.stage;
                group.recent += windows.recent;
            }
        }
        for ((name, pop_of_others), windows) in groups {
            let service = self.services.entry(name.to_owned()).or_default();
            if pop_of_others.is_some() {
                service.others += windows.stage;
                service.note_outage(&windows);
            } else {
                service.staged = windows.stage;
                service.before = windows.before;
            }
        }
    }

    /// Adds the results that another control-plane replica collected from its own agents for this
    /// rollout stage.
    pub fn merge(&mut self, other: Self) {
        for (name, service) in other.services {
            self.services.entry(name).or_default().merge(&service);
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

    /// Describes the current reason to roll back the new fleet file, if there is one.
    fn finding(&self) -> Option<String> {
        if !self.refusal.is_empty() {
            return Some(self.refusal.clone());
        }
        let [others, staged] = [0, 1].map(|side| Share {
            bad: self.vanished[side].into(),
            all: self.agents[side].into(),
        });
        if staged.is_clearly_above(others.rate(), 0.5) {
            return Some(format!(
                "{} of {} agents with the new configuration disconnected and did not return, \
                 compared with {} of {} without it",
                staged.bad, staged.all, others.bad, others.all
            ));
        }
        let found = Vec::from_iter(
            self.services
                .iter()
                .filter_map(|(name, service)| service.finding(name)),
        );
        let more = match found.len() {
            0 | 1 => String::new(),
            count => format!("; {count} services are affected"),
        };
        let worst = found.into_iter().max_by(|a, b| a.0.total_cmp(&b.0));
        // Also check all services together, because many low-traffic services can reveal a problem
        // that none shows alone.
        let worst = worst.or_else(|| {
            self.sum(|_, service| !service.has_outage())
                .finding("all services")
        });
        worst.map(|(_, sentence)| sentence + &more)
    }
}

/// Decides whether one rollout stage must be rolled back.
#[derive(Debug, Clone, Default)]
pub struct StageEvaluator {
    suspects_since: Option<Timestamp>,
}

impl StageEvaluator {
    /// Returns the reason to roll back the new fleet file, once a problem has persisted long
    /// enough.
    pub fn verdict(&mut self, evidence: &Evidence, now: Timestamp) -> Option<String> {
        let finding = evidence.finding();
        self.suspects_since = finding.as_ref().map(|_| self.suspects_since.unwrap_or(now));
        finding.filter(|_| {
            self.suspects_since
                .is_some_and(|since| now.since(since) >= STANDS_FOR)
        })
    }

    /// Returns whether a problem has been detected that leads to a rollback if it persists.
    pub fn suspects(&self) -> bool {
        self.suspects_since.is_some()
    }
}
