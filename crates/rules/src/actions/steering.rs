//! The stored state that decides which regions get one service's traffic, and the inputs that
//! change this state. It consists of the failover plan, the drained regions and the failure drill.
//!
//! In failover mode `manual`, each group of POPs may use only the regions that the active plan
//! gives it. A plan that needs another region waits for an operator's approval, even if it only
//! fails back.
//!
//! Within the approved regions, shares are still computed automatically. An approved failback
//! therefore proceeds gradually, and an overloaded region still sheds requests. If a drain removes
//! all of a group's regions, its traffic may move anywhere without approval, because an operator
//! requested the drain.

mod drill;
mod manual;
mod planning;
mod standby;
mod step;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use self::standby::leave_out;
use crate::{
    breaker::Version,
    ids::{BackendName, PopId, RegionName},
    plan::{Plan, RegionInput, RegionOrder, whole::WriteRegions},
    shed::{ByPriority, Mix},
    time::Timestamp,
};

/// The stored state that decides which regions get one service's traffic: the failover plan, the
/// drained regions and the failure drill.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Steering {
    /// The version of this steering state. Its revision increases with every committed change.
    pub version: Version,
    /// The active failover plan. Until the first plan exists, agents try regions in order of
    /// preference.
    pub plan: Option<Plan>,
    /// The plan awaiting an operator's approval: a move of the write region, or in failover mode
    /// `manual` any use of a further region.
    pub proposed: Option<Plan>,
    /// Regions that operators have drained.
    pub drains: BTreeMap<RegionName, Drain>,
    /// The service's running failure drill, or its most recent drill if none is running.
    pub drill: Option<Drill>,
    /// Each priority's share of the service's total demand. An agent uses these shares to shed load
    /// if the failover plan does not cover the agent's list of preferred regions.
    pub mix: Mix,
    /// The requests per second that each region can serve, as learned from its traffic.
    pub learned: BTreeMap<RegionName, f64>,
}

/// An operator's request to take a region out of traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Drain {
    /// The operator who started the drain.
    pub actor: String,
    /// The reason that the operator gave.
    pub reason: String,
    /// The time at which the drain was created.
    pub created: Timestamp,
    /// The time at which the drain expires.
    pub expires: Timestamp,
    /// Whether this drains the service's last available region, which the operator explicitly
    /// confirmed.
    pub break_glass: bool,
}

/// A failure drill, which injects a fault into a backend to test failover.
#[derive(Debug, Clone, PartialEq)]
pub struct Drill {
    /// The unique identifier of the drill.
    pub id: String,
    /// The backend into which the fault is injected.
    pub backend: BackendName,
    /// The kind of fault to inject.
    pub fault: Fault,
    /// The share of requests that get the fault, in (0, 1].
    pub share: f64,
    /// The POPs at which the fault is injected. An empty set means all POPs.
    pub pops: BTreeSet<PopId>,
    /// The conditions that abort the drill.
    pub guard: AbortConditions,
    /// The drill passes only if at least this share of the service's requests is succeeding when
    /// the drill ends. In (0, 1].
    pub success_rate: f64,
    /// Whether the drill is running, or how it ended.
    pub state: DrillState,
    /// The operator who started the drill.
    pub actor: String,
    /// The reason that the operator gave.
    pub reason: String,
    /// The time at which the drill started.
    pub started: Timestamp,
    /// The time at which a running drill is scheduled to end, or at which a finished drill actually
    /// ended.
    pub ends: Timestamp,
    /// What the drill has measured so far, such as the time to fail over and the number of failed
    /// requests.
    pub report: DrillReport,
}

/// The fault that a drill injects into requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The agent responds with 503 without forwarding the request.
    Error,
    /// The response is delayed by the given time.
    Delay(Duration),
    /// The connection to the backend fails.
    Dead,
}

