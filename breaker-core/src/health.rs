//! Whether a region can serve, and how well a backend is: one definition for the control plane and
//! the agents.
//!
//! A backend is opened readily only while another region can serve. If two parts of the fleet
//! answered that differently, one of them would refuse requests that have nowhere else to go.
//!
//! | question | answer |
//! |---|---|
//! | Can a region serve? | [`Availability::of`], [`Availability::can_serve`] |
//! | Can it take another one's callers, and has it room? | [`Standby::room`] |
//! | How much may the plan send there? | [`Availability::for_plan`] |
//! | Does what it serves show its capacity? | [`Availability::shows_capacity`] |
//! | Does it need frequent looks? | [`Breaker::is_unrestricted`], [`Evidence::is_calm`] |
//! | Are its failure rates the normal ones? | [`Breaker::is_at_rest`], [`Evidence::is_clean`] |

use std::borrow::Cow;

use crate::{
    breaker::{Breaker, Circuit},
    evidence::{CONVICT_SCORE, Evidence, LEAN_SCORE},
    policy::{BreakerPolicy, Mode},
    queue::QueueState,
    steering::Steering,
    time::Timestamp,
};

/// Score from which on a backend is in trouble, in nats: half of what convicts.
pub(crate) const TROUBLE_SCORE: f64 = CONVICT_SCORE / 2.0;

/// Everything that can keep one region of a service from serving.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Availability {
    admission: f64,
    drained: bool,
    unhealthy: bool,
    failing: bool,
    full: bool,
    /// A throttle or an override is in force.
    managed: bool,
}

impl Availability {
    /// A region that admits this share of requests, 0 to 1, and of which nothing else is known.
    pub const fn admitting(admission: f64) -> Self {
        Self {
            admission,
            drained: false,
            unhealthy: false,
            failing: false,
            full: false,
            managed: false,
        }
    }

    /// A region as callers meet it. Failures that one URL or caller causes do not count, as
    /// everybody else is served.
    pub fn of(
        breaker: &Breaker,
        evidence: Option<&Evidence>,
        policy: &BreakerPolicy,
        now: Timestamp,
    ) -> Self {
        Self {
            failing: evidence.is_some_and(|e| !e.is_calm() && e.blamed.is_none()),
            managed: breaker.throttle.is_some() || breaker.over.is_some(),
            ..Self::admitting(breaker.admission(policy, None, now))
        }
    }

    /// A region as the plan counts it, which differs in two ways. The throttle is left out: its
    /// share is relative to what the backend is sent, so a plan would follow itself. And the worst
    /// witness is left out, so that one broken path moves nobody else's traffic.
    pub fn for_plan(
        breaker: &Breaker,
        evidence: Option<&Evidence>,
        policy: &BreakerPolicy,
        now: Timestamp,
    ) -> Self {
        let admission = match breaker.mode(policy) {
            Mode::Enforce => breaker.fleet.admission(now),
            Mode::ForcedOpen | Mode::Shadow | Mode::ForcedClosed | Mode::Disabled => {
                breaker.admission(policy, None, now)
            }
        };
        Self {
            admission,
            failing: evidence.is_some_and(|e| !e.is_calm_without_worst_witness()),
            ..Self::of(breaker, None, policy, now)
        }
    }

    /// Sets whether an operator has drained it: see [`Steering::is_drained`].
    #[must_use]
    pub const fn drained(self, drained: bool) -> Self {
        Self { drained, ..self }
    }

    /// Sets whether health checks find every endpoint unhealthy, or an agent avoids it for
    /// another reason of its own.
    #[must_use]
    pub const fn unhealthy(self, unhealthy: bool) -> Self {
        Self { unhealthy, ..self }
    }

    /// Sets whether an agent's own evidence shows trouble.
    #[must_use]
    pub const fn failing(self, failing: bool) -> Self {
        Self { failing, ..self }
    }

    /// Sets whether more callers would wait there, or fare no better than where they are: see
    /// [`QueueState::can_replace`](crate::queue::QueueState::can_replace).
    #[must_use]
    pub const fn full(self, full: bool) -> Self {
        Self { full, ..self }
    }

    /// The share of its capacity that may be used, 0 to 1.
    pub const fn admission(self) -> f64 {
        if self.drained { 0.0 } else { self.admission }
    }

    /// Whether the evidence shows trouble.
    pub const fn is_failing(self) -> bool {
        self.failing
    }

