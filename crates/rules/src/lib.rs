//! Rampmeter's decision logic, written as pure functions of state and time.
//!
//! Nothing here reads a clock, draws a random number, awaits, logs or serialises. Time and
//! randomness are arguments, and the next deadline is a return value. Every rule can therefore be
//! tested in virtual time, and replicas that see the same statistics make the same decision.
//!
//! This crate is internal to Rampmeter and is not an API. Applications should depend
//! on `rampmeter-tower`.

#![warn(missing_docs)]

mod actions;
mod diagnosis;
pub mod evidence;
pub mod explain;
pub mod ids;
pub mod policy;
pub mod rules;
pub mod session;
pub mod shed;
pub mod text;
pub mod time;

pub use actions::{
    admission, alternatives, backpressure, blast_radius, breaker, controller, endpoints, health,
    kinds, local, moves, plan, quota, rollout, slots, split, steering, step, throttle, weights,
};
pub use diagnosis::{
    capacity, effect, heavy_clients, incident, outliers, queue, region, standby, verdict,
};
pub use evidence::{
    histogram, latency, load, outcome, probing, report_requests, reporting, traffic, waits, window,
};

pub use breaker::{Breaker, Circuit, Ramp, TrialLease, Version};
pub use evidence::{Baseline, Buckets, Evidence, TripReason};
pub use ids::{AgentId, BackendName, PopId};
pub use outcome::{FailureCounts, FailureKind, OutcomeClass};
pub use outliers::{OutlierCandidate, OutlierKind};
pub use plan::Plan;
pub use policy::{BreakerPolicy, Mode};
pub use shed::{ByPriority, Mix, Priority};
pub use steering::Steering;
pub use throttle::{Load, Throttle};
pub use time::Timestamp;
pub use verdict::{AgentView, FleetView, PopView, Verdict};
pub use window::{Counts, Seen, Window};