/// The conditions that abort a drill.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AbortConditions {
    /// The drill is aborted if the share of the service's requests that succeed falls below this
    /// value, from 0 to 1.
    pub min_success_rate: f64,
    /// The drill is aborted if the service's p99 latency exceeds this value. `None` means no limit.
    pub max_latency_p99: Option<Duration>,
    /// The grace period at the start of a drill. Failures are expected during this period and do
    /// not abort the drill.
    pub grace: Duration,
}

/// The state of a drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrillState {
    /// The drill is in progress.
    Running,
    /// The drill passed: the injected fault was detected, and enough requests were succeeding at
    /// the end.
    Passed,
    /// The drill failed: by its end, the injected fault had not been detected or too few requests
    /// were succeeding.
    Failed,
    /// The drill was aborted because the success rate or latency crossed its safety limit.
    GuardTripped,
    /// An operator stopped the drill.
    Stopped,
}

/// The results of a drill.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DrillReport {
    /// The time from the start of the drill until the breaker opened or the plan moved the traffic.
    pub detected_after: Option<Duration>,
    /// The time from the start of the drill until the region's traffic had moved and clients were
    /// being served.
    pub moved_after: Option<Duration>,
    /// The number of requests to the service since the drill started.
    pub requests: u64,
    /// The number of `requests` that were served.
    pub succeeded: u64,
    /// The number of `requests` that failed.
    pub failed: u64,
    /// The number of `requests` that agents rejected.
    pub shed: u64,
    /// The highest p99 latency seen during the drill.
    pub worst_latency_p99: Option<Duration>,
    /// The requests per second in each region before the drill.
    pub before: BTreeMap<RegionName, f64>,
    /// The requests per second in each region, currently or at the end of the drill.
    pub at_end: BTreeMap<RegionName, f64>,
    /// A one-sentence summary for operators.
    pub summary: String,
}

/// One service's validated failover settings.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SteeringSettings {
    /// Whether failover plans take effect automatically or need an operator's approval.
    pub mode: FailoverMode,
    /// Limits the failover traffic that a region accepts from other regions. The region accepts it
    /// until the load reaches this share of its capacity, in (0, 1].
    pub target_utilization: f64,
    /// The speed at which traffic returns to its preferred region after a failover, as a share of
    /// the demand per second, in (0, 1].
    pub failback_per_second: f64,
}

impl Default for SteeringSettings {
    /// Returns the documented default settings.
    fn default() -> Self {
        Self {
            mode: FailoverMode::Automatic,
            target_utilization: 0.8,
            failback_per_second: 0.1,
        }
    }
}

/// Whether failover plans take effect automatically or need an operator's approval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FailoverMode {
    /// Failover plans take effect without approval.
    #[default]
    Automatic,
    /// An operator must approve any plan that uses an additional region.
    Manual,
}

/// An input that may change a service's failover plan, drains or drill.
#[derive(Debug, Clone, PartialEq)]
pub enum SteeringInput<'a> {
    /// Time has passed, or the service's statistics have changed.
    Tick(&'a Observed),
    /// An operator drains a region (`Some`) or ends its drain (`None`).
    Drain(RegionName, Option<Drain>),
    /// An operator approves the proposed plan, which becomes active.
    Approve,
    /// An operator starts a failure drill. The drill's `report` must still be empty. This input is
    /// ignored while another drill is running.
    StartDrill(Box<Drill>),
    /// Ends the running failure drill. The fields are the drill's final state and the last
    /// measurement of the service's traffic.
    EndDrill(DrillState, &'a DrillObservation),
}

/// The current state and demand of a service's regions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Observed {
    /// The state of every region of the service. The entries hold only configured capacities:
    /// learned capacities and drains are filled in later from the stored steering state.
    pub regions: BTreeMap<RegionName, RegionInput>,
    /// The demand in requests per second, grouped by the connected agents' lists of preferred
    /// regions. A list is included even if it has no demand, so that a failover plan exists before
    /// the first request arrives.
    pub demand: BTreeMap<RegionOrder, ByPriority>,
    /// The learned capacity of each region in requests per second, where known.
    pub learned: BTreeMap<RegionName, f64>,
    /// For each group of POPs, the share of its demand that cannot reach the group's first-choice
    /// region because of a local network problem. Groups in which no POP has such a problem are
    /// omitted.
    pub cut_off: BTreeMap<RegionOrder, f64>,
    /// The service's traffic under the running drill, if there is one.
    pub drill: Option<DrillObservation>,
    /// Where the writes go, if the service has a write region.
    pub writes: Option<WriteRegions>,
    /// Where the writes should go, if an operator agrees.
    pub proposed_writes: Option<WriteRegions>,
}

