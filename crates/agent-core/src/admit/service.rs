//! Holds the state of one service that all cores share: its backends, how requests are routed among
//! them, and its counters.
//!
//! A gate tells requests where the service's write region is, and holds writes while it changes.
//!
//! A write counts itself as in flight before it reads the gate, and the background task closes the
//! gate before it reads the counts. With sequentially consistent operations, either the write sees
//! the closed gate, or the task sees the write. An agent can therefore confirm a switch without a
//! lock on the request path.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicU8, AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
};

use arc_swap::ArcSwap;
use fleet_rules::{
    Timestamp,
    ids::{BackendName, ServiceName},
    moves::Interchangeable,
    shed::{Priority, ShedKey},
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::counts::{
    priorities::{ByFate, PriorityCounts},
    recorder::Tally,
};
use crate::{
    admit::{
        backend::{Backend, BackendIndex},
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
    },
    clock::Clock,
};

#[cfg(feature = "cache")]
use response_cache::{kept::ServiceCache, store::Store};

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

/// The most writes of one service that an agent holds, which is ten seconds of a busy service.
const MOST_HELD: u32 = 10_000;

const NO_REGION: u32 = u32::MAX;
const OPEN: u64 = u64::MAX;

/// The write region of one service. It outlives configurations, so that requests which were routed
/// by an earlier one obey it too.
#[derive(Debug)]
pub(crate) struct WriteGate {
    interchangeable: AtomicU8,
    /// The index of the write region's backend, or `NO_REGION` if this POP does not use it.
    region: AtomicU32,
    /// `OPEN`, or the time in milliseconds until which writes wait for the gate to open.
    closed: AtomicU64,
    held: AtomicU32,
    changed: Notify,
}

impl Default for WriteGate {
    fn default() -> Self {
        Self {
            interchangeable: AtomicU8::new(Interchangeable::Always as u8),
            region: AtomicU32::new(NO_REGION),
            closed: AtomicU64::new(OPEN),
            held: AtomicU32::new(0),
            changed: Notify::new(),
        }
    }
}

impl WriteGate {
    #[inline]
    pub(crate) fn interchangeable(&self) -> Interchangeable {
        use Interchangeable::{Always, ForRepeatable, Never, WhileDown};
        [Always, ForRepeatable, WhileDown, Never][usize::from(self.interchangeable.load(SeqCst))]
    }

    pub(crate) fn region(&self) -> Option<BackendIndex> {
        let index = self.region.load(SeqCst);
        (index != NO_REGION).then_some(BackendIndex(index))
    }

    /// Returns the time until which writes wait, or `None` if the gate is open.
    pub(crate) fn closed_until(&self) -> Option<Timestamp> {
        let until = self.closed.load(SeqCst);
        (until != OPEN).then(|| Timestamp::from_millis(until))
    }

    /// Sets the gate's state, and returns whether it has changed.
    pub(crate) fn set(
        &self,
        interchangeable: Interchangeable,
        region: Option<BackendIndex>,
        closed_until: Option<Timestamp>,
    ) -> bool {
        let before = (self.interchangeable(), self.region(), self.closed_until());
        if before == (interchangeable, region, closed_until) {
            return false;
        }
        // No write may see an open gate together with a region that is not yet or no longer right.
        if let Some(until) = closed_until {
            self.closed.store(until.as_millis(), SeqCst);
        }
        let index = region.map_or(NO_REGION, |region| region.0);
        self.region.store(index, SeqCst);
        self.interchangeable.store(interchangeable as u8, SeqCst);
        if closed_until.is_none() {
            self.closed.store(OPEN, SeqCst);
        }
        self.changed.notify_waiters();
        true
    }

    /// Waits until the gate is open. Returns `false` if its time or the client's `deadline` runs out,
    /// or if too many writes are waiting.
    pub(crate) async fn opened(&self, clock: Clock, deadline: Option<Instant>) -> bool {
        struct Held<'a>(&'a AtomicU32);
        impl Drop for Held<'_> {
            fn drop(&mut self) {
                self.0.fetch_sub(1, Relaxed);
            }
        }
        let _held = Held(&self.held);
        if self.held.fetch_add(1, Relaxed) >= MOST_HELD {
            return false;
        }
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            let Some(until) = self.closed_until() else {
                return true;
            };
            let end = Instant::now() + clock.now().until(until);
            let end = deadline.map_or(end, |deadline| deadline.min(end));
            if timeout_at(end, changed).await.is_err() {
                return false;
            }
        }
    }
}

/// Counts a write as in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct WriteInFlight(Arc<ServiceShard>);

impl WriteInFlight {
    pub(crate) fn begin(shard: &Arc<ServiceShard>) -> Self {
        shard.writes_in_flight.fetch_add(1, SeqCst);
        Self(shard.clone())
    }
}

impl Drop for WriteInFlight {
    fn drop(&mut self) {
        self.0.writes_in_flight.fetch_sub(1, SeqCst);
    }
}
