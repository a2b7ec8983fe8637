//! Views that replicas share about their own agents. Absolute values, so writing one twice
//! counts once.

use std::{collections::BTreeMap, iter::Sum, time::Duration};

use breaker_core::{
    AgentId, ByPriority, FailureCounts, FleetView, Load, PopId, Seen, Timestamp, Window,
    breaker::TrialCandidate, controller::Observations, evidence::Suspect, plan::RegionOrder,
};

/// One replica's figures for one backend. Views add up.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReplicaView {
    /// Evidence; readers set `agents_known` and `agents_reporting` themselves, over all replicas.
    pub fleet: FleetView,
    /// The largest Retry-After of the backend.
    pub max_retry_after: Option<Duration>,
    /// Requests that wanted it, per second, in thousandths.
    pub demand_milli: u64,
    /// Of those, refused by us.
    pub rejected_milli: u64,
    /// Requests in flight now.
    pub in_flight: u64,
    /// Latencies: (bucket of `breaker_core::histogram`, count), by bucket.
    pub latency: Vec<(u32, u32)>,
    /// A few agents that could run a trial.
    pub candidates: Vec<TrialCandidate>,
    /// Demand that was sent here by the plan, requests a second over the last ten.
    pub directed: ByPriority,
    /// Of that, completed without overload, requests a second over the last ten.
    pub accepted: f64,
    /// Requests refused by the throttle, the ramp or an agent's limit; the latter
    /// are its overloads. See `breaker_core::Load`.
    pub metered: Window,
    /// What probers found, by endpoint and POP.
    pub endpoints: Vec<EndpointView>,
    /// Requests that wait for a response's header.
    pub waiting: u64,
    /// The second largest Retry-After that an agent saw.
    pub second_retry_after: Option<Duration>,
    /// How long recent requests took together, in microseconds: those whose usual time is
    /// known.
    pub took_us: u64,
    /// The usual time of these requests together, in microseconds.
    pub usual_us: u64,
    /// The number of these requests.
    pub timed: u64,
    /// Requests that wait in agents' queues.
    pub queued: u64,
    /// Retries that were sent to it a second, in thousandths.
    pub retries_milli: u64,
    /// Requests a second whose client left first, in thousandths.
    pub client_gone_milli: u64,
    /// Agents whose own breaker refuses it.
    pub open_locally: u32,
}

impl ReplicaView {
    /// These figures as the controller takes them. `jitter` is uniform in [0, 1).
    pub(crate) fn observations(&self, jitter: f64) -> Observations<'_> {
        let mut observed = Observations::new(&self.fleet, jitter);
        observed.metered = Some(&self.metered);
        observed.directed = self.directed;
        observed.demand = Some(self.demand_milli as f64 / 1000.0);
        observed.wanting = &self.candidates;
        observed.retry_after = [self.max_retry_after, self.second_retry_after];
        observed.open_locally = self.open_locally;
        observed
    }

    /// The Retry-After to go by: see [`Observations::believed_retry_after`].
    pub fn retry_after(&self) -> Option<Duration> {
        self.observations(0.0).believed_retry_after()
    }

    /// How requests failed over the last ten seconds.
    pub(crate) fn failures(&self) -> FailureCounts {
        let mut counts = FailureCounts::default();
        for pop in &self.fleet.pops {
            counts += pop.failures;
        }
        counts
    }

    /// Outcomes at all POPs from `since` on.
    pub(crate) fn seen_since(&self, since: Timestamp) -> Seen {
        let mut all = Seen::default();
        for pop in &self.fleet.pops {
            all += pop.total.seen_since(since);
        }
        all
    }

    /// No agent has used it lately, wants it or checks its health, and none of its last requests was bad.
    pub fn is_idle(&self) -> bool {
        let has_trouble = || self.fleet.pops.iter().any(|pop| pop.total.has_trouble());
        self.demand_milli == 0
            && self.in_flight == 0
            && self.accepted <= 0.0
            && !has_trouble()
            && self.endpoints.is_empty()
    }

    /// The backend's load, as the throttle uses it.
    pub fn load(&self, suspects: &[Suspect], since: Timestamp, now: Timestamp) -> Load {
        let (view, metered) = (&self.fleet, &self.metered);
        Load::of(view, metered, self.directed, suspects, since, now)
    }
}

impl Sum for ReplicaView {
    fn sum<I: Iterator<Item = Self>>(views: I) -> Self {
        let mut sum = Self::default();
        let mut latency = BTreeMap::new();
        for view in views {
            sum.fleet.merge(&view.fleet);
            let mut waits = [
                sum.max_retry_after,
                sum.second_retry_after,
                view.max_retry_after,
                view.second_retry_after,
            ];
            waits.sort_unstable_by(|a, b| b.cmp(a));
            [sum.max_retry_after, sum.second_retry_after, ..] = waits;
            sum.demand_milli = sum.demand_milli.saturating_add(view.demand_milli);
            sum.rejected_milli = sum.rejected_milli.saturating_add(view.rejected_milli);
            sum.in_flight = sum.in_flight.saturating_add(view.in_flight);
            add_latency(&mut latency, view.latency);
            sum.candidates.extend(view.candidates);
            sum.directed += view.directed;
            sum.accepted += view.accepted;
            sum.metered.merge(&view.metered);
            sum.endpoints.extend(view.endpoints);
            sum.waiting = sum.waiting.saturating_add(view.waiting);
            sum.took_us = sum.took_us.saturating_add(view.took_us);
            sum.usual_us = sum.usual_us.saturating_add(view.usual_us);
            sum.timed = sum.timed.saturating_add(view.timed);
            sum.queued = sum.queued.saturating_add(view.queued);
            sum.retries_milli = sum.retries_milli.saturating_add(view.retries_milli);
            sum.client_gone_milli = sum.client_gone_milli.saturating_add(view.client_gone_milli);
            sum.open_locally = sum.open_locally.saturating_add(view.open_locally);
        }
        sum.latency = latency.into_iter().collect();
        sum
    }
}

