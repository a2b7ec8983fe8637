//! Computes the share of a backend's demand that it can serve before clients time out.
//!
//! Requests are admitted at about the rate at which the backend serves them. That rate is adjusted
//! up or down so that queued requests are served just before their clients would give up. The
//! backend therefore stays busy, and the limit lifts by itself when the queue shrinks.

use std::time::Duration;

use super::{Elsewhere, FULL_FOR, LONG_POLL, NEARLY_ALL, QueueMonitor, QueueState};
use crate::{
    effect::Goodput,
    rules::{Exception, Mechanism},
    shed::{Mix, Priority},
    time::Timestamp,
    waits::Waits,
};

/// The base of the client timeout that is assumed until clients are seen to give up, in seconds.
/// Three times the backend's baseline latency is added. A plain proxy waits about as long.
const DEFAULT_CLIENT_TIMEOUT: f64 = 60.0;

/// The safety margin between the longest allowed queueing time and the client timeout. The margin
/// is `RESERVE_SHARE` of the timeout, but at most `MAX_RESERVE_SECONDS`.
const RESERVE_SHARE: f64 = 0.2;
const MAX_RESERVE_SECONDS: f64 = 2.0;

/// The slowdown that indicates a long queue, as a multiple of the backend's normal mean latency.
/// Even the backend's fastest responses must be slower than this.
const QUEUED: f64 = 1.2;

/// The queueing time allowed for LOW priority requests, as a share of the time allowed for other
/// requests. The shorter time causes LOW requests to be shed first.
const LOW_WAITS: f64 = 0.75;

/// The minimum time, in seconds, that a request must save to be worth sending to another region.
const WORTH_MOVING: f64 = 1.0;

/// A backend with a long queue counts as overloaded only if it still serves at least this share of
/// its baseline rate. With lower throughput, it has probably slowed down or stalled instead.
const WORKING: f64 = 0.5;

/// The share of its throughput that a backend may lose under the limit.
const LOST: f64 = 0.4;

/// The period, in seconds, over which a backend's response rate is averaged to estimate its
/// capacity.
const CAPACITY_SPAN: f64 = 1.5;

/// The number of requests that may always be in flight to a backend, however tightly the backend is
/// limited.
const MIN_IN_FLIGHT: f64 = 2.0;

/// Lower bounds on the traffic sent to a backend that is still responding, as shares of its current
/// throughput. `MIN_SHARE_WHILE_ALL_WAIT` applies while no client gives up, and the bound falls
/// towards `MIN_SHARE` as more do. `MIN_SHARE` ensures enough new requests to measure the current
/// latency, which is taken from the fastest fifth of responses.
const MIN_SHARE_WHILE_ALL_WAIT: f64 = 0.9;
const MIN_SHARE: f64 = 0.3;

/// The small request rate that is still sent to a backend that is not responding, to notice its
/// recovery. The rate is `TRICKLE_RATE` requests per second, or `TRICKLE_SHARE` of the backend's
/// baseline rate if that is less.
const TRICKLE_RATE: f64 = 1.0;
const TRICKLE_SHARE: f64 = 0.4;

/// The minimum share of the demand to admit. The responses to these requests show when the backend
/// has capacity again.
const FLOOR: f64 = 0.02;

/// Keeps one backend's queue short by admitting only a share of its demand.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Limiter {
    state: State,
    /// The backend's estimated capacity: the requests per second that it served while most clients
    /// still waited for its responses.
    capacity: f64,
    /// The latency, in seconds, below which the backend's traffic is not limited. The value is
    /// raised when reducing the backend's load has failed to make it faster.
    tolerated: f64,
    /// When the share of clients that give up rose above one half, or `None` if the share is not
    /// that high now.
    leaving_since: Option<Timestamp>,
    /// When the backend was last seen to be overloaded: either its responses showed a long queue,
    /// or it finished working through abandoned requests.
    overloaded_at: Option<Timestamp>,
    at: Timestamp,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    Free,
    Limited {
        since: Timestamp,
        /// The requests per second that the backend served when limiting began. Used to detect a
        /// limit that only lowers throughput.
        served: f64,
        /// The last time that the backend's responses showed a queue.
        queued_at: Timestamp,
    },
    /// The backend is working through requests whose clients have disconnected, so no response
    /// shows its progress.
    Draining { abandoned: f64 },
}

