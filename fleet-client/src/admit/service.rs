//! One service, shared by all cores: its regions, how requests are routed among them, and its
//! counts.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use arc_swap::ArcSwap;
use breaker_core::{
    ids::{BackendName, ServiceName},
    shed::{Priority, ShedKey},
};
#[cfg(feature = "cache")]
use response_cache::{kept::ServiceCache, store::Store};

#[doc(hidden)]
pub use self::RequestInfo as Wish;
use crate::admit::{
    backend::Backend,
    counts::{
        callers::Callers,
        dirty_set::Mark,
        errors::{Errors, What},
        recorder::{Counters, Counts},
    },
    latency::request_class::RequestClass,
    quota::Quota,
    routing::RegionRouting,
    shed_order::{ByPriority, Places},
};

/// One service in one configuration.
#[derive(Debug)]
pub struct Service {
    /// Its name.
    pub name: ServiceName,
    /// Its backends in the order this agent's POP prefers them.
    pub regions: Box<[Arc<Backend>]>,
    pub way: ArcSwap<RegionRouting>,
    /// Makes the plan's shedding independent of the backends' throttles.
    pub(crate) salt: ShedKey,
    /// Its quota; kept while its settings stay the same.
    pub quota: Option<Arc<Quota>>,
    /// Its cache; `None`: it has none.
    #[cfg(feature = "cache")]
    pub kept: Option<Arc<ServiceCache>>,
    /// One for each core; the same in every configuration that has the service.
    pub(crate) shards: Arc<[Arc<ServiceShard>]>,
}

impl Service {
    /// A service whose regions are tried in order until there is a plan. `before` is its state
    /// in the last configuration.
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
        // The control side looks at a service with its backends.
        let mark = regions.first().map(|backend| backend.mark.clone());
        let mark = mark.unwrap_or_default();
        let shard = |_| Arc::new(ServiceShard::marking(mark.clone()));
        let fresh = || (0..cores).map(shard).collect();
        Self {
            way: ArcSwap::from_pointee(RegionRouting::in_order(regions.len())),
            salt: ShedKey::of(name.as_str().as_bytes()),
            shards: before.map_or_else(fresh, |before| before.shards.clone()),
            quota,
            #[cfg(feature = "cache")]
            kept: None,
            name,
            regions,
        }
    }

    /// The same with a cache.
    #[cfg(feature = "cache")]
    pub(crate) fn keeping(
        mut self,
        fallback: Option<&fleet_config::Fallback>,
        store: &Arc<Store>,
        before: Option<&Self>,
    ) -> Self {
        let before = before.and_then(|before| before.kept.as_deref());
        self.kept = fallback.map(|fallback| ServiceCache::new(*fallback, store, before));
        self
    }

    /// Its backend of this name.
    pub fn region(&self, name: &BackendName) -> Option<&Arc<Backend>> {
        self.regions.iter().find(|backend| backend.name == *name)
    }

    /// Counts since the start.
    pub fn counters(&self) -> Counters {
        let mut sum = Counters::default();
        for shard in &*self.shards {
            sum.add(&shard.counts.read());
        }
        sum
    }

    /// An agent answered one of its requests on this core with an error of its own.
    pub fn count_error(&self, core: usize, reason: &'static str, detail: &'static str) {
        let errors = self.shards[core].errors.get_or_init(Box::default);
        errors.add(reason, detail);
    }

    /// How many requests were answered so since the start, by reason and detail.
    pub fn errors(&self) -> BTreeMap<What, u64> {
        let mut sum = BTreeMap::new();
        let shards = self.shards.iter().filter_map(|shard| shard.errors.get());
        for (what, count) in shards.flat_map(|errors| errors.read()) {
            *sum.entry(what).or_default() += count;
        }
        sum
    }
}

/// One core's part of a service.
#[derive(Debug, Default)]
pub(crate) struct ServiceShard {
    pub(crate) counts: Counts,
    /// Positions of requests without a shed key.
    pub(crate) places: ByPriority,
    pub(crate) callers: Callers,
    /// Which requests a drill takes.
    pub(crate) drilled: Places,
    /// Created with the first error.
    errors: OnceLock<Box<Errors>>,
}

impl ServiceShard {
    fn marking(mark: Mark) -> Self {
        Self {
            counts: Counts::marking(mark),
            ..Self::default()
        }
    }
}

/// A request as admission sees it.
#[derive(Debug, Clone, Copy, Default)]
pub struct RequestInfo {
    /// How important it is.
    pub priority: Priority,
    /// Its shed key: requests with the same key are admitted together.
    pub key: Option<ShedKey>,
    /// Its quota's key, where each caller has a quota.
    pub caller: Option<ShedKey>,
    /// It may be a trial without harm.
    pub idempotent: bool,
    /// Its kind, for learned latencies.
    pub kind: RequestClass,
    /// The caller, hashed: its quota's key, else its shed key, else its address.
    pub client: u64,
}
