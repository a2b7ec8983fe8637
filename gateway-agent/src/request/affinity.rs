//! Sends a client's requests to the same endpoint, for services that keep sessions in memory.

use breaker_core::shed::ShedKey;
use fleet_client::admit::ranking::{field, hashed};
use fleet_config::model::{self, Service};
use http::{HeaderMap, HeaderName, header};

use crate::request::client_request::Client;

/// What identifies a client.
#[derive(Debug)]
pub(crate) enum Affinity {
    Address,
    Field(HeaderName),
    Cookie(Box<str>),
}

impl Affinity {
    pub(crate) fn new(service: &Service) -> Option<Self> {
        match service.affinity.as_ref()? {
            model::Affinity::Header(name) => field(name).map(Self::Field),
            model::Affinity::Cookie(name) => Some(Self::Cookie(name.as_str().into())),
            _ => Some(Self::Address),
        }
    }

    /// `None`: any endpoint will do.
    pub(crate) fn key(&self, client: &Client, headers: &HeaderMap) -> Option<ShedKey> {
        match self {
            Self::Address => Some(client.address_key(headers)),
            Self::Field(name) => hashed(Some(name), headers),
            Self::Cookie(name) => cookie(headers, name).map(ShedKey::of),
        }
    }
}

/// The value of a request's first cookie of this name that has one.
pub(super) fn cookie<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h [u8]> {
    let fields = headers.get_all(header::COOKIE).into_iter();
    let pairs = fields.flat_map(|field| field.as_bytes().split(|byte| *byte == b';'));
    let mut values = pairs.filter_map(|pair| {
        pair.trim_ascii()
            .strip_prefix(name.as_bytes())?
            .strip_prefix(b"=")
    });
    values.find(|value| !value.is_empty())
}
