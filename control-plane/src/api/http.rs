//! Serves the HTTP port: the dashboard, Prometheus metrics, and liveness and readiness checks.

mod lease;

use std::{
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use fleet_rules::breaker::StateName;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use identity::Stream;
use tokio::{net::TcpListener, sync::Semaphore};
use tonic::body::Body;

use super::{
    dashboard::{Dashboard, READERS},
    families,
};
use crate::state::isolation;
use crate::{
    auth::{Peer, Proof},
    plane::Plane,
    state::shutdown::until_set,
};

pub use self::lease::Lease;

/// The maximum number of concurrent connections to the HTTP port. It is twice the maximum number of
/// open dashboards, so that dashboards leave room for metrics scrapers and health checks.
const CONNECTIONS: usize = 2 * READERS;

/// The timeout for a request's headers.
const HEAD_WITHIN: Duration = Duration::from_secs(5);

/// The maximum lifetime of an HTTP connection, unless it is streaming updates to a dashboard. A
/// client whose connection is closed simply reconnects.
const CONNECTION_LIMIT: Duration = Duration::from_secs(60);

/// The time allowed for the last response on a connection that is being closed.
const LAST_ANSWER: Duration = Duration::from_secs(10);

/// Serves HTTP on `listener` until the process shuts down.
pub async fn serve(plane: Arc<Plane>, listener: TcpListener) {
    let room = Arc::new(Semaphore::new(CONNECTIONS));
    let dashboard = Arc::new(Dashboard::new(plane.clone()));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = until_set(&plane.shutting_down) => return,
        };
        let (Ok((stream, address)), Ok(permit)) = (accepted, room.clone().try_acquire_owned())
        else {
            // The process has run out of file descriptors or reached the connection limit. Pause
            // briefly; the client will retry.
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let plane = plane.clone();
        let dashboard = dashboard.clone();
        tokio::spawn(async move {
            let _permit = permit;
            let tls = || {
                plane
                    .auth
                    .access
                    .pki
                    .as_ref()
                    .map(|pki| pki.current().pages.clone())
            };
            let accepted = tokio::time::timeout(HEAD_WITHIN, Stream::accept(stream, tls)).await;
            let Ok(Ok(stream)) = accepted else {
                return;
            };
            let peer = Peer {
                address: Some(address),
                proof: match &plane.auth.access.pki {
                    Some(pki) if stream.is_tls() => Proof::of(
                        stream.client_certificates(),
                        &pki.current().roots,
                        SystemTime::now(),
                    ),
                    _ => Proof::Plain,
                },
            };
            let lease = Arc::new(Lease::new(CONNECTION_LIMIT));
            let plane = &*plane;
            let dashboard = &*dashboard;
            let peer = &peer;
            let of = &lease;
            let service = service_fn(move |request: Request<Incoming>| async move {
                plane.auth.access.learn_key(request.headers()).await;
                Ok::<_, !>(if dashboard.takes(&request) {
                    dashboard.answer(request, peer, of).await
                } else {
                    answer(plane, peer, &request).map(Body::new)
                })
            });
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEAD_WITHIN)
                .serve_connection(TokioIo::new(stream), service);
            let mut connection = pin!(connection);
            // Serve the connection until it ends or reaches its deadline. Connection errors are
            // ignored, because they affect only that client.
            tokio::select! {
                _ = &mut connection => {}
                () = lease.over() => {
                    connection.as_mut().graceful_shutdown();
                    let _ = tokio::time::timeout(LAST_ANSWER, connection).await;
                }
            }
        });
    }
}

fn answer(plane: &Plane, peer: &Peer, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let path = request.uri().path();
    let now = SystemTime::now();
    if let Err(why) = plane
        .auth
        .access
        .authorise_page(path, request.headers(), peer, now)
    {
        plane.auth.access.refusals.note(peer, path, "", &why);
        let mut refusal = text(StatusCode::UNAUTHORIZED, format!("{why}\n"));
        let scheme = header::HeaderValue::from_static("Bearer");
        refusal
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, scheme);
        return refusal;
    }
    if request.method() != Method::GET && request.method() != Method::HEAD {
        let reason = "only GET and HEAD are allowed\n".to_owned();
        let mut refusal = text(StatusCode::METHOD_NOT_ALLOWED, reason);
        let allowed = header::HeaderValue::from_static("GET, HEAD");
        refusal.headers_mut().insert(header::ALLOW, allowed);
        return refusal;
    }
    match path {
        "/metrics" => text(StatusCode::OK, metrics(plane)),
        "/healthz" => text(StatusCode::OK, "ok\n".to_owned()),
        "/readyz" => ready(plane),
        "/" => text(StatusCode::OK, index(plane)),
        _ => text(
            StatusCode::NOT_FOUND,
            format!("no such page\n\n{}", index(plane)),
        ),
    }
}

/// Responds to `/readyz`. A replica is ready once it has a configuration and can send decisions to
/// agents. It stays ready while the store is unreachable, because agents are better off with its
/// last decisions than with no decisions.
fn ready(plane: &Plane) -> Response<Full<Bytes>> {
    let configured = plane.config().is_some();
    let settled = *plane.settled.borrow();
    let store = if *plane.store_up.borrow() {
        "ok"
    } else if isolation::is_isolated(plane) {
        "unavailable, so this replica decides for its own agents"
    } else {
        "unavailable, so the last decisions stay active"
    };
    let code = if configured && settled {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let word = if configured && settled {
        "ready"
    } else {
        "not ready"
    };
    let config = if configured { "ok" } else { "none yet" };
    let decisions = if settled { "ok" } else { "being gathered" };
    text(
        code,
        format!("{word}\nconfig: {config}\ndecisions: {decisions}\nstore: {store}\n"),
    )
}

fn index(plane: &Plane) -> String {
    let revision = plane.config().map_or(0, |f| f.revision);
    format!(
        "Rampmeter control plane {} {}\n\n\
         configuration revision {revision}, {} agents connected, {} backends OPEN, store {}\n\n\
         /         the dashboard, in a browser\n/metrics  Prometheus\n/healthz  alive\n\
         /readyz   ready to serve agents\n",
        plane.name,
        env!("CARGO_PKG_VERSION"),
        plane.sessions.connected().len(),
        plane.snapshots.count(StateName::Open),
        plane.store_name,
    )
}

/// Renders the `/metrics` page in the Prometheus text format.
pub fn metrics(plane: &Plane) -> String {
    families::all(plane).to_string()
}

fn text(status: StatusCode, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    let kind = header::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
