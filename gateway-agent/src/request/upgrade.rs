//! Handles protocol upgrades such as WebSocket (RFC 9110 §7.8).
//!
//! A connection switches only to a protocol that the service allows, and only after the backend has
//! responded with 101. Further bytes from the client are held back until then, because a proxy that
//! connects both sides earlier can be used to smuggle requests (CVE-2026-2833). Upgrade requests
//! with a body are rejected, because the two sides may disagree about where the body ends
//! (CVE-2026-58055). The connection is closed after a failed upgrade.
//!
//! WebSocket over HTTP/2 (RFC 8441) is translated into the HTTP/1.1 form on arrival.

use std::rc::Rc;

use agent_core::{admit::permit::Permit, dice::random};
use base64::{Engine, prelude::BASE64_STANDARD};
use fleet_config::{
    Timeouts, UpstreamProtocol,
    model::{Fleet, RouteEntry},
};
use fleet_rules::OutcomeClass;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header,
    request::Parts,
};
use hyper::{body::Incoming, ext::Protocol, upgrade::OnUpgrade};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::time::{Duration, Instant};

use crate::{
    backend::{
        connection::Connection,
        deliver::{Measure, deliver},
        exchange::Exchange,
        failure::Failure,
        forward::{Attempt, Call, Failed},
        header_timeout::{Alarm, Wait, header_limit},
        pool::{Pool, Switched},
        upload::{Progress, Upload},
    },
    request::{
        agent_error::AgentError,
        body::{Body, BoxedResponse},
        field_lists::strip_hop_by_hop,
        validate::Invalid,
    },
    serve::tunnel::Tunnel,
};

const WEBSOCKET: HeaderValue = HeaderValue::from_static("websocket");
const SWITCH: HeaderValue = HeaderValue::from_static("upgrade");

/// Turns an HTTP/2 client's WebSocket request into the equivalent HTTP/1.1 `GET`. Other `CONNECT`
/// requests are left unchanged, and are rejected later.
pub(crate) fn translate(parts: &mut Parts) {
    if parts.method == Method::CONNECT && is_websocket_stream(parts) {
        parts.method = Method::GET;
    }
}

/// Returns whether the request is an HTTP/2 extended CONNECT for WebSocket.
fn is_websocket_stream(parts: &Parts) -> bool {
    let websocket = |protocol: &Protocol| protocol.as_str().eq_ignore_ascii_case("websocket");
    parts.version == Version::HTTP_2 && parts.extensions.get().is_some_and(websocket)
}

/// Returns the status code that accepts the request's WebSocket, or `None` if it opens none.
#[inline]
pub(crate) fn websocket_status(parts: &Parts) -> Option<u16> {
    parts.extensions.get::<OnUpgrade>()?;
    if is_websocket_stream(parts) {
        return Some(StatusCode::OK.as_u16());
    }
    let protocol = parts.headers.get(header::UPGRADE)?.as_bytes();
    let is_websocket = protocol.eq_ignore_ascii_case(b"websocket");
    is_websocket.then_some(StatusCode::SWITCHING_PROTOCOLS.as_u16())
}

/// Computes the `Sec-WebSocket-Accept` value for a WebSocket key (RFC 6455 §4.2.2).
pub(crate) fn accept(key: &str) -> String {
    const GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
    let text = [key, GUID].concat();
    BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, text.as_bytes()))
}

/// The protocols that a route's requests may switch to.
#[derive(Debug)]
pub(crate) struct AllowedUpgrades {
    /// The service's `upgrades`, in lower case.
    listed: Box<[String]>,
    /// Whether trusted proxies may switch to WebSocket although it is not listed.
    websocket_if_trusted: bool,
}

impl AllowedUpgrades {
    pub(crate) fn of(entry: RouteEntry<'_>, fleet: &Fleet) -> Self {
        // Upgrades are sent over HTTP/1.1. A backend that speaks only HTTP/2 would fail them, so any
        // client could make that backend look broken.
        let mut services = entry.services().filter_map(|name| fleet.services.get(name));
        let uses_http2 = services.any(|service| service.protocol == UpstreamProtocol::Http2);
        Self {
            listed: entry.service.upgrades.as_slice().into(),
            websocket_if_trusted: !entry.service.fixed_upgrades && !uses_http2,
        }
    }

