//! Finds the clients that send the most requests to a service that is shedding load, so that agents
//! can shed the requests of these heavy clients first.
//!
//! POPs that prefer the regions in the same order form a group (`Origin`). Clients are counted
//! separately for each group, because the failover plan routes each group's traffic separately.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{Priority, Timestamp, heavy_clients, ids::ServiceName, plan::RegionOrder};
use rampmeter_api::{
    store::{CallerSnapshot, CallersSnapshot},
    v1,
};

use super::Others;

/// The time constant with which the clients' request counts decay exponentially, so that recent
/// requests count most.
const FADES: Duration = Duration::from_secs(3);

/// Limits on the number of clients that are tracked for each group of POPs. Up to `COUNTED` clients
/// are counted between two exchanges with the other replicas, and each exchange keeps only the
/// `KEPT` busiest.
const COUNTED: usize = 4096;
const KEPT: usize = 64;

/// These two values keep one agent's report from inflating the clients' request counts. The number
/// of requests counted from a report is capped at the agent's plausible request rate times
/// `BELIEVED_SECONDS`, plus `BELIEVED_EXTRA_REQUESTS`. For example, an agent with 100 requests/s is
/// capped at 350 requests.
const BELIEVED_SECONDS: f64 = 3.0;
const BELIEVED_EXTRA_REQUESTS: f64 = 50.0;

/// The threshold for telling an agent that the failover plan leaves out part of its demand, so that
/// the agent can compensate. The plan leaves out any reported demand that is implausibly high. The
/// threshold is a fraction of the agent's reported demand.
const NOTICED: f64 = 0.02;

type Origin = (ServiceName, RegionOrder);

#[derive(Debug, Default)]
pub(super) struct HeavyClients(BTreeMap<Origin, OriginClients>);

#[derive(Debug, Default)]
struct OriginClients {
    own: Counts,
    /// The number of requests in `own` that the failover plan leaves out of its calculation. They
    /// are left out because agents reported an implausibly high demand.
    unplanned: f64,
    faded: Timestamp,
    /// The clients that send a large share of the requests, counted over all replicas at the last
    /// exchange. Agents shed these clients' requests first.
    heavy: Vec<v1::Caller>,
    unplanned_share: f64,
}

/// The request counts from which a service's busiest clients are found. Holds a total for each
/// priority, and a count for each client, keyed by priority and by the client's hash.
#[derive(Debug, Clone, Default)]
struct Counts {
    all: [f64; Priority::ALL.len()],
    callers: BTreeMap<(usize, u64), f64>,
}

impl HeavyClients {
    /// Records an agent's report of its busiest clients, and returns the fleet-wide list of heavy
    /// clients to send back to the agent. `believed` is the part of the agent's reported demand
    /// that was accepted as plausible, in requests per second. `unbelieved` is the fraction that
    /// was discarded as implausible.
    pub(super) fn record(
        &mut self,
        origin: Origin,
        wire: &v1::CallersReport,
        (believed, unbelieved): (f64, f64),
        now: Timestamp,
    ) -> v1::HeavyCallers {
        let of_origin = self.0.entry(origin).or_default();
        of_origin.fade(now);
        let said: f64 = wire.requests.iter().map(|count| f64::from(*count)).sum();
        let weight = ((BELIEVED_SECONDS * believed + BELIEVED_EXTRA_REQUESTS) / said).min(1.0);
        of_origin.unplanned += unbelieved * weight * said;
        let own = &mut of_origin.own;
        for (priority, count) in wire.requests.iter().enumerate().take(own.all.len()) {
            let mut left = weight * f64::from(*count);
            own.all[priority] += left;
            let callers = wire.callers.iter().take(KEPT);
            for caller in callers.filter(|caller| caller.priority as usize == priority) {
                let requests = (weight * caller.share * f64::from(*count))
                    .max(0.0)
                    .min(left);
                left -= requests;
                let key = (priority, caller.key_hash);
                if own.callers.len() < COUNTED || own.callers.contains_key(&key) {
                    *own.callers.entry(key).or_default() += requests;
                }
            }
        }
        let mut answer = v1::HeavyCallers::default();
        answer.service.clone_from(&wire.service);
        answer.callers.clone_from(&of_origin.heavy);
        if unbelieved >= NOTICED {
            answer.unplanned = of_origin.unplanned_share;
        }
        answer
    }

