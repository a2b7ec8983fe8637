//! Whether a fleet file that some agents try hurts their callers. docs/rollouts.md is the manual.
//!
//! | module | what |
//! |---|---|
//! | `meter` | what one agent's callers of one service get, and got before |
//! | `evidence` | compares agents that have the file with those that lack it, and with the time before |
//! | `stages` | chooses the agents of each stage |

mod evidence;
mod meter;
mod stages;
#[cfg(test)]
mod tests;

pub use self::{
    evidence::{Evidence, Judge, ServiceEvidence, Witness},
    meter::{
        Answer, Counts, LATENCY_BUCKETS, Meter, Totals, Windows, bucket_of, bucket_start, quantile,
    },
    stages::{Candidate, Stages},
};

/// Agents report, and replicas judge, this often during a rollout.
pub const EVERY: std::time::Duration = std::time::Duration::from_millis(500);
