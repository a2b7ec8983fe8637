//! What agents have seen: outcomes, latencies and attempts, what is normal for them, and the [score](Score)
//! of the evidence that a backend has begun to fail.

mod baseline;
mod buckets;
pub mod histogram;
pub mod latency;
pub mod load;
pub(crate) mod mean;
pub(crate) mod normal_load;
pub mod outcome;
pub(crate) mod outlier;
pub mod probing;
pub mod report_requests;
pub mod reporting;
mod score;
pub mod traffic;
pub mod waits;
pub mod window;

pub use self::{
    baseline::{Baseline, LEARNED},
    buckets::Buckets,
    score::*,
};
