//! The outcomes of both versions of each split, over all replicas, and the verdict on them.

use std::collections::{BTreeMap, BTreeSet};

use breaker_core::{
    AgentId, Timestamp,
    split::{Comparison, Outcomes, Verdict, Witnesses},
};
use rampmeter_api::{store::SplitRegister, v1};

use super::Others;
use crate::{splits::SplitName, store::ReplicaId};

/// The splits that run, each with the time of its last resume and what this replica's agents have seen since.
#[derive(Debug, Default)]
pub(super) struct Splits(BTreeMap<SplitName, (Timestamp, Option<Witnesses>)>);

impl Splits {
    /// Sets the splits that run. Evidence from before a rollback does not count after it.
    pub(super) fn follow(&mut self, running: BTreeSet<(SplitName, Timestamp)>) {
        let mut before = std::mem::take(&mut self.0);
        for (name, resumed) in running {
            let same = before.remove(&name).filter(|(known, _)| *known == resumed);
            self.0.insert(name, same.unwrap_or((resumed, None)));
        }
    }

    /// Returns whether the target has failed or been slow.
    pub(super) fn record(
        &mut self,
        name: &SplitName,
        agent: &AgentId,
        wire: &v1::SplitReport,
        now: Timestamp,
    ) -> bool {
        let Some((_, witnesses)) = self.0.get_mut(name) else {
            return false;
        };
        let new = [wire.service_outcomes, wire.target_outcomes].map(|wire| {
            let wire = wire.unwrap_or_default();
            Outcomes::new([wire.requests, wire.failed, wire.slow])
        });
        witnesses.get_or_insert_default().add(agent, new, now);
        new[1].failed + new[1].slow > 0.0
    }

    pub(super) fn register(&self, now: Timestamp) -> Vec<SplitRegister> {
        let registers = self
            .0
            .iter()
            .filter_map(|((service, target), (resumed, witnesses))| {
                let (witnesses, mut register) = (witnesses.as_ref()?, SplitRegister::default());
                (register.service, register.target) = (service.to_string(), target.to_string());
                register.resumed_ms = resumed.as_millis();
                register.all = witnesses.all().figures(now);
                register.worst = witnesses.worst().figures(now);
                Some(register)
            });
        registers.collect()
    }

    /// The outcomes over all replicas.
    pub(super) fn recent(
        &self,
        name: &SplitName,
        others: &Others,
        now: Timestamp,
    ) -> [Outcomes; 2] {
        self.merged(name, others, now).0.recent()
    }

    /// The splits to roll back. Of the replicas that have outcomes of one, the first by name judges it, so that
    /// there is one event.
    pub(super) fn judge(
        &self,
        me: &ReplicaId,
        others: &Others,
        now: Timestamp,
    ) -> Vec<(SplitName, Verdict)> {
        let seen = self
            .0
            .iter()
            .filter(|(_, (_, witnesses))| witnesses.is_some());
        let own = seen.filter(|(name, _)| {
            self.registers(name, others)
                .all(|(replica, _)| replica > me)
        });
        let verdicts = own.filter_map(|(name, _)| {
            let (all, worst) = self.merged(name, others, now);
            Some((name.clone(), all.verdict(&worst, now)?))
        });
        verdicts.collect()
    }

    /// The outcomes of all agents, and those of the one that blames the target most.
    fn merged(
        &self,
        name: &SplitName,
        others: &Others,
        now: Timestamp,
    ) -> (Comparison, Comparison) {
        let own = self
            .0
            .get(name)
            .and_then(|(_, witnesses)| witnesses.as_ref());
        let (mut all, mut worst) = own.map(|own| (own.all(), own.worst())).unwrap_or_default();
        for (_, register) in self.registers(name, others) {
            all = all.merged(&Comparison::from_figures(&register.all, now), now);
            let theirs = Comparison::from_figures(&register.worst, now);
            if theirs.blame(now) > worst.blame(now) {
                worst = theirs;
            }
        }
        (all, worst)
    }

    fn registers<'a>(
        &self,
        name: &'a SplitName,
        others: &'a Others,
    ) -> impl Iterator<Item = (&'a ReplicaId, &'a SplitRegister)> + use<'a> {
        let resumed = self.0.get(name).map(|(resumed, _)| resumed.as_millis());
        others.iter().filter_map(move |(replica, usage)| {
            let is_same = |split: &&SplitRegister| {
                split.service == name.0.as_str()
                    && split.target == name.1.as_str()
                    && Some(split.resumed_ms) == resumed
            };
            Some((replica, usage.splits.iter().find(is_same)?))
        })
    }
}
