//! Compares requests with the baselines that the background task publishes. The rules are in
//! [`fleet_rules::latency`].

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, Guard};
use fleet_rules::{
    Timestamp,
    latency::{Key, NormalLatency, SlowKind, Source, Suspicion, Table, Threshold},
};
use parking_lot::Mutex;

use crate::admit::{
    backend::Shard,
    latency::{overdue::ANSWERED_MS, request_class::RequestClass},
    permit::Permit,
};

/// The number of endpoints that are watched separately. Endpoints whose hashes collide count as
/// one, which only makes a suspicion harder to confirm.
const WATCHED_ENDPOINTS: usize = 256;

/// The baseline latency of one kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usual(NormalLatency);

/// What all requests to one backend share about its normal latency.
#[derive(Debug, Default)]
pub(crate) struct Baselines {
    table: ArcSwap<Table>,
    /// Whether the table shows any long polls, so that most requests need not load it for that.
    has_long_polls: AtomicBool,
    backend: Watch,
    /// Allocated when a request first exceeds a borrowed baseline.
    endpoints: OnceLock<Box<[Watch]>>,
}

/// Tracks whether a backend or an endpoint has had only slow calls lately.
#[derive(Debug, Default)]
struct Watch {
    /// The time of the last normal response, which is updated at most every [`ANSWERED_MS`].
    normal_ms: AtomicU64,
    suspicion: Mutex<Suspicion>,
}

impl Watch {
    fn served_normally(&self, at: Timestamp) {
        if at.as_millis() > self.normal_ms.load(Relaxed) + ANSWERED_MS {
            self.normal_ms.store(at.as_millis(), Relaxed);
        }
    }

    /// Records a slow request, and returns whether the suspicion is confirmed. Returns `None` if
    /// another request may have been served normally since this one was `admitted`.
    fn confirms(&self, kind: SlowKind, admitted: Timestamp, now: Timestamp) -> Option<bool> {
        let normal = Timestamp::from_millis(self.normal_ms.load(Relaxed));
        let is_silent = normal < admitted && now.since(normal).as_millis() > ANSWERED_MS.into();
        is_silent.then(|| {
            let suspicion = self.suspicion.try_lock();
            suspicion.is_some_and(|mut suspicion| suspicion.confirms(kind, normal, now))
        })
    }
}

impl Baselines {
    pub(crate) fn publish(&self, table: Table) {
        self.has_long_polls.store(table.has_long_polls(), Relaxed);
        self.table.store(Arc::new(table));
    }

    pub(crate) fn table(&self) -> Guard<Arc<Table>> {
        self.table.load()
    }

    pub(super) fn has_long_polls(&self) -> bool {
        self.has_long_polls.load(Relaxed)
    }

    fn endpoint(&self, endpoint: Option<u64>) -> Option<&Watch> {
        Some(&self.endpoints.get()?[endpoint? as usize % WATCHED_ENDPOINTS])
    }

    fn watch_endpoints(&self, now: Timestamp) {
        let watch = |_| Watch {
            normal_ms: now.as_millis().into(),
            suspicion: Mutex::default(),
        };
        if self.endpoints.get().is_none() {
            let _already_set = self
                .endpoints
                .set((0..WATCHED_ENDPOINTS).map(watch).collect());
        }
    }
}

impl Shard {
    /// Returns the normal (baseline) latency of this kind of request, or `None` if it is not known
    /// yet.
    pub fn usual(&self, kind: &RequestClass) -> Option<Usual> {
        let table = self.shared.baselines.table.load();
        table.baseline(Key::of_kind(kind.timed())).map(Usual)
    }

    /// Returns the baseline of this kind of request, even if it rests on very few responses.
    pub(crate) fn baseline_so_far(&self, kind: &RequestClass) -> Option<NormalLatency> {
        let table = self.shared.baselines.table.load();
        table.so_far(Key::of_kind(kind.timed()))
    }
}

impl Permit {
    pub(super) fn threshold(&self, factor: f32) -> Option<Threshold> {
        let (route, method) = self.route();
        let table = self.shard.shared.baselines.table.load();
        table.threshold(&self.info.kind.keys(route, method), factor)
    }

    /// Returns whether a call that ended `at` after `latency` was slow. `served` means that the
    /// backend served the request, and that no drill affected it.
    pub(crate) fn is_slow_call(&self, latency: Duration, served: bool, at: Timestamp) -> bool {
        let (typed, factor) = self.shard.shared.slow_calls();
        let threshold = self.threshold(factor);
        if served && let Some(mean_us) = threshold.and_then(|threshold| threshold.mean_us) {
            self.shard.recorder.took(latency, mean_us);
        }
        if typed.is_some() || factor <= 0.0 {
            return typed.is_some_and(|typed| latency >= typed);
        }
        if served && threshold.is_none_or(|threshold| latency < threshold.normal_below) {
            let baselines = &self.shard.shared.baselines;
            baselines.backend.served_normally(at);
            if let Some(endpoint) = baselines.endpoint(self.endpoint()) {
                endpoint.served_normally(at);
            }
        }
        threshold.is_some_and(|threshold| {
            latency >= threshold.slow_from && self.exceeded(threshold.source, at) == Some(true)
        })
    }

    /// Records that the request has exceeded its threshold, and returns whether that makes it a
    /// slow call. Returns `None` if it cannot become one later either.
    ///
    /// A trial needs no confirmation, because it is the only request and its backend is suspected
    /// already.
    pub(super) fn exceeded(&self, source: Source, now: Timestamp) -> Option<bool> {
        let baselines = &self.shard.shared.baselines;
        let is_enough = source == Source::Own || self.is_trial();
        if !is_enough {
            baselines.watch_endpoints(now);
        }
        let kind = self.info.kind.slow_kind(source);
        let confirms = |watch: &Watch| watch.confirms(kind, self.admitted, now);
        let at_backend = confirms(&baselines.backend);
        let at_endpoint = baselines.endpoint(self.endpoint()).and_then(confirms);
        at_backend.max(at_endpoint).max(is_enough.then_some(true))
    }
}
