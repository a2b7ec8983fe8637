//! A backend's queue as gateways see it: how long requests wait, how many are served, and how long
//! callers wait before they leave.
//!
//! A backend does not say that it has a queue. But then none of its answers is quick, or none comes
//! at all; a backend with idle workers gives some quick ones however slow others are. A new request
//! waits for those before it: requests in flight / answers a second (Little, 1961).
//!
//! [`QueueMonitor`] measures that, for the fleet and for one agent alike. [`Limiter`] turns it into a
//! share of the demand, for agents that keep no [learned limit](crate::backpressure).

mod limiter;
mod mean;
mod monitor;
mod patience;
mod released;

use std::time::Duration;

pub use self::limiter::{Limiter, Terms};
pub use self::monitor::QueueMonitor;
#[doc(hidden)]
pub use self::released::{Flow, Queue, SPAN, Slowness, failover::FailoverLimit};

/// Seconds of delay that a busy host or a longer route explain.
const NOISE: f64 = 0.3;

/// A new request waits at most so many times as long as the latest quick answers did.
const OVERTAKES: f64 = 4.0;

/// The share of callers that leave when hardly anybody is served.
const NEARLY_ALL: f64 = 0.75;

/// A region loses callers if this share more of them leave than in another, of so many of the latest.
const LOSES_SHARE: f64 = 0.03;
const LOSES_SAMPLE: f64 = 128.0;

/// Callers that wait for this many seconds without any answer may be long polls.
const LONG_POLL: f64 = 8.0;

/// After a stall, answers show within this multiple of the usual latency how much a backend takes.
const RECOVERY: f64 = 4.0;

/// A region that had a queue takes no other region's place for this long.
const FULL_FOR: Duration = Duration::from_secs(30);

/// One backend's queue. Times are seconds, rates are requests a second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct QueueState {
    /// Requests that are meant for it.
    pub wanted: f64,
    /// Requests that it serves.
    pub served: f64,
    /// Requests that wait for an answer, as a number.
    pub waiting: f64,
    /// Requests that wait for it at agents, as a number.
    pub held: f64,
    /// The share of the latest requests that ended without an answer.
    pub leaving: f64,
    /// Mean wait of the latest answers; since the last one, if that is longer and requests wait.
    pub latency: f64,
    /// Mean wait while there is no queue.
    pub usual: f64,
    /// How long even its quick answers take, or how long none has come.
    pub delay: f64,
    /// How much of that is unusual.
    pub excess: f64,
    /// When two of three callers have left; `None`: they were not seen to.
    pub patience: Option<f64>,
    /// It is asked for more than usual.
    pub is_in_demand: bool,
    /// It is asked for more than usual and has not slowed down, so load is the cause of a queue.
    pub is_crowded: bool,
    /// It was asked for more than usual at some time since it became slow.
    pub(crate) is_slow_by_demand: bool,
    /// It has a queue, also one at agents, or more requests in flight than it usually has at this rate.
    pub is_full: bool,
    /// It was full lately.
    pub was_full: bool,
    /// Requests in flight for each one a second while there is no queue: how long they stay,
    /// whether they are answered or not. 0: not known.
    pub stay: f64,
    /// The wait of the newest request that has waited much longer than failures take.
    pub(crate) outlasts_failures: Option<f64>,
    /// Requests that it serves while there is no queue.
    usual_rate: f64,
    /// The highest `latency` since its answers were last as quick as usual.
    worst: f64,
    /// As `leaving`, of more requests and however soon their callers left.
    lost: f64,
    /// Of the latest callers that left, the share whose requests a later one had overtaken.
    overtaken: f64,
    /// A crowd made it slow before callers left, so its demand is not only their retries.
    began_with_crowd: bool,
    /// Time since it was last asked for twice as much as usual.
    since_surge: Option<Duration>,
    /// Its `delay` is that of answers, not of silence.
    is_answering: bool,
}

impl QueueState {
    /// Whether requests wait much longer than usual.
    pub fn is_slow(&self) -> bool {
        self.excess > NOISE
    }

