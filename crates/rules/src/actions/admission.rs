//! Computes which requests an agent lets through to one backend. The strictest of these applies: an
//! operator's override, the fleet-wide breaker, the breaker of the agent's point of presence (POP),
//! the overload throttle, and the agent's local breaker.
//!
//! Agents, the control plane ([`Breaker::admission`](crate::Breaker::admission)) and the simulators
//! all call [`Limits::of`], so they cannot disagree.

mod reason;
pub mod retry_after;

use std::time::Duration;

pub use self::reason::RejectionReason;
use crate::{
    breaker::{Circuit, Ramp},
    policy::Mode,
    time::Timestamp,
};

/// The period over which `Retry-After` values are randomly spread when an operator's override
/// blocks a backend. The period is fixed because the time at which the override will end is not
/// known.
const OVERRIDE_WAIT: Duration = Duration::from_secs(10);

/// The time given for a blocked backend's next recovery test (trial request) when that test may
/// happen at any moment. The value is simply a timestamp in the past.
const AT_ONCE: Timestamp = Timestamp::from_millis(0);

/// The part of the control plane's decision about a backend that applies at one point of presence
/// (POP). It consists of the breaker states and the overload throttle.
#[derive(Debug, Clone, Copy)]
pub struct PopDecision<'a> {
    fleet: &'a Circuit,
    pop: Option<&'a Circuit>,
    throttle: Option<f64>,
    ramp_duration: Duration,
    fresh: bool,
}

impl<'a> PopDecision<'a> {
    /// Creates an up-to-date view of the control plane's decision for one point of presence (POP).
    /// `pop` is the state of the POP's own breaker, if it has one. `throttle` is the share of
    /// requests that the overload throttle admits. `ramp_duration` is how long traffic ramps up
    /// after the breaker closes.
    pub const fn new(
        fleet: &'a Circuit,
        pop: Option<&'a Circuit>,
        throttle: Option<f64>,
        ramp_duration: Duration,
    ) -> Self {
        Self {
            fleet,
            pop,
            throttle,
            ramp_duration,
            fresh: true,
        }
    }

    /// Sets whether the control plane confirmed this decision recently. An unconfirmed (stale)
    /// decision is ignored, so that it cannot restrict traffic forever. A gradual increase of
    /// traffic after a recovery (a ramp) still applies when stale, because it finishes by itself.
    #[must_use]
    pub const fn with_fresh(self, fresh: bool) -> Self {
        Self { fresh, ..self }
    }

    /// Returns the breaker state that applies at this point of presence (POP). This is the
    /// fleet-wide state or the POP's own state, whichever admits fewer requests.
    pub fn circuit(&self, now: Timestamp) -> &'a Circuit {
        let Some(own) = self.pop else {
            return self.fleet;
        };
        let own_binds = match (self.fleet, own) {
            (Circuit::Open { .. }, _) => false,
            (_, Circuit::Open { .. }) => true,
            _ => own.admission(now) <= self.fleet.admission(now),
        };
        if own_binds { own } else { self.fleet }
    }

    fn shut(&self, now: Timestamp) -> Option<Blocked> {
        let (reason, until) = match self.circuit(now) {
            _ if !self.fresh => return None,
            Circuit::Closed { .. } => return None,
            Circuit::Open { until, .. } => (RejectionReason::Open, *until),
            Circuit::HalfOpen { .. } => (RejectionReason::HalfOpen, AT_ONCE),
        };
        Some(Blocked {
            reason,
            until,
            ramp: self.ramp_duration,
        })
    }
}

/// A view of the breaker that an agent runs by itself for one backend, used to compute which
/// requests the agent admits.
#[derive(Debug, Clone, Copy)]
pub struct LocalCircuit<'a> {
    circuit: &'a Circuit,
    ramp_duration: Duration,
}

impl<'a> LocalCircuit<'a> {
    /// Creates a view of an agent's local breaker from its state, `circuit`. `ramp_duration` is the
    /// period over which traffic is gradually restored after the breaker closes.
    pub const fn new(circuit: &'a Circuit, ramp_duration: Duration) -> Self {
        Self {
            circuit,
            ramp_duration,
        }
    }

    fn shut(&self, now: Timestamp) -> Option<Blocked> {
        let until = match self.circuit {
            Circuit::Closed { .. } => return None,
            Circuit::Open { until, .. } => *until,
            Circuit::HalfOpen { .. } => now,
        };
        Some(Blocked {
            reason: RejectionReason::Local,
            until,
            ramp: self.ramp_duration,
        })
    }
}

/// The restrictions on which requests one agent may forward to one backend. The default value
/// admits every request.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Limits {
    /// Why and for how long the backend is blocked for everything except trial requests. `None` if
    /// the backend is not blocked.
    pub shut: Option<Blocked>,
    /// The shares of requests that are admitted while the backend is not blocked.
    pub shares: Shares,
    /// Whether the breaker is in SHADOW mode, a dry run in which requests that would be rejected
    /// are counted but still forwarded.
    pub shadow: bool,
}

/// Describes why and for how long a backend is blocked. A blocked backend gets only trial requests,
/// which test whether it has recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blocked {
    /// The reason reported for requests that are rejected because the backend is blocked.
    pub reason: RejectionReason,
    /// The approximate time at which the next trial request may be sent to test whether the backend
    /// has recovered.
    pub until: Timestamp,
    /// The period over which traffic is gradually restored once the breaker closes.
    pub ramp: Duration,
}

