//! What a gateway lets through to one backend: the strictest of an operator's override, the
//! fleet's and the POP's decision, the throttle and the gateway's own breaker.
//!
//! Agents, the control plane's own view ([`Breaker::admission`](crate::Breaker::admission)) and
//! the simulators all ask [`Limits::of`], so they cannot disagree about it.

mod reason;
pub mod retry_after;

use std::time::Duration;

pub use self::reason::RefusalReason;
use crate::{
    breaker::{Circuit, Ramp},
    policy::Mode,
    time::Timestamp,
};

/// Callers are spread over this time while an override refuses them: its end is not known.
const OVERRIDE_WAIT: Duration = Duration::from_secs(10);

/// The next trial is due any moment.
const AT_ONCE: Timestamp = Timestamp::from_millis(0);

/// The part of the fleet's decision about a backend that concerns one POP.
#[derive(Debug, Clone, Copy)]
pub struct PopDecision<'a> {
    fleet: &'a Circuit,
    pop: Option<&'a Circuit>,
    throttle: Option<f64>,
    ramp_duration: Duration,
    fresh: bool,
}

impl<'a> PopDecision<'a> {
    /// A fresh decision. `pop` is the POP's own circuit, if it has one; `throttle` is the share
    /// that the throttle admits; `ramp_duration` is the length of the ramp after an opening.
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

    /// Says whether the control plane confirmed it lately. Of a stale decision only the ramps
    /// apply, as they end by themselves.
    #[must_use]
    pub const fn with_fresh(self, fresh: bool) -> Self {
        Self { fresh, ..self }
    }

    /// The circuit that binds the POP: the stricter of the fleet's and its own.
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

    fn shut(&self, now: Timestamp) -> Option<Shut> {
        let (reason, until) = match self.circuit(now) {
            _ if !self.fresh => return None,
            Circuit::Closed { .. } => return None,
            Circuit::Open { until, .. } => (RefusalReason::Open, *until),
            Circuit::HalfOpen { .. } => (RefusalReason::HalfOpen, AT_ONCE),
        };
        Some(Shut {
            reason,
            until,
            ramp: self.ramp_duration,
        })
    }
}

/// A gateway's own breaker for a backend.
#[derive(Debug, Clone, Copy)]
pub struct LocalCircuit<'a> {
    circuit: &'a Circuit,
    ramp_duration: Duration,
}

impl<'a> LocalCircuit<'a> {
    /// Its state, and the length of its ramp after an opening.
    pub const fn new(circuit: &'a Circuit, ramp_duration: Duration) -> Self {
        Self {
            circuit,
            ramp_duration,
        }
    }

    fn shut(&self, now: Timestamp) -> Option<Shut> {
        let until = match self.circuit {
            Circuit::Closed { .. } => return None,
            Circuit::Open { until, .. } => *until,
            Circuit::HalfOpen { .. } => now,
        };
        Some(Shut {
            reason: RefusalReason::Local,
            until,
            ramp: self.ramp_duration,
        })
    }
}

/// The limits on one gateway's requests to one backend. The default limits nothing.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Limits {
    /// Set while only trials pass.
    pub shut: Option<Shut>,
    /// The shares that pass otherwise.
    pub shares: Shares,
    /// SHADOW: requests over these limits are counted and pass.
    pub shadow: bool,
}

/// Why a backend takes only trials, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shut {
    /// Who refuses.
    pub reason: RefusalReason,
    /// When the next trial may run, about.
    pub until: Timestamp,
    /// Length of the ramp that follows.
    pub ramp: Duration,
}

impl Shut {
    const BY_OVERRIDE: Self = Self {
        reason: RefusalReason::Override,
        until: AT_ONCE,
        ramp: OVERRIDE_WAIT,
    };
}

impl Limits {
    /// The strictest of all inputs. `mode` is the one in force, an override's included.
    /// `decision` is `None` if none ever came, `local` where there is no local breaker.
    pub fn of(
        mode: Mode,
        decision: Option<PopDecision<'_>>,
        local: Option<LocalCircuit<'_>>,
        now: Timestamp,
    ) -> Self {
        let shut = match mode {
            Mode::Disabled | Mode::ForcedClosed => return Self::default(),
            Mode::ForcedOpen => Some(Shut::BY_OVERRIDE),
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

    /// The share of requests that pass at `now`, if it is below 1, and the reason for refusing
    /// the others. `planned`: a fresh plan sends the requests here.
    pub fn binding(&self, now: Timestamp, planned: bool) -> Option<(f64, RefusalReason)> {
        match self.shut {
            _ if self.shadow => None,
            Some(shut) => Some((0.0, shut.reason)),
            None => self.shares.smallest(now, planned),
        }
    }

    /// The share of requests that pass at `now` without a plan, 0 to 1, trials aside.
    pub fn admission(&self, now: Timestamp) -> f64 {
        self.binding(now, false).map_or(1.0, |(share, _)| share)
    }
}

/// Admissions, each a share of the demand; the lowest applies.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Shares {
    /// The fleet's ramp; a fresh plan includes it in its shares.
    pub fleet: Option<Ramp>,
    /// The POP's own ramp; plans do not include it.
    pub pop: Option<Ramp>,
    /// The local breaker's.
    pub local: Option<Ramp>,
    /// The fleet's throttle, 0 to 1.
    pub throttle: Option<f64>,
}

impl Shares {
    /// The shares that are below 1 at `now`.
    fn of(
        decision: Option<PopDecision<'_>>,
        local: Option<LocalCircuit<'_>>,
        now: Timestamp,
    ) -> Self {
        let ramp = |circuit: Option<&Circuit>| match circuit {
            Some(Circuit::Closed { ramp, .. }) => ramp.filter(|ramp| ramp.admission(now) < 1.0),
            Some(Circuit::Open { .. } | Circuit::HalfOpen { .. }) | None => None,
        };
        // A stale throttle is dropped, or it would last for ever.
        let throttle = decision.filter(|d| d.fresh).and_then(|d| d.throttle);
        Self {
            fleet: ramp(decision.map(|decision| decision.fleet)),
            pop: ramp(decision.and_then(|decision| decision.pop)),
            local: ramp(local.map(|local| local.circuit)),
            throttle: throttle.filter(|share| *share < 1.0),
        }
    }

    /// The lowest share below 1, and its reason. `planned`: a fresh plan sends the requests
    /// here, and has applied the fleet's ramp.
    #[inline]
    pub fn smallest(&self, now: Timestamp, planned: bool) -> Option<(f64, RefusalReason)> {
        let ramp = |ramp: &Option<Ramp>, reason| ramp.map(|ramp| (ramp.admission(now), reason));
        let fleet = self.fleet.filter(|_| !planned);
        let shares = [
            ramp(&fleet, RefusalReason::Ramp),
            ramp(&self.pop, RefusalReason::Ramp),
            ramp(&self.local, RefusalReason::Local),
            self.throttle.map(|share| (share, RefusalReason::Throttle)),
        ];
        let shares = shares
            .into_iter()
            .flatten()
            .filter(|(share, _)| *share < 1.0);
        shares.min_by(|(a, _), (b, _)| a.total_cmp(b))
    }

    /// Whether there is no share, so that everything passes.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
