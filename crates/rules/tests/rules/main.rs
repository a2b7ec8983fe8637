//! Tests the decision rules through the public API. The simulator tests them in whole fleets.

mod alone;
mod capacity;
mod controller;
mod describe;
mod model;
mod partial;
mod parts;
mod plan;
mod priorities;
mod probing;
mod queue;
mod quiet;
mod quotas;
mod reporting_agents;
mod splits;
mod steady;
mod steer;
mod steering;
mod steps;
mod throttling;
mod traces;
mod weights;
mod whole;
