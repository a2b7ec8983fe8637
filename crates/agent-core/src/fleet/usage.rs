//! Reports this agent's usage of resources that the whole fleet shares, and applies the shares that
//! the control plane grants. This covers:
//!
//! * learned concurrency limits
//! * `fleet_concurrency` slots, each of which allows one request in flight
//! * the clients that send the most requests
//! * the load that backends report
//! * the requests still in flight at drained backends

mod clients;
mod priorities;
mod slots;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_config::model;
use fleet_rules::{Priority, Timestamp, heavy_clients::HeavyClients};
use rampmeter_api::v1;

use self::clients::callers;
use crate::{
    admit::{backend::Backend, counts::recorder::Tally, service::Service, snapshot::Snapshot},
    fleet::{backend_state, control::Control, link::Link},
};

/// The minimum interval between two reports to the control plane of how many concurrent requests
/// (slots) this agent needs for a backend.
const SLOTS_EVERY: Duration = Duration::from_millis(60);

/// The interval at which the agent reports its busiest clients and the backends' load to the
/// control plane, as a multiple of the short report interval (`Link::hot`).
const HOT_REPORTS: u32 = 3;

/// The interval between reports of the requests still in flight at drained backends.
const DRAINS_EVERY: Duration = Duration::from_secs(1);

/// The interval between reports of the calls between services.
const CALLS_EVERY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Usage {
    /// Whether the connected control plane grants this agent a share of the concurrency limits that
    /// are learned for backends.
    pub(super) grants_limits: bool,
    pub(super) latency: backend_state::Schedule,
    limited: Vec<Limited>,
    /// The latest grant for each backend, which says how many concurrent requests (slots) the
    /// control plane allows this agent. A grant may arrive before the configuration that defines
    /// its backend.
    grants: BTreeMap<String, v1::SlotGrant>,
    /// The backends with `load_report`, each with the number of requests it had served at the last
    /// report.
    loaded: Vec<(Arc<Backend>, u64)>,
    /// The services that have a shed key, which tells their clients apart when load is shed. The
    /// agent reports the busiest clients of these services.
    keyed: Vec<Arc<Service>>,
    /// The services that have trusted callers, and when their calls were last reported.
    chained: (Vec<Arc<Service>>, Timestamp),
    priorities: priorities::PriorityReports,
    /// When each of three kinds of usage report was last due, in this order: concurrency slots,
    /// busy clients together with backend load, and requests at drained backends.
    checked: [Timestamp; 3],
}

/// This agent's usage of a backend whose concurrent requests are limited across the whole fleet by
/// `limits.fleet_concurrency`.
#[derive(Debug)]
struct Limited {
    backend: Arc<Backend>,
    limit: u32,
    /// The peak number of requests that were in flight or queued for the backend since the last
    /// slot report was due. The agent asks the control plane for this many concurrency slots.
    wanted: u32,
    reported: v1::SlotsReport,
}

impl Usage {
    pub(super) fn configure(&mut self, table: &Snapshot) {
        (self.limited, self.loaded) = Default::default();
        for backend in table.backends() {
            let service = table.fleet().service(backend.name.service());
            match service.limits.fleet_concurrency {
                None => backend.shared.set_slots(u32::MAX),
                Some(limit) => self.limited.push(Limited {
                    backend: backend.clone(),
                    limit,
                    wanted: 0,
                    reported: v1::SlotsReport::default(),
                }),
            }
            if service.load_report.is_some() {
                self.loaded.push((backend.clone(), served(backend)));
            }
        }
        let is_limited = |name: &str| self.limited.iter().any(|l| l.backend.name.as_str() == name);
        self.grants
            .retain(|name, _| table.is_staged() || is_limited(name));
        self.apply_slots();
        let having = |has: fn(&model::Service) -> bool| {
            let services = table.fleet().services.iter().filter(|(_, one)| has(one));
            Vec::from_iter(services.filter_map(|(name, _)| table.services.get(name).cloned()))
        };
        self.keyed = having(|one| {
            one.priority.shed_key.is_some() || !one.priority.trusted_callers.is_empty()
        });
        self.chained.0 = having(|one| !one.priority.trusted_callers.is_empty());
        self.priorities.configure(table);
    }

    fn loads(&mut self, covers: Duration) -> Vec<v1::LoadReport> {
        let busy = self.loaded.iter_mut().filter_map(|(backend, before)| {
            let mut report = v1::LoadReport::default();
            let all = served(backend);
            report.answers = all.wrapping_sub(std::mem::replace(before, all));
            report.backend = backend.name.to_string();
            report.load = backend.shared.load.take();
            report.covers_ms = u32::try_from(covers.as_millis()).unwrap_or(u32::MAX);
            (report.answers > 0 || report.load.is_some()).then_some(report)
        });
        busy.collect()
    }
}

