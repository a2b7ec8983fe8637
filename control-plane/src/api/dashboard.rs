//! Serves the dashboard: its page, the feed that keeps the page up to date, and the API calls as
//! JSON.
//!
//! The page and its files reveal nothing about the fleet, so they need no credentials. Everything
//! else passes the same access checks as the gRPC port.

mod calls;
mod feed;
mod files;
mod origin;
mod picture;
mod shorten;

use std::{sync::Arc, time::SystemTime};

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use tonic::{Status, body::Body, service::Routes};
use tower::Layer;

use self::{feed::Feed, files::Files};
use super::{
    guard::{Guard, Guarded},
    http::Lease,
    services,
};
use crate::{
    auth::{Peer, aliases, bearer},
    plane::Plane,
};

pub use self::feed::READERS;
pub use crate::reporting::links::Link;

/// The path of the event stream from which the page reads updates.
const FEED: &str = "/dashboard/feed";

/// The gRPC call that requests for the dashboard's update feed are authorised as. A client that may
/// make this call may also read the feed.
const AS_FEED: &str = "/rampmeter.v1.FleetService/WatchBackends";

/// The handler for the dashboard's files, feed and JSON calls.
pub struct Dashboard {
    plane: Arc<Plane>,
    services: Guarded<Routes>,
    feed: Arc<Feed>,
    files: Files,
}

impl Dashboard {
    /// Creates the dashboard for this control plane replica, and starts the task that sends updates
    /// to open pages.
    pub fn new(plane: Arc<Plane>) -> Self {
        let files = Files::new();
        Self {
            services: Guard(plane.clone()).layer(services::all(&plane)),
            feed: Feed::start(plane.clone(), files.version()),
            files,
            plane,
        }
    }

    /// Returns whether the dashboard handles this request. Other requests are for metrics and
    /// health checks.
    pub fn takes<B>(&self, request: &Request<B>) -> bool {
        match request.uri().path() {
            "/" => accepts(request.headers(), "text/html"),
            path => path.starts_with("/dashboard/") || path.starts_with("/rampmeter."),
        }
    }

    /// Handles a request for the dashboard's files, update feed or JSON calls. `lease` holds the
    /// deadline at which the connection is closed. The update feed keeps extending that deadline
    /// while the client is reading.
    pub async fn answer(
        &self,
        request: Request<Incoming>,
        peer: &Peer,
        lease: &Arc<Lease>,
    ) -> Response<Body> {
        let path = request.uri().path();
        let mut answer = if let Err(why) = self.plane.auth.access.check_tls(peer) {
            self.plane.auth.access.refusals.note(peer, path, "", &why);
            calls::refused(&Status::unauthenticated(why))
        } else if path.starts_with("/rampmeter.") {
            calls::answer(
                self.services.clone(),
                &self.plane.auth.access,
                request,
                peer,
            )
            .await
        } else if request.method() != Method::GET && request.method() != Method::HEAD {
            let status = Status::unimplemented("only GET and HEAD are allowed here");
            let mut refusal = calls::failed(StatusCode::METHOD_NOT_ALLOWED, &status);
            let allowed = HeaderValue::from_static("GET, HEAD");
            refusal.headers_mut().insert(header::ALLOW, allowed);
            refusal
        } else if path == FEED {
            self.read(request.headers(), peer, lease)
                .await
                .unwrap_or_else(|status| calls::refused(&status))
        } else {
            self.files.answer(path, request.headers())
        };
        secure(answer.headers_mut());
        answer
    }

    async fn read(
        &self,
        headers: &HeaderMap,
        peer: &Peer,
        lease: &Arc<Lease>,
    ) -> Result<Response<Body>, Status> {
        let access = &self.plane.auth.access;
        origin::check(headers, access, peer)?;
        if !accepts(headers, "text/event-stream") {
            let message =
                "this path is an event stream: request it with \"Accept: text/event-stream\"";
            return Err(Status::invalid_argument(message));
        }
        let who = access.authorise(AS_FEED, headers, peer, SystemTime::now());
        let who = who.inspect_err(|status| {
            access.refusals.note(peer, FEED, "", status.message());
        })?;
        let aliases = who.known().map(|known| aliases(known, bearer(headers)));
        let body = self
            .feed
            .open(aliases.unwrap_or_default(), lease.clone())
            .await?;
        let mut answer = Response::new(body);
        let kind = HeaderValue::from_static("text/event-stream");
        answer.headers_mut().insert(header::CONTENT_TYPE, kind);
        let never = HeaderValue::from_static("no-store");
        answer.headers_mut().insert(header::CACHE_CONTROL, never);
        // Turn off buffering in nginx, which would otherwise delay the events if it is a proxy in
        // front of the dashboard.
        answer
            .headers_mut()
            .insert("x-accel-buffering", HeaderValue::from_static("no"));
        Ok(answer)
    }
}

/// Returns whether the `Accept` header lists the media type `kind`.
fn accepts(headers: &HeaderMap, kind: &str) -> bool {
    let accepted = headers.get_all(header::ACCEPT).iter();
    let mut accepted = accepted.filter_map(|value| value.to_str().ok());
    accepted.any(|value| value.to_ascii_lowercase().contains(kind))
}

/// Adds security headers. The page may run only its own scripts, may connect only to this control
/// plane, and may not be framed.
fn secure(headers: &mut HeaderMap) {
    for (name, value) in [
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
             connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
             require-trusted-types-for 'script'",
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    for (name, value) in [
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}
