//! Infers a backend's internal queue from what agents observe: latency, throughput, and how long
//! clients wait before giving up.
//!
//! A backend does not report that it has a queue. But a backend with a queue returns no fast
//! responses, or no responses at all, whereas a backend with idle workers always returns some fast
//! ones. The wait of a new request is the number of requests in flight divided by the responses per
//! second (Little, 1961).
//!
//! [`QueueMonitor`] takes these measurements, both for the fleet and for a single agent.
//! [`Limiter`] turns them into a share of the demand to admit, for agents that do not support the
//! [learned limit](crate::backpressure).

pub(crate) mod client_timeout;
mod limiter;
mod monitor;

use std::time::Duration;

use crate::{outliers::SURPLUS, time::Timestamp};

pub use self::limiter::{Limiter, LimiterInputs};
pub use self::monitor::QueueMonitor;

/// The extra delay, in seconds, that a busy host or a longer network route can explain without any
/// queue.
const NOISE: f64 = 0.3;

/// Caps the predicted time that a new request spends in a backend's queue. The cap is this multiple
/// of the latency of the backend's fastest recent responses. Fast responses prove that new requests
/// do not wait behind all pending requests.
pub(crate) const OVERTAKES: f64 = 4.0;

/// The share of clients that must give up waiting for a backend to count as serving almost nobody.
const NEARLY_ALL: f64 = 0.75;

/// A silent backend is losing its clients once more than this share of them has given up.
const SILENT_LEAVING_SHARE: f64 = 0.25;

/// The margin for deciding that more clients give up in one region than in another. The share of
/// clients that give up must be higher by more than `LOSES_SHARE` (3 percentage points). The share
/// is measured over about the last `LOSES_SAMPLE` requests.
const LOSES_SHARE: f64 = 0.03;
const LOSES_SAMPLE: f64 = 128.0;

/// The client timeout, in seconds, at or above which requests may be long polls. Long polls are
/// slow by design, so their latency does not indicate a queue.
const LONG_POLL: f64 = 8.0;

/// The time that a backend needs after a stall before its throughput can be measured again, as a
/// multiple of its baseline latency.
const RECOVERY: f64 = 4.0;

/// How long a region counts as too busy to take over another region's traffic after it last had a
/// queue.
const FULL_FOR: Duration = Duration::from_secs(30);

/// Fewer responses per second cannot show whether less traffic would help a backend.
const LEAST_THROUGHPUT: f64 = 4.0;

/// A backend has stopped serving its normal traffic once this many responses are missing. A quiet one often
/// lacks a few.
const MISSED: f64 = 16.0;

