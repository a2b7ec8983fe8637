//! Tests one backend's controller in virtual time, and the rules for whether a region can serve.

mod evaluation;
mod health;
mod loaded;
mod outage;
mod overload_cause;
mod queue;
mod races;
mod scene;
mod stall;
mod trials;