impl Control {
    /// Applies what the control plane has sent: this agent's share of each backend's concurrency
    /// slots and learned limit, and the list of clients that send the most requests.
    pub(super) fn allow(&mut self, allowances: v1::Allowances) {
        self.take_moved_kinds(&allowances.moved_kinds, self.clock.now());
        self.take_moved_reads(&allowances.moved_reads, self.clock.now());
        self.take_baselines(&allowances.baselines, self.clock.now());
        if let Some(list) = allowances.connection_checks {
            self.probing.connections.assign(list.checks);
            self.probing.changed.notify_one();
        }
        for grant in allowances.slots {
            self.usage.grants.insert(grant.backend.clone(), grant);
        }
        self.usage.apply_slots();
        self.usage.grants_limits |= allowances.grants_limits;
        for grant in &allowances.limits {
            if let Some(state) = self.backends.get_mut(grant.backend.as_str()) {
                let limit = state.limit.get_or_insert_default();
                limit.grant(grant);
                // The throttle that restates this limit may arrive before the next time step.
                if grant.replaces_throttle {
                    limit.replace_throttle(&state.backend);
                }
                let name = state.backend.name.clone();
                self.refresh(&name, self.clock.now());
            }
        }
        for wire in allowances.heavy {
            let callers = wire.callers.iter().filter_map(|caller| {
                let priority = Priority::ALL.get(caller.priority as usize)?;
                Some((*priority, caller.key_hash, caller.share))
            });
            let heavy = Arc::new(HeavyClients::new(callers).with_unplanned(wire.unplanned));
            let service_state = self.services.get(wire.service.as_str());
            for shard in service_state
                .iter()
                .flat_map(|service_state| &*service_state.service.shards)
            {
                shard.clients.heavy.store(Some(heavy.clone()));
            }
        }
    }

    /// Sends the control plane the usage reports that are due, unless the queue of outgoing
    /// messages is full.
    pub(super) fn report_usage(&mut self, now: Timestamp) {
        for Limited {
            backend, wanted, ..
        } in &mut self.usage.limited
        {
            *wanted = backend
                .in_flight()
                .saturating_add(backend.shared.queue.len())
                .max(*wanted);
        }
        if !self.link.as_ref().is_some_and(Link::has_room) {
            return;
        }
        let mut report = v1::UsageReport {
            endpoints: self.endpoint_reports(now),
            latencies: self.latency_reports(now),
            connections: self.probing.connections.report(now),
            ..Default::default()
        };
        let (usage, Some(link)) = (&mut self.usage, &self.link) else {
            return;
        };
        let intervals = [
            SLOTS_EVERY.max(link.hot / 2),
            HOT_REPORTS * link.hot,
            DRAINS_EVERY,
        ];
        let [slots, counts, drains] = std::array::from_fn(|at| {
            let since = now.since(usage.checked[at]);
            (since >= intervals[at]).then(|| {
                usage.checked[at] = now;
                since
            })
        });
        let (chained, reported) = &mut usage.chained;
        if now.since(*reported) >= CALLS_EVERY {
            *reported = now;
            let calls = chained
                .iter()
                .filter_map(|one| crate::chain::calls::report(one));
            link.rows(calls.collect());
        }
        link.rows(usage.priorities.take(now));
        if slots.is_some() {
            report.slots = usage.slots();
        }
        if let Some(covers) = counts {
            report.loads = usage.loads(covers);
            report.callers = usage.keyed.iter().filter_map(|s| callers(s, now)).collect();
        }
        if drains.is_some() {
            let services = self
                .services
                .values()
                .filter(|service_state| service_state.has_drain_or_drill());
            let backends = services.flat_map(|service_state| &service_state.service.regions);
            report.drains = backends.filter_map(|backend| remaining(backend)).collect();
        }
        if report != v1::UsageReport::default() {
            link.usage(report);
        }
    }
}

fn served(backend: &Backend) -> u64 {
    let shards = backend.shards.iter();
    shards
        .map(|shard| shard.recorder.read().get(Tally::Success))
        .sum()
}

fn remaining(backend: &Backend) -> Option<v1::DrainReport> {
    let report = v1::DrainReport {
        backend: backend.name.to_string(),
        remaining: backend.in_flight(),
    };
    (backend.shared.departure.is_drained() && report.remaining > 0).then_some(report)
}
