//! Takes one request through the queue. The request queues for one region, but is sent to any
//! region that gets spare capacity first.

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU32,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use fleet_rules::{Timestamp, admission::retry_after, rules::Mechanism};
use http::request::Parts;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

use super::{queue::LONGEST_WAIT, sub_queues::Entry};
use crate::{
    admit::{
        backend::{Backend, BackendIndex},
        counts::{diversion::DiversionReason, recorder::Tally},
        gate::{Admission, CoreGate, MakeRoom, refusal},
        latency::overdue::NOTICED,
        permit::Permit,
        rejection::{Denied, Rejected, RejectionReason},
        service::{RequestInfo, Service},
    },
    clock,
};

/// The maximum total size of the requests in one queue, in bytes.
const MOST_BYTES: usize = 64 << 20;

/// The approximate number of body bytes that a queued request holds in memory. They count towards
/// the queue's size limit.
const BUFFERED: u64 = 64 << 10;

/// A request that may have to wait in a queue.
#[derive(Debug, Clone, Copy)]
pub struct Waiter<'a> {
    service: &'a Service,
    info: &'a RequestInfo,
    deadline: Option<Instant>,
    path: &'a str,
    bytes: usize,
}

impl<'a> Waiter<'a> {
    /// Describes a request that may have to wait in a queue. `deadline` is when the client will
    /// give up, if that is known.
    pub fn new(service: &'a Service, info: &'a RequestInfo, deadline: Option<Instant>) -> Self {
        Self {
            service,
            info,
            deadline,
            path: "",
            bytes: 0,
        }
    }

    /// Returns this `Waiter` with the request's path and approximate size in memory filled in. The
    /// size counts towards the queue's size limit. `body` is the length of the body, if known.
    #[must_use]
    pub fn with_request(self, head: &'a Parts, body: Option<u64>) -> Self {
        let fields = head
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len());
        let target = head
            .uri
            .path_and_query()
            .map_or(0, |target| target.as_str().len());
        let body = body.unwrap_or(BUFFERED).min(BUFFERED) as usize;
        Self {
            path: head.uri.path(),
            bytes: target + fields.sum::<usize>() + body,
            ..self
        }
    }
}

/// A request in a queue. Dropping this value before the wait has ended means that the client has
/// gone.
struct Queued<'a> {
    gate: &'a CoreGate,
    waiter: Waiter<'a>,
    backend: &'a Backend,
    entry: Arc<Entry>,
    /// Whether the request was queued by a configured concurrency limit, rather than the learned
    /// one.
    for_slot: bool,
    until: Instant,
    has_ended: bool,
}

impl CoreGate {
    /// Queues or holds a request that was denied with [`Denied::Full`], until a backend admits it.
    /// If the request times out waiting under a configured concurrency limit, another client that
    /// has stalled may be disconnected to free a slot.
    ///
    /// # Errors
    /// Fails if the queue is full, the wait times out, or `denied` is not `Denied::Full`.
    pub async fn wait_in_queue(
        &self,
        waiter: Waiter<'_>,
        denied: Denied,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        let mut waited = Err(denied);
        while let Err(Denied::Full(full)) = waited {
            waited = if full.reason == RejectionReason::WriteRegion {
                let request = (waiter.service, waiter.info, waiter.deadline);
                self.hold_write(request, full, make_room).await
            } else {
                self.wait_for_room(waiter, full, make_room).await
            };
        }
        waited
    }

    /// Waits in the backends' queues. A result of [`Denied::Full`] means that the request is a write
    /// that must be held.
    async fn wait_for_room(
        &self,
        waiter: Waiter<'_>,
        mut full: Rejected,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        let service = waiter.service;
        let arrived = self.now();
        while Mechanism::Queue.decides()
            && let Some(mut queued) = Queued::join(self, waiter, &full, arrived)
        {
            let waited = queued.wait(&full, make_room).await;
            queued.has_ended = true;
            match waited {
                Ok(mut permit) => {
                    permit.queued = permit.admitted.since(arrived);
                    return Ok(permit);
                }
                Err(Denied::Full(held)) if held.reason == RejectionReason::WriteRegion => {
                    return Err(Denied::Full(held));
                }
                Err(Denied::Full(elsewhere)) => full = elsewhere,
                Err(Denied::Refused(refusal)) => {
                    full = refusal;
                    break;
                }
                Err(_) => break,
            }
        }
        if let Some(backend) = service.region(&full.backend) {
            let shard = &backend.shards[self.core()];
            // Count the rejection by its reason only if a throttle, a limit or a queue timeout
            // caused it. Rejections by a breaker were already counted when the request arrived.
            if matches!(
                full.reason,
                RejectionReason::Throttle | RejectionReason::Limit | RejectionReason::QueueTimeout
            ) {
                shard.recorder.count(Tally::of_refusal(full.reason));
            }
            shard.count_refused(DiversionReason::of_refusal(
                full.reason,
                true,
                &shard.shared,
            ));
        }
        service.shards[self.core()].count_fate(Tally::Refused, waiter.info.priority);
        Err(Denied::Refused(full))
    }
}

