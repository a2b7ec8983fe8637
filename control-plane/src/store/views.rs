//! The snapshots (views) in which each replica shares its own agents' statistics with other
//! replicas. They hold absolute values rather than increments, so writing a snapshot twice does not
//! count anything twice.

use std::{collections::BTreeMap, iter::Sum, time::Duration};

use fleet_rules::{
    AgentId, ByPriority, FailureCounts, FleetView, Load, PopId, Seen, Timestamp, Window,
    breaker::TrialCandidate, controller::Observations, evidence::Suspect, plan::RegionOrder,
};

/// One replica's snapshot of the statistics for one backend. Summing the snapshots of all replicas
/// gives the fleet's statistics.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReplicaView {
    /// The request outcomes from which the breaker decides whether to open. The code that reads
    /// this field must set `agents_known` and `agents_reporting` itself, because those are counted
    /// over all replicas.
    pub fleet: FleetView,
    /// The largest `Retry-After` value that an agent has recently received from the backend.
    pub max_retry_after: Option<Duration>,
    /// The rate of requests for the backend, in thousandths of a request per second.
    pub demand_milli: u64,
    /// The rate of requests for the backend that agents rejected, in thousandths of a request per
    /// second.
    pub rejected_milli: u64,
    /// The number of requests currently in flight to the backend.
    pub in_flight: u64,
    /// The latency histogram, as pairs of a `fleet_rules::histogram` bucket and a count, sorted by
    /// bucket.
    pub latency: Vec<(u32, u32)>,
    /// A few agents that could send a trial request, which tests whether the backend has recovered.
    pub candidates: Vec<TrialCandidate>,
    /// The demand that the failover plan directs to this backend, in requests per second over the
    /// last ten seconds.
    pub directed: ByPriority,
    /// The rate of requests that the backend completed without signalling overload, per second over
    /// the last ten seconds.
    pub accepted: f64,
    /// The requests that were rejected to protect the backend: by the fleet-wide throttle, by the
    /// gradual ramp-up after an outage, or by an agent's own limit. Rejections by an agent's limit
    /// are stored in the `overloads` count. `fleet_rules::Load` is computed from these counts.
    pub throttled: Window,
    /// The health check results, per endpoint and POP.
    pub endpoints: Vec<EndpointView>,
    /// The number of requests that are waiting for response headers.
    pub waiting: u64,
    /// The second largest `Retry-After` value that the agents have received from the backend,
    /// counting one value per agent.
    pub second_retry_after: Option<Duration>,
    /// The total latency, in microseconds, of the recent requests whose usual (baseline) latency is
    /// known. Comparing this total with `usual_us` shows how much the backend has slowed down.
    pub took_us: u64,
    /// The total time that the requests counted in `took_us` would have taken at their usual
    /// (baseline) latency, in microseconds.
    pub usual_us: u64,
    /// The number of requests whose latencies are summed in `took_us`.
    pub timed: u64,
    /// The number of requests waiting in agents' queues.
    pub queued: u64,
    /// The rate of retries sent to the backend, in thousandths of a request per second.
    pub retries_milli: u64,
    /// The rate of requests whose client disconnected before the response, in thousandths of a
    /// request per second.
    pub client_gone_milli: u64,
    /// The number of agents whose local breaker for this backend is open.
    pub open_locally: u32,
}

