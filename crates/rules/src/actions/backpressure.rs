//! Learns a concurrency limit for each backend. See docs/concepts/overload.md for the behaviour.
//!
//! | module | purpose |
//! |---|---|
//! | `cohorts` | groups requests by send time and measures their latency |
//! | `demand` | tracks agents' request rates, requests in flight and queues |
//! | `throughput` | finds the queues that latency does not show |
//! | `mix` | tells slower kinds of request from a queue |
//! | `overtaking` | does the same for slower requests of one kind |
//! | `model` | estimates a backend's workers and its latency without queueing, and keeps its baseline |
//! | `algorithm` | computes the limit |
//! | `capacity` | remembers the workers from one overload to the next |
//! | `capacity_tests` | schedules the experiments with a higher and a lower limit |
//! | `inputs`, `phase` | define the algorithm's inputs and phases |
//! | `overload` | distinguishes a sustained overload from a burst |
//! | `limit` | divides the limit among priorities and agents |
//! | `bulkhead` | caps a client or route whose slow requests occupy the backend |
//!
//! The control plane runs the [`LimitAlgorithm`] for the fleet. Each agent runs its own copy
//! for when the control plane is unreachable. Times are in seconds, rates are in requests per
//! second, and a request is in flight until its response begins.

mod algorithm;
mod bulkhead;
mod capacity;
mod capacity_tests;
mod cohorts;
mod demand;
mod inputs;
mod limit;
mod mix;
mod model;
mod overload;
mod overtaking;
mod phase;
#[cfg(test)]
mod tests;
mod throughput;

pub use self::{
    algorithm::LimitAlgorithm,
    bulkhead::{Bulkhead, Cap, Held, Holders},
    capacity::Capacity,
    cohorts::{STEP_MS, Step, speed},
    demand::{Demand, DemandTracker, Sample},
    inputs::{Estimates, LearnedState, LimitInputs, Normal},
    limit::{Grant, Limit},
    mix::Timings,
    phase::Phase,
};

/// A backend with at most this many requests in flight is never considered to have a queue.
const NO_QUEUE_IN_FLIGHT: f64 = 2.5;

/// The share of a limit that must be in use for the limit to count as reached.
const NEAR: f64 = 0.8;

/// A delay of this many seconds is no longer explained by a pause.
const BEYOND_PAUSE: f64 = 3.0;

/// The share by which a limit that has cured an overload rises per second, in case the backend gains
/// capacity.
const GROWTH: f64 = 0.02;

/// Updates an exponential moving average: moves `mean` towards `value` by the fraction `weight` of
/// their difference.
fn blend(mean: &mut f64, value: f64, weight: f64) {
    *mean += (value - *mean) * weight.min(1.0);
}
