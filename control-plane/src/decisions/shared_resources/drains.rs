//! Counts the requests and connections that remain at drained backends, so that operators can see
//! when a drain is complete. No decision depends on these counts.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{AgentId, BackendName, Timestamp};
use rampmeter_api::store::DrainSnapshot;

use super::Others;

/// How long an agent's count of the requests and connections that remain at a drained backend stays
/// valid. Agents repeat a non-zero count once per second.
const VALID: Duration = Duration::from_millis(2500);

#[derive(Debug, Default)]
pub(super) struct Drains(BTreeMap<BackendName, BTreeMap<AgentId, (u32, Timestamp)>>);

impl Drains {
    pub(super) fn record(
        &mut self,
        name: BackendName,
        agent: &AgentId,
        count: u32,
        now: Timestamp,
    ) {
        let agents = self.0.entry(name).or_default();
        agents.insert(agent.clone(), (count, now));
    }

    /// Returns how many requests and connections this replica's agents still have at each drained
    /// backend, to share with other replicas. Expired reports are dropped first.
    pub(super) fn snapshot(&mut self, now: Timestamp) -> Vec<DrainSnapshot> {
        self.0.retain(|_, agents| {
            agents.retain(|_, (_, at)| now.since(*at) < VALID);
            !agents.is_empty()
        });
        let snapshot = |name: &BackendName| DrainSnapshot {
            backend: name.to_string(),
            remaining: self.remaining(name, &[]),
        };
        self.0.keys().map(snapshot).collect()
    }

    pub(super) fn remaining(&self, name: &BackendName, others: &Others) -> u64 {
        let own = self.0.get(name).into_iter().flat_map(BTreeMap::values);
        let others = others.iter().flat_map(|(_, snapshot)| &snapshot.drains);
        let others = others.filter(|drain| drain.backend == name.as_str());
        own.map(|(count, _)| u64::from(*count))
            .chain(others.map(|drain| drain.remaining))
            .fold(0, u64::saturating_add)
    }
}
