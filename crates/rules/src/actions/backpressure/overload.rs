//! Distinguishes a sustained overload from a burst, a stall or a batch job. Queueing helps requests
//! through those, but only adds delay in a sustained overload.

use super::{Demand, NO_QUEUE_IN_FLIGHT, blend};
use crate::rules::{Exception, Mechanism};

/// The time, in seconds, that requests must keep queueing before an overload counts as sustained.
/// If demand is less than twice the capacity, the queueing must last up to twice as long.
///
/// A sustained overload ends once there has been no backlog for this many seconds.
const LASTS_AFTER: f64 = 4.0;

/// The queue length per agent above which an overload is declared sustained sooner than usual,
/// because such a queue uses a lot of memory. The longer the queue, the sooner this happens, but it
/// takes at least about a second.
const LARGE: f64 = 250.0;

/// The share of a backend's throughput that is treated as safe capacity. While demand stays below
/// the safe capacity, any backlog shrinks. During an overload, the most important requests are
/// certain to be served, up to the safe capacity.
const FITS: f64 = 0.9;

/// The share of lost requests above which even a short queue is a sign of overload. A request is
/// lost if it is rejected or abandoned after queueing. With that many losses, the queue is short
/// only because requests keep dropping out of it.
const SOME: f64 = 0.03;

/// During a sustained overload, request and response rates are averaged over about this many
/// responses.
const RESPONSES: f64 = 20.0;

/// The smallest change in an overloaded backend's share of served requests that is worth
/// publishing. Smaller changes are skipped because every update must be sent to the whole fleet.
const SHARE_STEP: f64 = 0.1;

/// A backlog counts as growing while the number of pending requests exceeds its own average of about
/// the last second by this factor.
const GROWS: f64 = 1.03;

/// The condition of a backend that has a concurrency limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Backend {
    /// The backend sends no responses, and may only have stalled.
    Silent,
    /// The backend responds, and might serve more requests under a higher limit.
    Responding,
    /// More requests in flight would bring no more responses.
    Full,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Overload {
    /// How long, in seconds, agents have had a backlog of requests for the backend. This determines
    /// whether the overload counts as sustained.
    stood: f64,
    /// The number of requests that are queued or in flight, averaged over about a second.
    pending: f64,
    pub(super) is_sustained: bool,
    /// The current demand, with rates smoothed further during a sustained overload.
    pub(super) demand: Demand,
    /// The share of the demand that is not served.
    pub(super) unserved: f64,
}

impl Overload {
    /// Assumes that a backlog has already lasted long enough to count as sustained.
    pub(super) const fn presume(&mut self) {
        self.stood = LASTS_AFTER;
    }

    /// Updates the overload state after `passed` seconds.
    pub(super) fn follow(&mut self, now: &Demand, backend: Backend, passed: f64) {
        let loses = |share: f64| now.unserved > share * now.rate();
        let has_backlog =
            now.waiting > now.answered + NO_QUEUE_IN_FLIGHT && now.rate() > FITS * now.answered;
        let stands = has_backlog || (now.waiting > 0.0 && loses(SOME));
        // A fixed number of clients that each wait for their response cannot overload a queue, so a
        // steady backlog that loses nobody is waited out. A full queue cannot grow, which is why the
        // rates are compared too.
        let pending = now.waiting + now.in_flight;
        blend(&mut self.pending, pending, passed);
        let is_steady =
            pending <= GROWS * self.pending && now.rate() < 2.0 * now.answered && !loses(SOME);
        let pace = if stands && self.is_sustained {
            1.0
        } else if stands && is_steady && Exception::SteadyBacklog.decides() {
            // Count down slowly, because a growing backlog also pauses by chance.
            -0.25
        } else if stands && backend != Backend::Silent {
            let by_size = (now.waiting / now.agents.max(1.0) / LARGE).min(LASTS_AFTER);
            let by_demand = (now.rate() / now.answered - 1.0).clamp(0.5, 1.0);
            by_size.max(by_demand)
        } else {
            -1.0
        };
        self.stood = (self.stood + pace * passed).clamp(0.0, LASTS_AFTER);
        self.is_sustained = if self.is_sustained {
            self.stood > 0.0
        } else {
            self.stood >= LASTS_AFTER
                && backend == Backend::Full
                && Mechanism::EarlyRejection.decides()
        };

        let before = std::mem::replace(&mut self.demand, *now);
        if self.is_sustained {
            let kept = (-passed * now.answered.max(NO_QUEUE_IN_FLIGHT) / RESPONSES).exp();
            blend(&mut self.demand.answered, before.answered, kept);
            for (rate, before) in self.demand.wanted.iter_mut().zip(before.wanted) {
                blend(rate, before, kept);
            }
        }
        // Even without a sustained overload, report part of the demand as unserved if many requests
        // are rejected or abandoned. This happens when clients give up on a stalled backend.
        let is_losing = self.is_sustained
            || (loses(if self.unserved > 0.0 {
                SHARE_STEP
            } else {
                2.0 * SHARE_STEP
            }) && now.unserved > 1.0);
        let unserved = (1.0 - self.demand.answered / self.demand.rate().max(f64::MIN_POSITIVE))
            .clamp(SHARE_STEP, 0.98);
        if !is_losing {
            self.unserved = 0.0;
        } else if (unserved - self.unserved).abs() >= SHARE_STEP {
            self.unserved = unserved;
        }
    }

    /// Returns the requests per second that are certain to be served, or infinity outside a
    /// sustained overload.
    pub(super) fn capacity(&self) -> f64 {
        if self.is_sustained {
            FITS * self.demand.answered
        } else {
            f64::INFINITY
        }
    }
}
