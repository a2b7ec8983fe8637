//! The HTTP server of the admin port. It is read-only and serves `/metrics`, `/healthz`, `/readyz`
//! and `/state`.

use std::{
    net::{SocketAddr, TcpListener},
    sync::Arc,
    time::Duration,
};

use agent_core::fleet::{
    credentials::Credentials,
    drive::{Shared, stopped},
};
use bytes::Bytes;
use fleet_config::Listener;
use http::{
    HeaderValue, Method, Request, Response, StatusCode,
    header::{ALLOW, CONTENT_TYPE, WWW_AUTHENTICATE},
};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use identity::Stream;
use metrics_export::Families;
use serde_json::Value;
use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
    time::timeout,
};

use crate::{
    admin::{access::AdminAccess, metrics, state},
    attached::Dialing,
    config::host::SharedHost,
    serve::listener,
};

/// The maximum number of concurrent admin connections. Only metric scrapers and operators connect,
/// so few are needed.
pub(crate) const MAX_CONNECTIONS: usize = 64;

/// The maximum lifetime of an admin connection. A metrics scraper that keeps its connection open
/// must reconnect after this time.
const MAX_CONNECTION: Duration = Duration::from_secs(60);

/// The time that unfinished responses get to complete when a new agent process takes over the admin
/// port.
const LAST_ANSWERS: Duration = Duration::from_millis(250);

/// The maximum time from accepting a connection to receiving the complete request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The response to other machines of an agent that has no certificate, and so cannot check tokens.
const ONLY_THIS_MACHINE: &str = "only the agent's own machine may read this page. To use a token, \
     join a fleet with --join. To let everyone read /metrics, add --public-metrics";

/// The settings of this machine that are currently in effect, such as listeners and limits, for
/// display on the `/state` page.
#[derive(Debug, Clone)]
pub(crate) struct ActiveHost {
    pub(crate) host: SharedHost,
    /// The address that the agent listens on if the host file defines no listeners.
    pub(crate) listen: SocketAddr,
}

impl ActiveHost {
    /// Returns a JSON object with one member per host setting.
    fn settings(&self) -> Value {
        let mut config = self.host.load().config.clone();
        if config.listeners.is_empty() {
            config.listeners.push(Listener {
                address: self.listen,
                proxy_protocol: false,
                tls: None,
                forwarded_proto: None,
            });
        }
        let settings = config.settings().into_iter();
        settings
            .map(|(key, value)| (key, Value::from(value)))
            .collect()
    }
}

/// Serves the admin port until `finish` is set, also over TLS if `credentials` are given. `stopping`
/// is set when the agent begins to shut down, and makes `/readyz` report that it is not ready.
pub(crate) async fn serve(
    socket: TcpListener,
    control: Shared,
    host: ActiveHost,
    access: AdminAccess,
    credentials: Option<Arc<Credentials>>,
    stopping: watch::Receiver<bool>,
    mut finish: watch::Receiver<bool>,
) {
    let listening = socket.set_nonblocking(true);
    let listening = listening.and_then(|()| tokio::net::TcpListener::from_std(socket));
    let socket = match listening {
        Ok(socket) => socket,
        Err(error) => return tracing::error!("cannot serve the admin port: {error}"),
    };
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut connections = JoinSet::new();
    loop {
        let (stream, address) = tokio::select! {
            accepted = listener::next(async || socket.accept().await) => accepted,
            () = stopped(&mut finish) => break,
        };
        while connections.try_join_next().is_some() {}
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            continue;
        };
        let control = control.clone();
        let stopping = stopping.clone();
        let host = host.clone();
        let credentials = credentials.clone();
        connections.spawn(async move {
            let _place = permit;
            let tls = || {
                credentials
                    .as_ref()
                    .and_then(|credentials| credentials.acceptor())
            };
            let accepted = timeout(HEADER_TIMEOUT, Stream::accept(stream, tls)).await;
            let Ok(Ok(stream)) = accepted else {
                return;
            };
            let tls = stream
                .is_tls()
                .then(|| stream.client_certificates().unwrap_or_default().to_vec());
            let service = service_fn(async |request: Request<Incoming>| {
                let draining = *stopping.borrow();
                let path = request.uri().path();
                let headers = request.headers();
                let own = credentials.as_deref();
                let admitted = match own {
                    _ if tls.is_none() && access.trusts(address.ip(), headers) => Ok(()),
                    Some(own) => own.authenticate(headers, tls.as_deref()).await,
                    None => Err(ONLY_THIS_MACHINE.to_owned()),
                };
                Ok::<_, !>(match admitted {
                    Err(why) if !access.is_public(path) => unauthorized(why),
                    _ if path == "/readyz" && is_read(request.method()) => {
                        ready(&control, draining, admitted.is_ok())
                    }
                    _ => answer(request.method(), path, &control, &host, own),
                })
            });
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service);
            // Serve the admin connection until it closes or reaches its maximum lifetime. A
            // connection error affects only this client, so the error is ignored.
            let _ = timeout(MAX_CONNECTION, connection).await;
        });
    }
    drop(socket);
    let last = async { while connections.join_next().await.is_some() {} };
    // Give unfinished admin responses a short time to complete. Connections that are still open
    // afterwards, such as idle ones, are closed.
    let _ = timeout(LAST_ANSWERS, last).await;
}

