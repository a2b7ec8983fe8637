//! The committed state of one backend's circuit breaker, which replicas store and send to agents.

mod happening;

use std::{collections::BTreeMap, time::Duration};

pub use self::happening::{Happening, Input, Step, TrialOutcome};
pub use crate::trial::{TrialCandidate, choose_trial};
use crate::{
    admission::{Limits, PopDecision},
    ids::{AgentId, PopId},
    policy::{BreakerPolicy, Mode},
    shed::Mix,
    step::Opening,
    throttle::{self, Throttle},
    time::Timestamp,
};

/// The version of a decision about one backend. Versions are ordered by epoch, then by revision.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// A counter that increases when the store's history changes, for example after data loss.
    pub epoch: u64,
    /// A counter that increases with every committed change.
    pub revision: u64,
}

impl Version {
    /// Returns whether this version is known to contain every change in `other`. Versions from
    /// different epochs never qualify, because a new epoch may mean that the store lost its newest
    /// decisions.
    pub const fn includes(self, other: Self) -> bool {
        self.epoch == other.epoch && self.revision >= other.revision
    }
}

/// The committed state of one backend's circuit breaker.
#[derive(Debug, Clone, PartialEq)]
pub struct Breaker {
    /// The epoch and revision of this state.
    pub version: Version,
    /// The circuit that applies to the whole fleet.
    pub fleet: Circuit,
    /// The circuits that apply to single POPs. A POP without an entry follows the fleet-wide
    /// circuit.
    pub pops: BTreeMap<PopId, Circuit>,
    /// The operator's override, if one is set.
    pub over: Option<Override>,
    /// The throttle, set while traffic to an overloaded backend is being limited.
    pub throttle: Option<Throttle>,
    /// The demand's mix of priorities, which determines the requests to reject when only a share is
    /// admitted.
    pub mix: Mix,
    /// The agents whose trial requests failed since the breaker last closed, oldest first. Other
    /// agents are tried first, so that one agent's broken network path does not keep the breaker
    /// open for everyone.
    pub failed_trials: Vec<AgentId>,
    /// Whether the backend was opened or throttled because of latency. If so, a slow trial request
    /// counts as a failure, and the absence of overload responses does not imply spare capacity.
    pub slow: bool,
}

/// The state of one circuit, which covers either the whole fleet or one POP.
#[derive(Debug, Clone, PartialEq)]
pub enum Circuit {
    /// Requests are forwarded, limited only by the recovery ramp.
    Closed {
        /// The time at which the circuit closed.
        since: Timestamp,
        /// The ramp that gradually restores traffic after a recovery.
        ramp: Option<Ramp>,
        /// The number of recent consecutive trips, which lengthens the next open period.
        trips: u32,
        /// The length of the last open period. After closing, requests must succeed for the same
        /// length of time before `trips` is reset.
        last_open: Duration,
        /// The time for which real traffic has succeeded since the circuit closed.
        served: Duration,
        /// The time at which `served`, the accumulated time of successful traffic, was last
        /// updated.
        served_at: Timestamp,
    },
    /// No requests are forwarded.
    Open {
        /// The time at which the circuit opened.
        since: Timestamp,
        /// The earliest time at which a trial request may be sent.
        until: Timestamp,
        /// The number of consecutive trips, including this one.
        trips: u32,
    },
    /// Only trial requests with a lease are forwarded.
    HalfOpen {
        /// The time at which the circuit became half-open.
        since: Timestamp,
        /// The number of consecutive trips.
        trips: u32,
        /// The length of the preceding open period.
        last_open: Duration,
        /// The number of trial requests that have succeeded so far.
        successes: u32,
        /// The outstanding permissions to send a trial request.
        leases: Vec<TrialLease>,
        /// The agents that have held a trial lease since the circuit became half-open, oldest
        /// first.
        tried: Vec<AgentId>,
    },
}

/// A linear increase of the share of admitted requests. The share stays at `from` until `from_at`,
/// then rises at a rate that would cover 0 to 1 in `duration`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ramp {
    /// The share of requests admitted at the start of the ramp, from 0 to 1.
    pub from: f64,
    /// The time at which the admitted share starts to rise.
    pub from_at: Timestamp,
    /// The time that the ramp would take to go from no requests to all requests.
    pub duration: Duration,
}

impl Ramp {
    /// Returns the share of requests admitted at `now`, from 0 to 1.
    pub fn admission(&self, now: Timestamp) -> f64 {
        if self.duration.is_zero() {
            return 1.0;
        }
        let rise = now.since(self.from_at).as_secs_f64() / self.duration.as_secs_f64();
        (self.from + rise).clamp(0.0, 1.0)
    }

