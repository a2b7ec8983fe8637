//! The breaker of one backend: its committed state.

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

/// The order of decisions about one backend: epoch first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// Rises when the store's history changes.
    pub epoch: u64,
    /// Rises with every committed change.
    pub revision: u64,
}

impl Version {
    /// Whether whoever knows this version knows the `other`, too. A store that lost its newest
    /// decisions begins a later epoch, so versions of different epochs say nothing about that.
    pub const fn includes(self, other: Self) -> bool {
        self.epoch == other.epoch && self.revision >= other.revision
    }
}

/// One backend's breaker, as committed.
#[derive(Debug, Clone, PartialEq)]
pub struct Breaker {
    /// Its place in the order of decisions.
    pub version: Version,
    /// The decision of scope FLEET.
    pub fleet: Circuit,
    /// Decisions of scope POP; absent means the fleet's.
    pub pops: BTreeMap<PopId, Circuit>,
    /// An operator's decision.
    pub over: Option<Override>,
    /// Set while overload is metered.
    pub throttle: Option<Throttle>,
    /// The demand's mix of priorities: decides which requests an admission below 1 refuses.
    pub mix: Mix,
    /// Agents whose trials failed since it last closed, latest last. Others are asked first, so
    /// that one agent with a broken path does not keep it open for all.
    pub failed_trials: Vec<AgentId>,
    /// Opened or metered because of latency. A slow trial is then no success, and a backend
    /// that refuses nothing is not taken to have room.
    pub slow: bool,
}

/// One state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum Circuit {
    /// Requests pass, within the ramp's admission.
    Closed {
        /// Since when.
        since: Timestamp,
        /// Admission below 1, after a recovery.
        ramp: Option<Ramp>,
        /// Trips not yet forgotten.
        trips: u32,
        /// Length of its last open period. Real traffic must succeed for as long before trips
        /// are forgotten.
        last_open: Duration,
        /// For how long real traffic has succeeded since closing.
        served: Duration,
        /// Up to when `served` was counted.
        served_at: Timestamp,
    },
    /// No request passes.
    Open {
        /// Since when.
        since: Timestamp,
        /// When the first trial may run.
        until: Timestamp,
        /// Trips in a row, this one included.
        trips: u32,
    },
    /// Leased trials pass.
    HalfOpen {
        /// Since when.
        since: Timestamp,
        /// Trips in a row.
        trips: u32,
        /// How long it was open before this.
        last_open: Duration,
        /// Trials that succeeded so far.
        successes: u32,
        /// Outstanding leases.
        leases: Vec<TrialLease>,
        /// Agents that had a lease in this round, oldest first.
        tried: Vec<AgentId>,
    },
}

/// Admission that rises linearly: `from` at `from_at`, then by 1 / `duration` a second. Until
/// `from_at` it stays at `from`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ramp {
    /// Admission at `from_at`, 0 to 1.
    pub from: f64,
    /// When the rise starts.
    pub from_at: Timestamp,
    /// Time from 0 to 1.
    pub duration: Duration,
}

impl Ramp {
    /// Admission at `now`, 0 to 1.
    pub fn admission(&self, now: Timestamp) -> f64 {
        if self.duration.is_zero() {
            return 1.0;
        }
        let rise = now.since(self.from_at).as_secs_f64() / self.duration.as_secs_f64();
        (self.from + rise).clamp(0.0, 1.0)
    }

    /// When admission reaches 1.
    pub fn ends(&self) -> Timestamp {
        let left = (1.0 - self.from).clamp(0.0, 1.0);
        // Rounded up: at the end, admission is 1 and not a hair below.
        self.from_at + self.duration.mul_f64(left) + Duration::from_millis(1)
    }
}

/// Permission for one agent to send one trial request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrialLease {
    /// Unique.
    pub id: String,
    /// The agent that may send it.
    pub agent: AgentId,
    /// Its POP.
    pub pop: PopId,
    /// When it is lost.
    pub expires: Timestamp,
}

