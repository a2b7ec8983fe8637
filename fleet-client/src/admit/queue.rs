//! Requests that wait for a backend's slot, if the service has a queue. All cores share it, as
//! the limit is the agent's. Its length and waiting time are bounded, so a slow backend delays
//! only its own callers, and briefly.
//!
//! Ordered by priority, then by arrival. While requests wait, new ones wait as well.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{
            AtomicU32, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use breaker_core::Priority;
use fleet_config::Limits;
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use crate::admit::{
    backend::{Backend, BackendIndex, SharedState},
    gate::CoreGate,
    permit::Permit,
    recorder::Tally,
    refusal::{Denied, Refusal, RefusalReason},
    service::{RequestInfo, Service},
};

/// The requests that wait for one backend.
#[derive(Debug, Default)]
pub struct Queue {
    /// Most requests that may wait; 0: no queue.
    max: AtomicU32,
    timeout_ms: AtomicU64,
    all: AtomicU32,
    /// Lines in the order of [`Priority::ALL`].
    lines: [Line; 4],
}

#[derive(Debug, Default)]
struct Line {
    waiting: AtomicU32,
    freed: Notify,
}

/// A request's place in a queue.
#[derive(Debug)]
struct Waiting {
    shared: Arc<SharedState>,
    priority: Priority,
}

impl Queue {
    pub(crate) fn configure(&self, limits: &Limits) {
        self.max.store(limits.max_queue, Relaxed);
        let timeout = limits.queue_timeout.as_millis() as u64;
        self.timeout_ms.store(timeout, Relaxed);
    }

    /// Requests may wait.
    pub(crate) fn is_on(&self) -> bool {
        self.max.load(Relaxed) > 0
    }

    /// How many wait.
    pub fn len(&self) -> u32 {
        self.all.load(SeqCst)
    }

    /// Wakes the next request when a slot is free.
    pub(crate) fn freed(&self) {
        if self.len() > 0 {
            let mut lines = self.lines.iter();
            if let Some(line) = lines.find(|line| line.waiting.load(SeqCst) > 0) {
                line.freed.notify_one();
            }
        }
    }

    fn line(&self, priority: Priority) -> &Line {
        &self.lines[priority as usize]
    }
}

impl Waiting {
    /// Joins the end of its line; `None`: the queue is full.
    fn join(shared: &Arc<SharedState>, priority: Priority) -> Option<Self> {
        let queue = &shared.queue;
        queue.line(priority).waiting.fetch_add(1, SeqCst);
        let waiting = Self {
            shared: shared.clone(),
            priority,
        };
        let before = queue.all.fetch_add(1, SeqCst);
        (before < queue.max.load(Relaxed)).then_some(waiting)
    }
}

impl Drop for Waiting {
    /// Leaves the queue. A free slot that it did not take goes to the next request.
    fn drop(&mut self) {
        let queue = &self.shared.queue;
        queue.line(self.priority).waiting.fetch_sub(1, SeqCst);
        queue.all.fetch_sub(1, SeqCst);
        if self.shared.has_room() {
            queue.freed();
        }
    }
}

impl CoreGate {
    /// Waits for a slot at the backend that was `full`. At the end of the wait, a stalled
    /// client may be evicted.
    ///
    /// # Errors
    /// When the queue is full, too, when the wait is over, or when the backend
    /// refuses for another reason meanwhile.
    pub async fn wait(
        &self,
        service: &Service,
        info: &RequestInfo,
        full: Refusal,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        let Some(backend) = service.region(&full.backend) else {
            return Err(Denied::Refused(full));
        };
        let shared = &backend.shared;
        let waited = match Waiting::join(shared, info.priority) {
            None => Err(full),
            Some(waiting) => {
                let timeout = Duration::from_millis(shared.queue.timeout_ms.load(Relaxed));
                let deadline = Instant::now() + timeout;
                let waited = self
                    .wait_until(
                        deadline,
                        service,
                        info,
                        backend,
                        (&waiting, full),
                        make_room,
                    )
                    .await;
                drop(waiting);
                waited
            }
        };
        waited.map_err(|refusal| {
            let shard = &backend.shards[self.core()];
            shard.recorder.count(Tally::of_refusal(refusal.reason));
            shard.count_refused(refusal.reason);
            service.shards[self.core()].counts.count(Tally::Refused);
            Denied::Refused(refusal)
        })
    }

    async fn wait_until(
        &self,
        deadline: Instant,
        service: &Service,
        info: &RequestInfo,
        backend: &Arc<Backend>,
        (waiting, full): (&Waiting, Refusal),
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Refusal> {
        let line = waiting.shared.queue.line(waiting.priority);
        loop {
            let mut freed = pin!(line.freed.notified());
            // From here on, every freed slot is noticed.
            freed.as_mut().enable();
            match self.admit_waiting(service, info, backend, &|_| false) {
                Ok(permit) => return Ok(permit),
                Err(refusal) if refusal.reason != RefusalReason::Limit => return Err(refusal),
                Err(_) => {}
            }
            tokio::select! {
                biased;
                () = freed => {}
                () = sleep_until(deadline) => {
                    let last = self.admit_waiting(service, info, backend, make_room);
                    return last.map_err(|refusal| match refusal.reason {
                        RefusalReason::Limit => {
                            let reason = RefusalReason::QueueTimeout;
                            Refusal { reason, ..full }
                        }
                        _ => refusal,
                    });
                }
            }
        }
    }
}