    /// Returns the time at which the ramp admits all requests.
    pub fn ends(&self) -> Timestamp {
        let left = (1.0 - self.from).clamp(0.0, 1.0);
        // Round up, so that the admitted share is exactly 1 at the returned time.
        self.from_at + self.duration.mul_f64(left) + Duration::from_millis(1)
    }
}

/// Permission for one agent to send one trial request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrialLease {
    /// The unique identifier of the lease.
    pub id: String,
    /// The agent that may send the trial request.
    pub agent: AgentId,
    /// The POP that the agent belongs to.
    pub pop: PopId,
    /// The time at which the lease expires if no result has arrived.
    pub expires: Timestamp,
}

/// An operator's manual override of a breaker's mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Override {
    /// The mode that the override sets. Never `Enforce`.
    pub mode: Mode,
    /// The operator who set the override.
    pub actor: String,
    /// The reason that the operator gave.
    pub reason: String,
    /// The time at which the override was created.
    pub created: Timestamp,
    /// The time at which the override expires.
    pub expires: Timestamp,
}

/// A circuit's state without its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StateName {
    /// Requests are forwarded.
    Closed,
    /// No requests are forwarded.
    Open,
    /// Only trial requests with a lease are forwarded.
    HalfOpen,
}

impl StateName {
    /// Returns the state's name as operators read and type it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "CLOSED",
            Self::Open => "OPEN",
            Self::HalfOpen => "HALF_OPEN",
        }
    }
}

impl Breaker {
    /// Creates a closed breaker that has never tripped.
    pub fn new(epoch: u64, now: Timestamp) -> Self {
        Self {
            version: Version { epoch, revision: 0 },
            fleet: Circuit::Closed {
                since: now,
                ramp: None,
                trips: 0,
                last_open: Duration::ZERO,
                served: Duration::ZERO,
                served_at: now,
            },
            pops: BTreeMap::new(),
            over: None,
            throttle: None,
            mix: Mix::default(),
            failed_trials: Vec::new(),
            slow: false,
        }
    }

    /// Returns the active mode: the override's mode if one is set, otherwise the policy's.
    pub fn mode(&self, policy: &BreakerPolicy) -> Mode {
        self.over.as_ref().map_or(policy.mode, |over| over.mode)
    }

    /// Returns the time from which request outcomes count as evidence, which is when a circuit last
    /// closed. Earlier outcomes say nothing about the backend's current health.
    pub fn evidence_since(&self) -> Timestamp {
        self.circuits()
            .filter_map(|(_, circuit)| match circuit {
                Circuit::Closed { since, .. } => Some(*since),
                Circuit::Open { .. } | Circuit::HalfOpen { .. } => None,
            })
            .max()
            .unwrap_or_default()
    }

    /// Returns the breaker state that applies to clients at `pop`, or at POPs without their own
    /// circuit if `pop` is `None`. In SHADOW mode, returns the state that would be enforced.
    pub fn state(&self, policy: &BreakerPolicy, pop: Option<&PopId>) -> StateName {
        match self.mode(policy) {
            Mode::ForcedOpen => StateName::Open,
            Mode::ForcedClosed | Mode::Disabled => StateName::Closed,
            Mode::Enforce | Mode::Shadow => match self.fleet.state() {
                StateName::Closed => self.circuit(pop).map_or(StateName::Closed, Circuit::state),
                state => state,
            },
        }
    }

    /// Returns the share of requests admitted at `pop`, or at POPs without their own circuit if
    /// `pop` is `None`. This is the lowest share of the fleet's circuit, the POP's circuit and the
    /// throttle, unless the mode overrides them.
    pub fn admission(&self, policy: &BreakerPolicy, pop: Option<&PopId>, now: Timestamp) -> f64 {
        let own = pop.and_then(|pop| self.pops.get(pop));
        let throttle = self.throttle.map(|throttle| throttle.admission);
        let decision = PopDecision::new(&self.fleet, own, throttle, policy.ramp_duration);
        Limits::of(self.mode(policy), Some(decision), None, now).admission(now)
    }

    /// Returns the circuit of `pop`, or the fleet-wide circuit if `pop` is `None`.
    pub fn circuit(&self, pop: Option<&PopId>) -> Option<&Circuit> {
        match pop {
            None => Some(&self.fleet),
            Some(pop) => self.pops.get(pop),
        }
    }