/// An operator's decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Override {
    /// Not `Enforce`.
    pub mode: Mode,
    /// The operator who set it.
    pub actor: String,
    /// The operator's reason.
    pub reason: String,
    /// When it was made.
    pub created: Timestamp,
    /// When it ends by itself.
    pub expires: Timestamp,
}

/// A circuit's state without its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StateName {
    /// Requests pass.
    Closed,
    /// No request passes.
    Open,
    /// Leased trials pass.
    HalfOpen,
}

impl StateName {
    /// As operators read and type it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "CLOSED",
            Self::Open => "OPEN",
            Self::HalfOpen => "HALF_OPEN",
        }
    }
}

impl Breaker {
    /// A closed breaker that never tripped.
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

    /// The mode in force: the override's, else the policy's.
    pub fn mode(&self, policy: &BreakerPolicy) -> Mode {
        self.over.as_ref().map_or(policy.mode, |over| over.mode)
    }

    /// Evidence counts from this time on: outcomes from before a circuit last closed say
    /// nothing about it now.
    pub fn evidence_since(&self) -> Timestamp {
        self.circuits()
            .filter_map(|(_, circuit)| match circuit {
                Circuit::Closed { since, .. } => Some(*since),
                Circuit::Open { .. } | Circuit::HalfOpen { .. } => None,
            })
            .max()
            .unwrap_or_default()
    }

    /// The state that clients meet at `pop` (`None`: where no POP has its own circuit). SHADOW
    /// shows the state that would be in force.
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

    /// Share of requests let through at `pop` (`None`: where no POP has its own circuit): the
    /// lowest of the fleet's, the POP's and the throttle's. Modes may override it.
    pub fn admission(&self, policy: &BreakerPolicy, pop: Option<&PopId>, now: Timestamp) -> f64 {
        let own = pop.and_then(|pop| self.pops.get(pop));
        let throttle = self.throttle.map(|throttle| throttle.admission);
        let decision = PopDecision::new(&self.fleet, own, throttle, policy.ramp_duration);
        Limits::of(self.mode(policy), Some(decision), None, now).admission(now)
    }

    /// The circuit of a scope; `None` is the fleet's.
    pub fn circuit(&self, pop: Option<&PopId>) -> Option<&Circuit> {
        match pop {
            None => Some(&self.fleet),
            Some(pop) => self.pops.get(pop),
        }
    }

    /// Every circuit, the fleet's first.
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

    /// The throttle is there because requests wait, not because the backend refuses them.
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
    /// Its state, without the data.
    pub const fn state(&self) -> StateName {
        match self {
            Self::Closed { .. } => StateName::Closed,
            Self::Open { .. } => StateName::Open,
            Self::HalfOpen { .. } => StateName::HalfOpen,
        }
    }

    /// Share of requests it lets through, leased trials aside.
    pub fn admission(&self, now: Timestamp) -> f64 {
        match self {
            Self::Closed { ramp, .. } => ramp.map_or(1.0, |ramp| ramp.admission(now)),
            Self::Open { .. } | Self::HalfOpen { .. } => 0.0,
        }
    }

    /// Trips in a row, not yet forgotten.
    pub const fn trips(&self) -> u32 {
        match self {
            Self::Closed { trips, .. }
            | Self::Open { trips, .. }
            | Self::HalfOpen { trips, .. } => *trips,
        }
    }

    /// Leases that were granted and have not ended.
    pub fn leases(&self) -> &[TrialLease] {
        match self {
            Self::HalfOpen { leases, .. } => leases,
            Self::Closed { .. } | Self::Open { .. } => &[],
        }
    }

    /// When it changes next by time alone: the end of the ramp, of the open
    /// period, or of the first lease.
    pub fn changes_at(&self) -> Option<Timestamp> {
        match self {
            Self::Closed { ramp, .. } => ramp.map(|ramp| ramp.ends()),
            Self::Open { until, .. } => Some(*until),
            Self::HalfOpen { leases, .. } => leases.iter().map(|lease| lease.expires).min(),
        }
    }

    /// When to try it early: it was opened for long because other regions could serve, and now
    /// none can. Not where a limit counts several trials, which may still be out.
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

    /// When healthy time may be counted next.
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
