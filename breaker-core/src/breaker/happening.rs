//! The inputs to the breaker's state machine, and the events and results that it produces.

use std::time::Duration;

use super::{Breaker, Override, StateName, TrialLease};
use crate::{
    evidence::{Evidence, TripReason},
    ids::PopId,
    throttle::Load,
    time::Timestamp,
    vantage::Verdict,
};

/// The outcome of a trial request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrialOutcome {
    /// The backend served the trial request.
    Succeeded,
    /// The trial request failed.
    Failed,
    /// The trial request was never sent, or its client disconnected.
    Returned,
}

/// An input that may change a breaker.
#[derive(Debug, Clone, PartialEq)]
pub enum Input<'a> {
    /// Time has passed, or the evidence has changed.
    Tick {
        /// The result of evaluating the recent request outcomes.
        verdict: &'a Verdict,
        /// The backend's own Retry-After, at most 300 s.
        retry_after: Option<Duration>,
        /// A uniform random number in [0, 1), used to jitter the open period.
        jitter: f64,
        /// Whether the limit on how many breakers may open per minute allows another trip.
        may_open: bool,
        /// The demand for the backend and the number of requests it accepted. If `None`, the
        /// throttle stays unchanged.
        load: Option<&'a Load>,
    },
    /// Grants a trial lease to the agent that the calling code selected with
    /// [`choose_trial`](crate::trial::choose_trial).
    Grant {
        /// The POP whose circuit is to be tried, or `None` for the fleet-wide circuit.
        pop: Option<PopId>,
        /// The trial lease to grant.
        lease: TrialLease,
    },
    /// A trial request has ended.
    Trial {
        /// The ID of the trial's lease.
        lease: &'a str,
        /// The outcome of the trial request.
        outcome: TrialOutcome,
        /// The `Retry-After` that the backend sent with a failed response, if any.
        retry_after: Option<Duration>,
        /// A uniform random number in [0, 1), used to jitter the open period.
        jitter: f64,
    },
    /// A trial request was served, but much more slowly than the baseline. This counts as a failure
    /// if the breaker opened because of latency.
    SlowTrial {
        /// The ID of the trial's lease.
        lease: &'a str,
        /// A uniform random number in [0, 1), used to jitter the open period.
        jitter: f64,
    },
    /// No agent has had a request for the backend since the circuit became HALF_OPEN. The circuit
    /// closes so that the next request is not rejected, and real traffic then shows whether the
    /// backend has recovered.
    Unwanted {
        /// The POP whose circuit is to close, or `None` for the fleet-wide circuit.
        pop: Option<PopId>,
    },
    /// The backend is slow because it is overloaded, so only a share of its requests should be let
    /// through.
    Meter {
        /// The share of the demand to admit, from 0 to 1.
        admission: f64,
        /// Demand for the backend, and what it served.
        load: &'a Load,
    },
    /// A health check succeeded while no agent had a request to use as a trial. The check counts as
    /// a successful trial instead. At most one check counts per `interval`, measured from when the
    /// circuit became HALF_OPEN.
    Probe {
        /// The POP whose circuit the health check applies to, or `None` for the fleet-wide circuit.
        pop: Option<PopId>,
        /// The time at which the health check succeeded.
        succeeded: Timestamp,
        /// The interval between health checks of the backend's endpoints.
        interval: Duration,
    },
    /// An operator sets or clears the override.
    Override(Option<Override>),
    /// Closes every circuit, for example after a drill, whose failures were injected on purpose.
    Reset,
}

/// An event produced by one step of the breaker's state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum Happening {
    /// A circuit changed its state.
    Transition {
        /// The POP whose circuit changed, or `None` for the fleet-wide circuit.
        pop: Option<PopId>,
        /// The state before the transition.
        from: StateName,
        /// The state after the transition.
        to: StateName,
        /// The reason why the circuit opened, if it did.
        reason: Option<TripReason>,
        /// The evidence that caused the circuit to open.
        evidence: Option<Evidence>,
        /// The time of the circuit's next scheduled change, such as the end of the open period.
        next: Option<Timestamp>,
    },
    /// An agent was granted a lease to send a trial request.
    TrialGranted(TrialLease),
    /// A trial lease ended with the given outcome.
    TrialEnded(TrialLease, TrialOutcome),
    /// A trial lease expired without a result.
    TrialLost(TrialLease),
    /// A successful health check was counted as a trial request.
    ProbeSucceeded {
        /// The POP whose circuit was tried, or `None` for the fleet-wide circuit.
        pop: Option<PopId>,
    },
    /// New failures reduced the share of requests admitted during a recovery ramp.
    RampCut {
        /// The POP whose ramp was reduced, or `None` for the fleet-wide ramp.
        pop: Option<PopId>,
        /// The new share of admitted requests, from 0 to 1.
        admission: f64,
    },
    /// A recovery ramp finished, so all requests are admitted again.
    RampFinished {
        /// The POP whose ramp finished, or `None` for the fleet-wide ramp.
        pop: Option<PopId>,
    },
    /// A circuit would have opened, but SHADOW mode or the blast-radius limit prevented it.
    ShadowTrip {
        /// The POP whose circuit would have opened, or `None` for the fleet-wide circuit.
        pop: Option<PopId>,
        /// The reason why the circuit would have opened.
        reason: TripReason,
        /// The evidence that would have opened the circuit.
        evidence: Evidence,
        /// Whether the blast-radius limit, and not SHADOW mode, kept the circuit closed.
        limited: bool,
    },
    /// The throttle was set, or changed significantly.
    ThrottleSet {
        /// Share of the demand let through, 0 to 1.
        admission: f64,
        /// The requests per second that the backend accepted.
        accepted: f64,
        /// The requests per second that gateways wanted to send.
        wanted: f64,
    },
    /// The throttle was removed after being active for the given duration.
    ThrottleEnded(Duration),
    /// The override was set.
    OverrideSet(Override),
    /// The override ended. The flag is true if it expired, and false if an operator cleared it.
    OverrideEnded(Override, bool),
}

/// The result of applying one input to a breaker.
#[derive(Debug, Clone, PartialEq)]
pub struct Step {
    /// The new state to commit, with its revision incremented. `None` if nothing changed that
    /// agents or replicas need to know.
    pub next: Option<Breaker>,
    /// The events that this step produced, in order. If the breaker did not change (`next` is
    /// `None`), the only possible event is `ShadowTrip`.
    pub happenings: Vec<Happening>,
    /// The latest time at which the breaker must be stepped again, even without new evidence.
    pub wake_at: Option<Timestamp>,
}
