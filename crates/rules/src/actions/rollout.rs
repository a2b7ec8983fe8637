//! Detects whether a new fleet file harms clients during and after its rollout. See
//! docs/guides/rollouts.md for the behaviour.
//!
//! | module | purpose |
//! |---|---|
//! | `responses` | measures one service's responses at one agent, before and during the rollout |
//! | `clients` | tells a client that is locked out from one that causes its own problems |
//! | `predicted` | records the change's predicted effects, and which of them are confirmed |
//! | `evidence` | adds up the reports of the agents with and without the new file |
//! | `routes` | compares a service's requests by route and method |
//! | `symptoms` | defines the kinds of harm |
//! | `evaluator` | decides whether a service is harmed, and whether the new file is the cause |
//! | `stages` | chooses the agents for each stage |

mod clients;
mod evaluator;
mod evidence;
mod predicted;
mod responses;
mod routes;
mod stages;
mod symptoms;
#[cfg(test)]
mod tests;

pub use self::{
    clients::{CLIENT_GROUPS, ClientGroups, ClientTotals, GroupOutcomes},
    evaluator::{Criteria, Finding, Limits, Reference, StageEvaluator},
    evidence::{AgentReport, Evidence, ServiceEvidence, UNAFFECTED},
    predicted::{Effect, Predicted},
    responses::{
        Counts, LATENCY_BUCKETS, ResponseClass, ResponseTracker, Totals, Windows, bucket_of,
        bucket_start, quantile,
    },
    routes::{
        GroupEvidence, Outcome, Outcomes, RequestGroup, RouteChange, RouteEvidence, RouteTracker,
    },
    stages::{Candidate, Stages},
};

/// During the rollout of a new fleet file, agents report their request outcomes and the control
/// plane evaluates them at this interval.
pub const EVERY: std::time::Duration = std::time::Duration::from_millis(500);