    /// Returns whether a client may switch to `protocol`, which must be in lower case.
    pub(crate) fn allows(&self, protocol: &str, trusted: bool) -> bool {
        self.listed.iter().any(|listed| listed == protocol)
            || (trusted && self.websocket_if_trusted && protocol == "websocket")
    }
}

/// A request's offer to switch protocols.
#[derive(Debug)]
pub(crate) enum Offer {
    /// The request offers no upgrade that the service allows. Any `Upgrade` header is not
    /// forwarded.
    None,
    /// The request has a body, and offers only upgrades that the service does not allow. It is
    /// forwarded as an ordinary request, and the connection is closed afterwards.
    WithBody,
    /// The request offers an upgrade that the service allows.
    Accepted(Box<Upgrade>),
}

impl Offer {
    /// Determines whether a request offers an upgrade to an allowed protocol. `empty` says whether
    /// the request has no body.
    pub(crate) fn of(
        parts: &Parts,
        empty: bool,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Result<Self, AgentError> {
        // Check for hyper's `OnUpgrade` extension first, because that is cheap. hyper adds it only
        // to `Upgrade` and `CONNECT` requests, so for all others the extension map is empty.
        let Some(client) = parts.extensions.get::<OnUpgrade>() else {
            return Ok(Self::None);
        };
        let extended = is_websocket_stream(parts);
        let mut wanted = if extended {
            vec!["websocket".to_owned()]
        } else {
            tokens(&parts.headers, header::UPGRADE).collect()
        };
        let means_it =
            || tokens(&parts.headers, header::CONNECTION).any(|token| token == "upgrade");
        if !extended && !means_it() {
            return Ok(Self::None);
        }
        wanted.retain(|token| is_allowed(token));
        // A proxy may repeat the header, and WebSocket servers reject `websocket, websocket`.
        wanted.dedup();
        match (wanted.is_empty(), empty) {
            (true, _) if extended => Err(AgentError::Invalid(Invalid::Connect)),
            (true, true) => Ok(Self::None),
            (true, false) => Ok(Self::WithBody),
            (false, false) => {
                let why = "a request that switches protocols must not have a body";
                Err(AgentError::Invalid(Invalid::Ambiguous(why)))
            }
            (false, true) => Ok(Self::Accepted(Box::new(Upgrade {
                wanted,
                client: client.clone(),
                key: extended.then(|| {
                    let bytes = [random(), random()].map(u64::to_be_bytes);
                    BASE64_STANDARD.encode(bytes.as_flattened())
                }),
            }))),
        }
    }

    /// Returns whether the connection must be closed after this request. That is necessary after an
    /// upgrade offer, because the bytes that follow might not be a new request, but part of the
    /// offered protocol or of the body.
    pub(crate) fn is_last_on_its_connection(&self) -> bool {
        !matches!(self, Self::None)
    }

    pub(crate) fn accepted(self) -> Option<Box<Upgrade>> {
        match self {
            Self::Accepted(upgrade) => Some(upgrade),
            Self::None | Self::WithBody => None,
        }
    }
}

/// Returns the tokens of a comma-separated header, in lower case.
fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = String> {
    let values = headers.get_all(name).into_iter();
    let texts = values.filter_map(|value| value.to_str().ok());
    let tokens = texts.flat_map(|text| text.split(','));
    tokens.map(|token| token.trim().to_ascii_lowercase())
}

/// Adds `Connection: close` to a response, unless the response switches protocols.
pub(crate) fn close_after(response: &mut BoxedResponse) {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        // If the response has an `Upgrade` header, as a 426 does, `Connection` must list `upgrade`
        // as well as `close`.
        let close = if response.headers().contains_key(header::UPGRADE) {
            HeaderValue::from_static("close, upgrade")
        } else {
            HeaderValue::from_static("close")
        };
        response.headers_mut().insert(header::CONNECTION, close);
    }
}

