//! The controller of one backend in virtual time, and what it means that a region can serve.

mod health;
mod judging;
mod loaded;
mod outage;
mod queue;
mod races;
mod refusals;
mod scene;
mod trials;
