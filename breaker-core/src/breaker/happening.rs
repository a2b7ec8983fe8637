//! Inputs and results of a breaker's step.

use std::time::Duration;

use super::{Breaker, Override, StateName, TrialLease};
use crate::{
    evidence::{Evidence, TripReason},
    ids::PopId,
    throttle::Load,
    time::Timestamp,
    vantage::Verdict,
};

/// How a trial ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrialOutcome {
    /// The backend served it.
    Succeeded,
    /// The backend failed it.
    Failed,
    /// It was never sent, or its client went away.
    Returned,
}

/// An input that may change a breaker.
#[derive(Debug, Clone, PartialEq)]
pub enum Input<'a> {
    /// Time passed, or evidence changed.
    Tick {
        /// The verdict on the evidence.
        verdict: &'a Verdict,
        /// The backend's own Retry-After, at most 300 s.
        retry_after: Option<Duration>,
        /// Uniform in [0, 1): spreads open periods.
        jitter: f64,
        /// The blast-radius limit allows another trip now.
        may_open: bool,
        /// Requests that gateways wanted to send and the backend took; `None`: not known, the
        /// throttle stays as it is.
        load: Option<&'a Load>,
    },
    /// Grant this lease; the caller picked an agent with
    /// [`choose_trial`](crate::trial::choose_trial).
    Grant {
        /// The circuit: `None` for the fleet's.
        pop: Option<PopId>,
        /// The lease.
        lease: TrialLease,
    },
    /// A trial ended.
    Trial {
        /// The lease's id.
        lease: &'a str,
        /// How it ended.
        outcome: TrialOutcome,
        /// The backend's own Retry-After, if it failed with one.
        retry_after: Option<Duration>,
        /// Uniform in [0, 1).
        jitter: f64,
    },
    /// A trial was served, but took much longer than usual. It fails if the backend was opened
    /// for slowness.
    SlowTrial {
        /// The lease's id.
        lease: &'a str,
        /// Uniform in [0, 1).
        jitter: f64,
    },
    /// No agent has had a request for it since it became HALF_OPEN. It closes, so that the next
    /// request is not refused; real traffic then shows how it is.
    Unwanted {
        /// The circuit: `None` for the fleet's.
        pop: Option<PopId>,
    },
    /// It is slow because of load: let this share of the demand through.
    Meter {
        /// Share of the demand, 0 to 1.
        admission: f64,
        /// Demand for the backend, and what it served.
        load: &'a Load,
    },
    /// A health check succeeded while no agent has a request. It counts as a trial, once for
    /// each `interval` since HALF_OPEN began.
    Probe {
        /// The circuit: `None` for the fleet's.
        pop: Option<PopId>,
        /// When it succeeded.
        succeeded: Timestamp,
        /// How often the backend's endpoints are probed.
        interval: Duration,
    },
    /// An operator sets or clears the override.
    Override(Option<Override>),
    /// A drill ended: close every circuit, since the failure was ours.
    Reset,
}

/// An event of a step.
#[derive(Debug, Clone, PartialEq)]
pub enum Happening {
    /// A state changed.
    Transition {
        /// `None` for the fleet.
        pop: Option<PopId>,
        /// Before.
        from: StateName,
        /// After.
        to: StateName,
        /// Why it opened.
        reason: Option<TripReason>,
        /// The evidence that opened it.
        evidence: Option<Evidence>,
        /// When it changes next by itself.
        next: Option<Timestamp>,
    },
    /// A lease was granted.
    TrialGranted(TrialLease),
    /// A lease ended.
    TrialEnded(TrialLease, TrialOutcome),
    /// A lease ran out.
    TrialLost(TrialLease),
    /// A health check stood in for a trial.
    ProbeSucceeded {
        /// `None` for the fleet.
        pop: Option<PopId>,
    },
    /// Admission was cut during a ramp.
    RampCut {
        /// `None` for the fleet.
        pop: Option<PopId>,
        /// To this share.
        admission: f64,
    },
    /// Full admission.
    RampFinished {
        /// `None` for the fleet.
        pop: Option<PopId>,
    },
    /// It would have opened without SHADOW mode or the blast-radius limit.
    ShadowTrip {
        /// `None` for the fleet.
        pop: Option<PopId>,
        /// Why.
        reason: TripReason,
        /// The evidence that would have opened it.
        evidence: Evidence,
        /// The blast-radius limit held it back, not the mode.
        limited: bool,
    },
    /// The throttle was set, or changed notably.
    ThrottleSet {
        /// Share of the demand let through, 0 to 1.
        admission: f64,
        /// Requests a second that the backend took.
        accepted: f64,
        /// Requests a second that gateways wanted to send.
        wanted: f64,
    },
    /// The throttle was removed, after this time.
    ThrottleEnded(Duration),
    /// The override was set.
    OverrideSet(Override),
    /// The override was cleared (`false`) or ran out (`true`).
    OverrideEnded(Override, bool),
}

/// The result of a step.
#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    /// The breaker to commit, its revision one higher; `None` if nothing that
    /// agents or replicas must know has changed.
    pub next: Option<Breaker>,
    /// The step's events in order; empty if `next` is `None`, except shadow trips.
    pub happenings: Vec<Happening>,
    /// When to step again at the latest, even without new evidence.
    pub wake_at: Option<Timestamp>,
}
