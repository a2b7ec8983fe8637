//! The types for an incoming request and for the client that sent it.
//!
//! Behind a trusted proxy, the client's address comes from `X-Forwarded-For`.

use std::{
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::Arc,
};

use agent_core::{admit::latency::request_class::RequestClass, classify};
use fleet_config::{AddressRange, Scheme};
use fleet_rules::shed::ShedKey;
use http::{HeaderMap, HeaderName, HeaderValue, Request, request::Parts};
use hyper::body::Incoming;

use crate::{
    backend::pinned::Ties,
    config::host::Host,
    request::{upgrade::Upgrade, validate},
    serve::{caller::Caller, client_body::ClientBody, interim::Voice},
};

/// The header that tells the backend which scheme the client used: `http` or `https`.
pub(crate) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// The peer of a client connection, shared by all requests on that connection.
#[derive(Debug)]
pub(crate) struct Client {
    /// The client's IP address, as a header value to send to backends.
    pub(crate) address: HeaderValue,
    /// The hash of the client's address, computed once for all of its requests.
    pub(crate) key: ShedKey,
    /// The scheme that the client used (`http` or `https`), as a header value to send to backends.
    pub(crate) scheme: HeaderValue,
    /// Whether the client is a trusted proxy, whose `Forwarded` and `X-Forwarded-*` headers are
    /// accepted.
    pub(crate) trusted: bool,
    /// Whether the client is a [gateway](super::gateway). A gateway is a trusted proxy too.
    pub(crate) is_gateway: bool,
    /// The same client as a gateway, for the requests in which it sends the gateways' secret.
    pub(crate) with_secret: Option<Rc<Self>>,
    /// The settings from the agent's host file that were active when the client connected. Later
    /// reloads do not affect this connection.
    pub(crate) host: Arc<Host>,
    pub(crate) ties: Ties,
    /// Whether the client presented a certificate in the TLS handshake.
    pub(crate) has_certificate: bool,
}

impl Client {
    /// Returns the hash of the client's address. Behind a trusted proxy, the forwarded address is
    /// used.
    pub(crate) fn address_key(&self, headers: &http::HeaderMap) -> ShedKey {
        self.forwards_for(headers).map_or(self.key, ShedKey::of)
    }

    /// Returns the scheme of the client's connection or, behind a trusted proxy, the scheme in
    /// `X-Forwarded-Proto`.
    pub(crate) fn scheme_of(&self, headers: &HeaderMap) -> Scheme {
        let forwarded = self.trusted.then(|| headers.get(FORWARDED_PROTO));
        let stated = forwarded.flatten().unwrap_or(&self.scheme).as_bytes();
        // If the header lists several schemes, the first is the one that the original client used.
        let first = stated
            .split(|byte| *byte == b',')
            .next()
            .unwrap_or_default();
        if first.trim_ascii().eq_ignore_ascii_case(b"https") {
            Scheme::Https
        } else {
            Scheme::Http
        }
    }

    /// Returns the original client's address if this client is a trusted proxy that forwards the
    /// request.
    pub(crate) fn forwards_for<'h>(&self, headers: &'h HeaderMap) -> Option<&'h [u8]> {
        self.trusted.then(|| forwarded(&self.host, headers))?
    }
}

/// A request received from a client. It is boxed as soon as it arrives, because it is moved often.
#[derive(Debug)]
pub(crate) struct ClientRequest {
    pub(crate) parts: Parts,
    pub(crate) body: ClientBody,
    /// The normalised path without the query, or `None` if the original path is used unchanged.
    pub(crate) path: Option<String>,
    pub(crate) grpc: bool,
    /// Set if the request asks for a protocol upgrade that its service allows.
    pub(crate) upgrade: Option<Box<Upgrade>>,
    /// The handle for sending 103 Early Hints, set if the client accepts them.
    pub(crate) hints: Option<Voice>,
    pub(crate) caller: Caller,
}

impl ClientRequest {
    /// Returns the request's class, which is derived from its method, path and body size. Each
    /// class has its own baseline (normal) latency, so that a request's latency is compared only
    /// with that of similar requests.
    pub(crate) fn class(&self) -> RequestClass {
        // Classify gRPC requests as having no body, because they declare no length and are small.
        let body = if self.grpc {
            Some(0)
        } else {
            http_body::Body::size_hint(&self.body).exact()
        };
        RequestClass::of(self.parts.method.as_str(), self.path(), body)
    }

    /// Wraps a request received from a client.
    pub(crate) fn new(request: Request<Incoming>) -> Box<Self> {
        let (parts, body) = request.into_parts();
        let body = ClientBody::new(body, parts.version);
        Self::of_parts(parts, body)
    }

    #[inline]
    pub(crate) fn of_parts(parts: Parts, body: ClientBody) -> Box<Self> {
        Box::new(Self {
            grpc: classify::is_grpc(&parts.headers),
            body,
            parts,
            path: None,
            upgrade: None,
            hints: None,
            caller: Caller::default(),
        })
    }

