//! The Rampmeter control plane. Agents stream samples in, the control plane aggregates them through
//! the store, makes decisions, and streams the decisions back.
//!
//! This crate is internal to Rampmeter and is not an API.
//!
//! The crate has the following parts. A part never imports a part that is listed after it, which
//! `.ci/layers` checks.
//!
//! | Part | Job |
//! |---|---|
//! | [`store`] | Implements the store, in Redis or in memory, and the stored format. |
//! | `state` | Holds what a replica knows about the fleet: configuration, journal, agents and peers. |
//! | `auth` | Authenticates agents and people, and checks their roles. |
//! | `aggregation` | Adds up the agents' samples into statistics. |
//! | `decisions` | Decides on breakers, failover plans, limits, quotas, splits and rollouts. |
//! | `recovery` | Restores decisions after the store has lost data. |
//! | `agent_streams` | Receives reports from agents, Envoy and HAProxy, and sends them decisions. |
//! | `reporting` | Keeps outage records, graphs and predictions for people. |
//! | [`api`] | Serves gRPC, the dashboard, metrics and health checks. |
//!
//! [`plane::Plane`] owns the data of all parts, but only start-up code and the API see it. Each part
//! keeps its data in a context struct, such as `state::StateContext`.
//!
//! Replicas have no leader, and keep no state that cannot be recovered from the store or the agents,
//! so any replica can be restarted at any time.

/// Lets a part's context use the fields of the part below it, and be passed wherever that part is needed.
macro_rules! builds_on {
    ($part:ty, $field:ident: $below:ty) => {
        impl std::ops::Deref for $part {
            type Target = std::sync::Arc<$below>;

            fn deref(&self) -> &Self::Target {
                &self.$field
            }
        }
    };
}

// The parts.
mod agent_streams;
mod aggregation;
pub mod api;
mod auth;
mod decisions;
mod recovery;
mod reporting;
mod state;
pub mod store;

// Start-up code, which connects the parts.
pub mod cli;
mod housekeeping;
pub mod plane;
mod serve;
pub mod simulation;

mod grpc_errors;

pub use self::{
    agent_streams::adapters::{AdapterOptions, Sender},
    auth::{Access, AccessOptions},
    decisions::config_changes::ConfigFile,
    serve::{Listeners, Options, serve},
};