/// The measured state of one backend's queue. Times are in seconds, and rates are in requests per
/// second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct QueueState {
    /// The requests per second destined for the backend.
    pub wanted: f64,
    /// The requests per second that the backend serves.
    pub served: f64,
    /// The number of requests in flight to the backend.
    pub waiting: f64,
    /// The number of requests that are waiting in agents' queues to be sent to the backend.
    pub held: f64,
    /// The share of recent requests that ended without a response.
    pub leaving: f64,
    /// The number of seconds by which the mean of the latest responses exceeds the baseline. Unlike
    /// `latency`, this does not grow while the backend is silent.
    pub(crate) slower_by: f64,
    /// The mean latency of recent responses, or the time since the last response if that is longer
    /// and requests are pending.
    pub latency: f64,
    /// The backend's baseline latency in seconds: its mean latency while it has no queue.
    pub usual: f64,
    /// The latency of the backend's fastest recent responses, or the time since its last response
    /// if that is longer.
    pub delay: f64,
    /// The number of seconds by which the backend's fastest recent responses are slower than its
    /// normal latency range. A clear excess marks the backend as slow.
    pub excess: f64,
    /// How many seconds clients wait for a response before two thirds of them have given up, or
    /// `None` if that has not been observed.
    pub patience: Option<f64>,
    /// Whether more requests per second are destined for the backend than is normal for it.
    pub is_in_demand: bool,
    /// Whether any queue at the backend is caused by high load. This is true if demand is above
    /// normal and throughput has not dropped.
    pub is_crowded: bool,
    /// Whether the backend's slowness may be caused by load. This is true if demand has been above
    /// normal at any time after the backend became slow.
    pub(crate) is_slow_by_demand: bool,
    /// Whether the backend has no spare capacity: requests are queueing at the backend or at
    /// agents, or more requests are in flight than is normal at the current request rate.
    pub is_full: bool,
    /// Whether the backend recently had no spare capacity (`is_full`). Such a backend does not take
    /// over another region's traffic.
    pub was_full: bool,
    /// The mean time that a request stays in flight while there is no queue, whether or not it gets
    /// a response. Computed as requests in flight divided by the request rate, or 0 if unknown.
    pub stay: f64,
    /// Evidence that the backend is accepting work instead of failing at once. The evidence is a
    /// request that has been pending for much longer than the backend's errors take to arrive.
    /// Holds the age in seconds of the newest such request, or `None` if there is no such request.
    pub(crate) outlasts_failures: Option<f64>,
    /// The requests per second that the backend serves while there is no queue.
    baseline_rate: f64,
    /// Whether that rate has been measured for long enough to expect further requests.
    has_regular_traffic: bool,
    /// The backend's peak `latency` during its current slow period, in seconds. Another region must
    /// be clearly faster than this to take over the traffic.
    worst: f64,
    /// The share of requests that ended without a response. Unlike `leaving`, this covers more
    /// requests and includes clients that gave up early.
    lost: f64,
    /// Whether a traffic spike slowed the backend before clients began to give up. If so, the extra
    /// demand is real and not just retries by those clients.
    began_with_spike: bool,
    /// The time that has passed since the last traffic spike. A spike is demand above twice the
    /// backend's normal request rate.
    since_surge: Option<Duration>,
    /// Whether the backend is returning responses. If true, `delay` is the latency of actual
    /// responses. If false, `delay` is the time since the last response.
    is_answering: bool,
    /// Whether the backend accepts requests but responds to nobody.
    pub(crate) is_hung: bool,
    /// When the backend last served a request. Unlike the breaker's evidence, this includes the
    /// requests that were sent before the breaker opened.
    pub(crate) responded_at: Timestamp,
}

impl QueueState {
    /// Returns whether latency is well above its baseline.
    pub fn is_slow(&self) -> bool {
        self.excess > NOISE
    }

    /// Returns whether the backend has gone without a response for unusually long.
    pub(crate) fn is_stalled(&self) -> bool {
        !self.is_answering && self.is_slow()
    }

    /// Returns whether the backend has stalled, and its clients are giving up.
    pub(crate) fn loses_callers_in_silence(&self) -> bool {
        self.is_stalled() && self.leaving > SILENT_LEAVING_SHARE
    }

    /// Returns whether the backend is in a traffic spike. Demand must be more than twice the normal
    /// request rate, and the rise must be too large to be chance.
    pub(crate) fn is_surging(&self) -> bool {
        self.is_in_demand && self.wanted > 2.0 * self.baseline_rate
    }

    /// Returns whether the backend gets far more requests than normal, and still serves as many as before.
    /// Work that it has accepted counts too, because responses lag behind at the start of a spike.
    pub(crate) fn keeps_throughput(&self) -> bool {
        let accepts_more = self.is_crowded
            && self.outlasts_failures.is_some()
            && self.waiting > self.baseline_rate * self.usual;
        let serves_as_many =
            self.is_in_demand && self.served > (0.8 * self.baseline_rate).max(LEAST_THROUGHPUT);
        self.wanted > 1.5 * self.baseline_rate && (accepts_more || serves_as_many)
    }