    /// Returns whether the request is a gRPC call. An upgrade request never counts as one.
    pub(crate) fn is_call(&self) -> bool {
        self.grpc && self.upgrade.is_none()
    }

    /// Returns the normalised path, without the query.
    pub(crate) fn path(&self) -> &str {
        self.path.as_deref().unwrap_or(self.parts.uri.path())
    }

    /// Returns the host and port as the client sent them, or an empty string if it sent none.
    pub(crate) fn authority(&self) -> &str {
        validate::authority(&self.parts).unwrap_or_default()
    }
}

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The maximum number of bytes that are kept from an `X-Forwarded-For` entry that is not an IP
/// address. For comparison, an IP address is at most 45 bytes long.
const MAX_BYTES: usize = 64;

/// Returns the original client's address, without its port. This is the last `X-Forwarded-For`
/// entry that is not a trusted proxy, or the first entry if all are trusted. Call this only for
/// requests that come from a trusted proxy.
pub(crate) fn forwarded<'h>(host: &Host, headers: &'h HeaderMap) -> Option<&'h [u8]> {
    let mut client = None;
    for hop in entries(headers) {
        let Some((address, text)) = parse(hop) else {
            // The list is read from right to left. Stop at an entry that is not an IP address,
            // because the client may have forged everything to its left.
            return Some(&hop[..hop.len().min(MAX_BYTES)]);
        };
        client = Some(text.as_bytes());
        if !host.trusts(address) {
            break;
        }
    }
    client
}

/// Returns the entries of `X-Forwarded-For`, the nearest first.
fn entries(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let fields = headers.get_all(FORWARDED_FOR).into_iter().rev();
    let hops = fields.flat_map(|field| field.as_bytes().rsplit(|byte| *byte == b','));
    hops.map(<[u8]>::trim_ascii).filter(|hop| !hop.is_empty())
}

/// Returns the addresses in `X-Forwarded-For`, the nearest first, with `None` for any other entry.
pub(super) fn hops(headers: &HeaderMap) -> impl Iterator<Item = Option<IpAddr>> {
    entries(headers).map(|hop| Some(parse(hop)?.0))
}

/// Returns whether a request began at an address in `ranges`, and passed only through such addresses and
/// trusted proxies. Any sign of another client counts, even from a proxy that is not trusted, because a
/// load balancer inside the ranges must not lend its address to its clients.
pub(super) fn is_within(ranges: &[AddressRange], client: &Client, headers: &HeaderMap) -> bool {
    let is_inside = |address| ranges.iter().any(|range| range.contains(address));
    let fields = headers.get_all(FORWARDED_FOR).into_iter();
    let fields = fields.chain([&client.address]);
    let hops = fields.flat_map(|field| field.as_bytes().split(|byte| *byte == b','));
    let mut hops = hops.map(|hop| parse(hop.trim_ascii()).map(|(address, _)| address));
    let hides_client = !headers.contains_key(FORWARDED_FOR)
        && (headers.contains_key("forwarded") || headers.contains_key("x-real-ip"));
    !hides_client
        && hops.next().flatten().is_some_and(is_inside)
        && hops.all(|hop| hop.is_some_and(|hop| is_inside(hop) || client.host.trusts(hop)))
}

fn parse(hop: &[u8]) -> Option<(IpAddr, &str)> {
    let text = str::from_utf8(hop).ok()?;
    if let Ok(address) = text.parse() {
        return Some((address, text));
    }
    let address = text.parse::<SocketAddr>().ok()?.ip();
    Some((address, text.rsplit_once(':')?.0.trim_matches(['[', ']'])))
}

#[cfg(test)]
mod tests {
    use fleet_config::HostConfig;

    use super::*;

    #[test]
    fn the_client_is_the_last_hop_that_is_not_trusted() {
        let config = HostConfig::parse("trusted_proxies: [10.0.0.0/8]", "host").unwrap();
        let host = Host {
            config,
            ..Host::default()
        };
        for (fields, client) in [
            (&["192.0.2.9, 192.0.2.1, 10.0.0.1"][..], Some("192.0.2.1")),
            (
                &["192.0.2.1:4711", "10.0.0.2,10.0.0.1:80"],
                Some("192.0.2.1"),
            ),
            (&["[2001:db8::1]:4711"], Some("2001:db8::1")),
            (&["10.0.0.2, 10.0.0.1"], Some("10.0.0.2")),
            (&["192.0.2.9, unknown, 10.0.0.1"], Some("unknown")),
            (&[""], None),
        ] {
            let headers = fields
                .iter()
                .map(|field| (FORWARDED_FOR, field.parse().unwrap()))
                .collect();
            assert_eq!(
                forwarded(&host, &headers),
                client.map(str::as_bytes),
                "{fields:?}"
            );
        }
    }
}
