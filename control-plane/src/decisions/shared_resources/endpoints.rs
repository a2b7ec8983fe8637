//! Tracks how many endpoints of each backend are ready, according to agents' service discovery.
//! Multiplying the count by `capacity_rps_per_endpoint` gives the backend's capacity.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{AgentId, BackendName, Timestamp};
use rampmeter_api::store::EndpointsSnapshot;

use super::Others;

/// How long an agent's count of ready endpoints stays valid. Agents repeat it every 2 s.
const VALID: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Endpoints(BTreeMap<BackendName, Ready>);

#[derive(Debug, Default)]
struct Ready {
    agents: BTreeMap<AgentId, (u32, Timestamp)>,
    /// The median number of ready endpoints that the agents of all replicas report. The last value
    /// is kept while no agent reports.
    last: Option<u32>,
}

impl Endpoints {
    /// Records an agent's count of ready endpoints, and returns whether it differs from that
    /// agent's previous count.
    pub(super) fn record(
        &mut self,
        name: BackendName,
        agent: &AgentId,
        ready: u32,
        now: Timestamp,
    ) -> bool {
        let agents = &mut self.0.entry(name).or_default().agents;
        let before = agents.insert(agent.clone(), (ready, now));
        before.is_none_or(|(before, _)| before != ready)
    }

    /// Returns the number of ready endpoints of each backend, to share with other replicas. Expired
    /// reports, and backends for which `wanted` returns false, are dropped first.
    pub(super) fn snapshot(
        &mut self,
        wanted: impl Fn(&BackendName) -> bool,
        now: Timestamp,
    ) -> Vec<EndpointsSnapshot> {
        self.0.retain(|name, _| wanted(name));
        let snapshots = self.0.iter_mut().filter_map(|(name, ready)| {
            ready.agents.retain(|_, (_, at)| now.since(*at) < VALID);
            let snapshot = EndpointsSnapshot {
                backend: name.to_string(),
                agents: u32::try_from(ready.agents.len()).unwrap_or(u32::MAX),
                ready: median(ready.counts()).or(ready.last)?,
            };
            Some(snapshot)
        });
        snapshots.collect()
    }

    /// Returns the median number of a backend's ready endpoints across all replicas, or `None` if
    /// no agent has ever reported one.
    pub(super) fn ready(&mut self, name: &BackendName, others: &Others) -> Option<u32> {
        let snapshots = others.iter().flat_map(|(_, usage)| &usage.endpoints);
        let theirs = Vec::from_iter(snapshots.filter(|snapshot| snapshot.backend == name.as_str()));
        let own = self.0.entry(name.clone()).or_default();
        let fresh = own.counts().chain(
            theirs
                .iter()
                .map(|snapshot| (snapshot.ready, snapshot.agents)),
        );
        own.last = median(fresh)
            .or(own.last)
            .or(theirs.first().map(|snapshot| snapshot.ready));
        own.last
    }
}

impl Ready {
    fn counts(&self) -> impl Iterator<Item = (u32, u32)> {
        self.agents.values().map(|(ready, _)| (*ready, 1))
    }
}

/// Returns the median of the endpoint counts that agents report, given as (count, number of agents)
/// pairs. If there are two middle values, the higher is used, so that one of only two agents cannot
/// take a region out of service by reporting zero endpoints.
fn median(counts: impl Iterator<Item = (u32, u32)>) -> Option<u32> {
    let mut counts = Vec::from_iter(counts);
    counts.sort_unstable();
    let all: u64 = counts.iter().map(|(_, agents)| u64::from(*agents)).sum();
    let mut seen = 0;
    let middle = counts.into_iter().find(|(_, agents)| {
        seen += u64::from(*agents);
        2 * seen > all
    });
    middle.map(|(ready, _)| ready)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_agent_cannot_move_the_count_and_the_last_count_outlasts_its_reports() {
        let name = BackendName::parse("s/r").unwrap();
        let start = Timestamp::default();
        let mut endpoints = Endpoints::default();
        assert_eq!(endpoints.ready(&name, &[]), None);
        for (agent, ready) in [("a", 20), ("b", 0), ("c", 20), ("d", 9000), ("e", 20)] {
            endpoints.record(name.clone(), &AgentId::new(agent).unwrap(), ready, start);
        }
        assert_eq!(endpoints.ready(&name, &[]), Some(20));
        let snapshot = endpoints.snapshot(|_| true, start + 100 * VALID);
        assert_eq!((snapshot[0].ready, snapshot[0].agents), (20, 0));
        assert_eq!(endpoints.ready(&name, &[]), Some(20));
    }
}