    /// Returns all circuits, starting with the fleet-wide one.
    pub fn circuits(&self) -> impl Iterator<Item = (Option<&PopId>, &Circuit)> {
        let pops = self.pops.iter().map(|(pop, circuit)| (Some(pop), circuit));
        std::iter::once((None, &self.fleet)).chain(pops)
    }

    pub(crate) fn circuit_mut(&mut self, pop: Option<&PopId>) -> Option<&mut Circuit> {
        match pop {
            None => Some(&mut self.fleet),
            Some(pop) => self.pops.get_mut(pop),
        }
    }

    pub(crate) fn circuits_mut(&mut self) -> impl Iterator<Item = &mut Circuit> {
        std::iter::once(&mut self.fleet).chain(self.pops.values_mut())
    }

    /// Returns whether the backend is throttled because of high latency, as opposed to overload
    /// responses.
    pub fn is_metered_for_slowness(&self) -> bool {
        let closed = matches!(self.fleet, Circuit::Closed { .. });
        closed && self.slow && self.throttle.is_some()
    }

    pub(crate) fn wake_at(&self, policy: &BreakerPolicy, now: Timestamp) -> Option<Timestamp> {
        let over = self.over.as_ref().map(|over| over.expires);
        let throttle = self.throttle.map(|held| held.changed + throttle::SPACING);
        self.circuits()
            .flat_map(|(pop, circuit)| {
                let removal = match circuit {
                    Circuit::Closed { since, .. } if pop.is_some() => Some(*since + policy.window),
                    _ => None,
                };
                let tried = circuit.tried_at(policy);
                [circuit.changes_at(), circuit.counts_at(), removal, tried]
            })
            .chain([over, throttle])
            .flatten()
            .filter(|at| *at > now)
            .min()
    }
}

impl Circuit {
    /// Returns the circuit's state without its data.
    pub const fn state(&self) -> StateName {
        match self {
            Self::Closed { .. } => StateName::Closed,
            Self::Open { .. } => StateName::Open,
            Self::HalfOpen { .. } => StateName::HalfOpen,
        }
    }

    /// Returns the share of requests that the circuit admits, not counting trial requests.
    pub fn admission(&self, now: Timestamp) -> f64 {
        match self {
            Self::Closed { ramp, .. } => ramp.map_or(1.0, |ramp| ramp.admission(now)),
            Self::Open { .. } | Self::HalfOpen { .. } => 0.0,
        }
    }

    /// Returns the number of recent consecutive trips.
    pub const fn trips(&self) -> u32 {
        match self {
            Self::Closed { trips, .. }
            | Self::Open { trips, .. }
            | Self::HalfOpen { trips, .. } => *trips,
        }
    }

    /// Returns the outstanding trial leases.
    pub fn leases(&self) -> &[TrialLease] {
        match self {
            Self::HalfOpen { leases, .. } => leases,
            Self::Closed { .. } | Self::Open { .. } => &[],
        }
    }

    /// Returns the circuit's next deadline: the end of the ramp, the end of the open period, or the
    /// first lease expiry.
    pub fn changes_at(&self) -> Option<Timestamp> {
        match self {
            Self::Closed { ramp, .. } => ramp.map(|ramp| ramp.ends()),
            Self::Open { until, .. } => Some(*until),
            Self::HalfOpen { leases, .. } => leases.iter().map(|lease| lease.expires).min(),
        }
    }

    /// Returns an earlier time for the next trial request, for use when no other region can serve.
    /// The circuit may have been given a long open period while clients still had an alternative.
    ///
    /// Returns `None` if the policy allows a fixed number of concurrent trials greater than one,
    /// because earlier trials may still be in flight.
    pub(crate) fn tried_at(&self, policy: &BreakerPolicy) -> Option<Timestamp> {
        match self {
            Self::Open { since, trips, .. }
                if policy.is_alone
                    && (policy.half_open_max_trials <= 1 || policy.tries_side_by_side()) =>
            {
                Some(*since + Opening::longest(policy, *trips))
            }
            _ => None,
        }
    }

    /// Returns the next time at which `served` may be increased. That field accumulates how long
    /// requests have succeeded since the circuit closed.
    fn counts_at(&self) -> Option<Timestamp> {
        match self {
            Self::Closed {
                trips,
                last_open,
                served_at,
                ..
            } if *trips > 0 => Some(*served_at + crate::step::served_part(*last_open)),
            Self::Closed { .. } | Self::Open { .. } | Self::HalfOpen { .. } => None,
        }
    }
}
