//! Exchanges messages with agents: reports come in, and decisions go out.
//!
//! After the [`handshake`], each [`connection`] runs [`receive_reports`] and [`send_decisions`].
//! The [`adapters`] do the same work for Envoy and HAProxy.

pub(crate) mod adapters;
pub(crate) mod grpc;
pub(crate) mod handshake;
mod patches;
mod receive_reports;
mod send_decisions;

use std::sync::Arc;

use self::{adapters::Adapters, handshake::rate_limit::HelloLimit, patches::Patches};
use crate::recovery::RecoveryContext;

/// This part's data, which dereferences to the part below it.
pub struct StreamContext {
    recovery: Arc<RecoveryContext>,
    /// The rate limit on new agent connections.
    pub(crate) hello_limit: HelloLimit,
    /// The state of the adapters for Envoy and HAProxy.
    pub(crate) adapters: Adapters,
    patches: Patches,
}

impl StreamContext {
    pub(crate) fn new(recovery: Arc<RecoveryContext>, adapters: Adapters) -> Arc<Self> {
        Arc::new(Self {
            recovery,
            hello_limit: HelloLimit::default(),
            adapters,
            patches: Patches::default(),
        })
    }
}

builds_on!(StreamContext, recovery: RecoveryContext);