    /// Returns whether `errors` per second come on top of the normal traffic, which is still served.
    pub(crate) fn serves_beside(&self, errors: f64, now: Timestamp) -> bool {
        let missed = now.since(self.responded_at).as_secs_f64() * self.baseline_rate;
        self.has_regular_traffic && errors > SURPLUS * self.baseline_rate && missed < MISSED
    }

    /// Returns the share of the current demand that equals the backend's normal request rate,
    /// capped at 1. Returns `None` unless a traffic spike occurred less than `within` ago.
    pub(crate) fn baseline_share(&self, within: Duration) -> Option<f64> {
        let has_surged = self.since_surge.is_some_and(|since| since < within);
        has_surged.then(|| (self.baseline_rate / self.wanted).min(1.0))
    }

    /// Returns the seconds that requests spend in the backend's queue.
    pub fn queued(&self) -> f64 {
        if self.is_slow() {
            (self.latency - self.usual).max(0.0)
        } else {
            0.0
        }
    }

    /// Returns how many seconds it takes to measure the backend's capacity again after the backend
    /// has stalled. Returns 0 if a traffic spike has already shown that the backend cannot serve
    /// all demand.
    pub fn recovery(&self) -> f64 {
        if self.began_with_spike {
            0.0
        } else {
            RECOVERY * self.usual
        }
    }

    /// Returns whether this backend should take over the traffic of `other`, which is failing or
    /// slow. This backend must not have had a queue recently. If `other` is slow, this backend must
    /// also be clearly faster.
    pub fn can_replace(&self, other: &Self, other_is_slow: bool) -> bool {
        let is_as_slow = other_is_slow && 1.5 * self.latency > other.worst;
        !self.was_full && !is_as_slow
    }

    /// Returns whether a clearly larger share of clients gives up at this backend than at the
    /// backend `other`. This can happen if this backend's region is too far away for clients with
    /// short timeouts.
    pub fn loses_callers_of(&self, other: &Self) -> bool {
        self.lost > other.lost + LOSES_SHARE
    }

    /// Returns this queue state with all rates and counts multiplied by `factor`, to account for
    /// the traffic that is reported to other control-plane replicas.
    #[must_use]
    pub fn times(self, factor: f64) -> Self {
        Self {
            wanted: self.wanted * factor,
            served: self.served * factor,
            waiting: self.waiting * factor,
            held: self.held * factor,
            baseline_rate: self.baseline_rate * factor,
            ..self
        }
    }

    /// Returns the requests per second that leave the backend's queue, whether served or abandoned.
    /// The result is capped at twice the served rate, because clients that give up at the back of a
    /// long queue do not make it move faster.
    fn outflow(&self) -> f64 {
        self.served / (1.0 - self.leaving.min(0.5))
    }

    /// Estimates how many requests are ahead of a new request in the backend's queue. The estimate
    /// is below the number of pending requests if fast responses show that new requests overtake
    /// pending ones.
    fn ahead(&self) -> f64 {
        if self.is_answering {
            self.waiting.min(OVERTAKES * self.delay * self.served)
        } else {
            self.waiting
        }
    }

    /// Returns the share of the demand to admit so that the backend receives `part` times its
    /// current throughput. Returns 0 while the backend is not responding.
    fn share_to_serve(&self, part: f64) -> f64 {
        if self.is_answering {
            part * self.served / self.wanted
        } else {
            0.0
        }
    }
}

/// The state of the other regions to which a backend's requests could fail over.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Elsewhere {
    /// The spare capacity of the other regions in requests per second, or 0 if there is none.
    pub room: f64,
    /// The lowest extra latency among the service's other regions, in seconds. Extra latency is the
    /// amount above a region's normal latency.
    pub excess: f64,
    /// The time after which clients give up, in seconds, as measured in the other regions.
    pub patience: Option<f64>,
    /// The mean time, in seconds, that a request is in flight in another region while that region
    /// has no queue. This is that region's [`stay`](QueueState::stay).
    pub stay: f64,
    /// Whether another region's traffic is being limited, in which case this backend may be
    /// receiving that region's excess requests.
    pub sends_callers: bool,
}
