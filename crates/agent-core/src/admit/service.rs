//! Holds the state of one service that all cores share: its backends, how requests are routed among
//! them, and its counters.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, atomic::AtomicU32},
};

use arc_swap::ArcSwap;
use fleet_rules::{
    ids::{BackendName, ServiceName},
    shed::{Priority, ShedKey},
};
#[cfg(feature = "cache")]
use response_cache::{kept::ServiceCache, store::Store};

use super::counts::{
    priorities::{ByFate, PriorityCounts},
    recorder::Tally,
};
use crate::admit::{
    backend::Backend,
    counts::{
        clients::BusiestClients,
        dirty_set::Mark,
        errors::{ErrorLabels, Errors},
        recorder::{Counters, Counts},
    },
    latency::request_class::RequestClass,
    quota::Quota,
    routing::RegionRouting,
    shed_order::{ByPriority, ShedPositions},
    writes::WriteGate,
};

/// The state of one service under one version of the configuration.
#[derive(Debug)]
pub struct Service {
    /// The service's name.
    pub name: ServiceName,
    /// The service's backends, in the order that this agent's POP prefers them.
    pub regions: Box<[Arc<Backend>]>,
    pub way: ArcSwap<RegionRouting>,
    pub(crate) write_gate: Arc<WriteGate>,
    /// A salt for the hash that selects which users are rejected when the failover plan lacks
    /// capacity. The salt keeps that selection independent of the users that each backend's
    /// throttle rejects.
    pub(crate) salt: ShedKey,
    /// The service's quota. Its state survives configuration changes that leave the quota settings
    /// the same.
    pub quota: Option<Arc<Quota>>,
    /// The service's response cache, if it has one.
    #[cfg(feature = "cache")]
    pub kept: Option<Arc<ServiceCache>>,
    /// The service's request counters, one set per CPU core. They survive configuration changes as
    /// long as the service still exists.
    pub(crate) shards: Arc<[Arc<ServiceShard>]>,
}

impl Service {
    /// Creates the state of a service. Its regions are tried in order of preference until a
    /// failover plan arrives. `before` is the service's state under the previous configuration.
    pub(crate) fn new(
        name: ServiceName,
        regions: Box<[Arc<Backend>]>,
        throttle: Option<&fleet_config::Quota>,
        cores: usize,
        before: Option<&Self>,
    ) -> Self {
        let quota = before.and_then(|before| before.quota.as_ref());
        let quota = throttle.map(|settings| match quota {
            Some(quota) if quota.settings() == settings => quota.clone(),
            other => Arc::new(Quota::new(settings, other.map(Arc::as_ref))),
        });
        for region in &regions {
            region.shared.queue.set_regions(&regions);
        }
        // Reuse the first backend's flag that signals new requests to the background task. One flag
        // is enough, because the task processes a service together with its backends.
        let mark = regions.first().map(|backend| backend.mark.clone());
        let mark = mark.unwrap_or_default();
        let shard = |_| Arc::new(ServiceShard::marking(mark.clone()));
        let fresh = || (0..cores).map(shard).collect();
        Self {
            way: ArcSwap::from_pointee(RegionRouting::in_order(regions.len())),
            write_gate: before.map_or_else(Arc::default, |before| before.write_gate.clone()),
            salt: ShedKey::of(name.as_str().as_bytes()),
            shards: before.map_or_else(fresh, |before| before.shards.clone()),
            quota,
            #[cfg(feature = "cache")]
            kept: None,
            name,
            regions,
        }
    }

    /// Adds a response cache to the service, if `fallback` configures one.
    #[cfg(feature = "cache")]
    pub(crate) fn keeping(
        mut self,
        fallback: Option<&fleet_config::Fallback>,
        store: &Arc<Store>,
        before: Option<&Self>,
    ) -> Self {
        let before = before.and_then(|before| before.kept.as_deref());
        self.kept = fallback.map(|fallback| ServiceCache::new(fallback.clone(), store, before));
        self
    }