    /// Whether callers are known to wait for a few seconds only.
    pub fn callers_leave_soon(&self) -> bool {
        self.patience.is_some_and(|patience| patience < LONG_POLL)
    }

    /// Whether it is asked for twice as much as usual, which chance does not explain.
    pub(crate) fn is_surging(&self) -> bool {
        self.is_in_demand && self.wanted > 2.0 * self.usual_rate
    }

    /// Whether its latest answers are to requests that were sent during a surge, or before its end.
    pub fn answers_surge(&self) -> bool {
        self.since_surge
            .is_some_and(|since| since.as_secs_f64() < self.latency)
    }

    /// The share of its demand that is usual, if there was a surge `within` this time.
    pub(crate) fn usual_share(&self, within: Duration) -> Option<f64> {
        let has_surged = self.since_surge.is_some_and(|since| since < within);
        has_surged.then(|| (self.usual_rate / self.wanted).min(1.0))
    }

    /// Seconds that requests spend in its queue.
    pub fn queued(&self) -> f64 {
        match self.is_slow() {
            true => (self.latency - self.usual).max(0.0),
            false => 0.0,
        }
    }

    /// Seconds after a stall in which it is not known whether it can serve everybody. A crowd has shown
    /// that it cannot.
    pub fn recovery(&self) -> f64 {
        match self.began_with_crowd {
            true => 0.0,
            false => RECOVERY * self.usual,
        }
    }

    /// Whether it should get the callers of `other`, which fails or is slow: it has had room, and
    /// is not as slow as `other`.
    pub fn can_replace(&self, other: &Self, other_is_slow: bool) -> bool {
        let is_as_slow = other_is_slow && 1.5 * self.latency > other.worst;
        !self.was_full && !is_as_slow
    }

    /// Whether more callers leave without an answer than did at `other`, as when it is too far away
    /// for the impatient ones.
    pub fn loses_callers_of(&self, other: &Self) -> bool {
        self.lost > other.lost + LOSES_SHARE
    }

    /// The same with the requests of other replicas, which make them `factor` times as many.
    #[must_use]
    pub fn times(self, factor: f64) -> Self {
        Self {
            wanted: self.wanted * factor,
            served: self.served * factor,
            waiting: self.waiting * factor,
            held: self.held * factor,
            usual_rate: self.usual_rate * factor,
            ..self
        }
    }

    /// Whether callers leave because their own requests take long: a queue would not have let later ones pass.
    /// In a crowd that proves nothing, as the queues of its endpoints differ.
    fn is_slow_without_queue(&self) -> bool {
        self.overtaken > 0.5 && !self.began_with_crowd
    }

    /// Requests a second that leave its queue, answered or not. Callers that leave at the end of a
    /// long queue make it no quicker, so they count for half at most.
    fn outflow(&self) -> f64 {
        self.served / (1.0 - self.leaving.min(0.5))
    }

    /// Requests that a new one waits for. Not all that wait, if quick answers overtake them.
    fn ahead(&self) -> f64 {
        match self.is_answering {
            true => self.waiting.min(OVERTAKES * self.delay * self.served),
            false => self.waiting,
        }
    }

    /// The share of the demand that makes `part` of what it serves; 0 while it is silent.
    fn share_to_serve(&self, part: f64) -> f64 {
        match self.is_answering {
            true => part * self.served / self.wanted,
            false => 0.0,
        }
    }
}

/// Where else the requests of a backend could go.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Elsewhere {
    /// Requests a second that other regions have room for; 0: there is none.
    pub room: f64,
    /// How much longer than usual requests wait in the best of them, in seconds.
    pub excess: f64,
    /// How long callers wait, in seconds, as other regions have learned it.
    pub patience: Option<f64>,
    /// How long requests [`stay`](QueueState::stay) in another region.
    pub stay: f64,
    /// One of them is limited, so this backend may be getting its callers.
    pub sends_callers: bool,
}
