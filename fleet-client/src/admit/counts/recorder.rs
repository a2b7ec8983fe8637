//! One core's counts for one backend. Only that core writes them, so the cache line stays
//! there; the reporter reads them and takes differences. Counts only rise (and wrap), so
//! readers need no lock.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use breaker_core::{
    histogram,
    outcome::{FailureKind, OutcomeClass},
    shed::{ByPriority, Priority},
};

use crate::admit::{counts::dirty_set::Mark, refusal::RefusalReason};

/// Everything that is counted for a backend or, where it says so, for a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(usize)]
pub enum Tally {
    /// Requests for the backend, refused ones included.
    Demand,
    /// Demand from idempotent requests.
    IdempotentDemand,
    /// CRITICAL demand: for a backend without requests that the plan sent elsewhere, for a
    /// service all of it.
    WantedCritical,
    /// The same, HIGH.
    WantedHigh,
    /// The same, NORMAL.
    WantedNormal,
    /// The same, LOW.
    WantedLow,
    /// Served.
    Success,
    /// Refused by the backend.
    Overload,
    /// No connection.
    Connect,
    /// Timed out.
    Timeout,
    /// The response broke off or was malformed.
    Reset,
    /// 5xx other than 503.
    Http5xx,
    /// A failing gRPC status.
    Grpc,
    /// The client went away first.
    ClientGone,
    /// The client left after waiting far longer than usual for a header. Of a service: also after any wait in the queue.
    Abandoned,
    /// Evicted: its client was stalled and its slot was needed.
    Evicted,
    /// Sent before the breaker last opened: it says nothing about the backend now.
    Straggler,
    /// Slow requests of any class, counted at their end.
    Slow,
    /// Slow requests counted before their end, because they were overdue.
    Overdue,
    /// Of those, the ones that have ended.
    Late,
    /// Total latency in microseconds of served requests whose usual latency is known,
    TookUs,
    /// their total usual latency,
    UsualUs,
    /// and their number.
    Timed,
    /// Requests that started to wait for a response's header,
    Waits,
    /// and ceased to.
    Waited,
    /// Refused by us: the fleet's or POP's breaker is open.
    RefusedOpen,
    /// Refused by us: it is half-open.
    RefusedHalfOpen,
    /// Refused by us: over the ramp's admission.
    RefusedRamp,
    /// Refused by us: the local breaker.
    RefusedLocal,
    /// Refused by us: too many in flight.
    RefusedLimit,
    /// Refused by us: waited too long in the queue.
    RefusedQueueTimeout,
    /// Refused by us: an operator's override.
    RefusedOverride,
    /// Refused by us: over the throttle's admission.
    RefusedThrottle,
    /// Let through, but would have been refused without SHADOW.
    Shadowed,
    /// Of a service: answered with 5xx or 429, by a backend or by us because
    /// forwarding failed.
    Failed,
    /// Of a service: refused by us, whatever the reason, quotas aside.
    Refused,
    /// Of those, because no region had room by the plan.
    Shed,
    /// Of a service: failed or delayed by a drill.
    Drilled,
    /// Requests that failed before and were sent there again.
    Retry,
    /// Failed requests not retried because the retry budget was used up.
    RetryBudget,
    /// Failed requests not retried because no gate admitted them.
    RetryRefused,
    /// Of a service: refused by its quota, and not demand.
    OverQuota,
    /// Answers that cannot be passed on: a header over the limits, or an unexpected transfer
    /// coding.
    Unfit,
}

/// Places in a [`Counters`].
pub const TALLIES: usize = Tally::Unfit as usize + 1;

/// Demand by priority, in the order of [`Priority::ALL`].
const WANTED: [Tally; 4] = [
    Tally::WantedCritical,
    Tally::WantedHigh,
    Tally::WantedNormal,
    Tally::WantedLow,
];

/// Outcomes with their names in metrics and in `/state`.
pub const OUTCOMES: [(&str, Tally); 12] = [
    ("success", Tally::Success),
    ("overload", Tally::Overload),
    ("connect", Tally::Connect),
    ("timeout", Tally::Timeout),
    ("reset", Tally::Reset),
    ("http_5xx", Tally::Http5xx),
    ("grpc", Tally::Grpc),
    ("client_gone", Tally::ClientGone),
    ("abandoned", Tally::Abandoned),
    ("evicted", Tally::Evicted),
    ("straggler", Tally::Straggler),
    ("unfit_answer", Tally::Unfit),
];

