//! Sums up what a group of agents has reported about one backend. The sums of two groups merge into the
//! sum of all their agents, so it does not matter which replica an agent reports to.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{
    Timestamp,
    backpressure::{Demand, Holders},
};
use rampmeter_api::v1;

#[derive(Debug, Clone, Default)]
pub(super) struct Reported {
    pub(super) demand: Demand,
    /// The time up to which the agents have reported all their requests, or `None` if none is in flight.
    pub(super) heard: Option<Timestamp>,
    /// The longest recent waits of two agents.
    pub(super) longest: TwoHighest<Duration>,
    /// The numbers of stopped and of all endpoints, at the two agents that find most of them stopped.
    pub(super) endpoints_down: TwoHighest<(u32, u32)>,
    /// The number of endpoints at each agent, or the median of each other replica.
    pub(super) endpoints: Vec<u32>,
    pub(super) holders: Holders,
    /// The requests in flight for each URL and group that takes most of some agent's share of the backend.
    pub(super) heavy: BTreeMap<(u64, u32), f64>,
}

/// The two highest values so far. The second is one that two agents confirm.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TwoHighest<T>(pub(super) [Option<T>; 2]);

impl<T: Ord + Copy> Extend<T> for TwoHighest<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, values: I) {
        for value in values.into_iter().map(Some) {
            let [first, second] = self.0;
            self.0 = [first.max(value), second.max(first.min(value))];
        }
    }
}

impl Reported {
    pub(super) fn add(&mut self, other: &Self) {
        self.demand += other.demand;
        self.heard = self.heard.into_iter().chain(other.heard).min();
        self.longest.extend(other.longest.0.into_iter().flatten());
        self.endpoints_down
            .extend(other.endpoints_down.0.into_iter().flatten());
        self.endpoints.extend(&other.endpoints);
        self.holders.add(&other.holders);
        for (kind, in_flight) in &other.heavy {
            *self.heavy.entry(*kind).or_default() += in_flight;
        }
    }

    /// Returns the median of the numbers of endpoints, or 0 if no agent reports one.
    pub(super) fn median_endpoints(&self) -> u32 {
        let mut counts = Vec::from_iter(self.endpoints.iter().copied().filter(|count| *count > 0));
        counts.sort_unstable();
        counts
            .get(counts.len().saturating_sub(1) / 2)
            .copied()
            .unwrap_or(0)
    }

    /// Returns the URL and group that take most of the backend's time, with their share. One agent's traffic
    /// may be unlike the fleet's, so each agent counts by the time that it uses.
    pub(super) fn heaviest(&self) -> Option<((u64, u32), f64)> {
        let (kind, in_flight) = self.heavy.iter().max_by(|(_, a), (_, b)| a.total_cmp(b))?;
        Some((*kind, in_flight / self.demand.mean_in_flight)).filter(|(_, share)| share.is_finite())
    }

    /// Adds this sum to a snapshot that already has the demand.
    pub(super) fn write(&self, snapshot: &mut v1::LimitSnapshot) {
        snapshot.heard_ms = self.heard.map_or(0, Timestamp::as_millis);
        let longest = self.longest.0.iter().flatten();
        snapshot.longest_seconds = longest.map(Duration::as_secs_f32).collect();
        let down = self.endpoints_down.0.into_iter().flatten();
        snapshot.endpoints_down = down.flat_map(<[u32; 2]>::from).collect();
        let cap = snapshot.cap().map(|(cap, _)| cap);
        let flow = snapshot.flow.get_or_insert_default();
        flow.endpoints = self.median_endpoints();
        flow.set_holders(&self.holders, cap);
        let (kind, share) = self.heaviest().unwrap_or_default();
        ((flow.heavy_url, flow.heavy_group), flow.heavy_share) = (kind, share as f32);
    }

    pub(super) fn read(snapshot: &v1::LimitSnapshot) -> Self {
        let mut sum = Self {
            demand: snapshot.into(),
            heard: (snapshot.heard_ms > 0).then(|| Timestamp::from_millis(snapshot.heard_ms)),
            ..Self::default()
        };
        let longest = snapshot.longest_seconds.iter();
        sum.longest
            .extend(longest.filter_map(|seconds| Duration::try_from_secs_f32(*seconds).ok()));
        let (down, _) = snapshot.endpoints_down.as_chunks::<2>();
        sum.endpoints_down
            .extend(down.iter().copied().map(<(u32, u32)>::from));
        if let Some(flow) = &snapshot.flow {
            sum.endpoints.push(flow.endpoints);
            sum.holders = flow.holders();
            let in_flight = f64::from(flow.heavy_share) * sum.demand.mean_in_flight;
            sum.heavy.extend(
                (flow.heavy_url != 0).then_some(((flow.heavy_url, flow.heavy_group), in_flight)),
            );
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(in_flight: f64, heavy_share: f64, longest: u64) -> Reported {
        let mut one = Reported::default();
        one.demand.mean_in_flight = in_flight;
        one.heard = Some(Timestamp::from_millis(longest));
        one.longest.extend([Duration::from_secs(longest)]);
        one.endpoints_down.extend([(longest as u32, 9)]);
        one.heavy.insert((1, 7), heavy_share * in_flight);
        one
    }

    #[test]
    fn agents_at_another_replica_count_like_those_at_this_one() {
        let agents = [agent(2.0, 0.0, 1), agent(4.0, 0.75, 5), agent(4.0, 0.75, 3)];
        let mut elsewhere = agents[1].clone();
        elsewhere.add(&agents[2]);
        let mut snapshot = v1::LimitSnapshot::from(elsewhere.demand);
        elsewhere.write(&mut snapshot);
        let mut all = agents[0].clone();
        all.add(&Reported::read(&snapshot));
        assert_eq!(all.heard, Some(Timestamp::from_millis(1)));
        assert_eq!(all.longest.0[1], Some(Duration::from_secs(3)));
        assert_eq!(all.endpoints_down.0[1], Some((3, 9)));
        assert_eq!(all.heaviest(), Some(((1, 7), 0.6)));
    }

    #[test]
    fn no_url_is_the_heaviest_of_an_idle_backend() {
        assert_eq!(agent(0.0, 0.75, 1).heaviest(), None);
    }
}
