//! Rampmeter's gRPC API: the types and services generated from `proto/`, conversions to domain
//! types, and the descriptor set for reflection.

/// The package `rampmeter.v1`, which is the API for agents and operators.
#[allow(clippy::all, missing_docs, unreachable_pub)]
pub mod v1 {
    tonic::include_proto!("rampmeter.v1");
}

/// The protobuf package `rampmeter.store.v1`, which defines the records that control plane replicas
/// keep in their shared store.
#[allow(clippy::all, missing_docs, unreachable_pub)]
pub mod store {
    tonic::include_proto!("rampmeter.store.v1");
}

pub mod compression;
pub mod convert;
pub mod envoy;
mod fold;
#[cfg(feature = "json")]
pub mod json;
pub mod precision;
mod problems;
mod write_region;

pub use fold::fold;

/// The encoded `FileDescriptorSet` of all of Rampmeter's `.proto` files.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/rampmeter.bin"));

/// The gRPC response header in which a replica warns that its view of the fleet is partial.
pub const WARNING_HEADER: &str = "rampmeter-warning";

/// The gRPC response header in which an isolated replica names the agents that a command reached.
pub const REACHED_HEADER: &str = "rampmeter-reached";

/// The gRPC response header in which the replica that has made a revocation gives its name.
pub const REPLICA_HEADER: &str = "rampmeter-replica";

/// The gRPC response header that names a replica which may lack a revocation, once for each such
/// replica. If the request has this header too, the response's warning omits those replicas.
pub const LACKING_HEADER: &str = "rampmeter-lacking";

/// The key in an error's `ErrorInfo.metadata` that describes the problem, if `break_glass` overrides the error.
pub const BREAK_GLASS_KEY: &str = "break_glass";

impl From<v1::connect_request::Message> for v1::ConnectRequest {
    fn from(message: v1::connect_request::Message) -> Self {
        Self {
            message: Some(message),
            ..Self::default()
        }
    }
}

impl From<v1::connect_response::Message> for v1::ConnectResponse {
    fn from(message: v1::connect_response::Message) -> Self {
        Self {
            message: Some(message),
            ..Self::default()
        }
    }
}
