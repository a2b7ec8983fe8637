//! The requests that wait for one backend, on all cores. Whoever frees room wakes the next; while nobody waits, that
//! takes no lock.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak,
        atomic::{
            AtomicBool, AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use breaker_core::{Priority, Timestamp, backpressure::Grant};
use fleet_config::{Limits, Service, model};

use super::lines::Lines;
use crate::admit::backend::{Backend, SharedState};

/// A burst or a stall is waited out for this long, beyond the backend's usual latency.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(10);

/// The wait in a lasting overload. With the time until the control side looks, it is less than a second.
const SHORT_WAIT: Duration = Duration::from_millis(850);

/// The newest request goes first for this long after a caller has given up.
const NEWEST_FIRST_FOR: Duration = Duration::from_secs(10);

/// The requests that wait for one backend.
#[derive(Debug, Default)]
pub struct Queue {
    pub(super) settings: ArcSwap<Settings>,
    /// Made with the first that waits.
    lines: OnceLock<Box<Mutex<Lines>>>,
    /// All of them, and those that came for want of a configured slot.
    pub(super) waiting: AtomicU32,
    pub(super) for_slots: AtomicU32,
    /// All backends of its service.
    regions: ArcSwap<Vec<Weak<SharedState>>>,
    /// A request has found it full, and may be waiting for another region.
    is_wanted: AtomicBool,
    /// Requests that were refused or given up after a wait, since the control side last took them.
    pub(crate) unserved: AtomicU32,
    /// When a caller last gave up, in milliseconds of the agent's clock.
    left_ms: AtomicU64,
    /// When its backend's breaker last opened, likewise.
    opened_ms: AtomicU64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Settings {
    pub(super) total: Duration,
    pub(super) limits: Limits,
    /// What the file sets of them holds at the learned limit, too.
    pub(super) max_queue: Option<u32>,
    pub(super) timeout: Option<Duration>,
    pub(super) latency_target: Option<Duration>,
}

impl Queue {
    pub(crate) fn configure(&self, service: &Service) {
        self.settings.store(Arc::new(Settings {
            limits: service.limits,
            total: service.timeouts.total,
            ..**self.settings.load()
        }));
    }

    /// Call it after [`configure`](Self::configure).
    pub(crate) fn set_options(&self, options: &model::Service) {
        let Settings { limits, total, .. } = **self.settings.load();
        self.settings.store(Arc::new(Settings {
            limits,
            total,
            max_queue: Some(limits.max_queue).filter(|most| options.fixed_max_queue && *most > 0),
            timeout: options.fixed_queue_timeout.then_some(limits.queue_timeout),
            latency_target: options.tuning.latency_target,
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

    /// Whether requests may wait for a configured slot.
    pub(crate) fn is_on(&self) -> bool {
        self.settings.load().limits.max_queue > 0
    }

    /// How many wait for a configured slot.
    pub fn len(&self) -> u32 {
        self.for_slots.load(SeqCst)
    }

    /// Whether no request waits, for a slot or a place.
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

    /// The path that asks for most of the backend's time, and its share.
    pub(crate) fn heavy_path(&self) -> Option<(String, f32)> {
        (!self.is_idle()).then(|| self.lock().weights.heavy_path())?
    }

    pub(crate) fn note_wanted(&self) {
        // Read first: a write would slow down other cores.
        if !self.is_wanted.load(Relaxed) {
            self.is_wanted.store(true, Relaxed);
        }
    }

    /// A caller has given up after a wait.
    pub(crate) fn caller_left(&self, now: Timestamp) {
        self.unserved.fetch_add(1, Relaxed);
        self.left_ms.store(now.as_millis(), Relaxed);
    }

    pub(crate) fn breaker_opened(&self, now: Timestamp) {
        self.opened_ms.store(now.as_millis(), Relaxed);
    }

    /// Whether requests go on waiting although the breaker is open: a stall's time-outs may have opened it.
    pub(super) fn outlasts_opening(&self, now: Timestamp) -> bool {
        now.since(Timestamp::from_millis(self.opened_ms.load(Relaxed))) < LONGEST_WAIT / 2
    }

    /// Applies the agent's part of the limit.
    pub(crate) fn follow(&self, grant: Option<Grant>, now: Timestamp) {
        let mut lines = self.lock();
        let is_patient = self.settings.load().timeout.is_some();
        lines.grant = grant;
        if let Some(grant) = lines.grant.as_mut().filter(|_| is_patient) {
            grant.served = [1.0; 4];
        }
        lines.callers_leave = grant.is_some()
            && now.since(Timestamp::from_millis(self.left_ms.load(Relaxed))) < NEWEST_FIRST_FOR;
        lines.refuse_excess(SHORT_WAIT, now);
    }

    /// Has all that wait for any region of the service ask again, as a rule has changed.
    pub(crate) fn wake_all(&self) {
        self.for_busy_regions(|lines| while lines.wake_next(false) {});
    }

    fn for_busy_regions(&self, mut visit: impl FnMut(&mut Lines)) {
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

    pub(super) fn lock(&self) -> MutexGuard<'_, Lines> {
        self.lines
            .get_or_init(Box::default)
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl SharedState {
    /// Whether a new request must wait at the learned limit.
    pub(crate) fn is_at_limit(&self) -> bool {
        self.places
            .limit()
            .is_some_and(|limit| self.stall.held() > 0 || self.places.in_flight() >= limit)
    }

    /// Wakes as many requests as it has room for. Without any of its own, it wakes one that waits for another region.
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
        let room = || self.free_slots().min(self.places.free());
        if !self.queue.is_idle() {
            let mut lines = self.queue.lock();
            let (room, limit) = (room(), self.places.limit());
            let reserved = |lines: &Lines| (lines.reserve() * f64::from(limit.unwrap_or(0))) as u32;
            while lines.woken() + reserved(&lines) < room && lines.wake_next(limit == Some(0)) {}
        } else if room() > 0 {
            let mut is_taken = false;
            self.queue
                .for_busy_regions(|lines| is_taken = is_taken || lines.wake_next(false));
            self.queue.is_wanted.store(is_taken, Relaxed);
        }
    }
}