/// A client's request to switch to a protocol that the service allows, such as WebSocket. The
/// backend has yet to agree to the switch.
#[derive(Debug)]
pub(crate) struct Upgrade {
    /// The allowed protocols that the client offered, in lower case. Never empty.
    wanted: Vec<String>,
    client: OnUpgrade,
    /// The `Sec-WebSocket-Key` that the agent generated because the request arrived as an HTTP/2
    /// extended CONNECT, which carries no key.
    key: Option<String>,
}

impl Upgrade {
    /// Sends the upgrade request on a new backend connection. The connection is not reused if the
    /// upgrade fails.
    pub(crate) async fn forward(
        self: Box<Self>,
        mut permit: Permit,
        pool: Rc<Pool>,
        timeouts: Timeouts,
        request: Box<Request<Upload>>,
        call: Call<'_>,
    ) -> Attempt {
        let load = pool.enter();
        let tunnel_load = pool.enter_tunnel();
        // Never mark the request's upload as complete, so that the backend connection is not
        // returned to the connection pool for reuse.
        let progress = Rc::new(Progress::new(false));
        let request = self.outgoing(request.map(|_| Upload::none(progress.clone())));
        let started = Instant::now();
        call.trip.sending(&mut permit, &pool, started.into_std());
        let answered = self.attempt(&pool, &timeouts, request, &progress).await;
        let waited = started.elapsed();
        let Answered {
            response,
            connecting,
            then,
        } = match answered {
            Ok(answered) => answered,
            Err(why) => {
                tracing::debug!(endpoint = %pool.endpoint(), ?why, "no response");
                return Failed { why, again: None }.conclude(permit, &load, waited, call);
            }
        };
        permit.responded(response.status().as_u16());
        permit.answered(waited);
        permit.connecting = connecting;
        if response.status() != StatusCode::TOO_MANY_REQUESTS {
            permit.end_stall(Instant::now().into_std());
        }
        if response.status().as_u16() < 400 {
            load.observe(waited.saturating_sub(connecting), Instant::now());
        }
        let (switched, protocol) = match then {
            Then::Http(connection) => {
                let exchange = Exchange::new(permit, connection, progress, load);
                let left = timeouts.total.saturating_sub(waited);
                let left = timeouts.total_ends_bodies.then_some(left);
                let body = (Measure::Nothing, None);
                return deliver((response, None), body, exchange, waited, left, call);
            }
            Then::Switched(switched, protocol) => (switched, protocol),
        };
        load.judge_attempt(OutcomeClass::Success, &mut permit);
        let Switched {
            backend,
            early,
            open,
        } = switched;
        let extended = self.key.is_some();
        let tunnel = Tunnel {
            backend: Box::new(backend),
            early,
            websocket: protocol == WEBSOCKET,
            client: self.client,
            held: (permit.switched(), tunnel_load, open),
        };
        let body = Body::Tunnel(Box::new(tunnel));
        Attempt {
            answer: Ok(Box::new(switching(
                response.map(|_| body),
                protocol,
                extended,
            ))),
            waited,
            again: None,
        }
    }

    fn outgoing(&self, mut request: Request<Upload>) -> Request<Upload> {
        let wanted = HeaderValue::try_from(self.wanted.join(", "));
        let headers = request.headers_mut();
        // Tell the backend which protocols the client offered. The fallback `WEBSOCKET` is never
        // used, because protocol names joined by commas are always a valid header value.
        headers.insert(header::UPGRADE, wanted.unwrap_or(WEBSOCKET));
        headers.insert(header::CONNECTION, SWITCH);
        headers.remove(header::TE);
        // Add the `Sec-WebSocket-Key` that the agent generated for an HTTP/2 client. Such clients
        // send no key, but an HTTP/1.1 backend needs one.
        let key = self.key.as_ref().map(HeaderValue::try_from);
        if let Some(Ok(key)) = key {
            headers.insert(header::SEC_WEBSOCKET_KEY, key);
        }
        request
    }

