//! The log and trace record of a running request. It is queued exactly once: at the end of the
//! response, or on drop if the client left.

use std::{
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use breaker_core::{
    breaker::Version,
    ids::{BackendName, ServiceName},
};
use fleet_client::admit::counts::diversion::DiversionReason;
use fleet_config::Endpoint;
use http::{HeaderMap, Method, Request, header, request::Parts};
use http_body::Body as _;

use crate::{
    backend::upload::Progress,
    request::{
        agent_error::{AgentError, Detail, GRPC_STATUS, OURS},
        body::{Body, BoxedResponse},
        client_request::Client,
    },
    serve::refused::Refused,
    telemetry::{
        context,
        context::{Flags, Parent, SpanId, TRACEPARENT, TRACESTATE},
        record::{
            AttemptRecord, CLIENT_GONE, MAX_ATTEMPTS, MAX_HOST, MAX_METHOD, MAX_PATH, MAX_STATE,
            MAX_USER_AGENT, Ours, Record, Trace, cut, cut_bytes,
        },
        recorded_body::RecordedBody,
        setup::{Outlet, View},
    },
};

/// The log and trace record of one request; `None` if neither is enabled.
#[derive(Debug)]
pub(crate) struct RequestRecord(Option<Running>);

#[derive(Debug)]
struct Running {
    record: Box<Record>,
    view: Rc<View>,
    started: Instant,
    uploaded: Option<Rc<Progress>>,
    /// The agent made the answer itself.
    ours: bool,
    /// The response was complete.
    complete: bool,
}

impl RequestRecord {
    /// Starts the record of a request.
    pub(crate) fn begin(view: Option<Rc<View>>, client: &Client, request: &Parts) -> Self {
        Self(view.map(|view| {
            let trace = view.tracing.is_some();
            let trace = trace.then(|| place_in_trace(&view, &request.headers));
            let sampled = trace.as_ref().is_some_and(|trace| trace.flags.sampled());
            let recorded = view.log.is_some() || sampled;
            Running {
                record: Box::new(record(client, request, trace, recorded)),
                view,
                started: Instant::now(),
                uploaded: None,
                ours: false,
                complete: false,
            }
        }))
    }

    /// A record that is never written, for the agent's own requests.
    pub(crate) const fn nothing() -> Self {
        Self(None)
    }

    /// Marks the answer as the agent's own.
    pub(crate) fn ours(&mut self) {
        if let Some(running) = &mut self.0 {
            running.ours = true;
        }
    }

    /// Fills in a request that was refused before parsing.
    pub(crate) fn refused(&mut self, refused: &Refused) {
        if let Some(running) = &mut self.0 {
            let record = &mut running.record;
            record.method.clone_from(&refused.method);
            record.path.clone_from(&refused.path);
            record.host.clone_from(&refused.host);
        }
    }

    /// Sets the cause of the agent's own error.
    pub(crate) fn detail(&mut self, detail: Option<Detail>) {
        if let Some(running) = &mut self.0 {
            running.record.detail = detail;
        }
    }

    /// Sets the service and the route.
    pub(crate) fn routed(&mut self, service: &ServiceName, route: &Arc<str>) {
        if let Some(running) = &mut self.0 {
            running.record.service = Some(service.clone());
            running.record.route = running.record.trace.as_ref().map(|_| route.clone());
        }
    }

    /// Sets the request's id.
    pub(crate) fn request_id(&mut self, id: Option<&http::HeaderValue>) {
        if let Some(running) = &mut self.0 {
            running.record.request_id = id.cloned();
        }
    }

    /// Sets the upload's progress, to count its bytes.
    pub(crate) fn uploads(&mut self, progress: &Rc<Progress>) {
        if let Some(running) = &mut self.0 {
            running.uploaded = Some(progress.clone());
        }
    }

    /// Notes that the request is moved away from a backend, unless it was moved before.
    pub(crate) fn moved(&mut self, from: &BackendName, reason: DiversionReason) {
        if let Some(running) = &mut self.0 {
            let moved = &mut running.record.moved;
            moved.get_or_insert_with(|| (from.clone(), reason));
        }
    }

    /// Starts an attempt at an endpoint.
    pub(crate) fn attempt<B>(
        &mut self,
        (backend, endpoint): (&BackendName, &Endpoint),
        decision: Version,
        request: &mut Request<B>,
    ) {
        let Some(running) = &mut self.0 else { return };
        let view = running.view.clone();
        let span = running.record.trace.as_ref();
        let span = span.and_then(|trace| lead(trace, &view, request.headers_mut()));
        let record = &mut running.record;
        record.tries += 1;
        if record.attempts.len() < MAX_ATTEMPTS {
            record.attempts.push(AttemptRecord {
                backend: backend.clone(),
                endpoint: endpoint.clone(),
                decision,
                started: running.started.elapsed(),
                answered: None,
                status: None,
                fault: None,
                http2: request.version() == http::Version::HTTP_2,
                path: span.and_then(|_| {
                    let path = cut(request.uri().path(), MAX_PATH);
                    (path != &*record.path).then(|| path.into())
                }),
                span,
            });
        }
    }

    /// Records the attempt's result.
    pub(crate) fn attempted(&mut self, sent: &Result<BoxedResponse, AgentError>) {
        let Some(running) = &mut self.0 else { return };
        let first_too_many = running.record.tries as usize > MAX_ATTEMPTS;
        let attempt = running.record.attempts.last_mut();
        let Some(attempt) = attempt.filter(|_| !first_too_many) else {
            return;
        };
        attempt.answered = Some(running.started.elapsed());
        match sent {
            Ok(response) => attempt.status = Some(response.status()),
            Err(fault) => attempt.fault = Some(fault.reason()),
        }
    }

    /// Records the response and wraps its body.
    pub(crate) fn respond(mut self, mut response: BoxedResponse) -> BoxedResponse {
        let Some(running) = &mut self.0 else {
            return response;
        };
        let headers = response.headers();
        let record = &mut running.record;
        record.first_byte = Some(running.started.elapsed());
        record.status = Some(response.status());
        record.grpc_status = grpc_status(headers);
        if running.ours {
            record.answer = headers.get(OURS).and_then(Ours::read);
        }
        // hyper does not poll an empty body.
        if response.body().is_end_stream() || &*record.method == Method::HEAD.as_str() {
            running.complete = true;
            return response;
        }
        let body = std::mem::replace(response.body_mut(), Body::Empty);
        *response.body_mut() = Body::Recorded(Box::new(RecordedBody::new(body, self)));
        response
    }

    /// Counts sent bytes.
    pub(crate) fn sent(&mut self, bytes: usize) {
        if let Some(running) = &mut self.0 {
            running.record.response_bytes += bytes as u64;
        }
    }

    /// Reads the trailers' gRPC status.
    pub(crate) fn trailers(&mut self, trailers: &HeaderMap) {
        if let Some(running) = &mut self.0 {
            running.record.grpc_status = grpc_status(trailers).or(running.record.grpc_status);
        }
    }

    /// Records an early end, and the setting that caused it.
    pub(crate) fn broke(&mut self, how: &'static str, ended_by: Option<&'static str>) {
        if let Some(running) = &mut self.0 {
            running.record.broken = Some(how);
            running.record.ended_by = ended_by;
        }
        self.write();
    }

    /// The response was complete.
    pub(crate) fn complete(&mut self) {
        if let Some(running) = &mut self.0 {
            running.complete = true;
        }
        self.write();
    }

    fn write(&mut self) {
        if let Some(running) = self.0.take() {
            running.write();
        }
    }
}

fn grpc_status(headers: &HeaderMap) -> Option<u16> {
    headers.get(GRPC_STATUS)?.to_str().ok()?.parse().ok()
}

/// `recorded`: the request is logged or sampled, so fill in every field.
fn record(client: &Client, request: &Parts, trace: Option<Trace>, recorded: bool) -> Record {
    let (uri, headers) = (&request.uri, &request.headers);
    let host = || match uri.authority() {
        Some(authority) => cut(authority.as_str(), MAX_HOST).into(),
        None => {
            let host = headers.get(header::HOST).map_or(&[][..], |h| h.as_bytes());
            cut_bytes(host, MAX_HOST)
        }
    };
    let forwarded = recorded.then(|| client.forwards_for(headers)).flatten();
    let forwarded = forwarded.and_then(|address| http::HeaderValue::from_bytes(address).ok());
    let user_agent = headers.get(header::USER_AGENT).filter(|_| recorded);
    Record {
        at: SystemTime::now(),
        duration: Duration::ZERO,
        first_byte: None,
        method: cut(request.method.as_str(), MAX_METHOD).into(),
        host: if recorded { host() } else { Box::default() },
        path: cut(if recorded { uri.path() } else { "" }, MAX_PATH).into(),
        user_agent: user_agent.map(|agent| cut_bytes(agent.as_bytes(), MAX_USER_AGENT)),
        request_id: None,
        version: request.version,
        client: forwarded.unwrap_or_else(|| client.address.clone()),
        scheme: match client.scheme.as_bytes() {
            b"https" => "https",
            _ => "http",
        },
        service: None,
        route: None,
        status: None,
        grpc_status: None,
        answer: None,
        detail: None,
        broken: None,
        ended_by: None,
        request_bytes: 0,
        response_bytes: 0,
        attempts: Vec::new(),
        moved: None,
        tries: 0,
        suppressed: 0,
        trace,
    }
}

/// Continues the caller's trace with its sampling, or starts a new one.
fn place_in_trace(view: &View, headers: &HeaderMap) -> Trace {
    let span = view.ids.span();
    match Parent::of(headers) {
        Some(parent) => Trace {
            id: parent.trace,
            parent: Some(parent.span),
            span,
            flags: parent.flags,
            state: state(parent.flags, headers),
        },
        None => {
            let tracing = view.tracing.as_ref();
            let sampled = tracing.is_some_and(|outlet| view.ids.draw(outlet.sample));
            Trace {
                id: view.ids.trace(),
                parent: None,
                span,
                flags: Flags::fresh(sampled),
                state: None,
            }
        }
    }
}

/// The `tracestate` of a sampled request.
fn state(flags: Flags, headers: &HeaderMap) -> Option<Box<str>> {
    if !(flags.sampled() && context::is_valid_state(headers)) {
        return None;
    }
    let values = headers.get_all(TRACESTATE).iter();
    let values: Vec<&str> = values.filter_map(|value| value.to_str().ok()).collect();
    let state = values.join(",");
    Some(match state.len() <= MAX_STATE {
        true => state.into(),
        false => Box::default(),
    })
}

/// Writes the trace context for the backend, with a new span as its parent, and returns that.
/// An unsampled caller's context is passed on unchanged. A trace that starts here is passed on
/// also when it is not sampled, so that sampling is decided once.
fn lead(trace: &Trace, view: &View, headers: &mut HeaderMap) -> Option<SpanId> {
    let sampled = trace.flags.sampled();
    if trace.parent.is_some() && !sampled {
        return None;
    }
    let span = if sampled { view.ids.span() } else { trace.span };
    let parent = Parent {
        trace: trace.id,
        span,
        flags: trace.flags,
    };
    headers.insert(TRACEPARENT, parent.value());
    if trace.state.is_none() {
        headers.remove(TRACESTATE);
    }
    sampled.then_some(span)
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        self.write();
    }
}

