//! One core's request counters for one backend. Only that core writes them, so their cache lines
//! stay on that core. The reporter reads the counters and computes differences. Counters only
//! increase (and wrap), so readers need no lock.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use fleet_rules::{
    histogram,
    outcome::{FailureKind, OutcomeClass},
    shed::{ByPriority, Priority},
};

use crate::admit::{counts::dirty_set::Mark, rejection::RejectionReason};

/// Identifies one of the request counters that are kept for each backend or, where noted, for each
/// service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(usize)]
pub enum Tally {
    /// Requests meant for the backend, including rejected ones.
    Demand,
    /// Reads meant for the backend, including rejected ones.
    IdempotentDemand,
    /// Incoming requests of CRITICAL priority. A service's counter includes all such requests. A
    /// backend's counter excludes those that the failover plan sent to other regions.
    WantedCritical,
    /// Incoming requests of HIGH priority. A backend's counter excludes those that the failover
    /// plan sent to other regions.
    WantedHigh,
    /// Incoming requests of NORMAL priority. A backend's counter excludes those that the failover
    /// plan sent to other regions.
    WantedNormal,
    /// Incoming requests of LOW priority. A backend's counter excludes those that the failover plan
    /// sent to other regions.
    WantedLow,
    /// Requests that were served successfully.
    Success,
    /// Requests that the backend rejected as overloaded.
    Overload,
    /// Requests that failed because no connection could be established.
    Connect,
    /// Requests that timed out.
    Timeout,
    /// Requests whose response was cut off or malformed.
    Reset,
    /// Responses with a 5xx status other than 503.
    Http5xx,
    /// Responses with a gRPC status that indicates failure.
    Grpc,
    /// Requests whose client disconnected before they finished.
    ClientGone,
    /// Requests whose client gave up after waiting much longer than normal for response headers.
    /// The counter of a service also includes clients that gave up in the agent's queue, however
    /// briefly they waited.
    Abandoned,
    /// Requests that the agent cancelled to free their concurrency slot, because their client had
    /// stalled.
    Evicted,
    /// Requests that were sent before the breaker last opened, and finished afterwards. Their
    /// outcomes say nothing about the backend's current health.
    Straggler,
    /// Counts the requests that took much longer than normal, whatever their outcome. Each is
    /// counted when it finishes.
    Slow,
    /// Slow requests that were counted while still in flight, because their response was overdue.
    Overdue,
    /// Requests that were counted as `Overdue` while in flight, and have now finished.
    Late,
    /// The total latency, in microseconds, of served requests whose baseline latency is known.
    TookUs,
    /// The total baseline latency, in microseconds, of the requests counted in `TookUs`.
    UsualUs,
    /// The number of served requests whose baseline latency is known, which are the requests summed
    /// in `TookUs` and `UsualUs`.
    Timed,
    /// Counts the requests that have started waiting for response headers. Subtracting `Waited`
    /// gives the number that are still waiting.
    Waits,
    /// Counts the requests that have stopped waiting for response headers. Subtracting this from
    /// `Waits` gives the number that are still waiting.
    Waited,
    /// Requests that the agent rejected because the fleet's or the POP's breaker is open.
    RefusedOpen,
    /// Requests that the agent rejected because the breaker is half-open.
    RefusedHalfOpen,
    /// Requests that the agent rejected because a recovering backend admits only part of its
    /// traffic while it ramps back up.
    RefusedRamp,
    /// Requests that the agent's local breaker rejected.
    RefusedLocal,
    /// Requests that the agent rejected because too many were in flight.
    RefusedLimit,
    /// Requests that the agent rejected after they waited too long in the queue.
    RefusedQueueTimeout,
    /// Requests that the agent rejected because of an operator's override.
    RefusedOverride,
    /// Requests that the agent rejected because they exceeded the share admitted by the throttle.
    RefusedThrottle,
    /// Requests that were rejected because the write region took no writes.
    RefusedWriteRegion,
    /// Requests that would have been rejected, but were forwarded because the service is in SHADOW
    /// (dry-run) mode.
    Shadowed,
    /// A service's requests that got a 5xx or 429 response, either from a backend or from the agent
    /// because forwarding failed.
    Failed,
    /// A service's requests that the agent rejected for any reason other than a quota.
    Refused,
    /// Counts the requests that were rejected because the failover plan had no region with spare
    /// capacity. They are also counted in `Refused`.
    Shed,
    /// A service's requests that were deliberately failed or delayed as part of a failover drill.
    Drilled,
    /// Counts the retries that were sent to this backend after an earlier attempt had failed.
    Retry,
    /// Failed requests not retried because the retry budget was used up.
    RetryBudget,
    /// Failed requests that were not retried because no backend admitted the retry.
    RetryRefused,
    /// A service's requests that were rejected by its quota. They do not count as demand.
    OverQuota,
    /// Responses that cannot be forwarded, because their headers exceed the limits or they use an
    /// unexpected transfer coding.
    Unfit,
}