impl Blocked {
    const BY_OVERRIDE: Self = Self {
        reason: RejectionReason::Override,
        until: AT_ONCE,
        ramp: OVERRIDE_WAIT,
    };
}

impl Limits {
    /// Returns the strictest of the limits set by the breaker's mode, the control plane's decision
    /// and the agent's local breaker. `mode` is the active mode, including any override. `decision`
    /// is `None` if the control plane never sent one, and `local` is `None` if there is no local
    /// breaker.
    pub fn of(
        mode: Mode,
        decision: Option<PopDecision<'_>>,
        local: Option<LocalCircuit<'_>>,
        now: Timestamp,
    ) -> Self {
        let shut = match mode {
            Mode::Disabled | Mode::ForcedClosed => return Self::default(),
            Mode::ForcedOpen => Some(Blocked::BY_OVERRIDE),
            Mode::Enforce | Mode::Shadow => {
                let by_fleet = decision.and_then(|decision| decision.shut(now));
                by_fleet.or_else(|| local?.shut(now))
            }
        };
        let shares = match shut {
            Some(_) => Shares::default(),
            None => Shares::of(decision, local, now),
        };
        Self {
            shut,
            shares,
            shadow: mode == Mode::Shadow,
        }
    }

    /// Returns the share of requests admitted at `now` and the reason for rejecting the rest.
    /// Returns `None` if all requests are admitted.
    ///
    /// `planned` is true if an up-to-date failover plan routes the requests to this backend. Such a
    /// plan already restores traffic gradually after a recovery, so the fleet-wide breaker's own
    /// gradual increase (ramp) is then skipped.
    pub fn binding(&self, now: Timestamp, planned: bool) -> Option<(f64, RejectionReason)> {
        match self.shut {
            _ if self.shadow => None,
            Some(shut) => Some((0.0, shut.reason)),
            None => self.shares.smallest(now, planned),
        }
    }

    /// Returns the share of requests admitted at `now`, from 0 to 1, ignoring the failover plan and
    /// trial requests.
    pub fn admission(&self, now: Timestamp) -> f64 {
        self.binding(now, false).map_or(1.0, |(share, _)| share)
    }
}

/// The limits that let only a share of a backend's requests through: the overload throttle, and the
/// ramps that gradually restore traffic after a recovery. If several are active, the lowest share
/// applies.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Shares {
    /// The gradual increase of traffic (ramp) after the fleet-wide breaker closes. It is skipped
    /// for requests routed by an up-to-date failover plan, because the plan already includes this
    /// increase.
    pub fleet: Option<Ramp>,
    /// The gradual increase of traffic (ramp) after the breaker for this point of presence (POP)
    /// closes. It applies even to requests routed by a failover plan, because plans do not include
    /// this increase.
    pub pop: Option<Ramp>,
    /// The gradual increase of traffic (ramp) after the agent's local breaker closes.
    pub local: Option<Ramp>,
    /// The share of requests that the fleet's throttle admits, from 0 to 1.
    pub throttle: Option<f64>,
}

impl Shares {
    /// Collects the limits that reject part of the traffic at `now`: unfinished recovery ramps and
    /// the overload throttle.
    fn of(
        decision: Option<PopDecision<'_>>,
        local: Option<LocalCircuit<'_>>,
        now: Timestamp,
    ) -> Self {
        let ramp = |circuit: Option<&Circuit>| match circuit {
            Some(Circuit::Closed { ramp, .. }) => ramp.filter(|ramp| ramp.admission(now) < 1.0),
            Some(Circuit::Open { .. } | Circuit::HalfOpen { .. }) | None => None,
        };
        // Ignore the throttle once the control plane stops confirming its decision, because a stale
        // throttle would restrict traffic forever.
        let throttle = decision.filter(|d| d.fresh).and_then(|d| d.throttle);
        Self {
            fleet: ramp(decision.map(|decision| decision.fleet)),
            pop: ramp(decision.and_then(|decision| decision.pop)),
            local: ramp(local.map(|local| local.circuit)),
            throttle: throttle.filter(|share| *share < 1.0),
        }
    }

    /// Returns the share of requests that the strictest recovery ramp or throttle admits, and the
    /// reason for rejecting the rest. Returns `None` if all requests are admitted. If `planned` is
    /// true, the fleet-wide ramp is skipped because the failover plan has already applied that
    /// ramp.
    #[inline]
    pub fn smallest(&self, now: Timestamp, planned: bool) -> Option<(f64, RejectionReason)> {
        let ramp = |ramp: &Option<Ramp>, reason| ramp.map(|ramp| (ramp.admission(now), reason));
        let fleet = self.fleet.filter(|_| !planned);
        let shares = [
            ramp(&fleet, RejectionReason::Ramp),
            ramp(&self.pop, RejectionReason::Ramp),
            ramp(&self.local, RejectionReason::Local),
            self.throttle
                .map(|share| (share, RejectionReason::Throttle)),
        ];
        let shares = shares
            .into_iter()
            .flatten()
            .filter(|(share, _)| *share < 1.0);
        shares.min_by(|(a, _), (b, _)| a.total_cmp(b))
    }

    /// Returns whether all requests are admitted, because the backend is neither throttled nor
    /// having its traffic gradually restored after a recovery.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests;
