//! Exchanges messages with agents: reports come in, and decisions go out.
//!
//! After the [`handshake`], each [`connection`] runs [`receive_reports`] and [`send_decisions`].
//! The [`adapters`] do the same work for Envoy and HAProxy.

pub(crate) mod adapters;
pub(crate) mod connection;
pub(crate) mod grpc;
pub(crate) mod handshake;
mod receive_reports;
mod send_decisions;

use self::{adapters::Adapters, handshake::rate_limit::HelloLimit};
use crate::recovery::RecoveryContext;

/// The handles that this part of the control plane needs.
pub(crate) trait StreamContext: RecoveryContext {
    /// The rate limit on new agent connections.
    fn hello_limit(&self) -> &HelloLimit;
    /// The state of the adapters for Envoy and HAProxy.
    fn adapters(&self) -> &Adapters;
}
