//! A stub that replaces `credentials.rs` when the `tls` feature is disabled.

use std::path::Path;

use fleet_rules::{AgentId, PopId};
use tonic::transport::{Channel, Endpoint};

use crate::fleet::{local::Identity, stream::End};

/// An uninhabited type, because there can be no credentials without the `tls` feature.
#[derive(Debug)]
pub enum Credentials {}

impl Credentials {
    /// Stands in for opening the agent's credentials in builds without TLS.
    ///
    /// # Errors
    /// Always fails, because the `tls` feature is disabled.
    pub fn open(_: &Path, _: Option<&str>, _: bool) -> Result<Self, String> {
        Err(
            "joining a fleet or connecting to an https:// control plane needs the crate's \
             feature `tls`"
                .to_owned(),
        )
    }

    pub fn pop(&self) -> Option<PopId> {
        match *self {}
    }

    pub fn agent(&self) -> Option<AgentId> {
        match *self {}
    }

    pub(crate) fn trust(&self, _: &str) {
        match *self {}
    }

    pub(crate) async fn connect(&self, _: &Endpoint, _: &Identity) -> Result<Channel, End> {
        match *self {}
    }

    pub(crate) async fn keep_valid(&self, _: Channel) -> ! {
        match *self {}
    }
}