    /// Returns the service's backend with the given name.
    pub fn region(&self, name: &BackendName) -> Option<&Arc<Backend>> {
        self.regions.iter().find(|backend| backend.name == *name)
    }

    /// Returns the service's counters since the agent started, summed over all cores.
    pub fn counters(&self) -> Counters {
        let mut sum = Counters::default();
        for shard in &*self.shards {
            sum.add(&shard.counts.read());
        }
        sum
    }

    /// Returns what the service's clients have got since the agent started, by priority.
    pub fn fates_by_priority(&self) -> ByFate<u64> {
        let mut sums = ByFate::default();
        for shard in &*self.shards {
            shard.by_priority.add_to(&mut sums);
        }
        sums
    }

    /// Counts an error response that the agent itself generated for one of this service's requests.
    pub fn count_error(&self, core: usize, reason: &'static str, detail: &'static str) {
        let errors = self.shards[core].errors.get_or_init(Box::default);
        errors.add(reason, detail);
    }

    /// Returns the number of error responses that the agent has generated for this service, by
    /// reason and detail.
    pub fn errors(&self) -> BTreeMap<ErrorLabels, u64> {
        let mut sum = BTreeMap::new();
        let shards = self.shards.iter().filter_map(|shard| shard.errors.get());
        for (what, count) in shards.flat_map(|errors| errors.read()) {
            *sum.entry(what).or_default() += count;
        }
        sum
    }
}

/// One core's counters and state for a service, aligned like a backend's shard.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct ServiceShard {
    pub(crate) counts: Counts,
    by_priority: PriorityCounts,
    /// The writes that are on their way to the write region.
    pub(crate) writes_in_flight: AtomicU32,
    /// Generates a number in `[0, 1)` for each request that has no load-shedding key. The number
    /// replaces the key's hash in deciding whether the request is shed.
    pub(crate) shed_positions: ByPriority,
    pub(crate) clients: BusiestClients,
    /// Generates evenly spread numbers in `[0, 1)` that select the requests into which a failure
    /// drill injects its fault.
    pub(crate) drilled: ShedPositions,
    /// The counts of error responses that the agent generated. Allocated on the first error.
    errors: OnceLock<Box<Errors>>,
    /// The requests by calling service. Allocated only if the service has trusted callers.
    pub(crate) calls: OnceLock<Box<crate::chain::calls::Calls>>,
}

impl ServiceShard {
    /// Counts what the client of a request got.
    #[inline]
    pub(crate) fn count_fate(&self, fate: Tally, priority: Priority) {
        self.counts.count(fate);
        self.by_priority.count(fate, priority);
    }

    fn marking(mark: Mark) -> Self {
        Self {
            counts: Counts::marking(mark),
            ..Self::default()
        }
    }
}

/// The properties of a request that admission depends on.
#[derive(Debug, Clone, Copy, Default)]
pub struct RequestInfo {
    /// The request's priority.
    pub priority: Priority,
    /// The hash of the request's load-shedding key, if it has one. Requests with the same key are
    /// admitted or shed together.
    pub key: Option<ShedKey>,
    /// The hash that identifies the client whose quota this request is charged to, if the service
    /// has per-client quotas.
    pub caller: Option<ShedKey>,
    /// Whether the request [is a read](Self::is_read).
    pub idempotent: bool,
    /// The request's kind (method, path and body size), which selects the baseline latency that its
    /// response time is compared with.
    pub kind: RequestClass,
    /// The hash that identifies the client, so that failures can be traced to one client. It comes
    /// from the first of these that the request has: a quota key, a load-shedding key, an IP
    /// address.
    pub client: u64,
}

impl RequestInfo {
    /// Returns whether the request is a read, which may be able to leave the write region. Reads
    /// are also preferred as trial requests. Every other request is a write.
    #[inline]
    pub const fn is_read(&self) -> bool {
        self.idempotent
    }
}
