//! What Rampmeter does about a [diagnosis](crate::diagnosis): open breakers, limit, move and eject.

pub mod admission;
pub mod alternatives;
pub mod backpressure;
pub mod blast_radius;
pub mod breaker;
pub mod controller;
pub mod endpoints;
pub mod health;
pub mod kinds;
pub mod local;
pub mod moves;
pub mod plan;
pub mod quota;
pub mod rollout;
pub mod slots;
pub mod split;
pub mod steering;
pub mod step;
pub mod throttle;
pub mod weights;
