//! The inputs to the breaker's state machine, and the events and results that it produces.

use std::time::Duration;

use super::{Breaker, Override, StateName, TrialLease};
use crate::{
    evidence::{Evidence, TripReason},
    ids::PopId,
    throttle::Load,
    time::Timestamp,
    verdict::Verdict,
};

/// The outcome of a trial request, which is sent while a breaker is half-open to test whether the
/// backend has recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrialOutcome {
    /// The backend served the trial request.
    Succeeded,
    /// The trial request failed.
    Failed,
    /// The trial request has no result, because it was never sent or its client disconnected. The
    /// permission to send it is given back.
    Returned,
}

/// An input that may change a breaker.
#[derive(Debug, Clone, PartialEq)]
pub enum Input<'a> {
    /// Re-evaluates the breaker, because time has passed or new request outcomes have been
    /// reported.
    Tick {
        /// The assessment of whether the backend's recent request outcomes justify opening the
        /// breaker.
        verdict: &'a Verdict,
        /// The `Retry-After` delay that the backend itself sent, if any, capped at 300 s.
        retry_after: Option<Duration>,
        /// A uniform random number in [0, 1), used to vary how long the breaker stays open.
        jitter: f64,
        /// Whether this breaker may open without exceeding the cap on how many breakers open per
        /// minute.
        may_open: bool,
        /// The demand for the backend and the number of requests it accepted. If `None`, the
        /// throttle stays unchanged.
        load: Option<&'a Load>,
    },
    /// Gives one agent permission (a lease) to send a trial request. The calling code selects the
    /// agent with [`choose_trial`](super::choose_trial).
    Grant {
        /// The point of presence (POP) whose breaker the trial request tests, or `None` for the
        /// fleet-wide breaker.
        pop: Option<PopId>,
        /// The permission to send one trial request, which names the agent and an expiry time.
        lease: TrialLease,
    },
    /// A trial request has ended.
    Trial {
        /// The ID of the permission (lease) under which the trial request was sent.
        lease: &'a str,
        /// The outcome of the trial request.
        outcome: TrialOutcome,
        /// The `Retry-After` that the backend sent with a failed response, if any.
        retry_after: Option<Duration>,
        /// A uniform random number in [0, 1), used to vary how long the breaker stays open if the
        /// trial failed.
        jitter: f64,
    },
    /// A trial request was served, but much more slowly than is normal for the backend. This counts
    /// as a failure if the breaker opened because of latency.
    SlowTrial {
        /// The ID of the permission (lease) under which the trial request was sent.
        lease: &'a str,
        /// A uniform random number in [0, 1), used to vary how long the breaker stays open if it
        /// reopens.
        jitter: f64,
    },
    /// Closes a HALF_OPEN breaker because no agent has had a request with which to test the
    /// backend. The next request is then forwarded instead of rejected, and shows whether the
    /// backend has recovered.
    Unwanted {
        /// The point of presence (POP) whose breaker is to close, or `None` for the fleet-wide
        /// breaker.
        pop: Option<PopId>,
    },
    /// The backend is slow because it is overloaded, so only a share of its requests should be let
    /// through.
    ThrottleSlow {
        /// The share of the demand to admit, from 0 to 1.
        admission: f64,
        /// The recent demand for the backend, and how many of those requests the backend served.
        load: &'a Load,
    },
    /// A health check succeeded while no agent had a client request with which to test the backend
    /// for recovery. The check counts as a successful trial request. At most one check counts per
    /// `interval`, measured from when the breaker became HALF_OPEN.
    Probe {
        /// The point of presence (POP) whose breaker the health check counts for, or `None` for the
        /// fleet-wide breaker.
        pop: Option<PopId>,
        /// The time at which the health check succeeded.
        succeeded: Timestamp,
        /// The interval between health checks of the backend's endpoints.
        interval: Duration,
    },
    /// An operator sets or clears the override.
    Override(Option<Override>),
    /// Closes the breaker for the fleet and for every point of presence. Used, for example, after a
    /// drill, whose failures were injected on purpose.
    Reset,
}

/// An event produced by one step of the breaker's state machine.
#[derive(Debug, Clone, PartialEq)]
pub enum BreakerEvent {
    /// The breaker moved between the closed, open and half-open states.
    Transition {
        /// The point of presence (POP) whose breaker changed state, or `None` for the fleet-wide
        /// breaker.
        pop: Option<PopId>,
        /// The state before the transition.
        from: StateName,
        /// The state after the transition.
        to: StateName,
        /// The reason why the breaker opened, if this transition opened it.
        reason: Option<TripReason>,
        /// The failure statistics that caused the breaker to open, if any.
        evidence: Option<Evidence>,
        /// The time of the breaker's next scheduled change, such as the end of the open period.
        next: Option<Timestamp>,
    },
    /// An agent was given permission (a lease) to send a trial request, which tests whether the
    /// backend has recovered.
    TrialGranted(TrialLease),
    /// A trial request ended. Holds the permission (lease) under which it was sent, and its
    /// outcome.
    TrialEnded(TrialLease, TrialOutcome),
    /// An agent's permission (lease) to send a trial request expired before a result was reported.
    TrialLost(TrialLease),
    /// A successful health check was counted as evidence that the backend has recovered, in place
    /// of a trial request.
    ProbeSucceeded {
        /// The point of presence (POP) whose breaker the health check counted for, or `None` for
        /// the fleet-wide breaker.
        pop: Option<PopId>,
    },
    /// The share of admitted requests was reduced, because new failures occurred while traffic was
    /// being gradually restored after a recovery.
    RampCut {
        /// The point of presence (POP) whose recovering traffic was reduced, or `None` for the
        /// whole fleet.
        pop: Option<PopId>,
        /// The new share of admitted requests, from 0 to 1.
        admission: f64,
    },
    /// The gradual increase of traffic (ramp) after a recovery finished, so all requests are
    /// admitted again.
    RampFinished {
        /// The point of presence (POP) whose traffic is fully restored, or `None` for the whole
        /// fleet.
        pop: Option<PopId>,
    },
    /// The breaker would have opened, but was kept closed either by SHADOW mode (a dry run) or by
    /// the cap on how many breakers may open per minute.
    ShadowTrip {
        /// The point of presence (POP) whose breaker would have opened, or `None` for the
        /// fleet-wide breaker.
        pop: Option<PopId>,
        /// The reason why the breaker would have opened.
        reason: TripReason,
        /// The failure statistics that would have opened the breaker.
        evidence: Evidence,
        /// True if the breaker was kept closed by the cap on how many breakers may open per minute.
        /// False if it was kept closed by SHADOW mode.
        limited: bool,
    },
    /// Throttling of an overloaded backend began, or the share of requests that the throttle admits
    /// changed significantly.
    ThrottleSet {
        /// The share of requests that the throttle lets through to the backend, from 0 to 1.
        admission: f64,
        /// The requests per second that the backend accepted.
        accepted: f64,
        /// The requests per second that agents wanted to send to the backend.
        wanted: f64,
    },
    /// The throttle was removed after being active for the given duration.
    ThrottleEnded(Duration),
    /// An operator set a manual override of the breaker's mode.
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
    /// The events that the input caused, in order. If the breaker did not change (`next` is
    /// `None`), the only possible event is `ShadowTrip`, which reports that the breaker would have
    /// opened but was kept closed.
    pub happenings: Vec<BreakerEvent>,
    /// The deadline by which the breaker must be evaluated again, even if no new request outcomes
    /// arrive.
    pub wake_at: Option<Timestamp>,
}
