//! The share of a backend's demand that it can answer in time.
//!
//! The backend gets as many requests as it serves, and as many more or fewer as bring its queue to
//! the longest wait that is still of use. So it is always busy, and the limit ends by itself when
//! the queue shrinks.

use std::time::Duration;

use super::{Elsewhere, FULL_FOR, LONG_POLL, NEARLY_ALL, QueueMonitor, QueueState};
use crate::{
    shed::{Mix, Priority},
    time::Timestamp,
    waits::Waits,
};

/// Seconds beyond three times the usual latency that callers are assumed to wait until some leave:
/// a plain proxy waits as long.
const DEFAULT_PATIENCE: f64 = 60.0;

/// The share of callers' patience that is kept as a reserve, and its most seconds.
const RESERVE_SHARE: f64 = 0.2;
const MAX_RESERVE_SECONDS: f64 = 2.0;

/// Behind a long queue even quick answers take this multiple of the usual mean latency.
const QUEUED: f64 = 1.2;

/// Requests of priority LOW may wait for this share of the time.
const LOW_WAITS: f64 = 0.75;

/// Seconds that a request must save to be sent to another region.
const WORTH_MOVING: f64 = 1.0;

/// A backend with a long queue that serves this share of its usual rate lacks workers, not speed.
const WORKING: f64 = 0.5;

/// Seconds over which the rate of answers counts as its capacity.
const CAPACITY_SPAN: f64 = 1.5;

/// So many requests may always be in flight.
const MIN_IN_FLIGHT: f64 = 2.0;

/// A backend that answers gets at least this share of what it serves: the first while no caller leaves,
/// the second in any case, so that a fifth of its answers shows how long new requests take.
const MIN_SHARE_WHILE_ALL_WAIT: f64 = 0.9;
const MIN_SHARE: f64 = 0.3;

/// A silent backend gets so many requests a second, or this share of its usual rate if that is less.
const TRICKLE_RATE: f64 = 1.0;
const TRICKLE_SHARE: f64 = 0.4;

/// The least share: its answers show when the backend has room again.
const FLOOR: f64 = 0.02;

/// Limits one backend's queue.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Limiter {
    state: State,
    /// Requests a second that it served while callers got its answers.
    capacity: f64,
    /// A wait in seconds that less load did not shorten.
    tolerated: f64,
    /// Since when most callers leave.
    leaving_since: Option<Timestamp>,
    /// When its answers last showed a long queue, or one drained.
    overloaded_at: Option<Timestamp>,
    at: Timestamp,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    Free,
    Limited {
        since: Timestamp,
        /// Requests a second that it served then.
        served: f64,
        /// When its answers last showed a queue.
        queued_at: Timestamp,
    },
    /// It works on requests whose callers have left, so no answer shows how far it is.
    Draining { abandoned: f64 },
}

/// What a limit depends on beside the queue.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Terms {
    /// Its service's `breaker.latency_target`.
    pub latency_target: Option<Duration>,
    /// Its service's other regions.
    pub elsewhere: Elsewhere,
    /// The priorities of its requests.
    pub mix: Mix,
}

