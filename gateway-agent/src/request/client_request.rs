//! A request as it came, and its client.

use std::sync::Arc;

use breaker_core::shed::ShedKey;
use fleet_client::{admit::latency::request_class::RequestClass, classify};
use fleet_config::Scheme;
use http::{HeaderMap, HeaderValue, Request, request::Parts};
use hyper::body::Incoming;

use crate::{
    backend::pinned::Ties,
    config::host::Host,
    request::{client_address, headers::FORWARDED_PROTO, upgrade::Upgrade, validate},
    serve::{caller::Caller, client_body::ClientBody, interim::Voice},
};

/// The client of a request.
#[derive(Debug)]
pub(crate) struct Client {
    /// Its address, for backends.
    pub(crate) address: HeaderValue,
    /// The same, hashed once for all its requests.
    pub(crate) key: ShedKey,
    /// Whether it came by `http` or `https`, for backends.
    pub(crate) scheme: HeaderValue,
    /// It is a trusted proxy.
    pub(crate) trusted: bool,
    /// The host in force when it connected.
    pub(crate) host: Arc<Host>,
    pub(crate) ties: Ties,
    /// The client presented a certificate in the TLS handshake.
    pub(crate) has_certificate: bool,
}

impl Client {
    /// Its address, hashed; also behind a trusted proxy.
    pub(crate) fn address_key(&self, headers: &http::HeaderMap) -> ShedKey {
        self.forwards_for(headers).map_or(self.key, ShedKey::of)
    }

    /// The scheme of its connection, or as a trusted proxy states it.
    pub(crate) fn scheme_of(&self, headers: &HeaderMap) -> Scheme {
        let forwarded = self.trusted.then(|| headers.get(FORWARDED_PROTO));
        let stated = forwarded.flatten().unwrap_or(&self.scheme).as_bytes();
        // Of a list, the first is the client's.
        let first = stated
            .split(|byte| *byte == b',')
            .next()
            .unwrap_or_default();
        match first.trim_ascii().eq_ignore_ascii_case(b"https") {
            true => Scheme::Https,
            false => Scheme::Http,
        }
    }

    /// If it is a trusted proxy, the address for which it forwards a request.
    pub(crate) fn forwards_for<'h>(&self, headers: &'h HeaderMap) -> Option<&'h [u8]> {
        self.trusted
            .then(|| client_address::forwarded(&self.host, headers))?
    }
}

/// A client's request. Boxed from its arrival on, because it is moved often.
#[derive(Debug)]
pub(crate) struct ClientRequest {
    pub(crate) parts: Parts,
    pub(crate) body: ClientBody,
    /// Normalised, without query; `None`: as it came.
    pub(crate) path: Option<String>,
    pub(crate) grpc: bool,
    /// It asks to switch protocols, and its service allows that.
    pub(crate) upgrade: Option<Box<Upgrade>>,
    /// Set if its client accepts early hints.
    pub(crate) hints: Option<Voice>,
    pub(crate) caller: Caller,
}

impl ClientRequest {
    /// Its kind, for learned latencies.
    pub(crate) fn class(&self) -> RequestClass {
        // gRPC messages have no length and are small.
        let body = match self.grpc {
            true => Some(0),
            false => http_body::Body::size_hint(&self.body).exact(),
        };
        RequestClass::of(self.parts.method.as_str(), self.path(), body)
    }

    /// Wraps a request as it came.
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

    /// Whether it is a gRPC call. A request to switch protocols is none.
    pub(crate) fn is_call(&self) -> bool {
        self.grpc && self.upgrade.is_none()
    }

    /// Normalised path, without query.
    pub(crate) fn path(&self) -> &str {
        self.path.as_deref().unwrap_or(self.parts.uri.path())
    }

    /// Host and port as the client sent them; empty if it named none.
    pub(crate) fn authority(&self) -> &str {
        validate::authority(&self.parts).unwrap_or_default()
    }
}