/// The number of counters in a [`Counters`].
pub const TALLIES: usize = Tally::Unfit as usize + 1;

/// The counter of incoming requests for each priority, in the order of [`Priority::ALL`].
const WANTED: [Tally; 4] = [
    Tally::WantedCritical,
    Tally::WantedHigh,
    Tally::WantedNormal,
    Tally::WantedLow,
];

/// The counters of request outcomes, with their names in metrics and in `/state`.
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

/// The counters of retry results, with their names in metrics and in `/state`.
pub const RETRIES: [(&str, Tally); 3] = [
    ("sent", Tally::Retry),
    ("budget_exhausted", Tally::RetryBudget),
    ("refused", Tally::RetryRefused),
];

/// The counters of rejected requests, with the name of each rejection reason.
pub const REFUSALS: [(&str, Tally); 9] = [
    (RejectionReason::Open.as_str(), Tally::RefusedOpen),
    (RejectionReason::HalfOpen.as_str(), Tally::RefusedHalfOpen),
    (RejectionReason::Ramp.as_str(), Tally::RefusedRamp),
    (RejectionReason::Local.as_str(), Tally::RefusedLocal),
    (RejectionReason::Limit.as_str(), Tally::RefusedLimit),
    (
        RejectionReason::QueueTimeout.as_str(),
        Tally::RefusedQueueTimeout,
    ),
    (RejectionReason::Override.as_str(), Tally::RefusedOverride),
    (RejectionReason::Throttle.as_str(), Tally::RefusedThrottle),
    (
        RejectionReason::WriteRegion.as_str(),
        Tally::RefusedWriteRegion,
    ),
];

/// Outcomes of a service's requests, with their names in metrics and in `/state`.
pub const SERVED: [(&str, Tally); 8] = [
    ("succeeded", Tally::Success),
    ("failed", Tally::Failed),
    ("refused", Tally::Refused),
    ("shed", Tally::Shed),
    ("shadowed", Tally::Shadowed),
    ("drilled", Tally::Drilled),
    ("over_quota", Tally::OverQuota),
    ("abandoned", Tally::Abandoned),
];

impl Tally {
    /// Returns the counter for an outcome class.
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

    /// Returns the counter for a rejection reason.
    pub const fn of_refusal(reason: RejectionReason) -> Self {
        match reason {
            RejectionReason::Open => Self::RefusedOpen,
            RejectionReason::HalfOpen => Self::RefusedHalfOpen,
            RejectionReason::Ramp => Self::RefusedRamp,
            RejectionReason::Local => Self::RefusedLocal,
            RejectionReason::Limit => Self::RefusedLimit,
            RejectionReason::QueueTimeout => Self::RefusedQueueTimeout,
            RejectionReason::Override => Self::RefusedOverride,
            RejectionReason::Throttle => Self::RefusedThrottle,
            RejectionReason::WriteRegion => Self::RefusedWriteRegion,
        }
    }

    /// Returns the counter of incoming requests of the given priority.
    pub const fn wanted(priority: Priority) -> Self {
        WANTED[priority as usize]
    }

    /// Returns whether requests increase this counter while all is well.
    const fn is_routine(self) -> bool {
        matches!(
            self,
            Self::Demand
                | Self::IdempotentDemand
                | Self::WantedCritical
                | Self::WantedHigh
                | Self::WantedNormal
                | Self::WantedLow
                | Self::Success
                | Self::ClientGone
                | Self::TookUs
                | Self::UsualUs
                | Self::Timed
                | Self::Waits
                | Self::Waited
        )
    }
}

/// The values of all request counters at one moment, or the difference between two such readings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counters([u64; TALLIES]);

impl Default for Counters {
    fn default() -> Self {
        Self([0; TALLIES])
    }
}

impl Counters {
    /// Returns the value of one counter.
    pub const fn get(&self, tally: Tally) -> u64 {
        self.0[tally as usize]
    }

    /// Returns the number of completed requests, excluding those whose client disconnected
    /// (`ClientGone`).
    pub fn completed(&self) -> u64 {
        self.get(Tally::Success) + self.get(Tally::Overload) + self.failed()
    }

    /// Returns the number of failed requests.
    pub fn failed(&self) -> u64 {
        use Tally::{Connect, Grpc, Http5xx, Reset, Timeout};
        [Connect, Timeout, Reset, Http5xx, Grpc]
            .into_iter()
            .map(|tally| self.get(tally))
            .sum()
    }

    /// Returns the number of slow calls, including those still in flight.
    pub fn slow(&self) -> u64 {
        self.get(Tally::Slow) + self.get(Tally::Overdue)
    }