impl ReplicaView {
    /// Converts these statistics to the breaker controller's input. `jitter` must be uniformly
    /// distributed in `[0, 1)`.
    pub(crate) fn observations(&self, jitter: f64) -> Observations<'_> {
        let mut observed = Observations::new(&self.fleet, jitter);
        observed.throttled = Some(&self.throttled);
        observed.directed = self.directed;
        observed.demand = Some(self.demand_milli as f64 / 1000.0);
        observed.wanting = &self.candidates;
        observed.retry_after = [self.max_retry_after, self.second_retry_after];
        observed.open_locally = self.open_locally;
        observed
    }

    /// Returns the `Retry-After` value that the breaker should act on.
    /// [`Observations::believed_retry_after`] chooses it from the two largest values that agents
    /// received from the backend.
    pub fn retry_after(&self) -> Option<Duration> {
        self.observations(0.0).believed_retry_after()
    }

    /// Returns the failures of the last ten seconds by cause, summed over all POPs.
    pub(crate) fn failures(&self) -> FailureCounts {
        let mut counts = FailureCounts::default();
        for pop in &self.fleet.pops {
            counts += pop.failures;
        }
        counts
    }

    /// Returns the request outcomes from `since` onwards, summed over all POPs.
    pub(crate) fn seen_since(&self, since: Timestamp) -> Seen {
        let mut all = Seen::default();
        for pop in &self.fleet.pops {
            all += pop.total.seen_since(since);
        }
        all
    }

    /// Returns whether the backend is idle: it has no recent traffic, demand or health check
    /// results, and none of its last requests failed or was slow.
    pub fn is_idle(&self) -> bool {
        let has_trouble = || self.fleet.pops.iter().any(|pop| pop.total.has_trouble());
        self.demand_milli == 0
            && self.in_flight == 0
            && self.accepted <= 0.0
            && !has_trouble()
            && self.endpoints.is_empty()
    }

    /// Returns the backend's load, from which the throttle decides how much traffic to admit.
    pub fn load(&self, suspects: &[Suspect], since: Timestamp, now: Timestamp) -> Load {
        let view = &self.fleet;
        let throttled = &self.throttled;
        Load::of(view, throttled, self.directed, suspects, since, now)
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
            sum.throttled.merge(&view.throttled);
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

/// The health check results for one endpoint from one replica's agents at one POP.
#[derive(Debug, Clone, PartialEq)]
pub struct EndpointView {
    /// The endpoint's address, as written in the fleet file.
    pub endpoint: String,
    /// The POP of the agents that ran the health checks.
    pub pop: PopId,
    /// The number of agents that consider the endpoint healthy.
    pub healthy: u32,
    /// The number of agents that consider the endpoint unhealthy.
    pub unhealthy: u32,
    /// The agents that run the health checks.
    pub probers: Vec<AgentId>,
    /// The error from a recent failed health check, or an empty string if none failed.
    pub error: String,
    /// The number of health checks per second.
    pub probes: f64,
}

/// One replica's snapshot of the demand and outcomes for one service. Summing the snapshots of all
/// replicas gives the fleet's values.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServiceView {
    /// The service's demand in requests per second. Agents that prefer the regions in the same
    /// order share one entry.
    pub origins: BTreeMap<RegionOrder, ByPriority>,
    /// The request outcomes, in requests per second over the last ten seconds.
    pub rates: CallerView,
    /// The request outcomes over the last second, which are used to decide whether to abort a
    /// failover drill.
    pub recent: CallerView,
    /// The ID of the running failover drill, and the counts of request outcomes from the time this
    /// replica learned of the drill.
    pub drill: Option<(String, CallerView)>,
    /// A sparse histogram of the latency over the last one to two seconds. It is filled only while
    /// a drill is running.
    pub latency: Vec<(u32, u32)>,
    /// The demand on the service's rate quota for each quota key (the value by which requests are
    /// counted separately), indexed by the key's hash. The hash is 0 if the quota has no key.
    pub quotas: BTreeMap<u64, QuotaView>,
}

impl ServiceView {
    /// Returns whether the service has no demand, no quota activity and no running drill.
    pub fn is_idle(&self) -> bool {
        self.origins.is_empty() && self.quotas.is_empty() && self.drill.is_none()
    }

    /// Returns the service's total demand from all POPs.
    pub fn demand(&self) -> ByPriority {
        let rates = self.origins.values();
        rates.fold(ByPriority::default(), |sum, rate| sum + *rate)
    }
}

/// Sums the replicas' statistics for a service, except for `quotas`, which are handled separately.
/// Request counts are summed for only one failover drill, because replicas may briefly disagree
/// about which drill is running.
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

/// The outcomes that a service's clients saw, either as request counts or as requests per second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct CallerView {
    /// Requests that were served successfully.
    pub succeeded: f64,
    /// Requests that failed at a backend or on the way to it.
    pub failed: f64,
    /// Requests that agents rejected.
    pub refused: f64,
    /// The rejected requests that were shed because the failover plan had no capacity for them.
    pub shed: f64,
    /// Requests that would have been rejected, but were let through because the service is in
    /// SHADOW mode, which only observes.
    pub shadowed: f64,
    /// Requests rejected for exceeding a quota. These are not included in any other field.
    pub over_quota: f64,
}

/// The requests that one replica's agents counted against a rate quota, for one value of the
/// quota's key.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct QuotaView {
    /// The rate of all requests with this quota key, whether admitted or rejected, in requests per
    /// second.
    pub wanted: f64,
    /// The rate of requests that the quota admitted, in requests per second.
    pub admitted: f64,
    /// The number of agents that receive requests with this quota key.
    pub agents: u32,
}

#[cfg(test)]
mod tests {
    use fleet_rules::{AgentId, PopId};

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
        // While the breaker is open no request is served, so only demand shows that a second agent
        // uses the backend.
        assert_eq!(seen_by(vec![wants("a"), wants("b")]).retry_after(), None);
    }
}
