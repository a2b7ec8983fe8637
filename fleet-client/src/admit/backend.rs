//! One backend's state, shared by all cores.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{
            AtomicBool, AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use breaker_core::{Seen, Timestamp, health::Availability, ids::BackendName, shed::ShedKey};
use fleet_config::Service;
use http::{HeaderMap, StatusCode};
use tokio::sync::Notify;

use crate::{
    addresses::Addresses,
    admit::{
        avoid::Avoid,
        backpressure::{places::Places, queue::Queue, slots::FleetSlots},
        counts::{
            dirty_set::Mark,
            diversion::{DiversionCounters, DiversionReason},
            recorder::{Recorder, Tally},
            waits::WaitCounts,
        },
        departure::Departure,
        latency::{
            baseline::{Judged, Usual, Usuals},
            request_class::RequestClass,
            round_trip::RoundTrip,
            stall::Stall,
        },
        outliers::{
            endpoints::FailedEndpoints,
            samples::{Moved, Notes, RecentRequests},
        },
        permit::Permit,
        released::holds::FailoverRoom,
        rule::AdmissionRule,
        service::RequestInfo,
        shed_order::ByPriority,
    },
    classify,
    extension::{Attachment, Extension},
    load_report::ReportedLoad,
};

/// A backend's number. Given once for each name and never reused while the
/// process lives, so it outlasts a swap of the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendIndex(pub u32);

/// One backend, shared by the cores and the control side.
#[derive(Debug)]
pub struct Backend {
    /// `service/region`.
    pub name: BackendName,
    /// Its number.
    pub index: BackendIndex,
    pub shared: Arc<SharedState>,
    /// One for each core.
    pub shards: Box<[Arc<Shard>]>,
    /// Set by each of its requests.
    pub(crate) mark: Mark,
}

impl Backend {
    /// A backend that admits everything until the first decision.
    pub fn new(
        name: BackendName,
        index: BackendIndex,
        cores: usize,
        wake: Arc<Notify>,
        mark: Mark,
    ) -> Self {
        let places = Arc::new(Places::new(cores));
        let shared = Arc::new(SharedState {
            name: name.clone(),
            index,
            salt: ShedKey::of(name.as_str().as_bytes()),
            stance: ArcSwap::from_pointee(AdmissionRule::pass()),
            avoid: Avoid::default(),
            addresses: Addresses::default(),
            attachment: Attachment::default(),
            in_flight: Apart(AtomicU32::new(0)),
            max_concurrency: AtomicU32::new(u32::MAX),
            slots: FleetSlots::default(),
            load: ReportedLoad::default(),
            departure: Departure::default(),
            tunnels: AtomicU32::new(0),
            missed: AtomicU32::new(0),
            queue: Queue::default(),
            stall: Stall::default(),
            round_trip: RoundTrip::default(),
            failover: FailoverRoom(places.clone()),
            places,
            slow_us: AtomicU64::new(u64::MAX),
            slow_factor: AtomicU32::new(0),
            answered_ms: AtomicU64::new(0),
            failing: AtomicBool::new(false),
            moved: Moved::default(),
            failed_endpoints: FailedEndpoints::default(),
            shuts: AtomicU32::new(0),
            wake,
        });
        let shard = |core| {
            Arc::new(Shard {
                core,
                recorder: Recorder::marking(mark.clone()),
                diversions: DiversionCounters::default(),
                waits: WaitCounts::default(),
                places: ByPriority::default(),
                usuals: Mutex::default(),
                notes: Notes::default(),
                lately: RecentRequests::default(),
                shared: shared.clone(),
            })
        };
        Self {
            name,
            index,
            shards: (0..cores).map(shard).collect(),
            mark: mark.clone(),
            shared,
        }
    }

    /// It admits requests and is not avoided here.
    pub fn serves(&self, now: Timestamp) -> bool {
        self.availability(now).can_serve()
    }

    /// What this agent knows of it, drains aside: those belong to its service.
    pub(crate) fn availability(&self, now: Timestamp) -> Availability {
        let admission = self.shared.stance.load().admission(now);
        Availability::admitting(admission).unhealthy(self.shared.avoid.is_on(now))
    }

    /// Whether it admits trials only.
    pub(crate) fn is_shut(&self) -> bool {
        self.shared.stance.load().is_shut()
    }

