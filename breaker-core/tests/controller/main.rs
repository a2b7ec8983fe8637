//! The controller of one backend in virtual time, and what it means that a region can serve.

mod health;
mod judging;
mod races;
mod scene;
mod slowness;
mod trials;