impl Running {
    fn write(self) {
        let now = Instant::now();
        let Self {
            mut record, view, ..
        } = self;
        record.duration = now.saturating_duration_since(self.started);
        record.request_bytes = self.uploaded.map_or(0, |progress| progress.bytes());
        if !self.complete && record.broken.is_none() {
            record.broken = Some(CLIENT_GONE);
        }
        let traced = record.trace.as_ref().is_some_and(|t| t.flags.sampled());
        let tracing = view.tracing.as_ref().filter(|_| traced);
        let log = view.log.as_ref();
        let log = log.filter(|log| is_written_down(&view, log, &mut record, now));
        let spans = 1 + record.attempts.len() as u64;
        let (to_log, to_export) = match (log, tracing) {
            (None, None) => return,
            (Some(log), None) => (Some((log, record)), None),
            (None, Some(tracing)) => (None, Some((tracing, record))),
            (Some(log), Some(tracing)) => (Some((log, record.clone())), Some((tracing, record))),
        };
        if to_log.is_some_and(|(log, record)| !log.put(record)) {
            view.counts.lines_dropped.add(1);
        }
        if to_export.is_some_and(|(tracing, record)| !tracing.put(record)) {
            view.counts.spans_dropped.add(spans);
        }
    }
}

fn is_written_down(view: &View, log: &Outlet, record: &mut Record, now: Instant) -> bool {
    if !record.is_failure() {
        return view.ids.draw(log.sample);
    }
    let through = view.let_failure_through(now);
    record.suppressed = through.unwrap_or(0);
    through.is_some()
}
