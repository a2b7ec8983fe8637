//! Tests one backend's controller in virtual time, and the rules for whether a region can serve.

mod health;
mod judging;
mod loaded;
mod outage;
mod queue;
mod races;
mod refusals;
mod scene;
mod trials;