/// Results of retries, with their names in metrics and in `/state`.
pub const RETRIES: [(&str, Tally); 3] = [
    ("sent", Tally::Retry),
    ("budget_exhausted", Tally::RetryBudget),
    ("refused", Tally::RetryRefused),
];

/// Reasons of refusals with their names.
pub const REFUSALS: [(&str, Tally); 8] = [
    (RefusalReason::Open.as_str(), Tally::RefusedOpen),
    (RefusalReason::HalfOpen.as_str(), Tally::RefusedHalfOpen),
    (RefusalReason::Ramp.as_str(), Tally::RefusedRamp),
    (RefusalReason::Local.as_str(), Tally::RefusedLocal),
    (RefusalReason::Limit.as_str(), Tally::RefusedLimit),
    (
        RefusalReason::QueueTimeout.as_str(),
        Tally::RefusedQueueTimeout,
    ),
    (RefusalReason::Override.as_str(), Tally::RefusedOverride),
    (RefusalReason::Throttle.as_str(), Tally::RefusedThrottle),
];

/// Outcomes of a service's requests, with their names in metrics and in `/state`.
pub const SERVED: [(&str, Tally); 7] = [
    ("succeeded", Tally::Success),
    ("failed", Tally::Failed),
    ("refused", Tally::Refused),
    ("shed", Tally::Shed),
    ("shadowed", Tally::Shadowed),
    ("drilled", Tally::Drilled),
    ("over_quota", Tally::OverQuota),
];

/// [`SERVED`], and the outcomes that its released length has no room for.
pub fn fates() -> impl Iterator<Item = (&'static str, Tally)> {
    SERVED.into_iter().chain([("abandoned", Tally::Abandoned)])
}

impl Tally {
    /// The counter of an outcome.
    pub const fn of_outcome(class: OutcomeClass) -> Self {
        match class {
            OutcomeClass::Success => Self::Success,
            OutcomeClass::Overload => Self::Overload,
            OutcomeClass::ClientGone => Self::ClientGone,
            OutcomeClass::Failure(FailureKind::Connect) => Self::Connect,
            OutcomeClass::Failure(FailureKind::Timeout) => Self::Timeout,
            OutcomeClass::Failure(FailureKind::Reset) => Self::Reset,
            OutcomeClass::Failure(FailureKind::Http5xx) => Self::Http5xx,
            OutcomeClass::Failure(FailureKind::Grpc) => Self::Grpc,
        }
    }

    /// The counter of a refusal.
    pub const fn of_refusal(reason: RefusalReason) -> Self {
        match reason {
            RefusalReason::Open => Self::RefusedOpen,
            RefusalReason::HalfOpen => Self::RefusedHalfOpen,
            RefusalReason::Ramp => Self::RefusedRamp,
            RefusalReason::Local => Self::RefusedLocal,
            RefusalReason::Limit => Self::RefusedLimit,
            RefusalReason::QueueTimeout => Self::RefusedQueueTimeout,
            RefusalReason::Override => Self::RefusedOverride,
            RefusalReason::Throttle => Self::RefusedThrottle,
        }
    }

    /// The counter of a priority's demand.
    pub const fn wanted(priority: Priority) -> Self {
        WANTED[priority as usize]
    }
}

/// A reading of the counts, or the difference of two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counters([u64; TALLIES]);

impl Default for Counters {
    fn default() -> Self {
        Self([0; TALLIES])
    }
}

impl Counters {
    /// One count.
    pub const fn get(&self, tally: Tally) -> u64 {
        self.0[tally as usize]
    }

    /// Completed requests of every class but `ClientGone`.
    pub fn completed(&self) -> u64 {
        self.get(Tally::Success) + self.get(Tally::Overload) + self.failed()
    }

    /// Requests that failed.
    pub fn failed(&self) -> u64 {
        use Tally::{Connect, Grpc, Http5xx, Reset, Timeout};
        [Connect, Timeout, Reset, Http5xx, Grpc]
            .into_iter()
            .map(|tally| self.get(tally))
            .sum()
    }

    /// Slow calls, those that have not ended included.
    pub fn slow(&self) -> u64 {
        self.get(Tally::Slow) + self.get(Tally::Overdue)
    }

    /// Demand by priority.
    pub fn wanted(&self) -> ByPriority {
        ByPriority(WANTED.map(|tally| self.get(tally) as f64))
    }

    /// Nothing was counted.
    pub fn is_zero(&self) -> bool {
        self.0.iter().all(|count| *count == 0)
    }