fn add_latency(sum: &mut BTreeMap<u32, u32>, sparse: Vec<(u32, u32)>) {
    for (bucket, count) in sparse {
        let total = sum.entry(bucket).or_default();
        *total = total.saturating_add(count);
    }
}

/// What one replica's agents found of one endpoint at one POP.
#[derive(Debug, Clone, PartialEq)]
pub struct EndpointView {
    /// Its address, as in the fleet file.
    pub endpoint: String,
    /// The POP of the probers.
    pub pop: PopId,
    /// Probers that find it healthy.
    pub healthy: u32,
    /// Probers that do not.
    pub unhealthy: u32,
    /// Their agents.
    pub probers: Vec<AgentId>,
    /// Why a probe failed lately; empty if none did.
    pub error: String,
    /// Probes a second.
    pub probes: f64,
}

/// What one replica knows of one service from its own agents. Views add up.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServiceView {
    /// Demand in requests a second, by the region order of its agents.
    pub origins: BTreeMap<RegionOrder, ByPriority>,
    /// What callers got, requests a second over the last ten seconds.
    pub rates: CallerView,
    /// The same over the last second, for a drill's guard.
    pub recent: CallerView,
    /// The id of the running drill, and counts of requests since this replica learned of it.
    pub drill: Option<(String, CallerView)>,
    /// While a drill runs: latency of its last second or two, sparse histogram.
    pub latency: Vec<(u32, u32)>,
    /// Demand on its quotas by the key's hash, 0 where the throttle has no key.
    pub quotas: BTreeMap<u64, QuotaView>,
}

impl ServiceView {
    /// No agent wants it or checks a quota.
    pub fn is_idle(&self) -> bool {
        self.origins.is_empty() && self.quotas.is_empty() && self.drill.is_none()
    }

    /// The demand of all origins.
    pub fn demand(&self) -> ByPriority {
        let rates = self.origins.values();
        rates.fold(ByPriority::default(), |sum, rate| sum + *rate)
    }
}

/// Except quotas, which are kept separately. Counts of a drill are taken from one drill only, as
/// replicas may briefly count two.
impl Sum for ServiceView {
    fn sum<I: Iterator<Item = Self>>(views: I) -> Self {
        let mut sum = Self::default();
        let mut latency = BTreeMap::new();
        for view in views {
            for (order, demand) in view.origins {
                *sum.origins.entry(order).or_default() += demand;
            }
            sum.rates += view.rates;
            sum.recent += view.recent;
            add_latency(&mut latency, view.latency);
            match (&mut sum.drill, view.drill) {
                (Some((id, counts)), Some((same, more))) if *id == same => *counts += more,
                (Some(_), _) => {}
                (first @ None, drill) => *first = drill,
            }
        }
        sum.latency = latency.into_iter().collect();
        sum
    }
}

/// What callers of a service got: requests, or requests a second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct CallerView {
    /// Served.
    pub succeeded: f64,
    /// Failed at a backend, or on the way.
    pub failed: f64,
    /// Refused by us.
    pub refused: f64,
    /// Of those, for lack of room in the plan.
    pub shed: f64,
    /// SHADOW: would have been refused.
    pub shadowed: f64,
    /// Over a quota, and so in none of the others.
    pub over_quota: f64,
}

/// One quota as one replica's agents see it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct QuotaView {
    /// Requests a second.
    pub wanted: f64,
    /// Of those, let through.
    pub admitted: f64,
    /// Agents with demand.
    pub agents: u32,
    /// The replica shares the rate fairly; older ones follow demand alone.
    pub fair: bool,
}

#[cfg(test)]
mod tests {
    use breaker_core::{AgentId, PopId};

    use super::*;

    #[test]
    fn one_agents_retry_after_counts_only_where_no_other_asks() {
        let wants = |agent: &str| TrialCandidate {
            agent: AgentId::new(agent).expect("a valid name"),
            pop: PopId::new("fra1").expect("a valid name"),
            demand: 1.0,
            idempotent: 1.0,
        };
        let long = Some(Duration::from_secs(300));
        let seen_by = |candidates| ReplicaView {
            max_retry_after: long,
            candidates,
            ..ReplicaView::default()
        };
        assert_eq!(seen_by(vec![wants("a")]).retry_after(), long);
        // While it is open no request is served.
        assert_eq!(seen_by(vec![wants("a"), wants("b")]).retry_after(), None);
    }
}
