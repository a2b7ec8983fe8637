//! Sends a client's requests to the same endpoint, for services that keep sessions in memory.

use breaker_core::shed::ShedKey;
use http::{HeaderMap, HeaderName};

use crate::request::{
    client_request::Client,
    ranking::{address, field, hashed},
};

/// What identifies a client.
#[derive(Debug)]
pub(crate) enum Affinity {
    Address,
    Field(HeaderName),
}

impl Affinity {
    pub(crate) fn new(configured: &fleet_config::Affinity) -> Option<Self> {
        match configured {
            fleet_config::Affinity::ClientAddress => Some(Self::Address),
            fleet_config::Affinity::Header(name) => field(name).map(Self::Field),
        }
    }

    /// `None`: any endpoint will do.
    pub(crate) fn key(&self, client: &Client, headers: &HeaderMap) -> Option<ShedKey> {
        match self {
            Self::Address => Some(address(client, headers)),
            Self::Field(name) => hashed(Some(name), headers),
        }
    }
}