impl Limiter {
    /// The share of the demand to let through, up to 1. `monitor` has just observed `waits`.
    pub fn share(
        &mut self,
        monitor: &mut QueueMonitor,
        waits: &Waits,
        terms: &Terms,
        now: Timestamp,
    ) -> f64 {
        let queue = monitor.state();
        let patience = queue.patience.or(terms.elsewhere.patience);
        let limit = longest_wait(&queue, patience, terms.latency_target);
        self.follow(&queue, now);
        let limit = limit.max(self.tolerated);
        // Beyond the limit some requests are late, beyond this most are.
        let late = match (terms.latency_target, terms.mix.shares()[Priority::Low]) {
            (None, 0.0) => limit.max(patience_of(&queue, patience) - queue.usual),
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
        // Another region's callers are a crowd, too.
        let has_no_queue = queue.is_slow_without_queue() && !terms.elsewhere.sends_callers;
        self.state = match self.state {
            _ if has_no_queue && terms.latency_target.is_none() => State::Free,
            State::Free if is_late => self.limited(&queue, now),
            State::Free => State::Free,
            State::Limited { .. } if queue.leaving > 0.5 && self.is_silent(monitor) => {
                State::Draining {
                    abandoned: queue.waiting,
                }
            }
            State::Limited {
                since,
                served,
                queued_at,
            } => self.check_effect(&queue, limit, since, served, queued_at, now),
            // It answers with errors instead, such as a maintenance page.
            State::Draining { .. } if waits.answered.is_empty() && queue.leaving <= 0.5 => {
                State::Free
            }
            State::Draining { abandoned } if waits.answered.is_empty() => State::Draining {
                abandoned: abandoned + waits.left.total() as f64,
            },
            // All that was sent before an answered request is done.
            State::Draining { .. } => {
                let recovery = match self.was_overloaded(now) {
                    true => 0.0,
                    false => queue.recovery(),
                };
                monitor.restart(self.capacity, recovery);
                self.overloaded_at = Some(now);
                self.limited(&monitor.state(), now)
            }
        };
        let queue = monitor.state();
        let least = kept_busy(&queue, terms.latency_target);
        // Without a queue it serves what it gets, so only more requests show its capacity.
        let limit = match terms.latency_target {
            None if monitor.is_recovering() && !queue.is_slow() => limit.max(queue.recovery()),
            _ => limit,
        };
        let in_time = match self.state {
            State::Free => 1.0,
            State::Limited { .. } => by_priority(&queue, limit, terms.mix).max(least),
            // More requests would lengthen the drain, fewer would show its end later.
            State::Draining { abandoned } => {
                let least = TRICKLE_RATE.min(TRICKLE_SHARE * queue.usual_rate);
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
            self.capacity = queue.served.max(queue.usual_rate);
        } else if (queue.is_answering || !queue.is_slow()) && queue.leaving < 0.4 {
            let kept = (-passed.as_secs_f64() / CAPACITY_SPAN).exp();
            self.capacity = self.capacity * kept + queue.served * (1.0 - kept);
        }
        self.tolerated = match queue.leaving > NEARLY_ALL {
            // Another try costs hardly anybody an answer.
            true => 0.0,
            false => self.tolerated.min(2.0 * queue.latency),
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

    /// Whether its capacity may be less than its usual rate.
    pub(crate) fn was_overloaded(&self, now: Timestamp) -> bool {
        self.overloaded_at
            .is_some_and(|at| now.since(at) < FULL_FOR)
    }

    /// Whether a few answers that are due are missing.
    fn is_silent(&self, monitor: &QueueMonitor) -> bool {
        monitor.silent_for() * self.capacity > 2.0 * MIN_IN_FLIGHT && !monitor.is_recovering()
    }

    /// Whether a long wait means that new requests will be late. A backend that serves little or
    /// stands still may have idle workers, and may be well again before their callers leave: it is
    /// limited only when hardly anybody has been served for as long as callers wait.
    fn is_late(
        &self,
        queue: &QueueState,
        patience: Option<f64>,
        terms: &Terms,
        now: Timestamp,
    ) -> bool {
        let starved_for = self.leaving_since.map(|since| now.since(since));
        let starved = patience.zip(starved_for).is_some_and(|(patience, since)| {
            patience < LONG_POLL && since.as_secs_f64() >= patience && queue.leaving > NEARLY_ALL
        });
        let is_working = queue.served >= WORKING * queue.usual_rate;
        let is_by_load = (is_working && queue.is_answering)
            || (queue.is_in_demand && terms.elsewhere.sends_callers);
        (queue.is_slow() && (starved || is_by_load)) || terms.latency_target.is_some()
    }

    /// Ends a limit that shortens no wait, or that has no queue to shorten.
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
        // Silence proves nothing: it may have got too few requests to answer any. And it works on
        // requests whose callers leave, too.
        if is_queued && queue.is_answering && shows(since) && queue.outflow() < 0.6 * served {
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

fn patience_of(queue: &QueueState, learned: Option<f64>) -> f64 {
    learned.unwrap_or(DEFAULT_PATIENCE + 3.0 * queue.usual)
}

/// The longest wait that is of use to callers, in seconds.
fn longest_wait(queue: &QueueState, patience: Option<f64>, target: Option<Duration>) -> f64 {
    let patience = patience_of(queue, patience);
    // Some requests take longer than the mean.
    let reserve = (RESERVE_SHARE * patience).min(MAX_RESERVE_SECONDS) + 1.5 * queue.usual;
    // A limit near the usual latency would leave workers idle.
    let least = (1.5 * queue.usual).min(patience.midpoint(queue.usual));
    let longest = (patience - reserve).max(patience / 2.0).max(least);
    target.map_or(longest, |target| longest.min(target.as_secs_f64()))
}

/// The least share of the demand that is neither moved nor refused. A predicted wait may be wrong, so
/// the cut is deep only as far as callers leave.
fn kept_busy(queue: &QueueState, target: Option<Duration>) -> f64 {
    queue.share_to_serve(match target {
        Some(_) => MIN_SHARE,
        None => MIN_SHARE.max(MIN_SHARE_WHILE_ALL_WAIT * (1.0 - queue.leaving)),
    })
}

/// Requests a second that bring the wait to `limit`.
fn rate_for(queue: &QueueState, limit: f64) -> f64 {
    let room = (queue.outflow() * limit).max(MIN_IN_FLIGHT) - queue.ahead();
    // Without a crowd, callers that leave are the rest of an earlier trouble, and make room.
    let steady = match queue.is_in_demand {
        true => queue.served,
        false => queue.outflow(),
    };
    steady + room / (limit / 2.0).max(1.0)
}

/// The same as a share of the demand; above 1 if there is room for more.
fn share_for(queue: &QueueState, limit: f64) -> f64 {
    rate_for(queue, limit) / queue.wanted
}

fn by_priority(queue: &QueueState, limit: f64, mix: Mix) -> f64 {
    let above_low = 1.0 - mix.shares()[Priority::Low];
    let for_low = share_for(queue, LOW_WAITS * limit);
    share_for(queue, limit).min(for_low.max(above_low))
}

impl QueueState {
    /// A wait in seconds that is not worth moving a request for.
    pub(super) fn short_wait(&self) -> f64 {
        2.0 * self.usual + WORTH_MOVING
    }

    /// Requests a second that it takes without a longer wait, its own callers' included. Only a queue
    /// shows that: it is infinite unless the backend was full lately.
    pub fn room(&self) -> f64 {
        let served = match (self.is_full, self.was_full) {
            (true, _) => self.served,
            (false, true) => self.served.max(self.usual_rate),
            (false, false) => return f64::INFINITY,
        };
        // Callers that leave make no room for others.
        let mut queue = *self;
        (queue.served, queue.leaving) = (served, 0.0);
        rate_for(&queue, self.short_wait())
    }
}

/// The share that stays when the rest would be answered sooner in another region.
fn kept_home(queue: &QueueState, elsewhere: Elsewhere) -> f64 {
    let limit = queue.short_wait() + elsewhere.excess;
    match elsewhere.room > 0.0 && queue.is_slow() && queue.delay > limit / 2.0 {
        true => share_for(queue, limit).max(1.0 - elsewhere.room / queue.wanted),
        false => 1.0,
    }
}
