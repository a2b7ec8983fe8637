//! The wire: generated types and services, and the descriptor set for
//! reflection.

/// `rampmeter.v1`: the API for agents, operators and readers.
#[allow(clippy::all, missing_docs, unreachable_pub)]
pub mod v1 {
    tonic::include_proto!("rampmeter.v1");
}

/// `rampmeter.store.v1`: the records that replicas keep in their store.
#[allow(clippy::all, missing_docs, unreachable_pub)]
pub mod store {
    tonic::include_proto!("rampmeter.store.v1");
}

mod agent_message;
pub mod convert;
pub mod envoy;
mod fold;
#[cfg(feature = "json")]
pub mod json;

pub use agent_message::{AgentMessage, PlaneMessage};
pub use fold::fold;

/// Encoded `FileDescriptorSet` of everything here.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/rampmeter.bin"));
