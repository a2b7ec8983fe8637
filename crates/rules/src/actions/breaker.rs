//! The committed state of one backend's circuit breaker, which replicas store and send to agents.
//!
//! Trial requests rotate among agents and POPs, so that one broken network path cannot keep a breaker open.

mod event;

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use crate::{
    admission::{Limits, PopDecision},
    ids::{AgentId, PopId},
    policy::{BreakerPolicy, Mode},
    shed::Mix,
    step::Opening,
    throttle::{self, Throttle},
    time::Timestamp,
};

pub use self::event::{BreakerEvent, Input, Step, TrialOutcome};
pub use crate::policy::StateName;

/// The version of a decision about one backend, used to tell which of two decisions is newer.
/// Versions are compared by `epoch`, which increases after events such as data loss in the store,
/// and then by `revision`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version {
    /// A counter that increases when the store's history changes, for example after data loss.
    pub epoch: u64,
    /// A counter that increases with every committed change.
    pub revision: u64,
}

impl Version {
    /// Returns whether this version is known to contain every change in `other`. Returns false if
    /// the two `epoch` counters differ, because a new epoch may mean that the store lost its newest
    /// decisions.
    pub const fn includes(self, other: Self) -> bool {
        self.epoch == other.epoch && self.revision >= other.revision
    }
}

/// The committed state of one backend's circuit breaker.
#[derive(Debug, Clone, PartialEq)]
pub struct Breaker {
    /// The version of this breaker state, used to tell which of two states is newer.
    pub version: Version,
    /// The state of the breaker for the whole fleet: closed, open or half-open.
    pub fleet: Circuit,
    /// Separate breaker states for individual points of presence (POPs). A POP without an entry
    /// follows the fleet-wide state.
    pub pops: BTreeMap<PopId, Circuit>,
    /// The operator's override, if one is set.
    pub over: Option<Override>,
    /// The throttle, set while traffic to an overloaded backend is being limited.
    pub throttle: Option<Throttle>,
    /// How the backend's traffic is split among priorities. This determines which requests are
    /// rejected when only a share of traffic is admitted.
    pub mix: Mix,
    /// The agents whose trial requests failed since the breaker last closed, oldest first. Other
    /// agents are tried first, so that one agent's broken network path does not keep the breaker
    /// open for everyone.
    pub failed_trials: Vec<AgentId>,
    /// Whether high latency is the reason why the breaker opened or the backend was throttled. If
    /// so, a slow response to a trial request (a test for recovery) counts as a failure. Also, the
    /// absence of overload responses is then not taken as a sign of spare capacity.
    pub slow: bool,
}

/// The state of a breaker (closed, open or half-open), for either the whole fleet or one point of
/// presence (POP).
#[derive(Debug, Clone, PartialEq)]
pub enum Circuit {
    /// The breaker is closed and requests are forwarded. After a recovery, traffic may still be
    /// ramping up.
    Closed {
        /// The time at which the breaker closed.
        since: Timestamp,
        /// The ramp that gradually restores traffic after a recovery.
        ramp: Option<Ramp>,
        /// The number of times in a row that the breaker recently opened. A higher count lengthens
        /// the next open period.
        trips: u32,
        /// How long the breaker's last open period lasted. After the breaker closes, requests must
        /// succeed for an equally long time before `trips`, the count of consecutive openings, is
        /// reset.
        last_open: Duration,
        /// How long client requests have succeeded since the breaker closed. Once this is long
        /// enough, the count of consecutive openings is reset.
        served: Duration,
        /// The time at which `served`, the accumulated time of successful traffic, was last
        /// updated.
        served_at: Timestamp,
    },
    /// No requests are forwarded.
    Open {
        /// The time at which the breaker opened.
        since: Timestamp,
        /// The earliest time at which a trial request may be sent to test whether the backend has
        /// recovered.
        until: Timestamp,
        /// The number of times in a row that the breaker has opened, including this time.
        trips: u32,
    },
    /// The backend is being tested for recovery. Only trial requests are forwarded, by agents that
    /// hold a permission (lease) to send one.
    HalfOpen {
        /// The time at which the breaker became half-open.
        since: Timestamp,
        /// The number of times in a row that the breaker has opened.
        trips: u32,
        /// How long the breaker was open before it became half-open.
        last_open: Duration,
        /// The number of trial requests that have succeeded so far.
        successes: u32,
        /// The outstanding permissions to send a trial request.
        leases: Vec<TrialLease>,
        /// The agents that have been permitted to send a trial request during this half-open
        /// period, oldest first.
        tried: Vec<AgentId>,
    },
}