    /// Takes in an answer's header. Other regions are asked first while it refuses with a Retry-After.
    #[inline]
    pub fn note_answer(
        &self,
        grpc: bool,
        status: StatusCode,
        headers: &HeaderMap,
        now: impl FnOnce() -> Timestamp,
    ) {
        let avoid = &self.shared.avoid;
        match classify::refusal(grpc, status, headers) {
            Some(classify::OverloadAnswer { wait }) => {
                if avoid.refused(now(), wait) {
                    tracing::info!(backend = %self.name, ?wait, "it refuses: other regions are asked first");
                }
            }
            None if status.is_server_error() => {}
            None => avoid.served(),
        }
    }

    /// This agent's part of its learned limit on requests in flight, while that is in force.
    pub fn learned_limit(&self) -> Option<u32> {
        self.shared.places.limit()
    }

    /// Requests in flight now.
    pub fn in_flight(&self) -> u32 {
        self.shared.in_flight.0.load(Relaxed)
    }
}

/// Has its own cache lines (two, as they are fetched in pairs), so that writes by one core do
/// not slow down reads by others.
#[derive(Debug)]
#[repr(align(128))]
struct Apart<T>(T);

/// The part of a backend's state that requests on all cores read.
#[derive(Debug)]
pub struct SharedState {
    pub name: BackendName,
    pub(crate) index: BackendIndex,
    /// Makes its shedding independent of the plan's.
    pub(crate) salt: ShedKey,
    pub stance: ArcSwap<AdmissionRule>,
    /// Reasons to use other regions first.
    pub avoid: Avoid,
    /// Its endpoints.
    pub addresses: Addresses,
    /// The proxy's own state.
    pub attachment: Attachment,
    /// Shared by all cores, because the limit is the agent's.
    in_flight: Apart<AtomicU32>,
    pub max_concurrency: AtomicU32,
    pub(crate) slots: FleetSlots,
    pub load: ReportedLoad,
    pub departure: Departure,
    /// Requests in flight that have switched protocols.
    pub tunnels: AtomicU32,
    /// Requests that found no free slot and no stalled client to evict on their core.
    pub missed: AtomicU32,
    /// Requests without a header, and the learned limit on them.
    pub(crate) places: Arc<Places>,
    /// Requests that wait for a slot or a place.
    pub queue: Queue,
    pub stall: Stall,
    pub round_trip: RoundTrip,
    /// The released view of the learned limit.
    pub failover: FailoverRoom,
    /// Configured latency of a slow call; `u64::MAX`: `slow_factor` decides.
    slow_us: AtomicU64,
    /// A call is slow if it takes this many times its usual latency; 0: off. The bits of an
    /// `f32`.
    slow_factor: AtomicU32,
    /// Approximate time of its last answer, in milliseconds of the agent's clock.
    pub(crate) answered_ms: AtomicU64,
    /// Some requests fail or many are slow, so each outcome is recorded with its URL and
    /// caller. The control side resets it.
    pub(crate) failing: AtomicBool,
    /// URLs that fail at this backend only.
    pub moved: Moved,
    pub(crate) failed_endpoints: FailedEndpoints,
    /// How often its breaker has opened here.
    pub(crate) shuts: AtomicU32,
    /// Wakes the reporter.
    pub(crate) wake: Arc<Notify>,
}

impl SharedState {
    /// Whether another request may be in flight.
    pub fn has_room(&self) -> bool {
        self.free_slots() > 0
    }

    pub(crate) fn free_slots(&self) -> u32 {
        self.limit().saturating_sub(self.in_flight.0.load(SeqCst))
    }

    /// Most requests in flight.
    fn limit(&self) -> u32 {
        self.max_concurrency.load(Relaxed).min(self.slots.get())
    }

    /// Sets this agent's part of the fleet's limit on requests in flight.
    pub(crate) fn set_slots(&self, slots: u32) {
        if self.slots.set(slots) {
            self.offer_room();
        }
    }

    /// The configured latency of a slow call, and the factor used without one; 0: off.
    pub(crate) fn slow_calls(&self) -> (Option<Duration>, f32) {
        let typed = self.slow_us.load(Relaxed);
        let typed = (typed != u64::MAX).then(|| Duration::from_micros(typed));
        (typed, f32::from_bits(self.slow_factor.load(Relaxed)))
    }

    /// Applies a configuration.
    pub(crate) fn configure(
        &self,
        service: &Service,
        backend: &fleet_config::Backend,
        extension: Option<&dyn Extension>,
    ) {
        let slow = service.breaker.slow_call_duration;
        let slow = slow.map_or(u64::MAX, |slow| slow.as_micros() as u64);
        self.slow_us.store(slow, Relaxed);
        let factor = service.breaker.slow_call_factor as f32;
        self.slow_factor.store(factor.to_bits(), Relaxed);
        let limits = &service.limits;
        self.max_concurrency.store(limits.max_concurrency, Relaxed);
        self.queue.configure(service);
        let anew = extension.is_some_and(|proxy| proxy.configure_backend(self, service, backend));
        self.addresses
            .set_health_check(service.health_check.is_some());
        self.addresses
            .configure(&backend.endpoints, service.ejection, anew);
    }
}