    /// Returns only the successes that were certainly not slow.
    pub(crate) fn quick_successes(&self) -> Self {
        let slow = self.get(Tally::Slow) + self.get(Tally::Late);
        let mut only = Self::default();
        only.0[Tally::Success as usize] = self.get(Tally::Success).saturating_sub(slow);
        only
    }

    /// Returns the number of incoming requests of each priority.
    pub fn wanted(&self) -> ByPriority {
        ByPriority(WANTED.map(|tally| self.get(tally) as f64))
    }

    /// Returns whether all counters are zero.
    pub fn is_zero(&self) -> bool {
        self.0.iter().all(|count| *count == 0)
    }

    /// Adds each request count in `other` to the matching count in `self`.
    pub fn add(&mut self, other: &Self) {
        for (mine, theirs) in self.0.iter_mut().zip(other.0) {
            *mine = mine.wrapping_add(theirs);
        }
    }

    /// Returns how much each request counter has increased from the `earlier` reading to this one.
    pub fn since(&self, earlier: &Self) -> Self {
        let mut delta = *self;
        for (now, before) in delta.0.iter_mut().zip(earlier.0) {
            *now = now.wrapping_sub(before);
        }
        delta
    }
}

/// The most recently read values of a set of request counters. Nothing is allocated while all
/// values are zero, because a fleet can have thousands of backends and one agent uses few of them.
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

/// One core's request counters.
#[derive(Debug)]
pub struct Counts {
    /// The counters, allocated on first use.
    counts: OnceLock<Box<[AtomicU64; TALLIES]>>,
    mark: Mark,
}

impl Default for Counts {
    fn default() -> Self {
        Self::marking(Mark::default())
    }
}

impl Counts {
    /// Creates request counters that set the flag `mark` whenever they change, so that the
    /// background task can skip idle backends.
    pub(crate) fn marking(mark: Mark) -> Self {
        Self {
            counts: OnceLock::new(),
            mark,
        }
    }

    /// Increments one counter.
    #[inline]
    pub(crate) fn count(&self, tally: Tally) {
        self.add(tally, 1);
    }

    #[inline]
    fn add(&self, tally: Tally, count: u64) {
        self.counts.get_or_init(zeros)[tally as usize].fetch_add(count, Relaxed);
        if tally.is_routine() {
            self.mark.set();
        } else {
            self.mark.urge();
        }
    }

    /// Returns a snapshot of the counters.
    pub fn read(&self) -> Counters {
        self.counts.get().map_or_else(Counters::default, |counts| {
            Counters(std::array::from_fn(|i| counts[i].load(Relaxed)))
        })
    }
}

fn zeros<const N: usize>() -> Box<[AtomicU64; N]> {
    Box::new([const { AtomicU64::new(0) }; N])
}

/// One core's request counters and latency histogram for one backend.
#[derive(Debug)]
pub struct Recorder {
    counts: Counts,
    /// The latency histogram. It is allocated on the first request, because many backends get none.
    latency: OnceLock<Box<[AtomicU64; histogram::BUCKETS]>>,
    latency_sum_us: AtomicU64,
    /// The largest Retry-After that the backend has sent, in milliseconds. The value is reset
    /// whenever it is read for a report to the control plane.
    max_retry_after_ms: AtomicU32,
}

impl Recorder {
    /// Creates a recorder that sets the flag `mark` whenever it counts a request, so that the
    /// background task can skip idle backends.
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
    /// Increments one counter.
    pub fn count(&self, tally: Tally) {
        self.counts.count(tally);
    }

    /// Adds a served request's latency (`took`) and the normal latency for its kind (`usual_us`) to
    /// two running totals, whose ratio shows how much the backend has slowed down.
    pub(crate) fn took(&self, took: Duration, usual_us: u32) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.counts.add(Tally::TookUs, micros);
        self.counts.add(Tally::UsualUs, usual_us.into());
        self.counts.count(Tally::Timed);
    }

    /// Records a completed request's latency in the histogram.
    pub(crate) fn latency(&self, latency: Duration) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let latency = self.latency.get_or_init(zeros);
        latency[histogram::bucket(micros)].fetch_add(1, Relaxed);
        self.latency_sum_us.fetch_add(micros, Relaxed);
    }

    /// Records a Retry-After value that the backend sent.
    pub(crate) fn retry_after(&self, wanted: Duration) {
        let millis = u32::try_from(wanted.as_millis()).unwrap_or(u32::MAX);
        self.max_retry_after_ms.fetch_max(millis, Relaxed);
    }

    /// Returns a snapshot of the counters.
    pub fn read(&self) -> Counters {
        self.counts.read()
    }

    /// Adds this core's latency histogram to `into`, and returns the sum of all latencies in
    /// microseconds.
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

    /// Returns the largest Retry-After that the backend has sent since the last call.
    pub fn take_retry_after(&self) -> Duration {
        Duration::from_millis(self.max_retry_after_ms.swap(0, Relaxed).into())
    }
}