    /// Adds another reading, place by place.
    pub fn add(&mut self, other: &Self) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine = mine.wrapping_add(theirs);
        }
    }

    /// Counts since an `earlier` reading.
    pub fn since(&self, earlier: &Self) -> Self {
        let mut delta = *self;
        for (now, before) in delta.0.iter_mut().zip(earlier.0) {
            *now = now.wrapping_sub(before);
        }
        delta
    }
}

/// The last reading of some counts. It takes no room while they are zero, as most of thousands of
/// backends have no requests at one agent.
#[derive(Debug, Default)]
pub(crate) struct Reading(Option<Box<Counters>>);

impl Reading {
    pub(crate) fn new(counters: Counters) -> Self {
        Self((!counters.is_zero()).then(|| Box::new(counters)))
    }

    pub(crate) fn get(&self) -> Counters {
        self.0.as_deref().copied().unwrap_or_default()
    }

    pub(crate) fn set(&mut self, counters: Counters) {
        **self.0.get_or_insert_default() = counters;
    }
}

/// One core's counts.
#[derive(Debug)]
pub struct Counts {
    /// Made with the first count.
    counts: OnceLock<Box<[AtomicU64; TALLIES]>>,
    mark: Mark,
}

impl Default for Counts {
    fn default() -> Self {
        Self::marking(Mark::default())
    }
}

impl Counts {
    /// Counts that set this mark.
    pub(crate) fn marking(mark: Mark) -> Self {
        Self {
            counts: OnceLock::new(),
            mark,
        }
    }

    /// Counts one.
    pub(crate) fn count(&self, tally: Tally) {
        self.add(tally, 1);
    }

    fn add(&self, tally: Tally, count: u64) {
        self.counts.get_or_init(zeros)[tally as usize].fetch_add(count, Relaxed);
        self.mark.set();
    }

    /// The counts so far.
    pub fn read(&self) -> Counters {
        self.counts.get().map_or_else(Counters::default, |counts| {
            Counters(std::array::from_fn(|i| counts[i].load(Relaxed)))
        })
    }
}

fn zeros<const N: usize>() -> Box<[AtomicU64; N]> {
    Box::new([const { AtomicU64::new(0) }; N])
}

/// One core's counts for one backend, and its latencies.
#[derive(Debug)]
pub struct Recorder {
    counts: Counts,
    /// Made with the first request, as many backends have none.
    latency: OnceLock<Box<[AtomicU64; histogram::BUCKETS]>>,
    latency_sum_us: AtomicU64,
    /// The largest Retry-After seen since the reporter last asked, in ms.
    max_retry_after_ms: AtomicU32,
}

impl Recorder {
    /// One whose requests set this mark.
    pub(crate) fn marking(mark: Mark) -> Self {
        Self {
            counts: Counts::marking(mark),
            latency: OnceLock::new(),
            latency_sum_us: AtomicU64::new(0),
            max_retry_after_ms: AtomicU32::new(0),
        }
    }
}

impl Recorder {
    /// Counts one.
    pub fn count(&self, tally: Tally) {
        self.counts.count(tally);
    }

    /// Adds the latency of a served request whose usual latency is known.
    pub(crate) fn took(&self, took: Duration, usual_us: u32) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.counts.add(Tally::TookUs, micros);
        self.counts.add(Tally::UsualUs, usual_us.into());
        self.counts.count(Tally::Timed);
    }

    /// Counts a completed request's latency.
    pub(crate) fn latency(&self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let latency = self.latency.get_or_init(zeros);
        latency[histogram::bucket(micros)].fetch_add(1, Relaxed);
        self.latency_sum_us.fetch_add(micros, Relaxed);
    }

    /// Remembers the backend's own Retry-After.
    pub(crate) fn retry_after(&self, wanted: Duration) {
        let millis = u32::try_from(wanted.as_millis()).unwrap_or(u32::MAX);
        self.max_retry_after_ms.fetch_max(millis, Relaxed);
    }

    /// The counts so far.
    pub fn read(&self) -> Counters {
        self.counts.read()
    }

    /// Adds the latency histogram so far to `into`, and the sum in
    /// microseconds to what is returned.
    pub fn read_latency(&self, into: &mut [u64; histogram::BUCKETS]) -> u64 {
        let latency = self
            .latency
            .get()
            .into_iter()
            .flat_map(|latency| latency.iter());
        for (sum, bucket) in into.iter_mut().zip(latency) {
            *sum += bucket.load(Relaxed);
        }
        self.latency_sum_us.load(Relaxed)
    }

    /// The largest Retry-After since the last call.
    pub fn take_retry_after(&self) -> Duration {
        Duration::from_millis(self.max_retry_after_ms.swap(0, Relaxed).into())
    }
}