    /// Drops the counts of clients with few requests, and of POP groups that no longer shed load.
    /// Returns the remaining counts, to be shared with other replicas.
    pub(super) fn snapshot(&mut self, now: Timestamp) -> Vec<CallersSnapshot> {
        self.0.retain(|_, of_origin| {
            of_origin.fade(now);
            let own = &mut of_origin.own;
            let mut callers = Vec::from_iter(std::mem::take(&mut own.callers));
            callers.sort_by(|(_, a), (_, b)| b.total_cmp(a));
            own.callers.extend(callers.into_iter().take(KEPT));
            own.all.iter().sum::<f64>() >= 0.5
        });
        let snapshot = |((service, order), of_origin): (&Origin, &OriginClients)| {
            let mut snapshot = CallersSnapshot {
                service: service.to_string(),
                order: order.iter().map(ToString::to_string).collect(),
                requests: of_origin.own.all.to_vec(),
                ..Default::default()
            };
            for ((priority, key_hash), requests) in &of_origin.own.callers {
                let caller = CallerSnapshot {
                    priority: *priority as u32,
                    key_hash: *key_hash,
                    requests: *requests,
                };
                snapshot.callers.push(caller);
            }
            snapshot
        };
        self.0.iter().map(snapshot).collect()
    }

    /// Adds the other replicas' request counts to this replica's, to find the clients that send a
    /// large share of the whole fleet's requests.
    pub(super) fn learn(&mut self, others: &Others) {
        for ((service, order), of_origin) in &mut self.0 {
            let mut counts = of_origin.own.clone();
            let snapshots = others.iter().flat_map(|(_, snapshot)| &snapshot.callers);
            for snapshot in snapshots.filter(|snapshot| snapshot.service == service.as_str()) {
                if order
                    .iter()
                    .map(|region| region.as_str())
                    .eq(&snapshot.order)
                {
                    counts.add(snapshot);
                }
            }
            of_origin.heavy = counts.heavy();
            of_origin.unplanned_share =
                of_origin.unplanned / counts.all.iter().sum::<f64>().max(1.0);
        }
    }
}

impl OriginClients {
    fn fade(&mut self, now: Timestamp) {
        let over = now.since(std::mem::replace(&mut self.faded, now));
        if over.is_zero() {
            return;
        }
        let left = (-over.div_duration_f64(FADES)).exp();
        for count in self.own.all.iter_mut().chain(self.own.callers.values_mut()) {
            *count *= left;
        }
        self.unplanned *= left;
    }
}

impl Counts {
    fn add(&mut self, snapshot: &CallersSnapshot) {
        for (all, more) in self.all.iter_mut().zip(&snapshot.requests) {
            *all += more;
        }
        for caller in &snapshot.callers {
            let key = (caller.priority as usize, caller.key_hash);
            *self.callers.entry(key).or_default() += caller.requests;
        }
    }

    fn heavy(&self) -> Vec<v1::Caller> {
        let heavy = |((priority, key_hash), requests): (&(usize, u64), &f64)| {
            let all = *self.all.get(*priority)?;
            let caller = v1::Caller {
                priority: *priority as u32,
                key_hash: *key_hash,
                share: requests / all,
            };
            heavy_clients::is_heavy(*requests, all).then_some(caller)
        };
        self.callers.iter().filter_map(heavy).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rampmeter_api::store::UsageSnapshot;

    use super::*;
    use crate::store::ReplicaId;

    const NOW: Timestamp = Timestamp::from_millis(1_000_000);

    /// Reports `requests` NORMAL requests, of which `share` come from the client `key`. Returns the
    /// heavy clients with their shares.
    fn report(callers: &mut HeavyClients, requests: u32, key: u64, share: f64) -> Vec<(u64, f64)> {
        let caller = v1::Caller {
            priority: 2,
            key_hash: key,
            share,
        };
        let wire = v1::CallersReport {
            requests: vec![0, 0, requests, 0],
            callers: vec![caller],
            ..Default::default()
        };
        let origin = (ServiceName::new("pay").unwrap(), Vec::new());
        let heavy = callers.record(origin, &wire, (50.0, 0.0), NOW).callers;
        heavy.iter().map(|c| (c.key_hash, c.share)).collect()
    }

    #[test]
    fn a_heavy_caller_at_one_replica_is_known_at_the_other() {
        let mut one = HeavyClients::default();
        let mut other = HeavyClients::default();
        report(&mut one, 150, 7, 1.0);
        report(&mut other, 50, 8, 0.1);
        let snapshot = UsageSnapshot {
            callers: one.snapshot(NOW),
            ..Default::default()
        };
        other.learn(&[(ReplicaId::new("one"), snapshot)]);
        assert_eq!(report(&mut other, 0, 8, 0.0), [(7, 0.75)]);
    }

    #[test]
    fn a_report_counts_for_no_more_than_its_agents_demand() {
        let mut callers = HeavyClients::default();
        report(&mut callers, u32::MAX, 7, f64::INFINITY);
        report(&mut callers, 200, 8, f64::NAN);
        callers.learn(&[]);
        let heavy = report(&mut callers, 0, 8, 0.0);
        assert_matches!(heavy[..], [(7, share)] if share < 0.51, "{heavy:?}");
    }
}
