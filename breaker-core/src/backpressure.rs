//! A learned limit on a backend's requests in flight. docs/overload.md is the manual.
//!
//! | module | what |
//! |---|---|
//! | `cohorts` | requests by when they were sent, and how long they took |
//! | `demand` | what agents have in flight, hold and are asked for |
//! | `usual` | a backend's figures in calm times |
//! | `model` | estimates its workers and its latency without a queue |
//! | `law` | finds the limit |
//! | `overload` | tells a lasting overload from a burst |
//! | `limit` | divides it among priorities and agents |
//!
//! The control plane runs a [`Law`] for the fleet, and each agent one for the time without it. Times are seconds, rates
//! are requests a second, and a request is in flight until its answer's header.

mod cohorts;
mod demand;
mod law;
mod limit;
mod model;
mod overload;
#[cfg(test)]
mod tests;
mod usual;

pub use self::{
    cohorts::{STEP_MS, Step, speed},
    demand::{Demand, Meter, Sample},
    law::{Law, Memory, Terms},
    limit::{Grant, Limit},
};

/// So many requests in flight count as no queue.
const NO_QUEUE_IN_FLIGHT: f64 = 2.5;

/// Moves a running mean towards `value`.
fn blend(mean: &mut f64, value: f64, weight: f64) {
    *mean += (value - *mean) * weight.min(1.0);
}