/// One core's part of a backend.
#[derive(Debug)]
pub struct Shard {
    pub(crate) core: usize,
    pub recorder: Recorder,
    /// Requests that were meant for it and went elsewhere or nowhere.
    pub(crate) diversions: DiversionCounters,
    pub waits: WaitCounts,
    /// Positions of requests without a shed key.
    pub(crate) places: ByPriority,
    /// Usual latencies. Only this core takes the lock, so it never waits; the control side
    /// takes it once, when the backend is removed.
    usuals: Mutex<Usuals>,
    /// Outcomes by URL and caller.
    pub(crate) notes: Notes,
    pub(crate) lately: RecentRequests,
    pub shared: Arc<SharedState>,
}

impl Shard {
    /// A request that was admitted at this time starts to wait for a response's header.
    pub(crate) fn start_wait(&self, admitted: Timestamp) {
        self.recorder.count(Tally::Waits);
        self.waits.start(admitted);
    }

    /// Whether such a request should try other regions first. In SHADOW only health checks are a reason.
    pub(crate) fn is_avoided(&self, info: &RequestInfo, now: Timestamp) -> bool {
        let has_reason =
            self.shared.avoid.is_on(now) || self.shared.moved.is_on(info.kind.url, now);
        has_reason
            && (!self.shared.stance.load().shadow
                || self.shared.avoid.holds(DiversionReason::Unhealthy, now))
    }

    /// Why such a request should; `None` if the reason has ended meanwhile.
    pub(crate) fn avoided_for(
        &self,
        info: &RequestInfo,
        now: Timestamp,
    ) -> Option<DiversionReason> {
        self.shared.avoid.reasons(now).next().or_else(|| {
            let is_moved = self.shared.moved.is_on(info.kind.url, now);
            is_moved.then_some(DiversionReason::FailingUrl)
        })
    }

    /// How long requests of a kind usually take.
    pub fn usual(&self, kind: &RequestClass) -> Option<Usual> {
        self.usuals.try_lock().ok()?.of(kind)
    }

    /// The same by the answers so far, however few.
    pub(crate) fn usual_so_far(&self, kind: &RequestClass) -> Option<Usual> {
        self.usuals.try_lock().ok()?.so_far(kind)
    }

    /// Judges the latency of a served request, and learns from it.
    pub(crate) fn judge(
        &self,
        kind: &RequestClass,
        took: Duration,
        at: Timestamp,
    ) -> Option<Judged> {
        let (_, factor) = self.shared.slow_calls();
        let mut usuals = self.usuals.try_lock().ok()?;
        Some(usuals.answered(kind, took, at, factor))
    }

    /// Frees the learned latencies.
    pub(crate) fn forget_usuals(&self) {
        *self.usuals.lock().unwrap_or_else(PoisonError::into_inner) = Usuals::default();
    }

    /// Records an outcome with its URL and caller while some requests fail. A slow call alone
    /// does not start this, as some are slow by chance.
    pub(crate) fn note(&self, permit: &Permit, seen: Seen) {
        if seen.overdue == 0 {
            self.lately.add(&permit.info);
        }
        let bad = seen.counts.failures + seen.counts.overloads > 0;
        let failing = self.shared.failing.load(Relaxed);
        if !failing && !bad {
            return;
        }
        if !failing {
            self.shared.failing.store(true, Relaxed);
        }
        if !bad && seen.overdue == 0 {
            let url = permit.info.kind.url;
            self.shared.moved.served(url, permit.admitted);
        }
        self.notes.add(&permit.info, seen);
    }

    /// Takes a slot if one is free. Requests that have waited go before new ones.
    pub(crate) fn enter(&self, waited: bool) -> bool {
        if !waited && self.shared.queue.len() > 0 {
            return false;
        }
        let before = self.shared.in_flight.0.fetch_add(1, SeqCst);
        let room = before < self.shared.limit();
        if !room {
            self.shared.slots.note_short();
            self.shared.in_flight.0.fetch_sub(1, SeqCst);
            // Another core may have seen the count one too high.
            self.shared.offer_room();
            self.shared.queue.note_wanted();
        }
        room
    }

    pub(crate) fn leave(&self) {
        self.shared.in_flight.0.fetch_sub(1, SeqCst);
        self.shared.offer_room();
    }
}