/// The inputs to the queue limiter other than the queue measurements.
#[derive(Debug, Clone, Copy, Default)]
pub struct LimiterInputs {
    /// The latency to keep the backend within, if the service sets `breaker.latency_target`.
    pub latency_target: Option<Duration>,
    /// The state of the service's other regions.
    pub elsewhere: Elsewhere,
    /// The mix of priorities among the backend's requests.
    pub mix: Mix,
}

impl Limiter {
    /// Returns the share of the backend's demand to admit so that its queue stays short, up to 1.
    /// The caller must record the latest request measurements (`waits`) in `monitor` just before
    /// this call.
    pub fn share(
        &mut self,
        monitor: &mut QueueMonitor,
        waits: &Waits,
        terms: &LimiterInputs,
        now: Timestamp,
    ) -> f64 {
        let queue = monitor.state();
        let patience = queue.patience.or(terms.elsewhere.patience);
        let limit = longest_wait(&queue, patience, terms.latency_target);
        self.follow(&queue, now);
        let limit = limit.max(self.tolerated);
        // Compute `late`, the queueing time at which most responses would arrive after their
        // clients have given up. At the allowed queueing time (`limit`), only some responses would
        // arrive too late.
        let late = match (terms.latency_target, terms.mix.shares()[Priority::Low]) {
            (None, 0.0) => limit.max(client_timeout_of(&queue, patience) - queue.usual),
            _ => limit,
        };
        let unusual = terms.latency_target.map_or(QUEUED * queue.usual, |_| 0.0);
        let is_long = queue.delay > self.tolerated.max(limit / 2.0).max(unusual)
            && queue.waiting > queue.outflow() * late;
        let is_late = is_long && self.is_late(&queue, patience, terms, now);
        let answers_queued = monitor.quick().unwrap_or_default() > QUEUED * queue.usual;
        if is_late && answers_queued {
            self.overloaded_at = Some(now);
        }
        self.state = match self.state {
            State::Free if is_late => self.limited(&queue, now),
            State::Free => State::Free,
            State::Limited { .. }
                if queue.leaving > 0.5
                    && self.is_silent(monitor)
                    && Mechanism::ThrottleDraining.decides() =>
            {
                State::Draining {
                    abandoned: queue.waiting,
                }
            }
            State::Limited {
                since,
                served,
                queued_at,
            } => self.check_effect(&queue, limit, since, served, queued_at, now),
            // Stop waiting for the backend's queue to drain if the backend returns errors (a
            // maintenance page, for example) instead of hanging.
            State::Draining { .. } if waits.answered.is_empty() && queue.leaving <= 0.5 => {
                State::Free
            }
            State::Draining { abandoned } if waits.answered.is_empty() => State::Draining {
                abandoned: abandoned + waits.left.total() as f64,
            },
            // A response arrived, so every request sent before it has been processed and the queue
            // has drained.
            State::Draining { .. } => {
                let recovery = if self.was_overloaded(now) {
                    0.0
                } else {
                    queue.recovery()
                };
                monitor.restart(self.capacity, recovery);
                self.overloaded_at = Some(now);
                self.limited(&monitor.state(), now)
            }
        };
        let queue = monitor.state();
        let least = kept_busy(&queue, terms.latency_target);
        // Allow a longer queueing time just after a stall. The backend's capacity can only be
        // measured by sending it more than it can serve immediately.
        let limit = match terms.latency_target {
            None if monitor.is_recovering() && !queue.is_slow() => limit.max(queue.recovery()),
            _ => limit,
        };
        let in_time = match self.state {
            State::Free => 1.0,
            State::Limited { .. } => by_priority(&queue, limit, terms.mix).max(least),
            // Send very few requests while the backend works through requests that clients have
            // abandoned. More requests would add to its backlog, and fewer would delay noticing
            // that it has caught up.
            State::Draining { abandoned } => {
                let least = TRICKLE_RATE.min(TRICKLE_SHARE * queue.baseline_rate);
                least.max(self.capacity / (MIN_IN_FLIGHT + abandoned).sqrt()) / queue.wanted
            }
        };
        let share = in_time.min(kept_home(&queue, terms.elsewhere).max(least));
        if share.is_nan() {
            1.0
        } else {
            share.clamp(FLOOR, 1.0)
        }
    }

