//! Agents that have a file must do clearly worse than three others to condemn it: those that lack it, themselves in the time
//! before, and any POP in which the same trouble has begun without it.

use std::{collections::BTreeMap, time::Duration};

use super::{Counts, Windows};
use crate::{
    Timestamp,
    comparison::{CERTAIN, CONFIRMING, MORE_FAILED, MORE_SLOW, Share},
};

/// Callers cause 4xx themselves, so a jump must be this large.
const MORE_CLIENT_ERRORS: f64 = 0.1;

/// Fewer requests show nothing.
const MIN_REQUESTS: f64 = 3.0;

/// A finding must stand for this long, in which the other agents can report the same trouble.
const STANDS_FOR: Duration = Duration::from_millis(1400);

#[derive(Debug, Clone, Copy)]
enum Symptom {
    Unrouted,
    /// Failed or refused: in an outage, agents differ in which.
    NotServed,
    /// That, or a 4xx.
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
            Self::Unrouted => "found no route",
            Self::NotServed => "failed or were refused",
            Self::Errors => "got a 4xx",
            Self::Slow => "took over three times as long as before",
        }
    }
}

/// One agent's last report in a stage.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Witness {
    /// Its POP.
    pub pop: String,
    /// It was given the file.
    pub has_file: bool,
    /// Its stream broke, and its process did not come back.
    pub has_vanished: bool,
    /// Why it rejects the file; empty if it does not.
    pub refusal: String,
    /// By service.
    pub services: Vec<(String, Windows)>,
}

/// What a stage shows of one service.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct ServiceEvidence {
    /// At the agents that have the file.
    pub staged: Counts,
    /// At the same before they had it.
    pub before: Counts,
    /// At the others.
    pub others: Counts,
    /// By symptom: the highest share of bad requests that others of one POP have risen to.
    pub outage: [f64; 4],
}

impl ServiceEvidence {
    /// Whether its callers were in trouble without the file, too.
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

    /// The requests that were hurt, and a sentence.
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
                (staged.bad, format!("{with} requests for {name} {}, against {others} at other agents and {before} before", symptom.in_words()))
            })
        })
    }
}

/// What a stage shows. That of several replicas merges.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Evidence {
    /// By name.
    pub services: BTreeMap<String, ServiceEvidence>,
    /// Agents that lack the file, and those that have it.
    pub agents: [u32; 2],
    /// Those of each that have vanished.
    pub vanished: [u32; 2],
    /// Why one rejects the file; empty if none does.
    pub refusal: String,
}

impl Evidence {
    /// Counts anew from the latest reports. Outages are remembered, as their requests stay in the counts.
    pub fn update<'w>(&mut self, witnesses: impl Iterator<Item = &'w Witness>) {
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
                (service.staged, service.before) = (windows.stage, windows.before);
            }
        }
    }

    /// Adds another replica's.
    pub fn merge(&mut self, other: Self) {
        for (name, service) in other.services {
            self.services.entry(name).or_default().merge(&service);
        }
        self.agents = [0, 1].map(|side| self.agents[side].saturating_add(other.agents[side]));
        self.vanished = [0, 1].map(|side| self.vanished[side].saturating_add(other.vanished[side]));
        self.refusal = other.refusal.max(std::mem::take(&mut self.refusal));
    }

    /// The sum of some services.
    pub fn sum(&self, is_meant: impl Fn(&str, &ServiceEvidence) -> bool) -> ServiceEvidence {
        let mut sum = ServiceEvidence::default();
        let meant = self
            .services
            .iter()
            .filter(|(name, service)| is_meant(name, service));
        meant.for_each(|(_, service)| sum.merge(service));
        sum
    }

    /// What speaks against the file now.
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
                "{} of {} agents vanished with it, against {} of {} without it",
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
            count => format!("; {count} services are hurt"),
        };
        let worst = found.into_iter().max_by(|a, b| a.0.total_cmp(&b.0));
        // Many quiet services show together what none shows alone.
        let worst = worst.or_else(|| {
            self.sum(|_, service| !service.has_outage())
                .finding("all services")
        });
        worst.map(|(_, sentence)| sentence + &more)
    }
}

/// Judges one stage.
#[derive(Debug, Clone, Default)]
pub struct Judge {
    suspects_since: Option<Timestamp>,
}

impl Judge {
    /// Why the file must be taken back, if it must.
    pub fn verdict(&mut self, evidence: &Evidence, now: Timestamp) -> Option<String> {
        let finding = evidence.finding();
        self.suspects_since = finding.as_ref().map(|_| self.suspects_since.unwrap_or(now));
        finding.filter(|_| {
            self.suspects_since
                .is_some_and(|since| now.since(since) >= STANDS_FOR)
        })
    }

    /// Whether a verdict may be about to come.
    pub fn suspects(&self) -> bool {
        self.suspects_since.is_some()
    }
}
