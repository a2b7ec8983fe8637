//! The queue of requests waiting for one backend, shared by all cores. The code that frees a
//! concurrency slot wakes the next request. While the queue is empty, freeing a slot takes no lock.

use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{
            AtomicBool, AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use fleet_config::{Limits, model::Service};
use fleet_rules::{
    Priority, Timestamp,
    backpressure::Grant,
    traffic::{Attempt, End},
};
use parking_lot::{Mutex, MutexGuard};

use super::sub_queues::SubQueues;
use crate::admit::backend::{Backend, SharedState};

/// The maximum time that a request may wait in the queue during a burst or a backend stall. Each
/// request may wait for the backend's normal latency on top of this time, and longer if clients
/// have been seen to wait longer.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(10);

/// The wait after which a request may pass lighter requests of its priority. The value leaves time
/// to serve all such requests, with every other slot, within [`LONGEST_WAIT`].
const STARVING_AFTER: Duration = Duration::from_secs(3);

/// How long the queue stays in last-in, first-out order after a client has given up waiting for its
/// queued request.
const NEWEST_FIRST_FOR: Duration = Duration::from_secs(10);

/// The queue of requests that are waiting for a free concurrency slot at one backend.
#[derive(Debug, Default)]
pub struct Queue {
    pub(super) settings: ArcSwap<Settings>,
    /// The queued requests. Allocated when the first request has to wait.
    sub_queues: OnceLock<Box<Mutex<SubQueues>>>,
    /// The total number of queued requests. `for_slots` counts those that wait because of a
    /// configured concurrency limit.
    pub(super) waiting: AtomicU32,
    pub(super) for_slots: AtomicU32,
    /// All backends of the same service, including this one, so that requests queued for another
    /// region can be woken when this backend has room.
    regions: ArcSwap<Vec<Weak<SharedState>>>,
    /// Whether a request has found this backend at its concurrency limit. That request may now wait
    /// in another region's queue, so the other regions' queues must be checked when this backend
    /// has room again.
    is_wanted: AtomicBool,
    /// The number of queued requests that were rejected, or whose client gave up waiting. The
    /// background task resets this counter.
    pub(crate) unserved: AtomicU32,
    /// When a client last gave up waiting in this queue, in milliseconds on the agent's clock.
    left_ms: AtomicU64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Settings {
    pub(super) total: Duration,
    pub(super) limits: Limits,
    /// The maximum number of queued requests, if the fleet file sets it explicitly. An explicit
    /// value also applies to requests that wait because of the learned concurrency limit.
    pub(super) max_queue: Option<u32>,
    pub(super) timeout: Option<Duration>,
    pub(super) latency_target: Option<Duration>,
}

impl Queue {
    pub(crate) fn configure(&self, service: &Service) {
        let limits = service.limits;
        self.settings.store(Arc::new(Settings {
            limits,
            total: service.timeouts.total,
            max_queue: Some(limits.max_queue)
                .filter(|most| service.limits.fixed_max_queue && *most > 0),
            timeout: service
                .limits
                .fixed_queue_timeout
                .then_some(limits.queue_timeout),
            latency_target: service.breaker.latency_target,
        }));
    }

    pub(crate) fn set_regions(&self, regions: &[Arc<Backend>]) {
        self.regions.store(Arc::new(
            regions
                .iter()
                .map(|region| Arc::downgrade(&region.shared))
                .collect(),
        ));
    }

    /// Returns whether requests may queue when a configured concurrency limit is reached.
    pub(crate) fn is_on(&self) -> bool {
        self.settings.load().limits.max_queue > 0
    }

    /// Returns the number of requests that are queued because of a configured concurrency limit.
    pub fn len(&self) -> u32 {
        self.for_slots.load(SeqCst)
    }

    /// Returns whether no request is queued, under either a configured or a learned limit.
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.load(SeqCst) == 0
    }

    pub(crate) fn by_priority(&self) -> [u32; Priority::ALL.len()] {
        if self.is_idle() {
            Default::default()
        } else {
            self.lock().counts
        }
    }

    /// Records how long the backend took for `attempts`, if requests are queued.
    pub(crate) fn spent<'a>(&self, attempts: impl Iterator<Item = &'a Attempt>) {
        if self.is_idle() {
            return;
        }
        let weights = &mut self.lock().weights;
        // An attempt without a latency, such as a long poll, did not keep the backend busy.
        for attempt in attempts.filter(|one| one.end != End::Overdue && one.latency.is_some()) {
            let seconds = attempt.at.since(attempt.began).as_secs_f32();
            weights.spent(attempt.client, attempt.url, seconds);
        }
    }

    /// Returns the URL whose requests take more than half of the backend's time, with its group and
    /// its share of the time. Returns `None` if there is no such URL or the queue is empty.
    pub(crate) fn heavy_url(&self) -> Option<(u64, u32, f32)> {
        (!self.is_idle()).then(|| self.lock().weights.heavy_url())?
    }

    pub(crate) fn note_wanted(&self) {
        // Check before storing, because an unnecessary write would slow down other cores.
        if !self.is_wanted.load(Relaxed) {
            self.is_wanted.store(true, Relaxed);
        }
    }

    /// Records that a client gave up while its request was waiting in this queue.
    pub(crate) fn client_left(&self, now: Timestamp) {
        self.unserved.fetch_add(1, Relaxed);
        self.left_ms.store(now.as_millis(), Relaxed);
    }

    /// Applies `grant`, this agent's share of the learned concurrency limit, to the queue. Then
    /// rejects the requests that have waited too long and that the backend has no capacity for.
    pub(crate) fn follow(&self, grant: Option<Grant>, now: Timestamp) {
        let mut sub_queues = self.lock();
        let is_patient = self.settings.load().timeout.is_some();
        sub_queues.grant = grant;
        if let Some(grant) = sub_queues.grant.as_mut().filter(|_| is_patient) {
            (grant.served, grant.rejected) = ([1.0; 4], [0.0; 4]);
        }
        sub_queues.clients_leave = grant.is_some()
            && now.since(Timestamp::from_millis(self.left_ms.load(Relaxed))) < NEWEST_FIRST_FOR;
        sub_queues.starving_before = now - STARVING_AFTER;
        sub_queues.refuse_excess(now);
    }

    /// Wakes all requests queued for any region of the service, so that they try again to be
    /// admitted after an admission rule has changed.
    pub(crate) fn wake_all(&self) {
        self.for_busy_regions(|sub_queues| while sub_queues.wake_next(false) {});
    }

    fn for_busy_regions(&self, mut visit: impl FnMut(&mut SubQueues)) {
        for region in self
            .regions
            .load()
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|region| !region.queue.is_idle())
        {
            visit(&mut region.queue.lock());
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, SubQueues> {
        self.sub_queues.get_or_init(Box::default).lock()
    }
}

impl SharedState {
    /// Returns whether a learned concurrency limit is active.
    pub fn has_learned_limit(&self) -> bool {
        self.learned_slots.limit().is_some()
    }

    /// Returns whether a new request must queue because of the learned concurrency limit.
    pub(crate) fn is_at_limit(&self) -> bool {
        self.learned_slots
            .limit()
            .is_some_and(|limit| self.stall.held() > 0 || self.learned_slots.in_flight() >= limit)
    }

    /// Wakes as many queued requests as this backend has free concurrency slots for. If this
    /// backend's queue is empty, wakes one request from another region's queue, so that the request
    /// can use this backend instead.
    #[inline]
    pub(crate) fn offer_room(&self) {
        if !self.queue.is_idle() || self.queue.is_wanted.load(Relaxed) {
            self.wake_for_room();
        }
    }

    fn wake_for_room(&self) {
        if self.addresses.is_empty() || self.stance.load().is_shut() {
            return;
        }
        let room = || self.free_slots().min(self.learned_slots.free());
        if !self.queue.is_idle() {
            let mut sub_queues = self.queue.lock();
            let room = room();
            let limit = self.learned_slots.limit();
            while sub_queues.woken() < room && sub_queues.wake_next(limit == Some(0)) {}
        } else if room() > 0 {
            let mut is_taken = false;
            self.queue
                .for_busy_regions(|sub_queues| is_taken = is_taken || sub_queues.wake_next(false));
            self.queue.is_wanted.store(is_taken, Relaxed);
        }
    }
}