    fn follow(&mut self, queue: &QueueState, now: Timestamp) {
        let passed = now.since(std::mem::replace(&mut self.at, now));
        if !queue.is_slow() && self.state == State::Free && !self.was_overloaded(now) {
            self.capacity = queue.served.max(queue.baseline_rate);
        } else if (queue.is_answering || !queue.is_slow()) && queue.leaving < 0.4 {
            let kept = (-passed.as_secs_f64() / CAPACITY_SPAN).exp();
            self.capacity = self.capacity * kept + queue.served * (1.0 - kept);
        }
        self.tolerated = if queue.leaving > NEARLY_ALL {
            // Almost all clients are giving up, so stop tolerating the backend's high latency and
            // let limiting start again. There is little left to lose.
            0.0
        } else {
            self.tolerated.min(2.0 * queue.latency)
        };
        self.leaving_since = (queue.leaving > 0.5).then(|| self.leaving_since.unwrap_or(now));
    }

    fn limited(&self, queue: &QueueState, now: Timestamp) -> State {
        State::Limited {
            since: now,
            served: queue.served.max(self.capacity),
            queued_at: now,
        }
    }

    /// Returns whether the backend was overloaded recently. If so, its capacity may be lower than
    /// the rate that it normally serves.
    pub(crate) fn was_overloaded(&self, now: Timestamp) -> bool {
        self.overloaded_at
            .is_some_and(|at| now.since(at) < FULL_FOR)
    }

    /// Returns whether the backend has stopped responding. This is so if the time since its last
    /// response is long enough for several responses at its estimated capacity.
    fn is_silent(&self, monitor: &QueueMonitor) -> bool {
        monitor.silent_for() * self.capacity > 2.0 * MIN_IN_FLIGHT && !monitor.is_recovering()
    }

    /// Returns whether a long queue justifies limiting the backend. It does if the backend is
    /// overloaded, or if a latency target is set.
    ///
    /// A backend that has stalled or serves very little may instead recover before its clients give
    /// up. It is limited only after almost no client has been served for a whole client timeout.
    fn is_late(
        &self,
        queue: &QueueState,
        patience: Option<f64>,
        terms: &LimiterInputs,
        now: Timestamp,
    ) -> bool {
        let starved_for = self.leaving_since.map(|since| now.since(since));
        let starved = patience.zip(starved_for).is_some_and(|(patience, since)| {
            patience < LONG_POLL && since.as_secs_f64() >= patience && queue.leaving > NEARLY_ALL
        });
        let is_working = queue.served >= WORKING * queue.baseline_rate;
        let is_by_load = (is_working && queue.is_answering)
            || (queue.is_in_demand && terms.elsewhere.sends_callers);
        (queue.is_slow() && (starved || is_by_load)) || terms.latency_target.is_some()
    }

    /// Returns the next state of a backend that is being limited. The limit is lifted if it has
    /// failed to reduce latency, or if the backend's queue is gone.
    fn check_effect(
        &mut self,
        queue: &QueueState,
        limit: f64,
        since: Timestamp,
        served: f64,
        queued_at: Timestamp,
        now: Timestamp,
    ) -> State {
        let is_queued = queue.delay > limit / 2.0;
        let shows =
            |from: Timestamp| now.since(from).as_secs_f64() > queue.latency.max(limit) + 1.0;
        let lasted = now.since(since).as_secs_f64();
        let after = Goodput::new(served * lasted, queue.outflow() * lasted);
        // Lift the rate limit if it has lowered the backend's throughput without removing the
        // delay. Require recent responses, because a silent backend may simply have been sent too
        // few requests. Count abandoned requests as throughput, because the backend works on those
        // too.
        if is_queued
            && queue.is_answering
            && shows(since)
            && after.is_worse_than(Goodput::new(1.0, 1.0), LOST)
            && Exception::ThrottleNoEffect.decides()
        {
            self.tolerated = 1.5 * queue.latency;
            return State::Free;
        }
        if !is_queued && shows(queued_at) {
            return State::Free;
        }
        State::Limited {
            since,
            served,
            queued_at: if is_queued { now } else { queued_at },
        }
    }
}