/// A linear increase of the share of admitted requests, used to restore traffic gradually after a
/// recovery. The share stays at `from` until the time `from_at`, then rises at a rate that would
/// cover 0 to 1 in `duration`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ramp {
    /// The share of requests admitted at the start of the ramp, from 0 to 1.
    pub from: f64,
    /// The time at which the admitted share starts to rise.
    pub from_at: Timestamp,
    /// The time that this gradual increase of traffic would take to go from 0 to 100 % of requests.
    /// It sets the speed of the increase.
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

    /// Returns the time at which this gradual increase of traffic ends and all requests are
    /// admitted.
    pub fn ends(&self) -> Timestamp {
        let left = (1.0 - self.from).clamp(0.0, 1.0);
        // Round up, so that the admitted share is exactly 1 at the returned time.
        self.from_at + self.duration.mul_f64(left) + Duration::from_millis(1)
    }
}

/// Permission for one agent to send one trial request, which tests whether a backend has recovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrialLease {
    /// The unique identifier of this permission to send a trial request.
    pub id: String,
    /// The agent that may send the trial request.
    pub agent: AgentId,
    /// The point of presence (POP) of the agent that may send the trial request.
    pub pop: PopId,
    /// The time at which this permission expires if the trial request's result has not arrived.
    pub expires: Timestamp,
}