impl Admission<'_> {
    /// Returns the index of a region in whose queue a request can wait after a breaker has rejected it.
    pub(in crate::admit) fn awaited_instead(&self) -> Option<usize> {
        self.regions.iter().enumerate().position(|(at, other)| {
            other.shared.is_at_limit() && self.course.uses(at) && !other.is_shut()
        })
    }
}

impl<'a> Queued<'a> {
    /// Adds a request to the backend's queue. Returns `None` if the queue is full and no queued
    /// request can be displaced in favour of the new one.
    fn join(
        gate: &'a CoreGate,
        waiter: Waiter<'a>,
        full: &Rejected,
        arrived: Timestamp,
    ) -> Option<Self> {
        let Waiter {
            service,
            info,
            bytes,
            ..
        } = waiter;
        let routing = service.way.load();
        let mut backend = service.region(&full.backend)?;
        let request = gate.admission_request(service, &routing, info, clock::instant());
        if backend.is_shut() {
            let awaited = request.awaited_instead().map(|at| &request.regions[at]);
            backend = awaited.map_or(Some(backend), |other| service.region(&other.name))?;
        }
        drop(request);
        let shared = &backend.shared;
        let for_slot = full.reason == RejectionReason::Limit;
        let usual = backend.shards[gate.core()]
            .baseline_so_far(&info.kind)
            .map(|usual| Duration::from_micros(usual.mean_us().into()));
        // A stream uses the backend for longer than its latency shows.
        let streaming = shared
            .streams()
            .long_work(info.kind.url)
            .unwrap_or_default();
        let settings = shared.queue.settings.load();
        let most = if for_slot {
            settings.limits.max_queue
        } else {
            settings
                .max_queue
                .unwrap_or(settings.limits.max_concurrency)
        };
        let mut sub_queues = shared.queue.lock();
        let base = sub_queues.grant.map(|grant| grant.base);
        let line = sub_queues.weights.add(
            info,
            waiter.path,
            usual.map(|usual| (usual + streaming).as_secs_f32()),
            base,
        );
        while sub_queues.len() >= most || sub_queues.bytes + bytes > MOST_BYTES {
            sub_queues.displace(line).then_some(())?;
        }
        sub_queues.arrivals += 1;
        let entry = Arc::new(Entry {
            key: (line, sub_queues.arrivals),
            arrived,
            bytes,
            luck: info
                .key
                .map_or_else(|| gate.roll(), |key| key.position(shared.salt, gate.hour())),
            has_shed_key: info.key.is_some(),
            wake: Notify::new(),
            is_refused: AtomicBool::new(false),
        });
        sub_queues.add(&entry);
        let latency = Duration::from_secs_f64(sub_queues.grant.map_or(0.0, |grant| grant.latency));
        let bearable = Duration::from_secs_f64(
            sub_queues
                .grant
                .and_then(|grant| grant.spare_time())
                .unwrap_or(0.0),
        );
        drop(sub_queues);
        // Compute how long the request may wait in the queue if it must be answered within `time`.
        // The backend's latency is subtracted, to leave time for the response. At least a tenth of
        // `time` is always allowed, because priorities take effect only in the queue.
        let spare = |time: Duration| time.saturating_sub(latency).max(time / 10);
        let longest = if for_slot {
            settings.limits.queue_timeout
        } else {
            settings
                .timeout
                .unwrap_or(
                    settings
                        .total
                        .min(bearable.max(LONGEST_WAIT + usual.unwrap_or_default())),
                )
                .min(settings.latency_target.map_or(Duration::MAX, spare))
        };
        let now = Instant::now();
        let left = waiter
            .deadline
            .map_or(Duration::MAX, |at| spare(at.saturating_duration_since(now)));
        let until = now + gate.now().until(arrived + longest).min(left);
        let queued = Self {
            gate,
            waiter,
            backend,
            entry,
            for_slot,
            until,
            has_ended: false,
        };
        queued.gauge().fetch_add(1, SeqCst);
        shared.queue.waiting.fetch_add(1, SeqCst);
        Some(queued)
    }

    fn gauge(&self) -> &AtomicU32 {
        let shared = &self.backend.shared;
        if self.for_slot {
            &shared.queue.for_slots
        } else {
            &shared.stall.held
        }
    }

