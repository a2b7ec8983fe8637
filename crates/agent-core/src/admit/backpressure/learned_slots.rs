//! Counts and times the requests in flight under a backend's learned concurrency limit.
//!
//! A request occupies a concurrency slot (a "place") until its response begins, and a stream that
//! keeps the backend working occupies one after that too ([`StreamSlot`]). Each core
//! counts its own requests without a lock, and the counts are summed only while a limit is active.
//! The limit is soft: cores that race for the last slot may all get it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicBool, AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
        mpsc,
    },
    time::{Duration, Instant},
};

use fleet_rules::{
    Priority, Timestamp,
    backpressure::{STEP_MS, Step, speed},
    rules::Mechanism,
};
use parking_lot::Mutex;

use crate::{
    admit::{
        backend::Shard,
        backpressure::bulkhead::Tracked,
        latency::{long_polls::Handling, overdue::NOTICED},
        permit::Permit,
        service::RequestInfo,
    },
    clock,
};

/// The number of entries in each core's ring buffer of request counters. Each entry counts the
/// requests sent in one short interval (time step). A response is counted in the ring only if it
/// arrives within `RING / 2` steps, which leaves the background task time to read an entry before
/// the entry is reused.
const RING: u64 = 32;

/// The amount that is added to a packed `u64` counter to count one sent request. The counter holds
/// three numbers: requests sent (top 16 bits), responses received (next 16 bits), and the sum of
/// those responses' speeds in thousandths (low 32 bits).
const SENT: u64 = 1 << 48;
const ANSWERED: u64 = 1 << 32;

/// The maximum number of finished requests whose outcomes a core buffers until the background task
/// reads them. Further outcomes are dropped.
const MOST_ENDINGS: u32 = 1 << 16;

/// How slowly a backend's past rejections are forgotten, as the time constant of an exponential
/// decay in milliseconds. When standby regions are compared by load, recent rejections count as
/// requests in flight, so that a region that rejects requests looks busy.
const REJECTION_FADES: f64 = 30_000.0;

/// The cutoff for a backend's count of recent rejections, which decays over time. A count below
/// this value is treated as zero.
const LEAST_REJECTIONS: f64 = 0.1;

/// Counts this agent's requests in flight to one backend, and holds the agent's share of the
/// learned concurrency limit on them.
#[derive(Debug)]
pub(crate) struct LearnedSlots {
    /// The agent's share of the learned concurrency limit, or `u32::MAX` if there is no limit.
    limit: AtomicU32,
    /// Whether to ignore the throttle (the share of requests to admit) that the control plane has
    /// set. The throttle is ignored when it only restates this concurrency limit, because applying
    /// both would limit traffic twice.
    pub(crate) replaces_throttle: AtomicBool,
    /// Stores the count of the backend's recent 503 and 429 responses, which decays over time. The
    /// stored value is the time at which the count will reach zero, in milliseconds on the agent's
    /// clock. The current count is computed from that time.
    rejections_end: AtomicU64,
    /// The requests in flight that have a cap of their own, by priority.
    exempt: [AtomicU32; Priority::ALL.len()],
    /// The counters of requests in flight, one set per CPU core. Each set is allocated on its
    /// core's first request.
    cores: Box<[OnceLock<Box<Counts>>]>,
}

#[derive(Debug)]
pub(crate) struct Counts {
    in_flight: [AtomicU32; Priority::ALL.len()],
    ring: [AtomicU64; RING as usize],
    /// A channel that passes the outcomes of slow or unserved requests to the background task. Only
    /// that task locks the receiver, `received`.
    endings: mpsc::Sender<(Timestamp, Duration, Ending)>,
    received: Mutex<mpsc::Receiver<(Timestamp, Duration, Ending)>>,
    unread: AtomicU32,
}

/// The outcome of a request at the time it released its concurrency slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Served,
    /// The backend served the request after the client had given up.
    Wasted,
    Unserved,
}