/// A service's traffic while a drill runs.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DrillObservation {
    /// Whether the breaker of the backend that the drill targets blocks all requests, at the POPs
    /// where the drill runs.
    pub open: bool,
    /// The outcomes that clients saw in the last second.
    pub recent: ClientOutcomes,
    /// The outcomes that clients saw since the drill started.
    pub total: ClientOutcomes,
    /// The p99 latency of the last second, or `None` if there were too few requests.
    pub latency_p99: Option<Duration>,
    /// The requests per second in each region, measured over one second.
    pub rates: BTreeMap<RegionName, f64>,
    /// The start of the one-second period over which `rates` was measured. If `None`, the current
    /// time is used.
    pub rates_since: Option<Timestamp>,
}

/// Counts of a service's requests by the outcome that the client saw.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ClientOutcomes {
    /// The number of requests that were served.
    pub succeeded: f64,
    /// The number of requests that failed at a backend or on the way to it.
    pub failed: f64,
    /// The number of requests that agents rejected, for any reason.
    pub refused: f64,
}

impl ClientOutcomes {
    /// Returns the total number of requests.
    pub fn requests(&self) -> f64 {
        self.succeeded + self.failed + self.refused
    }

    /// Returns the share of requests that succeeded, or `None` if there were no requests.
    pub fn success_rate(&self) -> Option<f64> {
        let requests = self.requests();
        (requests > 0.0).then(|| self.succeeded / requests)
    }
}

/// An event produced by a change to a service's failover plan, drains or drill.
#[derive(Debug, Clone, PartialEq)]
pub enum SteeringEvent {
    /// A new failover plan that moves traffic between regions became active.
    PlanChanged {
        /// The newly active plan.
        plan: Plan,
        /// The requests per second that the new plan routes differently from the previous one.
        moved: f64,
    },
    /// A plan is waiting for an operator's approval.
    PlanProposed(Plan),
    /// A move of the write region is waiting for an operator's approval. The plan is that of the
    /// writes.
    WritesProposed(Plan),
    /// An operator approved the proposed plan.
    PlanApproved(Plan),
    /// The service started shedding requests, because no region has capacity for them.
    ShedStarted {
        /// The requests per second that are shed.
        shed: f64,
        /// The total demand, in requests per second.
        demand: f64,
    },
    /// The service stopped shedding requests.
    ShedEnded,
    /// A region was drained.
    DrainSet(RegionName, Drain),
    /// A region's drain ended. The flag is true if the drain expired, and false if an operator
    /// ended the drain.
    DrainEnded(RegionName, Drain, bool),
    /// A drill started.
    DrillStarted(Box<Drill>),
    /// A failure drill ended. The drill's `state` tells whether it passed, failed or was aborted.
    DrillEnded(Box<Drill>),
}

/// The result of applying one input to a service's failover plan, drains and drill.
#[derive(Debug, Clone, PartialEq)]
pub struct SteeringStep {
    /// The new state to commit, with its revision incremented. `None` if nothing changed that
    /// agents or replicas need to know.
    pub next: Option<Steering>,
    /// The events that the input caused, in order. The list is empty if the state did not change
    /// (`next` is `None`).
    pub happenings: Vec<SteeringEvent>,
    /// The latest time at which the service must be evaluated again.
    pub wake_at: Option<Timestamp>,
}
