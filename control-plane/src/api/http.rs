//! The HTTP port: the dashboard, Prometheus and probes.

mod lease;
mod steering;

use std::{
    convert::Infallible,
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use breaker_core::{BackendName, Breaker, BreakerPolicy, breaker::StateName};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use identity::Stream;
use tokio::{net::TcpListener, sync::Semaphore};
use tonic::body::Body;

pub use self::lease::Lease;
use crate::{
    access::{Peer, Proof},
    api::{
        board::Seen,
        dashboard::{Dashboard, READERS},
        metrics::{Page, STATES},
    },
    plane::{Plane, until_set},
};

/// Connections at a time: open dashboards, and as many others, so that scrapers and probes have
/// room.
const CONNECTIONS: usize = 2 * READERS;

/// How long a request's head may take.
const HEAD_WITHIN: Duration = Duration::from_secs(5);

/// How long a connection may live, unless a feed is read on it: others come back.
const CONNECTION_LIMIT: Duration = Duration::from_secs(60);

/// How long the last answer on a connection may take.
const LAST_ANSWER: Duration = Duration::from_secs(10);

/// Serves until the process ends.
pub async fn serve(plane: Arc<Plane>, listener: TcpListener) {
    let room = Arc::new(Semaphore::new(CONNECTIONS));
    let dashboard = Arc::new(Dashboard::new(plane.clone()));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = until_set(&plane.ending) => return,
        };
        let (Ok((stream, address)), Ok(permit)) = (accepted, room.clone().try_acquire_owned())
        else {
            // No descriptors, or no room: the scraper comes back.
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let (plane, dashboard) = (plane.clone(), dashboard.clone());
        tokio::spawn(async move {
            let _permit = permit;
            let tls = || {
                plane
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
                proof: match &plane.access.pki {
                    Some(pki) if stream.is_tls() => Proof::of(
                        stream.client_certificates(),
                        &pki.current().roots,
                        SystemTime::now(),
                    ),
                    _ => Proof::Plain,
                },
            };
            let lease = Arc::new(Lease::new(CONNECTION_LIMIT));
            let (plane, dashboard, peer, of) = (&*plane, &*dashboard, &peer, &lease);
            let service = service_fn(move |request: Request<Incoming>| async move {
                plane.access.learn_key(request.headers()).await;
                Ok::<_, Infallible>(match dashboard.takes(&request) {
                    true => dashboard.answer(request, peer, of).await,
                    false => answer(plane, peer, &request).map(Body::new),
                })
            });
            let connection = hyper::server::conn::http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEAD_WITHIN)
                .serve_connection(TokioIo::new(stream), service);
            let mut connection = pin!(connection);
            // A broken connection is the peer's affair.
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
        .access
        .authorise_page(path, request.headers(), peer, now)
    {
        plane.access.refusals.note(peer, path, "", &why);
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

/// Ready once decisions may be sent. It stays ready while the store is away, as its last
/// decisions are better for agents than none.
fn ready(plane: &Plane) -> Response<Full<Bytes>> {
    let configured = plane.fleet().is_some();
    let settled = *plane.settled.borrow();
    let store = if *plane.store_up.borrow() {
        "ok"
    } else {
        "unavailable: last decisions stay in force"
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
    let revision = plane.fleet().map_or(0, |f| f.revision);
    format!(
        "Rampmeter control plane {} {}\n\n\
         configuration revision {revision}, {} agents connected, {} backends OPEN, store {}\n\n\
         /         the dashboard, in a browser\n/metrics  Prometheus\n/healthz  alive\n\
         /readyz   ready to serve agents\n",
        plane.name,
        env!("CARGO_PKG_VERSION"),
        plane.agents.connected().len(),
        plane.board.count(StateName::Open),
        plane.store_name,
    )
}

/// The page of `/metrics`.
pub fn metrics(plane: &Plane) -> String {
    let mut page = Page::default();
    let up = |flag: bool| u8::from(flag);
    page.gauge(
        "agents",
        "Agents connected to this replica.",
        plane.agents.connected().len(),
    );
    page.gauge(
        "store_up",
        "The store answers.",
        up(*plane.store_up.borrow()),
    );
    let revision = plane.fleet().map_or(0, |f| f.revision);
    page.gauge(
        "config_revision",
        "Configuration in force; 0 for none.",
        revision,
    );
    page.gauge(
        "config_refused",
        "The fleet file on this replica's disk is refused.",
        up(*plane.config_refused.borrow()),
    );
    page.gauge(
        "config_file_differs",
        "The fleet file on this replica's disk is not what is in force.",
        up(!plane.config_file.borrow().problem.is_empty()),
    );
    states(plane, &mut page);
    steering::write(plane, &mut page);
    crate::quota::write(plane, &mut page);
    plane.metrics.write(&mut page);
    page.finish() + &plane.access.metrics() + &program::usage::metrics()
}

fn states(plane: &Plane, page: &mut Page) {
    let Some(fleet) = plane.fleet() else { return };
    let name = "rampmeter_control_backend_state";
    page.head(
        name,
        "gauge",
        "State of each backend's breaker: 1 for the one it is in.",
    );
    let board = plane.board.all();
    let each = |page: &mut Page,
                write: &dyn Fn(&mut Page, &BackendName, &Breaker, &BreakerPolicy)| {
        for (backend, seen) in &board {
            if let Some(policy) = fleet.config.policy(backend) {
                write(page, backend, &seen.breaker, policy);
            }
        }
    };
    each(page, &|page, backend, breaker, _| {
        for state in STATES {
            let word = state.as_str();
            let is = u8::from(breaker.fleet.state() == state);
            let labels = labels(backend);
            page.line(format_args!("{name}{{{labels},state=\"{word}\"}} {is}"));
        }
    });
    let now = plane.clock.now();
    let name = "rampmeter_control_backend_admission";
    page.head(name, "gauge", "Share of requests let through, 0 to 1.");
    each(page, &|page, backend, breaker, policy| {
        let admission = breaker.admission(policy, None, now);
        page.line(format_args!("{name}{{{}}} {admission}", labels(backend)));
    });
    let name = "rampmeter_control_backend_transitions_total";
    let text = "Transitions of each backend that this replica committed, for the fleet or one POP.";
    page.head(name, "counter", text);
    each(page, &|page, backend, _, _| {
        for (scope, state, count) in plane.metrics.transitions_of(backend) {
            let (labels, scope, to) = (labels(backend), scope.word(), state.as_str());
            page.line(format_args!(
                "{name}{{{labels},scope=\"{scope}\",to=\"{to}\"}} {count}"
            ));
        }
    });
    throttles(page, &board);
    queues(plane, page, &board);
    let name = "rampmeter_control_drill_running";
    page.head(name, "gauge", "A drill fails requests of the service.");
    for (service, seen) in plane.board.services.all() {
        let runs = u8::from(seen.steering.running_drill().is_some());
        page.line(format_args!("{name}{{service=\"{service}\"}} {runs}"));
    }
}

fn throttles(page: &mut Page, board: &[(BackendName, Arc<Seen>)]) {
    let name = "rampmeter_control_backend_throttle";
    let text = "Share of requests that the throttle lets through; absent: all.";
    page.head(name, "gauge", text);
    for (backend, seen) in board {
        if let Some(throttle) = seen.breaker.throttle {
            let admission = throttle.admission;
            page.line(format_args!("{name}{{{}}} {admission}", labels(backend)));
        }
    }
}

fn queues(plane: &Plane, page: &mut Page, board: &[(BackendName, Arc<Seen>)]) {
    let name = "rampmeter_control_backend_slow";
    page.head(name, "gauge", "Requests take much longer than usual.");
    let now = plane.clock.now();
    for (backend, seen) in board {
        let is_slow = u8::from(plane.board.is_slow(backend, seen, now));
        page.line(format_args!("{name}{{{}}} {is_slow}", labels(backend)));
    }
    let name = "rampmeter_control_backend_patience_seconds";
    let text = "Time after which two of three callers have left; absent: they were not seen to.";
    page.head(name, "gauge", text);
    for (backend, _) in board {
        if let Some(patience) = plane.board.queue(backend).patience {
            page.line(format_args!("{name}{{{}}} {patience}", labels(backend)));
        }
    }
}

fn labels(backend: &BackendName) -> String {
    of_region(backend.service(), backend.region())
}

/// `region` and `backend_name` are the agents', too, whose `backend` is the whole name.
fn of_region(service: &str, region: &str) -> String {
    format!(
        "service=\"{service}\",backend=\"{region}\",region=\"{region}\",backend_name=\"{service}/{region}\""
    )
}

fn text(status: StatusCode, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    let kind = header::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