    /// Whether requests that go there are likely to be served.
    pub fn can_serve(self) -> bool {
        self.admission() > 0.0 && !self.unhealthy && !self.failing && !self.full
    }

    /// Whether it serves all that it is sent, so that its rate says something about its capacity.
    pub fn shows_capacity(self) -> bool {
        self.can_serve() && self.admission >= 1.0 && !self.managed
    }
}

/// Whether a backend is alone: none of the `others`, its service's other regions, can serve.
pub fn is_alone(others: impl IntoIterator<Item = Availability>) -> bool {
    !others.into_iter().any(Availability::can_serve)
}

/// The backend whose callers would move.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Leaving {
    /// Its queue.
    pub queue: QueueState,
    /// Slowness is the reason.
    pub is_slow: bool,
    /// They have moved already.
    pub has_moved: bool,
}

/// Another region of its service.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Standby {
    availability: Availability,
    queue: QueueState,
    /// It has a throttle.
    pub is_metered: bool,
    /// Those callers may use it: their POPs list it, and no operator has yet to approve it.
    pub is_allowed: bool,
    /// Requests a second that it may get; infinite if that is not known.
    pub capacity: f64,
}

impl Standby {
    /// One that is allowed, not metered, and of unknown capacity.
    pub const fn new(availability: Availability, queue: QueueState) -> Self {
        Self {
            availability,
            queue,
            is_metered: false,
            is_allowed: true,
            capacity: f64::INFINITY,
        }
    }

    /// Requests a second that it can serve in place of `from`; 0: it cannot.
    pub fn room(&self, from: &Leaving) -> f64 {
        // That is a reason to return soon, but none to stay in a region that fails.
        let is_worse = from.has_moved && self.queue.loses_callers_of(&from.queue);
        let is_full =
            self.is_metered || is_worse || !self.queue.can_replace(&from.queue, from.is_slow);
        match self.is_allowed && self.availability.can_serve() && !is_full {
            true => self.capacity,
            false => 0.0,
        }
    }
}

impl BreakerPolicy {
    /// This policy, or [`alone`](Self::alone) for a backend that [`is_alone`].
    pub fn in_force(&self, is_alone: bool) -> Cow<'_, Self> {
        match is_alone {
            true => Cow::Owned(self.alone()),
            false => Cow::Borrowed(self),
        }
    }
}

impl Steering {
    /// Whether the plan in force sends callers who prefer or use one region to another. In failover mode `manual`
    /// they may go nowhere else.
    pub fn has_approved(&self, from: &str, to: &str) -> bool {
        self.plan
            .iter()
            .flat_map(|plan| &plan.origins)
            .any(|(order, origin)| {
                let uses = |name: &str| {
                    order
                        .iter()
                        .zip(&origin.shares)
                        .any(|(region, share)| region.as_str() == name && *share > 0.0)
                };
                uses(to)
                    && (uses(from) || order.first().is_some_and(|first| first.as_str() == from))
            })
    }

    /// Whether a region is drained now. A drain ends on time, also before its end is committed.
    pub fn is_drained(&self, region: &str, now: Timestamp) -> bool {
        let drain = self.drains.get(region);
        drain.is_some_and(|drain| now < drain.expires)
    }
}

impl Circuit {
    /// CLOSED, without a ramp.
    pub const fn is_steady(&self) -> bool {
        matches!(self, Self::Closed { ramp: None, .. })
    }
}

impl Breaker {
    /// Every circuit is CLOSED, without a ramp.
    pub fn is_steady(&self) -> bool {
        self.circuits().all(|(_, circuit)| circuit.is_steady())
    }

    /// Steady, and not metered.
    pub fn is_unrestricted(&self) -> bool {
        self.is_steady() && self.throttle.is_none()
    }

    /// Unrestricted, and no POP still has a circuit from its last trip.
    pub fn is_at_rest(&self) -> bool {
        self.is_unrestricted() && self.pops.is_empty()
    }
}

impl Evidence {
    /// All agents together see no trouble. Everyday failures are calm.
    pub fn is_calm(&self) -> bool {
        self.overall.nats < TROUBLE_SCORE
    }

    /// The same without the worst POP, or the worst agent of the only POP.
    pub fn is_calm_without_worst_witness(&self) -> bool {
        self.score.nats < TROUBLE_SCORE
    }

    /// Stricter than calm: not even one recent failure points to an onset.
    pub fn is_clean(&self) -> bool {
        self.overall.nats < LEAN_SCORE
    }
}