fn client_timeout_of(queue: &QueueState, learned: Option<f64>) -> f64 {
    learned.unwrap_or(DEFAULT_CLIENT_TIMEOUT + 3.0 * queue.usual)
}

/// Returns the longest time, in seconds, that a request can queue and still be served before its
/// client gives up. The result is capped at the latency `target`, if there is one.
fn longest_wait(queue: &QueueState, patience: Option<f64>, target: Option<Duration>) -> f64 {
    let patience = client_timeout_of(queue, patience);
    // Keep a safety margin below the client timeout, because some requests take longer than the
    // mean.
    let reserve = (RESERVE_SHARE * patience).min(MAX_RESERVE_SECONDS) + 1.5 * queue.usual;
    // Keep the allowed queueing time above the backend's baseline latency, because a time close to
    // the baseline would leave the backend's workers idle.
    let least = (1.5 * queue.usual).min(patience.midpoint(queue.usual));
    let longest = (patience - reserve).max(patience / 2.0).max(least);
    target.map_or(longest, |target| longest.min(target.as_secs_f64()))
}

/// Returns the minimum share of the demand to send to this backend, however long its queue appears.
/// The predicted queueing time may be wrong, so the minimum stays near the backend's throughput and
/// falls only as clients actually give up.
fn kept_busy(queue: &QueueState, target: Option<Duration>) -> f64 {
    queue.share_to_serve(match target {
        Some(_) => MIN_SHARE,
        None => MIN_SHARE.max(MIN_SHARE_WHILE_ALL_WAIT * (1.0 - queue.leaving)),
    })
}

/// Returns the requests per second to admit so that the time spent in the backend's queue
/// approaches `limit` seconds.
fn rate_for(queue: &QueueState, limit: f64) -> f64 {
    let room = (queue.outflow() * limit).max(MIN_IN_FLIGHT) - queue.ahead();
    // Count abandoned requests as part of the backend's throughput, except during a traffic spike.
    // Such requests are left over from an earlier fault, so each one that leaves the queue makes
    // room for a new request.
    let steady = if queue.is_in_demand {
        queue.served
    } else {
        queue.outflow()
    };
    steady + room / (limit / 2.0).max(1.0)
}

/// Returns the share of the demand to admit so that requests queue at the backend for `limit`
/// seconds. The result exceeds 1 if there is spare capacity.
fn share_for(queue: &QueueState, limit: f64) -> f64 {
    rate_for(queue, limit) / queue.wanted
}

fn by_priority(queue: &QueueState, limit: f64, mix: Mix) -> f64 {
    let above_low = 1.0 - mix.shares()[Priority::Low];
    let for_low = share_for(queue, LOW_WAITS * limit);
    share_for(queue, limit).min(for_low.max(above_low))
}

impl QueueState {
    /// Returns the longest queueing time, in seconds, that is acceptable at this backend. A longer
    /// time justifies moving requests to another region.
    pub(super) fn short_wait(&self) -> f64 {
        2.0 * self.usual + WORTH_MOVING
    }

    /// Returns the total requests per second that the backend can take without building a long
    /// queue. The total includes its normal traffic. Only a queue reveals this rate, so the result
    /// is infinite unless the backend was at capacity recently.
    pub fn room(&self) -> f64 {
        let served = match (self.is_full, self.was_full) {
            (true, _) => self.served,
            (false, true) => self.served.max(self.baseline_rate),
            (false, false) => return f64::INFINITY,
        };
        // Estimate the spare capacity as if no client gave up, so that abandoned requests do not
        // count as freeing capacity.
        let mut queue = *self;
        queue.served = served;
        queue.leaving = 0.0;
        rate_for(&queue, self.short_wait())
    }
}

/// Returns the share of the demand to keep in this region. The share is below 1 if this backend's
/// queue is so long that another region would serve the excess requests sooner.
fn kept_home(queue: &QueueState, elsewhere: Elsewhere) -> f64 {
    let limit = queue.short_wait() + elsewhere.excess;
    if elsewhere.room > 0.0 && queue.is_slow() && queue.delay > limit / 2.0 {
        share_for(queue, limit).max(1.0 - elsewhere.room / queue.wanted)
    } else {
        1.0
    }
}
