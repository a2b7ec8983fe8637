//! x

pub(crate) mod adapters;
pub(crate) mod connection;
pub(crate) mod grpc;
pub(crate) mod handshake;
mod receive_reports;
mod send_decisions;
