//! Decides which traffic splits to roll back. A split sends part of a service's requests to a
//! target service, so this module compares the request outcomes of the two services across all
//! replicas.

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::{
    AgentId, Timestamp,
    split::{Comparison, Outcomes, OutcomesByAgent, UserGroups, Verdict},
};
use rampmeter_api::{store::SplitSnapshot, v1};

use super::Others;
use crate::{decisions::splits::SplitName, store::ReplicaId};

/// The active traffic splits, each of which sends part of a service's requests to another service.
/// Each split maps to the time at which it was last resumed after a rollback, and to the request
/// outcomes that this replica's agents have seen after that time.
#[derive(Debug, Default)]
pub(super) struct Splits(BTreeMap<SplitName, (Timestamp, Option<SplitEvidence>)>);

#[derive(Debug, Default)]
struct SplitEvidence {
    agents: OutcomesByAgent,
    users: UserGroups,
}

/// The request outcomes of a traffic split's original service and target service, merged over all
/// replicas.
#[derive(Debug, Default)]
struct Merged {
    all: Comparison,
    /// The request outcomes at the one agent where the split's target service performs worst.
    worst_agent: Comparison,
    /// The request outcomes of the users for whom the split's target service performs worst. Each
    /// replica contributes its worst-affected group of users.
    worst_users: Comparison,
}

impl Splits {
    /// Sets which traffic splits are active. If a split has been resumed after a rollback, the
    /// request outcomes from before the rollback are discarded.
    pub(super) fn follow(&mut self, running: BTreeSet<(SplitName, Timestamp)>) {
        let mut before = std::mem::take(&mut self.0);
        for (name, resumed) in running {
            let same = before.remove(&name).filter(|(known, _)| *known == resumed);
            self.0.insert(name, same.unwrap_or((resumed, None)));
        }
    }

    /// Records an agent's request outcomes for a traffic split, and returns whether any request to
    /// the split's target service failed or was slow.
    pub(super) fn record(
        &mut self,
        name: &SplitName,
        agent: &AgentId,
        wire: &v1::SplitReport,
        now: Timestamp,
    ) -> bool {
        let Some((_, seen)) = self.0.get_mut(name) else {
            return false;
        };
        let outcomes =
            |wire: v1::SplitOutcomes| Outcomes::new([wire.requests, wire.failed, wire.slow]);
        let new = [wire.service_outcomes, wire.target_outcomes]
            .map(|wire| outcomes(wire.unwrap_or_default()));
        let seen = seen.get_or_insert_default();
        seen.agents.add(agent, new, now);
        seen.users
            .add(wire.user_groups.iter().copied().map(outcomes), now);
        new[1].failed + new[1].slow > 0.0
    }

    pub(super) fn snapshot(&self, now: Timestamp) -> Vec<SplitSnapshot> {
        let snapshots = self
            .0
            .iter()
            .filter_map(|((service, target), (resumed, seen))| {
                let seen = seen.as_ref()?;
                let snapshot = SplitSnapshot {
                    service: service.to_string(),
                    target: target.to_string(),
                    resumed_ms: resumed.as_millis(),
                    all: seen.agents.all().figures(now),
                    worst: seen.agents.worst().figures(now),
                    worst_users: seen.users.worst(now).figures(now),
                };
                Some(snapshot)
            });
        snapshots.collect()
    }

    /// Returns the recent request outcomes of a traffic split across all replicas: first for the
    /// original service, then for the target service.
    pub(super) fn recent(
        &self,
        name: &SplitName,
        others: &Others,
        now: Timestamp,
    ) -> [Outcomes; 2] {
        self.merged(name, others, now).all.recent()
    }

    /// Returns the traffic splits that should be rolled back. If several replicas have request
    /// outcomes for a split, only the replica whose name sorts first evaluates the split, so that
    /// the rollback event is written only once.
    pub(super) fn judge(
        &self,
        me: &ReplicaId,
        others: &Others,
        now: Timestamp,
    ) -> Vec<(SplitName, Verdict)> {
        let seen = self.0.iter().filter(|(_, (_, seen))| seen.is_some());
        let own = seen.filter(|(name, _)| {
            self.snapshots(name, others)
                .all(|(replica, _)| replica > me)
        });
        let verdicts = own.filter_map(|(name, _)| {
            let Merged {
                all,
                worst_agent,
                worst_users,
            } = self.merged(name, others, now);
            Some((
                name.clone(),
                all.verdict_without(&worst_users, &worst_agent, now)?,
            ))
        });
        verdicts.collect()
    }

    fn merged(&self, name: &SplitName, others: &Others, now: Timestamp) -> Merged {
        let own = self.0.get(name).and_then(|(_, seen)| seen.as_ref());
        let mut merged = own.map_or_else(Merged::default, |own| Merged {
            all: own.agents.all(),
            worst_agent: own.agents.worst(),
            worst_users: own.users.worst(now),
        });
        for (_, snapshot) in self.snapshots(name, others) {
            let [all, agent, users] = [&snapshot.all, &snapshot.worst, &snapshot.worst_users]
                .map(|figures| Comparison::from_figures(figures, now));
            merged.all = merged.all.merged(&all, now);
            merged.worst_users = merged.worst_users.merged(&users, now);
            if agent.blame(now) > merged.worst_agent.blame(now) {
                merged.worst_agent = agent;
            }
        }
        merged
    }

    fn snapshots<'a>(
        &self,
        name: &'a SplitName,
        others: &'a Others,
    ) -> impl Iterator<Item = (&'a ReplicaId, &'a SplitSnapshot)> + use<'a> {
        let resumed = self.0.get(name).map(|(resumed, _)| resumed.as_millis());
        others.iter().filter_map(move |(replica, usage)| {
            let is_same = |split: &&SplitSnapshot| {
                split.service == name.0.as_str()
                    && split.target == name.1.as_str()
                    && Some(split.resumed_ms) == resumed
            };
            Some((replica, usage.splits.iter().find(is_same)?))
        })
    }
}
