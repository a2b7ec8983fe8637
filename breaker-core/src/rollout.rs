//! Detects whether a new fleet file harms clients while only some agents run it. See
//! docs/guides/rollouts.md for the behaviour.
//!
//! | module | purpose |
//! |---|---|
//! | `responses` | measures one service's responses at one agent, before and during the rollout |
//! | `evidence` | compares agents that have the new file with the other agents, and with their own past |
//! | `stages` | chooses the agents for each stage |

mod evidence;
mod responses;
mod stages;
#[cfg(test)]
mod tests;

pub use self::{
    evidence::{AgentReport, Evidence, ServiceEvidence, StageEvaluator},
    responses::{
        Counts, LATENCY_BUCKETS, ResponseClass, ResponseTracker, Totals, Windows, bucket_of,
        bucket_start, quantile,
    },
    stages::{Candidate, Stages},
};

#[doc(hidden)]
pub use crate::released::rollout::*;

/// During the rollout of a new fleet file, agents report their request outcomes and the control
/// plane evaluates them at this interval.
pub const EVERY: std::time::Duration = std::time::Duration::from_millis(500);
