//! Defines whether a region can serve and how healthy a backend is, for both the control plane and
//! the agents.
//!
//! | question | see |
//! |---|---|
//! | Can a region serve? | [`Availability::of`], [`Availability::can_serve`] |
//! | How much of another region's traffic can it take? | [`alternatives`](crate::alternatives) |
//! | How much may the failover plan send there? | [`Availability::for_plan`] |
//! | Can its capacity be learned from its throughput? | [`Availability::shows_capacity`] |
//! | Does it need frequent evaluation? | [`Breaker::is_unrestricted`], [`Evidence::is_calm`] |
//! | Are its failure rates normal? | [`Breaker::is_at_rest`], [`Evidence::is_clean`] |

use std::borrow::Cow;

use crate::{
    breaker::{Breaker, Circuit},
    evidence::{CONVICT_SCORE, Evidence, LEAN_SCORE, TripReason},
    policy::{BreakerPolicy, Mode},
    queue::QueueState,
    rules::Exception,
    steering::Steering,
    time::Timestamp,
};

/// The score, in nats, at which a backend counts as showing signs of failure. This is half of the
/// score that opens its breaker.
pub(crate) const FAULT_SCORE: f64 = CONVICT_SCORE / 2.0;

/// The conditions that determine whether one region of a service can serve requests, such as its
/// breaker, drains and health checks.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Availability {
    admission: f64,
    drained: bool,
    unhealthy: bool,
    failing: bool,
    full: bool,
    /// Whether the region's traffic is restricted or forced by an overload throttle or an
    /// operator's override. Its throughput then says nothing about its capacity.
    managed: bool,
}

impl Availability {
    /// Creates the availability of a region that admits the given share of requests, from 0 to 1,
    /// and has no other known problem.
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

    /// Returns a region's availability as clients experience it. Failures caused by a single URL or
    /// client are ignored, because everyone else is served.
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

    /// Returns a region's availability for failover planning. This differs from the availability
    /// that clients experience in two ways:
    ///
    /// * The throttle is ignored. It depends on how much traffic the plan sends, so using it would
    ///   create a feedback loop.
    /// * The outcomes of the agent or POP with the most failures are ignored, so that one broken
    ///   network path does not move everyone's traffic.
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
            failing: evidence
                .is_some_and(|e| !e.is_calm_without_worst_agent() && e.may_delay_return(policy)),
            ..Self::of(breaker, None, policy, now)
        }
    }

    /// Sets whether an operator has drained the region, meaning that it should get no traffic (see
    /// [`Steering::is_drained`]).
    #[must_use]
    pub const fn drained(self, drained: bool) -> Self {
        Self { drained, ..self }
    }

    /// Marks the region as unhealthy, so that it does not count as able to serve. Pass true if
    /// health checks find every endpoint unhealthy, or if the agent avoids the region for a reason
    /// of its own.
    #[must_use]
    pub const fn unhealthy(self, unhealthy: bool) -> Self {
        Self { unhealthy, ..self }
    }

    /// Sets whether an agent's own requests to the region show signs of failure. A failing region
    /// does not count as able to serve.
    #[must_use]
    pub const fn failing(self, failing: bool) -> Self {
        Self { failing, ..self }
    }

    /// Sets whether the region is too busy or too slow to take failover traffic from another
    /// region. [`QueueState::can_replace`](crate::queue::QueueState::can_replace) makes that
    /// decision.
    #[must_use]
    pub const fn full(self, full: bool) -> Self {
        Self { full, ..self }
    }

    /// Returns the share of the region's capacity that may be used, from 0 to 1.
    pub const fn admission(self) -> f64 {
        if self.drained { 0.0 } else { self.admission }
    }

    /// Returns whether recent requests to the region show signs of failure. A failing region does
    /// not count as able to serve.
    pub const fn is_failing(self) -> bool {
        self.failing
    }

    /// Returns whether requests sent to the region are likely to be served.
    pub fn can_serve(self) -> bool {
        self.admission() > 0.0 && !self.unhealthy && !self.failing && !self.full
    }

    /// Returns whether the region serves everything it is sent, so that its capacity can be learned
    /// from its throughput.
    pub fn shows_capacity(self) -> bool {
        self.can_serve() && self.admission >= 1.0 && !self.managed
    }
}

/// Returns whether a backend has no failover target, because none of the service's other regions
/// (`others`) can serve.
pub fn is_alone(others: impl IntoIterator<Item = Availability>) -> bool {
    !others.into_iter().any(Availability::can_serve)
}

/// The state of the backend from which traffic would fail over.
#[derive(Debug, Clone, Copy, Default)]
pub struct Leaving {
    /// The state of the backend's queue.
    pub queue: QueueState,
    /// Whether high latency is the reason for the failover.
    pub is_slow: bool,
    /// Whether this backend's traffic has already failed over to another region.
    pub has_moved: bool,
}

/// Another region of the same service, considered as a failover target.
#[derive(Debug, Clone, Copy)]
pub struct Standby {
    pub(crate) availability: Availability,
    pub(crate) queue: QueueState,
    /// Whether the region is being throttled.
    pub is_throttled: bool,
    /// Whether traffic may fail over to this region.
    pub is_allowed: bool,
    /// The region's capacity in requests per second, or infinity if unknown.
    pub capacity: f64,
}

impl Standby {
    /// Creates a failover target that is allowed, is not throttled, and has unknown capacity.
    pub const fn new(availability: Availability, queue: QueueState) -> Self {
        Self {
            availability,
            queue,
            is_throttled: false,
            is_allowed: true,
            capacity: f64::INFINITY,
        }
    }