/// An operator's manual override of a breaker's mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Override {
    /// The mode that the operator has put the breaker in. Never `Enforce`, which is the mode of
    /// normal automatic operation.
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

    /// Returns the earliest time whose request outcomes may count towards opening the breaker. This
    /// is when the breaker last closed, fleet-wide or for any point of presence. Earlier outcomes
    /// say nothing about the backend's current health.
    pub fn evidence_since(&self) -> Timestamp {
        self.circuits()
            .filter_map(|(_, circuit)| match circuit {
                Circuit::Closed { since, .. } => Some(*since),
                Circuit::Open { .. } | Circuit::HalfOpen { .. } => None,
            })
            .max()
            .unwrap_or_default()
    }

    /// Returns the breaker state that applies to clients at the point of presence `pop`. If `pop`
    /// is `None`, returns the fleet-wide state. In SHADOW mode (a dry run), returns the state that
    /// would be enforced.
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

    /// Returns the share of requests admitted at the point of presence (POP) `pop`. Pass `None` for
    /// a POP without a breaker of its own. The strictest of the fleet-wide breaker, the POP's
    /// breaker and the throttle applies, unless the breaker's mode overrides these limits.
    pub fn admission(&self, policy: &BreakerPolicy, pop: Option<&PopId>, now: Timestamp) -> f64 {
        let own = pop.and_then(|pop| self.pops.get(pop));
        let throttle = self.throttle.map(|throttle| throttle.admission);
        let decision = PopDecision::new(&self.fleet, own, throttle, policy.ramp_duration);
        Limits::of(self.mode(policy), Some(decision), None, now).admission(now)
    }

    /// Returns the breaker state kept for the point of presence `pop`, if there is one. If `pop` is
    /// `None`, returns the fleet-wide state.
    pub fn circuit(&self, pop: Option<&PopId>) -> Option<&Circuit> {
        match pop {
            None => Some(&self.fleet),
            Some(pop) => self.pops.get(pop),
        }
    }

    /// Returns the fleet-wide breaker state, followed by the state of each point of presence (POP)
    /// that has its own.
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
    pub fn is_throttled_as_slow(&self) -> bool {
        let closed = matches!(self.fleet, Circuit::Closed { .. });
        closed && self.slow && self.throttle.is_some()
    }

    /// Returns whether the fleet-wide breaker is OPEN or HALF_OPEN because of slow calls.
    pub(crate) const fn is_shut_for_slowness(&self) -> bool {
        self.slow && !matches!(self.fleet, Circuit::Closed { .. })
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
    /// Returns whether the breaker is closed, open or half-open.
    pub const fn state(&self) -> StateName {
        match self {
            Self::Closed { .. } => StateName::Closed,
            Self::Open { .. } => StateName::Open,
            Self::HalfOpen { .. } => StateName::HalfOpen,
        }
    }

    /// Returns the share of requests that the breaker admits in this state, from 0 to 1, not
    /// counting trial requests.
    pub fn admission(&self, now: Timestamp) -> f64 {
        match self {
            Self::Closed { ramp, .. } => ramp.map_or(1.0, |ramp| ramp.admission(now)),
            Self::Open { .. } | Self::HalfOpen { .. } => 0.0,
        }
    }

    /// Returns how many times in a row the breaker has recently opened.
    pub const fn trips(&self) -> u32 {
        match self {
            Self::Closed { trips, .. }
            | Self::Open { trips, .. }
            | Self::HalfOpen { trips, .. } => *trips,
        }
    }

    /// Returns the outstanding permissions (leases) for agents to send a trial request. The list is
    /// empty unless the breaker is half-open.
    pub fn leases(&self) -> &[TrialLease] {
        match self {
            Self::HalfOpen { leases, .. } => leases,
            Self::Closed { .. } | Self::Open { .. } => &[],
        }
    }

    /// Returns the next time at which this breaker state needs updating:
    ///
    /// - If closed, when traffic finishes ramping up.
    /// - If open, when the open period ends.
    /// - If half-open, when the first permission to send a trial request expires.
    pub fn changes_at(&self) -> Option<Timestamp> {
        match self {
            Self::Closed { ramp, .. } => ramp.map(|ramp| ramp.ends()),
            Self::Open { until, .. } => Some(*until),
            Self::HalfOpen { leases, .. } => leases.iter().map(|lease| lease.expires).min(),
        }
    }

    /// Returns when an open breaker should [test for recovery early](BreakerPolicy::tests_early).
    /// The breaker may have been given a long open period while another region was still available,
    /// or while the backend was still silent.
    ///
    /// Returns `None` if the policy allows a fixed number of concurrent trial requests greater than
    /// one, because earlier trials may still be in flight.
    pub(crate) fn tried_at(&self, policy: &BreakerPolicy) -> Option<Timestamp> {
        match self {
            Self::Open { since, trips, .. }
                if policy.tests_early()
                    && (policy.half_open_max_trials <= 1 || policy.tries_side_by_side()) =>
            {
                Some(*since + Opening::longest(policy, *trips))
            }
            _ => None,
        }
    }

    /// Returns the next time to update `served`, which accumulates how long requests have succeeded
    /// since the breaker closed. Returns `None` unless the breaker is closed after a recent
    /// opening.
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

/// A hard cap on the trial requests that may be outstanding at once for one backend. It applies
/// even if the breaker policy allows more.
const MOST_TRIALS: u32 = 100;

impl Breaker {
    /// Returns where the breaker is HALF_OPEN and can take another trial request now. Each entry is
    /// a POP, or `None` for the whole fleet.
    ///
    /// Choose the agent for a trial with [`choose_trial`]. Call this again after granting each
    /// trial, because every grant changes the breaker's state.
    pub fn wants_trial(&self, policy: &BreakerPolicy, now: Timestamp) -> Vec<Option<PopId>> {
        let acting = self.mode(policy) == Mode::Enforce;
        let most = policy.half_open_max_trials.min(MOST_TRIALS);
        let room = self.outstanding(now) < most as usize;
        if !acting || !room {
            return Vec::new();
        }
        self.circuits()
            .filter(|(pop, circuit)| {
                // Allow only one trial request at a time for a breaker that opened for a single
                // POP. If one of several trials failed, that POP's breaker would reopen and forget
                // the remaining trials. Other POPs could then start trials while the forgotten ones
                // were still in flight.
                let alone = pop.is_none() || circuit.outstanding(now) == 0;
                let is_half_open = matches!(circuit, Circuit::HalfOpen { .. });
                (alone && circuit.has_room(policy, now))
                    || (is_half_open && policy.tries_side_by_side())
            })
            .map(|(pop, _)| pop.cloned())
            .collect()
    }

    /// Returns the number of trial requests that have been granted and have not ended or expired,
    /// fleet-wide and at all POPs.
    pub fn outstanding(&self, now: Timestamp) -> usize {
        self.circuits().map(|(_, c)| c.outstanding(now)).sum()
    }
}

impl Circuit {
    fn outstanding(&self, now: Timestamp) -> usize {
        self.leases().iter().filter(|l| l.expires > now).count()
    }

    /// Returns whether this HALF_OPEN breaker needs another trial request. A trial is needed only
    /// while fewer trials are outstanding than the breaker needs successes to close. As a result,
    /// no trial is still in flight when the breaker closes.
    fn has_room(&self, policy: &BreakerPolicy, now: Timestamp) -> bool {
        match self {
            Self::HalfOpen { successes, .. } => {
                let missing = policy.half_open_successes.saturating_sub(*successes).max(1);
                self.outstanding(now) < missing as usize
            }
            Self::Closed { .. } | Self::Open { .. } => false,
        }
    }
}

/// An agent that could send a trial request.
#[derive(Debug, Clone, PartialEq)]
pub struct TrialCandidate {
    /// The agent's name.
    pub agent: AgentId,
    /// The POP that the agent belongs to.
    pub pop: PopId,
    /// The requests per second that the agent wants to send to the backend.
    pub demand: f64,
    /// The part of `demand` that consists of idempotent requests, per second.
    pub idempotent: f64,
}

/// Picks the agent for the next trial request, or returns `None` if no agent has requests for the
/// backend. The preferences are, in order:
///
/// 1. Agents with no failed trial since the breaker opened, or else the agent whose trial failed
///    longest ago.
/// 2. POPs, and then agents, that have not had a trial since the breaker became HALF_OPEN.
/// 3. Agents with more idempotent requests.
pub fn choose_trial<'a>(
    breaker: &Breaker,
    pop: Option<&PopId>,
    candidates: &'a [TrialCandidate],
) -> Option<&'a TrialCandidate> {
    let leases = breaker.circuit(pop)?.leases();
    let is_free =
        |c: &TrialCandidate| c.demand > 0.0 && leases.iter().all(|lease| lease.agent != c.agent);
    choose_among(breaker, pop, candidates, is_free)
}