impl LearnedSlots {
    pub(crate) fn new(cores: usize) -> Self {
        Self {
            limit: AtomicU32::new(u32::MAX),
            replaces_throttle: AtomicBool::new(false),
            rejections_end: AtomicU64::new(0),
            exempt: Default::default(),
            cores: (0..cores).map(|_| OnceLock::new()).collect(),
        }
    }

    pub(crate) fn limit(&self) -> Option<u32> {
        Some(self.limit.load(SeqCst)).filter(|limit| *limit < u32::MAX)
    }

    pub(crate) fn set_limit(&self, limit: Option<u32>) {
        self.limit.store(limit.unwrap_or(u32::MAX), SeqCst);
    }

    /// Returns the number of requests in flight for each priority.
    pub(crate) fn by_priority(&self) -> [u32; Priority::ALL.len()] {
        let cores = || self.cores.iter().filter_map(OnceLock::get);
        std::array::from_fn(|at| {
            let all: u32 = cores().map(|core| core.in_flight[at].load(SeqCst)).sum();
            all.saturating_sub(self.exempt[at].load(Relaxed))
        })
    }

    pub(crate) fn set_exempt(&self, requests: [u32; Priority::ALL.len()]) {
        for (exempt, requests) in self.exempt.iter().zip(requests) {
            exempt.store(requests, Relaxed);
        }
    }

    pub(crate) fn in_flight(&self) -> u32 {
        self.by_priority().iter().sum()
    }

    /// Records that the backend responded with 503 or 429.
    pub(crate) fn count_refusal(&self, now: Timestamp) {
        let left = REJECTION_FADES * ((self.rejections(now) + 1.0) / LEAST_REJECTIONS).ln();
        self.rejections_end
            .store(now.as_millis() + left as u64, Relaxed);
    }

    /// Returns how many requests the backend has recently rejected, with older rejections counting
    /// exponentially less. Without this count, a backend that rejects requests immediately would
    /// look idle.
    pub(crate) fn rejections(&self, now: Timestamp) -> f64 {
        match self
            .rejections_end
            .load(Relaxed)
            .saturating_sub(now.as_millis())
        {
            0 => 0.0,
            left => LEAST_REJECTIONS * (left as f64 / REJECTION_FADES).exp(),
        }
    }

    /// Returns how many more requests fit under the backend's learned concurrency limit. A limit of
    /// 0 is treated as one slot, which only a random fraction of the queued requests may use.
    pub(crate) fn free(&self) -> u32 {
        self.limit().map_or(u32::MAX, |limit| {
            limit.max(1).saturating_sub(self.in_flight())
        })
    }

    fn of(&self, core: usize) -> &Counts {
        self.cores[core].get_or_init(|| {
            let (endings, received) = mpsc::channel();
            Box::new(Counts {
                in_flight: Default::default(),
                ring: Default::default(),
                endings,
                received: Mutex::new(received),
                unread: AtomicU32::new(0),
            })
        })
    }

