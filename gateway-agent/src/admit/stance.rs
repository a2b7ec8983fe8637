//! Earlier names of what is in [`rule`](super::rule) and [`breaker_core::admission`].

pub use breaker_core::admission::Shares;

pub use super::rule::{AdmissionRule as Stance, Inputs, Rule, ruling};