    async fn attempt(
        &self,
        pool: &Rc<Pool>,
        timeouts: &Timeouts,
        request: Request<Upload>,
        progress: &Rc<Progress>,
    ) -> Result<Answered, Failure> {
        let started = Instant::now();
        let limit = header_limit(timeouts, Duration::ZERO).time;
        let connected = pool.connect_to_switch(timeouts.connect.min(limit)).await;
        let (mut connection, switched) = connected.map_err(Failure::Connect)?;
        let connecting = started.elapsed();
        let limit = header_limit(timeouts, connecting);
        let wait = Wait {
            limit: limit.time,
            since: Instant::now(),
            progress: progress.clone(),
            alarm: Alarm::default(),
            sending: None,
            lookout: None,
        };
        let (answered, _) = wait.header(connection.send(request)).await;
        let response = answered.ok_or(Failure::Timeout {
            per_try: limit.per_try,
        })?;
        let limits = pool.connections.header_limits();
        let response = response.map_err(|error| Failure::of(error.into_error(), limits))?;
        if let Some(why) = Failure::of_response(&response, limits) {
            return Err(why);
        }
        let then = match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => {
                let protocol = self.chosen(response.headers()).ok_or(Failure::Upgraded)?;
                let switched = switched.await.map_err(|_| Failure::Upgraded)?;
                Then::Switched(switched, protocol)
            }
            _ => Then::Http(connection),
        };
        Ok(Answered {
            response,
            connecting,
            then,
        })
    }

    /// Returns the protocol that the backend switched to, according to its `Upgrade` header.
    /// Returns `None` unless that header names exactly one protocol and the client offered that
    /// protocol.
    fn chosen(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        let mut named = tokens(headers, header::UPGRADE);
        let protocol = named.next().filter(|token| self.wanted.contains(token))?;
        named.next().is_none().then_some(())?;
        // If the agent generated the WebSocket key, it must also check the backend's
        // `Sec-WebSocket-Accept` against that key, and fail the upgrade on a mismatch (RFC 6455
        // §4.1).
        if let Some(key) = &self.key {
            let accepted = headers.get(header::SEC_WEBSOCKET_ACCEPT)?;
            (accepted.as_bytes() == accept(key).as_bytes()).then_some(())?;
        }
        HeaderValue::try_from(protocol).ok()
    }
}

/// The backend's response to an upgrade request, and what follows on the connection.
struct Answered {
    response: Box<Response<Incoming>>,
    /// The time spent establishing the connection.
    connecting: Duration,
    then: Then,
}

/// What the backend connection carries after the headers of the response to an upgrade request: an
/// HTTP body, or the new protocol.
enum Then {
    /// An ordinary HTTP response body, because the backend did not switch protocols.
    Http(Connection),
    /// The backend switched protocols. Holds the connection, which now carries the new protocol,
    /// and that protocol's name.
    Switched(Switched, HeaderValue),
}

/// Builds the response that tells the client that the upgrade succeeded: 101 for HTTP/1.1, or 200
/// for an HTTP/2 extended CONNECT.
fn switching(
    mut response: Response<Body>,
    protocol: HeaderValue,
    extended: bool,
) -> Response<Body> {
    let fields = response.headers_mut();
    strip_hop_by_hop(fields);
    // A 101 has no body (RFC 9110 §8.6).
    fields.remove(header::CONTENT_LENGTH);
    if extended {
        fields.remove(header::SEC_WEBSOCKET_ACCEPT);
        *response.status_mut() = StatusCode::OK;
    } else {
        fields.insert(header::UPGRADE, protocol);
        fields.insert(header::CONNECTION, SWITCH);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_accepted_as_rfc_6455_has_it() {
        let accepted = accept("dGhlIHNhbXBsZSBub25jZQ==");
        assert_eq!(accepted, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn tokens_are_read_from_every_field_and_in_any_case() {
        let mut headers = HeaderMap::new();
        headers.append("upgrade", HeaderValue::from_static("h2c, WebSocket"));
        headers.append("upgrade", HeaderValue::from_static("x"));
        let found: Vec<_> = tokens(&headers, header::UPGRADE).collect();
        assert_eq!(found, ["h2c", "websocket", "x"]);
    }
}
