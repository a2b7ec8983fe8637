//! Session affinity: sends all of a client's requests to the same endpoint, for services that keep
//! sessions in memory.

pub(crate) mod cross_site;
pub(crate) mod pins;

use std::rc::Rc;

use agent_core::admit::ranking::{field, hashed};
use fleet_config::{
    Scheme,
    model::{self, SameSite, Service},
};
use fleet_rules::shed::ShedKey;
use http::{HeaderMap, HeaderName, HeaderValue, header};

use self::pins::{NewPins, Pins};
use crate::{backend::pool::Pool, core::Upstream, request::client_request::Client};

/// The part of a request that identifies a client for session affinity.
#[derive(Debug)]
pub(crate) enum Affinity {
    Address,
    Field(HeaderName),
    Cookie {
        name: Box<str>,
        of_pins: Box<str>,
        same_site: SameSite,
    },
}

impl Affinity {
    pub(crate) fn new(service: &Service) -> Option<Self> {
        match service.affinity.as_ref()? {
            model::Affinity::Header(name) => field(name).map(Self::Field),
            model::Affinity::Cookie(name) => Some(Self::Cookie {
                name: name.as_str().into(),
                of_pins: format!("{name}{}", pins::SUFFIX).into(),
                same_site: service.affinity_same_site,
            }),
            _ => Some(Self::Address),
        }
    }

    /// Returns the hash that identifies the request's client for session affinity. Returns `None`
    /// if the request lacks the configured header or cookie, and so may go to any endpoint.
    pub(crate) fn key(&self, client: &Client, headers: &HeaderMap) -> Option<ShedKey> {
        match self {
            Self::Address => Some(client.address_key(headers)),
            Self::Field(name) => hashed(Some(name), headers),
            Self::Cookie { name, .. } => cookie(headers, name).map(ShedKey::of),
        }
    }

    /// Picks the endpoint for a client with session affinity, preferring the one that the client
    /// used before, as recorded in its pin cookie. If that cookie does not name the picked
    /// endpoint, an updated cookie is also returned.
    pub(crate) fn pick(
        &self,
        client: &Client,
        headers: &HeaderMap,
        upstream: &Upstream,
    ) -> Option<(Rc<Pool>, Option<Box<NewPins>>)> {
        let key = self.key(client, headers)?;
        let endpoints = &upstream.endpoints;
        let Some((name, same_site, pins)) = self.pins(headers) else {
            return Some((endpoints.pick_for(key, |_| true)?, None));
        };
        let backend = pins::tag(ShedKey::of(upstream.name.as_str().as_bytes()));
        let pinned = pins
            .endpoint_at(backend)
            .and_then(|tag| endpoints.pick_for(key, |salt| pins::tag(salt) == tag));
        if let Some(pool) = pinned {
            return Some((pool, None));
        }
        let pool = endpoints.pick_for(key, |_| true)?;
        let pair = format!(
            "{name}={}",
            pins.with(backend, pins::tag(pool.target().salt()))
        );
        Some((
            pool,
            set_cookie(&pair, same_site, client.scheme_of(headers))
                .map(|set| Box::new(NewPins(set))),
        ))
    }

    /// Returns the name, `SameSite` attribute and value of the request's pin cookie, which records
    /// the endpoints that the client has used. Returns `None` if the request lacks the cookie, so a
    /// client that ignores cookies is not sent updates to it.
    fn pins<'h>(&self, headers: &'h HeaderMap) -> Option<(&str, SameSite, Pins<'h>)> {
        let Self::Cookie {
            of_pins, same_site, ..
        } = self
        else {
            return None;
        };
        Some((
            of_pins,
            *same_site,
            Pins(str::from_utf8(cookie(headers, of_pins)?).ok()?),
        ))
    }
}

/// Returns whether the session affinity cookies are set with `SameSite=None`. Browsers accept that
/// value only together with `Secure`, so over plain HTTP the cookies always get `SameSite=Lax`.
pub(super) fn is_sent_cross_site(same_site: SameSite, scheme: Scheme) -> bool {
    same_site == SameSite::None && scheme == Scheme::Https
}

/// Builds the `Set-Cookie` header value for a `NAME=VALUE` pair.
pub(super) fn set_cookie(pair: &str, same_site: SameSite, scheme: Scheme) -> Option<HeaderValue> {
    let attributes = if is_sent_cross_site(same_site, scheme) {
        "SameSite=None; Secure"
    } else if scheme == Scheme::Https {
        "SameSite=Lax; Secure"
    } else {
        "SameSite=Lax"
    };
    format!("{pair}; Path=/; HttpOnly; {attributes}")
        .try_into()
        .ok()
}

/// Returns the first non-empty value of the request cookie `name`.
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