fn is_read(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}

fn answer(
    method: &Method,
    path: &str,
    control: &Shared,
    host: &ActiveHost,
    credentials: Option<&Credentials>,
) -> Response<Full<Bytes>> {
    if !is_read(method) {
        let reason = "the admin port is read-only: use GET or HEAD\n";
        let mut refusal = text(StatusCode::METHOD_NOT_ALLOWED, reason);
        let allowed = HeaderValue::from_static("GET, HEAD");
        refusal.headers_mut().insert(ALLOW, allowed);
        return refusal;
    }
    match path {
        "/healthz" => text(StatusCode::OK, "ok\n"),
        "/metrics" | "/metrics/all" => {
            let page = match path {
                "/metrics" => families(control, Some(&host.host), credentials).to_string(),
                _ => metrics::page_of_all(&control.lock()),
            };
            respond(
                StatusCode::OK,
                "text/plain; version=0.0.4; charset=utf-8",
                page,
            )
        }
        "/state" => {
            let mut state = state::state(&control.lock());
            state["host"]["settings"] = host.settings();
            respond(StatusCode::OK, "application/json", format!("{state:#}\n"))
        }
        _ => text(
            StatusCode::NOT_FOUND,
            "not found; available paths: /metrics, /metrics/all, /healthz, /readyz and /state\n",
        ),
    }
}

/// Returns the current values of all metrics, including certificate expiry and process resource
/// usage.
pub(crate) fn families(
    control: &Shared,
    host: Option<&SharedHost>,
    credentials: Option<&Credentials>,
) -> Families {
    let mut all = metrics::of_control(&control.lock(), false);
    metrics::add_certificate(
        credentials.and_then(Credentials::certificate).as_ref(),
        &mut all,
    );
    let mut files = credentials.map(Credentials::expiries).unwrap_or_default();
    files.extend(host.iter().flat_map(|host| host.load().expiries.clone()));
    for backend_state in control.lock().backends.values() {
        let tls = Dialing::of(&backend_state.backend.shared).tls.load();
        files.extend(tls.iter().flat_map(|tls| tls.expiries.clone()));
    }
    all.certificate_files("rampmeter_agent", &identity::expiry::by_file(files));
    metrics_export::usage::add_metrics(&mut all);
    all
}

fn unauthorized(why: String) -> Response<Full<Bytes>> {
    let kind = "text/plain; charset=utf-8";
    let mut refusal = respond(StatusCode::UNAUTHORIZED, kind, why + "\n");
    let scheme = HeaderValue::from_static("Bearer");
    refusal.headers_mut().insert(WWW_AUTHENTICATE, scheme);
    refusal
}

/// Builds the `/readyz` page. A connection error names internal addresses, so only a client that
/// `is_admitted` to the other pages sees it.
fn ready(control: &Shared, draining: bool, is_admitted: bool) -> Response<Full<Bytes>> {
    if draining {
        return text(StatusCode::SERVICE_UNAVAILABLE, "draining\n");
    }
    let control = control.lock();
    if control.lacks_addresses() {
        return text(
            StatusCode::SERVICE_UNAVAILABLE,
            "no endpoint's host name has been resolved\n",
        );
    }
    if control.is_ready() {
        return text(StatusCode::OK, "ready\n");
    }
    let rejected = control.config_error.as_ref().map(|_| state::REJECTED);
    let unreachable = control.status.last_error.as_deref();
    let why = rejected.or(unreachable.filter(|_| is_admitted));
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    respond(
        StatusCode::SERVICE_UNAVAILABLE,
        "text/plain; charset=utf-8",
        format!("no configuration yet{why}\n"),
    )
}

fn text(status: StatusCode, text: &'static str) -> Response<Full<Bytes>> {
    respond(status, "text/plain; charset=utf-8", text)
}

fn respond(
    status: StatusCode,
    kind: &'static str,
    body: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let kind = http::HeaderValue::from_static(kind);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