    /// Returns this region as it counts for `from`. A region that was full is ruled out only once the
    /// traffic has moved there, so that an old overload cannot keep traffic in a failing region.
    pub(crate) fn judged_for(mut self, from: &Leaving) -> Self {
        self.availability.full &= from.has_moved;
        self
    }

    /// Returns whether this region can serve any of another region's requests, however few.
    pub(crate) fn takes_some(&self) -> bool {
        self.is_allowed
            && self.capacity > 0.0
            && self.availability.can_serve()
            && !self.queue.is_stalled()
    }

    /// Returns the capacity that this region has for the overflow of a slow region, or 0 if it
    /// takes none. A region with a queue still counts, up to the rate that keeps its queue short.
    pub(crate) fn overflow_capacity(&self, target_utilization: f64) -> f64 {
        let availability = self.availability.full(false);
        if self.is_allowed && availability.can_serve() && availability.admission() >= 1.0 {
            self.capacity.min(self.queue.room() / target_utilization)
        } else {
            0.0
        }
    }

    /// Returns this region's capacity if it can replace `from`, and otherwise 0.
    pub fn room(&self, from: &Leaving) -> f64 {
        // After a failover, check whether more clients give up in this region than in the original
        // one. If so, the traffic should move back soon. Skip the check before a failover, so that
        // it cannot keep traffic in a failing region.
        let is_worse = from.has_moved && self.queue.loses_callers_of(&from.queue);
        let is_full =
            self.is_throttled || is_worse || !self.queue.can_replace(&from.queue, from.is_slow);
        if self.is_allowed
            && self.availability.can_serve()
            && !(is_full && Exception::FullStandby.decides())
        {
            self.capacity
        } else {
            0.0
        }
    }
}

impl BreakerPolicy {
    /// Returns the breaker policy that applies now. If no other region can serve (see
    /// [`is_alone`]), returns the [`alone`](Self::alone) variant, under which the breaker opens
    /// less readily. Otherwise returns this policy unchanged.
    pub fn active(&self, is_alone: bool) -> Cow<'_, Self> {
        if is_alone {
            Cow::Owned(self.alone())
        } else {
            Cow::Borrowed(self)
        }
    }
}

impl Steering {
    /// Returns whether the active failover plan lets traffic move from region `from` to region
    /// `to`. This is so if some group of points of presence prefers or uses `from`, and the plan
    /// also sends part of that group's traffic to `to`. In failover mode `manual`, no other moves
    /// are allowed.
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

    /// Returns whether an operator's drain keeps traffic away from `region` at the time `now`. An
    /// expired drain no longer applies, even if the control plane has not committed its expiry yet.
    pub fn is_drained(&self, region: &str, now: Timestamp) -> bool {
        let drain = self.drains.get(region);
        drain.is_some_and(|drain| now < drain.expires)
    }
}

impl Circuit {
    /// Returns whether the breaker is CLOSED and traffic is not still ramping up after a recovery.
    pub const fn is_steady(&self) -> bool {
        matches!(self, Self::Closed { ramp: None, .. })
    }
}

impl Breaker {
    /// Returns whether the breaker is CLOSED and not ramping up traffic, both fleet-wide and at
    /// every point of presence.
    pub fn is_steady(&self) -> bool {
        self.circuits().all(|(_, circuit)| circuit.is_steady())
    }

    /// Returns whether all requests are admitted: the breaker is CLOSED everywhere, traffic is not
    /// ramping up, and there is no throttle.
    pub fn is_unrestricted(&self) -> bool {
        self.is_steady() && self.throttle.is_none()
    }

    /// Returns whether the breaker admits all requests and no point of presence (POP) still has a
    /// separate breaker state left from an earlier outage.
    pub fn is_at_rest(&self) -> bool {
        self.is_unrestricted() && self.pops.is_empty()
    }
}

impl Evidence {
    /// Stops naming agents as suspects if something else confirms their failures: the backend or
    /// its whole region `is_down`, the breaker is open for their POP, or other agents have sent
    /// requests and none was served. Otherwise the last agent with traffic would get the blame.
    pub fn clear_confirmed_suspects(&mut self, breaker: &Breaker, is_down: bool) {
        let all = &self.overall;
        self.suspects.retain(|suspect| {
            let mut circuits = [Some(&breaker.fleet), breaker.pops.get(&suspect.pop)].into_iter();
            let is_open = circuits.any(|one| !matches!(one, None | Some(Circuit::Closed { .. })));
            let all_fail = all.bad >= all.requests && all.requests > suspect.score.requests;
            !(is_down || is_open || all_fail)
        });
    }

    /// Returns whether the outcomes of all agents together show no signs of a fault. Occasional
    /// failures do not count.
    pub fn is_calm(&self) -> bool {
        self.overall.nats < FAULT_SCORE
    }

    /// Returns whether the backend shows no signs of a fault when the point of presence (POP) with
    /// the most failures is ignored. If there is only one POP, the agent with the most failures is
    /// ignored instead.
    pub fn is_calm_without_worst_agent(&self) -> bool {
        self.score.nats < FAULT_SCORE
    }

    /// Returns whether these faults are a reason to return traffic more slowly. Those of one source are not.
    /// Nor are slow calls, unless the fleet file defines them, because only traffic warms a cold backend.
    pub(crate) fn may_delay_return(&self, policy: &BreakerPolicy) -> bool {
        let is_slow = self.rule == TripReason::SlowCallRate && policy.slow_call_duration.is_none();
        self.blamed.is_none() && !is_slow
    }

    /// Returns whether the backend shows no sign of a fault at all. Unlike with `is_calm`, a single
    /// recent failure can make this false.
    pub fn is_clean(&self) -> bool {
        self.overall.nats < LEAN_SCORE
    }
}
