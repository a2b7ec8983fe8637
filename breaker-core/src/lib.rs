//! Rampmeter's decision logic, written as pure functions of state and time.
//!
//! Nothing here reads a clock, draws a random number, awaits, logs or serialises. Time and
//! randomness are arguments, and the next deadline is a return value. Every rule can therefore be
//! tested in virtual time, and replicas that see the same statistics make the same decision.
//!
//! This crate is internal to Rampmeter and is not an API. Paths that have been released keep
//! working, but applications should depend on `rampmeter-tower`.

#![warn(missing_docs)]

pub mod admission;
pub mod alternatives;
pub mod backpressure;
mod baseline;
pub mod blast_radius;
pub mod breaker;
pub mod capacity;
mod comparison;
pub mod controller;
pub mod endpoints;
pub mod evidence;
pub mod explain;
pub mod health;
pub mod heavy_clients;
pub mod histogram;
pub mod ids;
pub mod incident;
pub mod kinds;
pub mod latency;
pub mod load;
pub mod local;
pub mod moves;
mod normal_load;
pub mod outcome;
pub mod outliers;
pub mod plan;
pub mod policy;
pub mod probing;
pub mod queue;
pub mod quota;
pub mod region;
mod released;
pub mod report_requests;
pub mod reporting;
pub mod rollout;
pub mod rules;
pub mod session;
pub mod shed;
pub mod slots;
pub mod split;
pub mod standby;
pub mod steering;
pub mod step;
pub mod text;
pub mod throttle;
pub mod time;
pub mod traffic;
pub mod trial;
pub mod verdict;
pub mod waits;
pub mod weights;
pub mod window;

pub use breaker::{Breaker, Circuit, Ramp, TrialLease, Version};
pub use evidence::{Baseline, Evidence, TripReason};
pub use ids::{AgentId, BackendName, PopId};
pub use outcome::{FailureCounts, FailureKind, OutcomeClass};
pub use outliers::{OutlierCandidate, OutlierKind};
pub use plan::Plan;
pub use policy::{BreakerPolicy, Mode, Tuning};
pub use shed::{ByPriority, Mix, Priority};
pub use steering::Steering;
pub use throttle::{Load, Throttle};
pub use time::Timestamp;
pub use verdict::{AgentView, FleetView, PopView, Verdict};
pub use window::{Counts, Seen, Window};

#[doc(hidden)]
pub use crate::released::root::*;
