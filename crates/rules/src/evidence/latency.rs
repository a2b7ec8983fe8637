//! Learns the normal latency (baseline) of each kind of request, to distinguish a slow backend from
//! requests that are slow by nature.
//!
//! An agent runs a [`Learner`] on all of its responses, and the control plane runs one on a sample
//! of the fleet's. Each can adopt the other's baselines, so that a process that has just started
//! knows what is normal. Requests are judged by a read-only [`Table`].
//!
//! A kind without a baseline borrows that of similar requests. A rare export exceeds a borrowed
//! baseline too, so that counts against a backend only once a [`Suspicion`] is confirmed.

mod history;
mod keys;
mod learner;
mod normal;
mod suspicion;
mod table;

pub use self::{
    keys::{Key, Keys},
    learner::{Learner, Response},
    normal::NormalLatency,
    suspicion::{SlowKind, Suspicion},
    table::{Source, Table, Threshold},
};

#[cfg(test)]
mod tests;