/// Picks the agent for the next trial request like [`choose_trial`], but only among the candidates
/// for which `may_try` returns true. Agents with no requests for the backend are chosen last.
pub(crate) fn choose_among<'a>(
    breaker: &Breaker,
    pop: Option<&PopId>,
    candidates: &'a [TrialCandidate],
    may_try: impl Fn(&TrialCandidate) -> bool,
) -> Option<&'a TrialCandidate> {
    let Circuit::HalfOpen { tried, .. } = breaker.circuit(pop)? else {
        return None;
    };
    // Look up the POPs of earlier trials once, because there may be thousands of candidates.
    let pop_of = |agent: &AgentId| candidates.iter().find(|c| c.agent == *agent);
    let tried_pops: Vec<&PopId> = tried.iter().filter_map(pop_of).map(|c| &c.pop).collect();
    let pop_tries = |pop: &PopId| tried_pops.iter().filter(|tried| **tried == pop).count();
    let failed = &breaker.failed_trials;
    let last_failure = |agent: &AgentId| failed.iter().rposition(|a| a == agent).map(|at| at + 1);
    let last_try = |agent: &AgentId| tried.iter().rposition(|a| a == agent).map(|at| at + 1);
    // Convert rates to integer thousandths, because floats do not implement `Ord`.
    let rate = |per_second: f64| (per_second * 1000.0) as u64;
    candidates
        .iter()
        .filter(|c| pop.is_none_or(|pop| c.pop == *pop))
        .filter(|c| may_try(c))
        .min_by_key(|c| {
            (
                c.demand <= 0.0,
                last_failure(&c.agent),
                pop_tries(&c.pop),
                last_try(&c.agent),
                Reverse(rate(c.idempotent)),
                Reverse(rate(c.demand)),
                &c.agent,
            )
        })
}