    /// Takes the request statistics that all cores have collected after the previous call, grouped
    /// into short intervals (time steps) and keyed by the interval's number.
    pub(crate) fn take_steps(&self, now: Timestamp) -> BTreeMap<u64, Step> {
        let mut steps = BTreeMap::<u64, Step>::new();
        // A backend that needs a limit may fail or lose requests after a short wait in its queue.
        let lost_after = if self.limit().is_some() {
            crate::classify::QUICK_ERROR
        } else {
            NOTICED
        };
        for core in self.cores.iter().filter_map(OnceLock::get) {
            // Read the request counts from every entry of this core's ring buffer, newest first.
            // Start one interval (time step) after `now`, because the core's clock may be that far
            // ahead.
            for at in (0..RING).filter_map(|age| (step_of(now) + 1).checked_sub(age)) {
                // Read the counter before resetting it, because most counters are zero and a write
                // would slow down the core that owns them.
                if core.word(at).load(Relaxed) > 0 {
                    let word = core.word(at).swap(0, Relaxed);
                    let step = steps.entry(at).or_default();
                    step.sent += (word / SENT) as f64;
                    step.answered += (word % SENT / ANSWERED) as f64;
                    step.speed += (word % ANSWERED) as f64 / 1e3;
                }
            }
            core.unread.store(0, Relaxed);
            for (sent, took, ending) in core.received.lock().try_iter() {
                ending.add_to(steps.entry(step_of(sent)).or_default(), took, lost_after);
            }
        }
        let ended = steps
            .values()
            .map(|step| step.answered + step.lost + step.ignored)
            .sum();
        if ended > 0.0 {
            // Record how many requests have finished. Their exact finish times are unknown, but lie
            // within the last `STEP_MS` milliseconds, so date them to the middle of that interval.
            steps
                .entry(step_of(now - Duration::from_millis(STEP_MS / 2)))
                .or_default()
                .ended = ended;
        }
        steps
    }
}

pub(crate) const fn step_of(time: Timestamp) -> u64 {
    time.as_millis() / STEP_MS
}

impl Counts {
    fn word(&self, step: u64) -> &AtomicU64 {
        &self.ring[(step % RING) as usize]
    }
}

impl Ending {
    fn add_to(self, step: &mut Step, took: Duration, lost_after: Duration) {
        match self {
            Self::Served | Self::Wasted => {
                step.answered += 1.0;
                step.speed += speed(took.as_secs_f64());
                step.wasted += f64::from(self == Self::Wasted);
            }
            Self::Unserved if took >= lost_after => {
                step.lost += 1.0;
                step.lost_speed += speed(took.as_secs_f64());
            }
            Self::Unserved => step.ignored += 1.0,
        }
    }
}

impl Shard {
    pub(crate) fn take_learned_slot(&self, priority: Priority, now: Timestamp) {
        let counts = self.shared.learned_slots.of(self.core);
        counts.in_flight[priority as usize].fetch_add(1, SeqCst);
        counts.word(step_of(now)).fetch_add(SENT, Relaxed);
    }

    /// Releases a request's concurrency slot, and records its latency `took`. `is_recent` means
    /// that the request was sent (at `sent`) no more than `took` ago. That is known only for
    /// requests without a large body to upload.
    pub(crate) fn release_learned_slot(
        &self,
        priority: Priority,
        (sent, is_recent): (Timestamp, bool),
        took: Duration,
        ending: Ending,
    ) {
        let counts = self.shared.learned_slots.of(self.core);
        if ending == Ending::Served && is_recent && took < Duration::from_millis(STEP_MS * RING / 2)
        {
            counts
                .word(step_of(sent))
                .fetch_add(ANSWERED + (1e3 * speed(took.as_secs_f64())) as u64, Relaxed);
        } else if counts.unread.fetch_add(1, Relaxed) < MOST_ENDINGS {
            // Sending cannot fail, because the receiver lives as long as the sender.
            let _ = counts.endings.send((sent, took, ending));
        }
        counts.in_flight[priority as usize].fetch_sub(1, SeqCst);
        self.shared.offer_room();
    }
}

/// The concurrency slot of a request whose client has gone. The slot stays occupied because the
/// backend may still be working on the request.
#[derive(Debug)]
pub struct KeptSlot {
    shard: Arc<Shard>,
    info: RequestInfo,
    sent: Timestamp,
    started: Instant,
    ending: Ending,
    _tracked: Option<Tracked>,
}

impl KeptSlot {
    /// Records that the backend served a request whose client had already disconnected, and
    /// releases the request's concurrency slot.
    pub fn served(mut self) {
        self.ending = Ending::Wasted;
    }

    /// Returns whether the request's client or route is capped.
    pub fn is_capped(&self) -> bool {
        self.shard.shared.cap.share_for(&self.info).is_some()
    }
}

