//! Holds the agent's state for one backend. State that all cores need is shared, and counters are
//! kept per core (in shards) so that cores do not contend for them.
//!
//! Long-lived connections are closed when their backend's region is drained or has
//! lost the writes. Each connection gets a random deadline, so that clients do not all reconnect at
//! once.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use fleet_config::model::Service;
use fleet_rules::{
    FailureKind, Seen, Timestamp, health::Availability, ids::BackendName, rules::Mechanism,
    shed::ShedKey,
};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    addresses::Addresses,
    admit::{
        avoid::Avoid,
        backpressure::{
            bulkhead::{CurrentCap, TrackedRequests},
            endpoint_slots::EndpointSlots,
            fleet_slots::FleetSlots,
            learned_slots::LearnedSlots,
            queue::Queue,
        },
        counts::{
            dirty_set::Mark,
            diversion::{DiversionCounters, DiversionReason},
            recorder::{Recorder, Tally},
            waits::WaitCounts,
        },
        latency::{
            baseline::Baselines, long_polls::LongPolls, round_trip::RoundTrip, stall::Stall,
            streams::Streams,
        },
        outliers::{samples::Moved, suspects::Suspects},
        permit::Permit,
        rule::AdmissionRule,
        samples::Samples,
        service::RequestInfo,
        shed_order::ByPriority,
    },
    classify::{self, Verdict},
    dice::uniform,
    extension::{Attachment, Extension},
    load_report::ReportedLoad,
};

/// A backend's numeric identifier. Each backend name gets one index, which is never reused during
/// the life of the process, so it stays valid across configuration changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendIndex(pub u32);

/// One backend, shared by the cores that serve requests and the background task that talks to the
/// control plane.
#[derive(Debug)]
pub struct Backend {
    /// The backend's name, in the form `service/region`.
    pub name: BackendName,
    /// The backend's numeric identifier.
    pub index: BackendIndex,
    pub shared: Arc<SharedState>,
    /// The per-core state, indexed by core.
    pub shards: Box<[Arc<Shard>]>,
    /// A flag that every request to this backend sets, so that the task that reports to the control
    /// plane can skip idle backends.
    pub(crate) mark: Mark,
}