    /// Waits in the queue until the request is admitted or rejected. A result of [`Denied::Full`]
    /// means that the request should move to another region's queue.
    async fn wait(
        &self,
        full: &Rejected,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        let shared = &self.backend.shared;
        loop {
            shared.offer_room();
            let is_over = timeout_at(self.until, self.entry.wake.notified())
                .await
                .is_err()
                || Instant::now() >= self.until;
            if self.entry.is_refused.load(Relaxed) {
                if let Some(permit) = self.ask_elsewhere() {
                    return Ok(permit);
                }
                shared.queue.unserved.fetch_add(1, Relaxed);
                return Err(self.refusal(full, full.reason));
            }
            let asks = self.for_slot || !is_over;
            match asks
                .then(|| self.ask(&|backend| is_over && make_room(backend)))
                .flatten()
            {
                None | Some(Err(Denied::Full(_))) if is_over => {
                    shared.queue.client_left(self.gate.now());
                    return Err(self.refusal(
                        full,
                        if self.for_slot {
                            RejectionReason::QueueTimeout
                        } else {
                            full.reason
                        },
                    ));
                }
                Some(ended) => return ended,
                None => shared.queue.lock().put_to_sleep(&self.entry),
            }
        }
    }

    /// Tries to admit a request that the queue has no room for. It may have had no reason to leave
    /// its region when it arrived, and have one now.
    fn ask_elsewhere(&self) -> Option<Permit> {
        let Waiter { service, info, .. } = self.waiter;
        let routing = service.way.load();
        let request = Admission {
            waited_for: Some(self.backend.index),
            ..self
                .gate
                .admission_request(service, &routing, info, clock::instant())
        };
        request.route().ok()
    }

    /// Tries again to admit a queued request, first to the region that it is queued for and then to
    /// the other regions. Returns `None` if the request should keep waiting.
    fn ask(&self, make_room: MakeRoom<'_>) -> Option<Result<Permit, Denied>> {
        let Waiter {
            service,
            info,
            deadline,
            ..
        } = self.waiter;
        let backend = self.backend;
        let routing = service.way.load();
        let request = Admission {
            waited_for: Some(backend.index),
            is_drawn: backend.shared.learned_slots.limit() != Some(0)
                || backend.shared.queue.lock().is_drawn(&self.entry),
            make_room,
            time_left: deadline.map(|at| at.saturating_duration_since(Instant::now())),
            ..self
                .gate
                .admission_request(service, &routing, info, clock::instant())
        };
        if !request.may_use(backend.index) {
            return Some(request.route());
        }
        if backend.shared.departure.is_drained()
            && let Ok(permit) = request.route()
        {
            return Some(Ok(permit));
        }
        let refused = match request.ask(backend, false) {
            Ok(permit) => return Some(Ok(permit)),
            Err(refused) => refused,
        };
        let is_full = matches!(
            refused.reason,
            RejectionReason::Throttle | RejectionReason::Limit
        );
        match request.route() {
            Ok(permit) => Some(Ok(permit)),
            // The request's client or route was capped while it waited.
            Err(_) if refused.among.is_some() => {
                Some(Err(Denied::Refused(refusal(backend, refused))))
            }
            Err(_) if is_full => None,
            Err(_) => match request.awaited_instead() {
                Some(at) if request.regions[at].index == backend.index => None,
                Some(_) => Some(Err(Denied::Full(refusal(backend, refused)))),
                None => Some(Err(Denied::Refused(refusal(backend, refused)))),
            },
        }
    }

    /// Builds the rejection for a queued request. Its Retry-After grows with the share of requests
    /// of the same priority that the backend cannot serve.
    fn refusal(&self, full: &Rejected, reason: RejectionReason) -> Denied {
        let grant = self.backend.shared.queue.lock().grant;
        let refused = grant.map_or(0.0, |grant| {
            1.0 - grant.served[self.waiter.info.priority as usize]
        });
        Denied::Refused(Rejected {
            reason,
            retry_after: retry_after::without_room(refused / 2.0, self.gate.roll()),
            ..full.clone()
        })
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let shared = &self.backend.shared;
        let now = self.gate.now();
        let mut sub_queues = shared.queue.lock();
        if !self.entry.is_refused.load(Relaxed) {
            sub_queues.remove(&self.entry);
        }
        drop(sub_queues);
        shared.queue.waiting.fetch_sub(1, SeqCst);
        if !self.has_ended {
            shared.queue.client_left(now);
            self.waiter.service.shards[self.gate.core()]
                .count_fate(Tally::Abandoned, self.waiter.info.priority);
            let waited = now.since(self.entry.arrived);
            if waited >= NOTICED {
                self.backend.shards[self.gate.core()].waits.left(waited);
            }
        }
        self.gauge().fetch_sub(1, SeqCst);
        // If this request was woken for a free slot and did not take it, pass the slot to the next
        // request.
        for region in &self.waiter.service.regions {
            region.shared.offer_room();
        }
    }
}