impl Drop for KeptSlot {
    fn drop(&mut self) {
        self.shard.release_learned_slot(
            self.info.priority,
            (self.sent, false),
            clock::elapsed(self.started),
            self.ending,
        );
    }
}

/// The concurrency slot of a response that has begun, and that the backend is still producing. The
/// slot adds to the requests in flight, but not to the measured latency.
#[derive(Debug)]
pub struct StreamSlot {
    shard: Arc<Shard>,
    priority: Priority,
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        let counts = self.shard.shared.learned_slots.of(self.shard.core);
        counts.in_flight[self.priority as usize].fetch_sub(1, SeqCst);
        self.shard.shared.offer_room();
    }
}

impl Permit {
    /// Counts this request's response against the learned concurrency limit until the returned
    /// guard is dropped.
    pub fn stream_slot(&self) -> StreamSlot {
        let priority = self.info.priority;
        let counts = self.shard.shared.learned_slots.of(self.shard.core);
        counts.in_flight[priority as usize].fetch_add(1, SeqCst);
        StreamSlot {
            shard: self.shard.clone(),
            priority,
        }
    }

    /// Keeps a request's concurrency slot occupied after its client disconnects, because the
    /// backend may still be working on it. Returns `None`, and keeps nothing, if the backend is
    /// below its concurrency limit and the request is not capped.
    pub fn keep_slot(&self) -> Option<KeptSlot> {
        let shared = &self.shard.shared;
        (shared.is_at_limit() || shared.cap.share_for(&self.info).is_some()).then_some(())?;
        Mechanism::AbandonedSlots.decides().then_some(())?;
        let sent = self.slot_taken_at.take()?;
        Some(KeptSlot {
            shard: self.shard.clone(),
            info: self.info,
            sent,
            started: self.started + sent.since(self.admitted),
            ending: Ending::Unserved,
            _tracked: self.tracked.take(),
        })
    }

    /// Stops counting an upload or stream against the learned concurrency limit before it ends,
    /// because the duration of such a request depends on the client and says nothing about the
    /// backend's queue.
    pub fn give_back_slot(&self) {
        self.release_learned_slot(|| Duration::ZERO, Ending::Unserved);
    }

    /// Records that an error response arrived after `latency`. Call this before
    /// [`answered`](Self::answered), so that a quick error is not mistaken for a quick backend.
    pub fn answered_error(&self, latency: Duration) {
        self.release_learned_slot(|| latency, Ending::Unserved);
    }

    /// Tracks the request's client and route for as long as it holds its slot, or waits as a
    /// [`Handling::TrackedPoll`].
    pub(crate) fn track(&self) {
        let slot = self.slot_taken_at.get();
        let is_polling = self.handling == Handling::TrackedPoll && self.waiting_poll.is_some();
        if let Some(sent) = slot.or(is_polling.then_some(self.admitted)) {
            let track = || Tracked::new(&self.shard, &self.info, sent, slot.is_some());
            self.tracked.borrow_mut().get_or_insert_with(track);
        }
    }

    pub(crate) fn release_learned_slot(&self, took: impl FnOnce() -> Duration, ending: Ending) {
        if let Some(sent) = self.slot_taken_at.take() {
            self.tracked.take();
            self.shard.release_learned_slot(
                self.info.priority,
                (sent, self.info.kind.size_class() == 0),
                took(),
                ending,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_add_up_and_fade() {
        let slots = LearnedSlots::new(1);
        let now = Timestamp::from_millis(5000);
        let after =
            |seconds| (100.0 * slots.rejections(now + Duration::from_secs(seconds))).round();
        assert_eq!(after(0), 0.0);
        slots.count_refusal(now);
        slots.count_refusal(now);
        assert_eq!([0, 30, 90].map(after), [200.0, 74.0, 0.0]);
    }
}