impl Backend {
    /// Creates a backend that admits all requests until the control plane's first decision about it
    /// arrives.
    pub fn new(
        name: BackendName,
        index: BackendIndex,
        cores: usize,
        wake: Arc<Notify>,
        mark: Mark,
    ) -> Self {
        let learned_slots = Arc::new(LearnedSlots::new(cores));
        let shared = Arc::new(SharedState {
            name: name.clone(),
            index,
            salt: ShedKey::of(name.as_str().as_bytes()),
            stance: ArcSwap::from_pointee(AdmissionRule::pass()),
            avoid: Avoid::default(),
            read_share: AtomicU32::new(0),
            served: ArcSwap::default(),
            needs_approval: AtomicBool::new(false),
            addresses: Addresses::default(),
            attachment: Attachment::default(),
            in_flight: CachePadded(AtomicU32::new(0)),
            max_concurrency: AtomicU32::new(u32::MAX),
            slots: FleetSlots::default(),
            endpoint_slots: EndpointSlots::default(),
            load: ReportedLoad::default(),
            departure: Departure::default(),
            tunnels: AtomicU32::new(0),
            missed: AtomicU32::new(0),
            queue: Queue::default(),
            stall: Stall::default(),
            streams: Streams::default(),
            baselines: Baselines::default(),
            long_polls: LongPolls::default(),
            cap: CurrentCap::default(),
            round_trip: RoundTrip::default(),
            learned_slots,
            slow_us: AtomicU64::new(u64::MAX),
            slow_factor: AtomicU32::new(0),
            failure_statuses: ArcSwap::default(),
            answered_ms: AtomicU64::new(0),
            failing: AtomicBool::new(false),
            moved: Moved::default(),
            suspects: Suspects::default(),

            shuts: AtomicU32::new(0),
            wake,
        });
        let shard = |core| {
            Arc::new(Shard {
                core,
                recorder: Recorder::marking(mark.clone()),
                diversions: DiversionCounters::default(),
                waits: WaitCounts::default(),
                tracked: TrackedRequests::default(),
                shed_positions: ByPriority::default(),
                samples: Samples::marking(mark.clone()),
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

    /// Returns whether the backend admits requests, and this agent has no reason to try other
    /// regions first.
    pub fn serves(&self, now: Timestamp) -> bool {
        let admission = self.shared.stance.load().admission(now);
        Availability::admitting(admission)
            .unhealthy(self.shared.avoid.is_on(now))
            .can_serve()
    }

    /// Returns whether the backend's breaker is open or half-open, so that only trial requests,
    /// which test for recovery, are admitted.
    pub(crate) fn is_shut(&self) -> bool {
        self.shared.stance.load().is_shut()
    }

    /// Records whether the backend served a request or rejected it because of overload, judging by
    /// the response. While the backend keeps rejecting requests with a Retry-After header, requests
    /// try other regions first.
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
            Some(classify::OverloadResponse { wait }) => {
                if avoid.refused(now(), wait) {
                    tracing::info!(backend = %self.name, ?wait, "backend is rejecting requests with Retry-After; trying other regions \
                         first");
                }
            }
            None if status.is_server_error() => {}
            None => avoid.served(),
        }
    }

    /// Returns this agent's share of the backend's learned concurrency limit, or `None` if no limit
    /// is active.
    pub fn learned_limit(&self) -> Option<u32> {
        self.shared.learned_slots.limit()
    }

    /// Returns the current number of requests in flight.
    pub fn in_flight(&self) -> u32 {
        self.shared.in_flight.0.load(Relaxed)
    }
}

/// Gives a value its own cache lines, so that writes by one core do not slow down other cores'
/// reads of nearby data. The alignment spans two cache lines, because CPUs fetch them in pairs.
#[derive(Debug)]
#[repr(align(128))]
struct CachePadded<T>(T);

/// The part of a backend's state that requests on all cores read.
#[derive(Debug)]
pub struct SharedState {
    pub name: BackendName,
    pub(crate) index: BackendIndex,
    /// A salt for the hash that selects the users to reject when this backend admits only part of
    /// its traffic. The failover plan also rejects users by hash, and the salt keeps the two
    /// selections independent.
    pub(crate) salt: ShedKey,
    pub stance: ArcSwap<AdmissionRule>,
    /// The current reasons, such as slowness, why requests should try other regions before this
    /// backend.
    pub avoid: Avoid,
    /// The share of the demand that is reads, as the bits of an `f32`. It is kept up to date only
    /// while the backend is throttled.
    pub(crate) read_share: AtomicU32,
    /// The latest requests that the service has served, in any region.
    pub(crate) served: ArcSwap<parking_lot::Mutex<super::outliers::served::Served>>,
    /// Whether a failover needs an operator's approval.
    pub(crate) needs_approval: AtomicBool,
    /// The backend's endpoints and their addresses.
    pub addresses: Addresses,
    /// Extra state for the backend that belongs to the proxy which uses this library.
    pub attachment: Attachment,
    /// The number of requests in flight. All cores share this counter, because the limit applies to
    /// the whole agent.
    in_flight: CachePadded<AtomicU32>,
    pub max_concurrency: AtomicU32,
    pub(crate) slots: FleetSlots,
    pub(crate) endpoint_slots: EndpointSlots,
    pub load: ReportedLoad,
    pub departure: Departure,
    /// The number of requests in flight that have switched protocols, such as WebSockets.
    pub tunnels: AtomicU32,
    /// The number of requests that found no free concurrency slot, and could not free one by
    /// disconnecting a stalled client on the same core.
    pub missed: AtomicU32,
    /// Counts the requests that are awaiting response headers, and holds the learned (adaptive)
    /// concurrency limit on that count.
    pub(crate) learned_slots: Arc<LearnedSlots>,
    /// The requests waiting for a concurrency slot, under either a configured or a learned limit.
    pub queue: Queue,
    pub stall: Stall,
    streams: Streams,
    pub(crate) baselines: Baselines,
    pub(crate) long_polls: LongPolls,
    pub(crate) cap: CurrentCap,
    pub round_trip: RoundTrip,
    /// The configured latency above which a call counts as slow, in microseconds. `u64::MAX` means
    /// that none is configured, and `slow_factor` applies instead.
    slow_us: AtomicU64,
    /// A call counts as slow if its latency exceeds the baseline latency times this factor. The
    /// factor is stored as the bits of an `f32`, and zero disables the check.
    slow_factor: AtomicU32,
    /// The statuses that the service lists in `breaker.failure_statuses`.
    pub(crate) failure_statuses: ArcSwap<Vec<u16>>,
    /// The approximate time of the backend's last response, in milliseconds on the agent's clock.
    pub(crate) answered_ms: AtomicU64,
    /// Whether some requests are failing or many are slow. While this is set, each outcome is
    /// recorded with its URL and client, to find out whether a single URL or client is the cause.
    /// The background task resets the flag.
    pub(crate) failing: AtomicBool,
    /// The URLs whose requests try other regions first, because those URLs fail only at this
    /// backend.
    pub moved: Moved,
    /// The requests that may crash endpoints.
    pub suspects: Suspects,
    /// The number of times that the backend's breaker has opened at this agent.
    pub(crate) shuts: AtomicU32,
    /// Wakes the task that sends reports to the control plane.
    pub(crate) wake: Arc<Notify>,
}

impl SharedState {
    /// Returns what the agent has learned about the backend's streamed responses.
    pub fn streams(&self) -> &Streams {
        &self.streams
    }

    /// Classifies a response like [`classify::at_header`], but also treats the statuses in
    /// `breaker.failure_statuses` as failures.
    #[inline]
    pub fn classify(&self, grpc: bool, status: StatusCode, headers: &HeaderMap) -> Option<Verdict> {
        let code = status.as_u16();
        if code >= 400 && self.failure_statuses.load().contains(&code) {
            return Some(Verdict::failure(FailureKind::Http5xx));
        }
        classify::at_header(grpc, status, headers)
    }

    /// Returns whether the configured concurrency limits allow another request.
    pub fn has_room(&self) -> bool {
        self.free_slots() > 0
    }

    pub(crate) fn free_slots(&self) -> u32 {
        self.limit().saturating_sub(self.in_flight.0.load(SeqCst))
    }

    /// Returns the configured limit on requests in flight: the lowest of `max_concurrency`, this
    /// agent's share of `fleet_concurrency`, and what `endpoint_concurrency` allows.
    fn limit(&self) -> u32 {
        self.max_concurrency
            .load(Relaxed)
            .min(self.slots.get())
            .min(self.endpoint_slots.backend_limit(&self.addresses))
    }

    /// Sets this agent's share of the fleet-wide limit on requests in flight.
    pub(crate) fn set_slots(&self, slots: u32) {
        if self.slots.set(slots) {
            self.offer_room();
        }
    }

    /// Returns the two latency thresholds above which a call counts as slow. The first is a fixed
    /// latency, if one is configured. The second applies if there is no fixed latency, and is a
    /// multiple of the baseline latency, where 0 disables the check.
    pub(crate) fn slow_calls(&self) -> (Option<Duration>, f32) {
        let typed = self.slow_us.load(Relaxed);
        let typed = (typed != u64::MAX).then(|| Duration::from_micros(typed));
        (typed, f32::from_bits(self.slow_factor.load(Relaxed)))
    }

    /// Sets the learned concurrency limit, which applies until a new one is learned.
    pub fn set_learned_limit(&self, limit: Option<u32>) {
        self.learned_slots.set_limit(limit);
    }

    /// Applies the service's and the backend's settings from the fleet file.
    pub(crate) fn configure(
        &self,
        service: &Service,
        backend: &fleet_config::model::Backend,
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
        let load_report = service.load_report.as_ref();
        self.load
            .configure(load_report.map(|report| report.metric.as_str()));
        self.departure.configure(service.drain_time());
        self.needs_approval
            .store(service.moves_only_by_approval(), Relaxed);
        self.endpoint_slots
            .configure(service.limits.endpoint_concurrency);
        self.failure_statuses
            .store(Arc::new(service.failure_statuses.clone()));
        // Requests normally wait for a stalled backend to recover. With a latency target, a quick
        // rejection is better than a late response.
        self.stall.configure(match service.breaker.latency_target {
            Some(_) => Duration::ZERO,
            None => service.timeouts.total,
        });
    }
}

/// One core's state and counters for a backend. The alignment keeps them, and the reference count
/// that each request changes, out of the cache lines of the next core's shard.
#[derive(Debug)]
#[repr(align(128))]
pub struct Shard {
    pub(crate) core: usize,
    pub recorder: Recorder,
    /// Counts the requests that were meant for this backend but were diverted or rejected.
    pub(crate) diversions: DiversionCounters,
    pub waits: WaitCounts,
    pub(crate) tracked: TrackedRequests,
    /// Generates a number in `[0, 1)` that decides whether an anonymous request is rejected when
    /// load is shed. Other requests use the hash of their shed key (a value that identifies the
    /// user) instead.
    pub(crate) shed_positions: ByPriority,
    /// The outcomes that the background task has not collected yet.
    pub(crate) samples: Samples,
    pub shared: Arc<SharedState>,
}

impl Shard {
    /// Records that a request, admitted at the given time, has started waiting for response
    /// headers.
    pub(crate) fn start_wait(&self, admitted: Timestamp) {
        self.recorder.count(Tally::Waits);
        self.waits.start(admitted);
    }

    /// Returns whether this request should try other regions before this backend. That is never the
    /// case in SHADOW mode.
    pub(crate) fn is_avoided(&self, info: &RequestInfo, now: Timestamp) -> bool {
        let has_reason = self.shared.avoid.is_on(now) || self.shared.moved.has(&info.kind, now);
        has_reason && !self.shared.stance.load().shadow
    }

    /// Returns the reasons why this request should try other regions before this backend.
    pub(crate) fn avoided_for(
        &self,
        info: &RequestInfo,
        now: Timestamp,
    ) -> impl Iterator<Item = DiversionReason> {
        let is_moved = self.shared.moved.has(&info.kind, now);
        self.shared
            .avoid
            .reasons(now)
            .chain(is_moved.then_some(DiversionReason::FailingUrl))
    }

    /// Records a request's outcome with its URL and client, so that failures can be traced to a
    /// single URL or client. Recording is off while the backend is healthy, and starts when a
    /// request fails. A slow call does not start the recording, because some calls are slow by
    /// chance.
    pub(crate) fn note(&self, permit: &Permit, seen: Seen) {
        let bad = seen.counts.failures + seen.counts.overloads > 0;
        let failing = self.shared.failing.load(Relaxed);
        if !failing && !bad {
            return;
        }
        if !failing {
            self.shared.failing.store(true, Relaxed);
        }
        if !bad && seen.overdue == 0 {
            for kind in permit.info.kind.kinds() {
                self.shared.moved.served(kind, permit.admitted);
            }
        }
    }

    /// Counts a request against the backend's configured concurrency limit, or returns `false` if
    /// there is no room. A request that has not `waited` in the queue also gets `false` while
    /// others are queued, so that it cannot overtake them.
    pub(crate) fn enter(&self, waited: bool) -> bool {
        if !waited && self.shared.queue.len() > 0 {
            return false;
        }
        let before = self.shared.in_flight.0.fetch_add(1, SeqCst);
        let room = before < self.shared.limit() || !Mechanism::MaxConcurrency.decides();
        if !room {
            self.shared.slots.note_short();
            self.shared.in_flight.0.fetch_sub(1, SeqCst);
            // The count of requests in flight was briefly one too high, so another core may have
            // overlooked a free concurrency slot. Wake a queued request in case that happened.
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

/// The grace period after a region is drained, as a fraction of `timeouts.drain`. No connection is
/// closed during this period, so that short streams can finish normally.
const GRACE: f64 = 1.0 / 3.0;

/// How long a connection must be open before it starts watching for a drain of its region. Watching
/// takes a lock that all cores share, so the delay lets short calls avoid that lock.
const LONG: Duration = Duration::from_secs(1);

/// The time within which connections that may carry writes are closed. A switch of the write region
/// waits for them, and holds new writes meanwhile.
pub(crate) const WRITES_END_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub struct Departure {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct State {
    drained_since: Option<Instant>,
    without_writes_since: Option<Instant>,
    /// The time allowed for closing all connections after their region is drained (taken out of
    /// service). Zero means that the connections stay open.
    within: Duration,
}

impl Departure {
    pub fn configure(&self, within: Duration) {
        self.change(|state| state.within = within);
    }

    pub fn set_drained(&self, is_drained: bool) {
        self.change(|state| {
            let since = state.drained_since;
            state.drained_since = is_drained.then(|| since.unwrap_or_else(Instant::now));
        });
    }

    pub(crate) fn set_takes_writes(&self, takes_writes: bool) {
        self.change(|state| {
            let since = state.without_writes_since;
            state.without_writes_since =
                (!takes_writes).then(|| since.unwrap_or_else(Instant::now));
        });
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.state.lock().drained_since.is_some()
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        let before = *state;
        change(&mut state);
        if *state != before {
            self.changed.notify_waiters();
        }
    }
}

/// Waits until a long-lived connection must be closed. The connection is assumed to have opened at the time of this call.
pub async fn due(shared: Arc<SharedState>, is_write: bool) {
    sleep(LONG).await;
    let part = GRACE + (1.0 - GRACE) * uniform();
    loop {
        let mut changed = pin!(shared.departure.changed.notified());
        changed.as_mut().enable();
        let state = *shared.departure.state.lock();
        let drained = state.drained_since.filter(|_| !state.within.is_zero());
        let drained = drained.map(|since| since + state.within.mul_f64(part));
        let moved = state.without_writes_since.filter(|_| is_write);
        let moved = moved.map(|since| since + WRITES_END_WITHIN.mul_f64(part));
        let Some(at) = drained.into_iter().chain(moved).min() else {
            changed.await;
            continue;
        };
        tokio::select! {
            biased;
            () = changed => {}
            () = sleep_until(at) => return,
        }
    }
}
