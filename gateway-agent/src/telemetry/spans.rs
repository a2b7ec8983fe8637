//! Converts a request's record into spans that follow OpenTelemetry's HTTP conventions: a server
//! span for the request, and a client span for each attempt.

use std::time::{Duration, UNIX_EPOCH};

use http::Version;
use metrics_export::collector::{number, text};
use opentelemetry_proto::tonic::{
    common::v1::KeyValue,
    trace::v1::{Span, Status, span::SpanKind, status::StatusCode},
};

use crate::telemetry::{
    context::SpanId,
    record::{AttemptRecord, Record, Trace, is_servers_fault},
};

/// The HTTP methods that spans report by name. Any other method is reported as `_OTHER`, because
/// clients can invent any number of methods.
const METHODS: [&str; 9] = [
    "CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT", "TRACE",
];

/// OTLP span flags. `PARENT_KNOWN` says that `PARENT_REMOTE` is meaningful, and `PARENT_REMOTE`
/// says that the parent span is in another process.
const PARENT_KNOWN: u32 = 0x100;
const PARENT_REMOTE: u32 = 0x200;

/// Appends the spans for `record` to `into`. Does nothing if the request has no trace.
pub(crate) fn add(record: &Record, into: &mut Vec<Span>) {
    let Some(trace) = &record.trace else { return };
    into.push(server(record, trace));
    let attempts = record.attempts.iter().enumerate();
    into.extend(attempts.filter_map(|(at, attempt)| client(record, trace, at, attempt)));
}

fn server(record: &Record, trace: &Trace) -> Span {
    let (host, port) = host_and_port(&record.host);
    let mut attributes = vec![
        text("http.request.method", method(record)),
        text("url.scheme", record.scheme),
        text("url.path", &*record.path),
        text("network.protocol.name", "http"),
        text("network.protocol.version", protocol(record.version)),
        text("client.address", record.client.to_str().unwrap_or_default()),
        number("http.response.body.size", whole(record.response_bytes)),
    ];
    let mut more = |key, value: Option<&str>| {
        attributes.extend(value.map(|value| text(key, value)));
    };
    let ours = record.answer.as_ref();
    let last = record.attempts.last();
    let backend = last.map(|attempt| attempt.backend.as_str());
    let decision = last.map(decision);
    more("server.address", Some(host).filter(|host| !host.is_empty()));
    more("http.route", record.route.as_deref());
    more("user_agent.original", record.user_agent.as_deref());
    more(
        "rampmeter.service",
        record.service.as_ref().map(|s| s.as_str()),
    );
    more(
        "rampmeter.backend",
        backend.or_else(|| ours?.backend.as_deref()),
    );
    more("rampmeter.reason", ours.map(|ours| &*ours.reason));
    more(
        "rampmeter.decision",
        decision.as_deref().or_else(|| ours?.decision.as_deref()),
    );
    let failed = record.server_failed();
    let cause = record.broken.or(ours.map(|ours| &*ours.reason));
    more("error.type", error_type(record, cause, failed).as_deref());
    attributes.extend(method_original(record));
    attributes.extend(port.map(|port| number("server.port", port)));
    attributes.extend(statuses(record.status, record.grpc_status));
    let remote = if trace.parent.is_some() {
        PARENT_REMOTE
    } else {
        0
    };
    Span {
        name: match &record.route {
            Some(route) => format!("{} {route}", name(record)),
            None => name(record).to_owned(),
        },
        kind: SpanKind::Server.into(),
        attributes,
        status: status(failed),
        flags: PARENT_KNOWN | remote | u32::from(trace.flags.bits()),
        ..span(
            record,
            trace,
            trace.span,
            trace.parent,
            Duration::ZERO,
            record.duration,
        )
    }
}

fn client(record: &Record, trace: &Trace, at: usize, attempt: &AttemptRecord) -> Option<Span> {
    let version = if attempt.http2 { "2" } else { "1.1" };
    let path = attempt.path.as_ref().unwrap_or(&record.path);
    let mut attributes = vec![
        text("http.request.method", method(record)),
        // The query is omitted because it may contain secrets.
        text("url.full", format!("{}{path}", attempt.endpoint)),
        text("url.scheme", attempt.endpoint.scheme.to_string()),
        text("url.path", &**path),
        text("server.address", &*attempt.endpoint.host),
        number("server.port", attempt.endpoint.port),
        text("network.protocol.name", "http"),
        text("network.protocol.version", version),
        text("rampmeter.backend", attempt.backend.as_str()),
        text("rampmeter.decision", decision(attempt)),
    ];
    attributes.extend(method_original(record));
    let service = record.service.as_ref();
    attributes.extend(service.map(|s| text("rampmeter.service", s.as_str())));
    if at > 0 {
        attributes.push(number("http.request.resend_count", whole(at as u64)));
    }
    // The recorded gRPC status and any premature end of the body describe the response that the
    // client received, so they apply only to the last attempt.
    let is_last = at + 1 == record.tries as usize && record.answer.is_none();
    let grpc_status = record.grpc_status.filter(|_| is_last);
    let broken = record.broken.filter(|_| is_last);
    attributes.extend(statuses(attempt.status, grpc_status));
    let refused = attempt
        .status
        .filter(|s| s.is_client_error() || s.is_server_error());
    let failed = grpc_status.is_some_and(|status| status != 0);
    let cause = attempt.fault.or(broken).map(str::to_owned);
    let cause = cause.or_else(|| refused.map(|status| status.as_str().to_owned()));
    let cause = cause.or_else(|| grpc_status.filter(|_| failed).map(|s| s.to_string()));
    let error = status(cause.is_some());
    attributes.extend(cause.map(|cause| text("error.type", cause)));
    let answered = attempt.answered.filter(|_| !is_last);
    let ended = answered.unwrap_or(record.duration);
    Some(Span {
        kind: SpanKind::Client.into(),
        attributes,
        status: error,
        flags: PARENT_KNOWN | u32::from(trace.flags.bits()),
        ..span(
            record,
            trace,
            attempt.span?,
            Some(trace.span),
            attempt.started,
            ended,
        )
    })
}

/// Builds a span with the fields that server and client spans share. `started` and `ended` are
/// measured from the start of the request.
fn span(
    record: &Record,
    trace: &Trace,
    id: SpanId,
    parent: Option<SpanId>,
    started: Duration,
    ended: Duration,
) -> Span {
    let at = record.at.duration_since(UNIX_EPOCH).unwrap_or_default();
    let nanos = |after: Duration| u64::try_from((at + after).as_nanos()).unwrap_or(u64::MAX);
    Span {
        trace_id: trace.id.0.to_be_bytes().to_vec(),
        span_id: id.0.to_be_bytes().to_vec(),
        trace_state: trace.state.as_deref().unwrap_or_default().to_owned(),
        parent_span_id: parent.map_or_else(Vec::new, |id| id.0.to_be_bytes().to_vec()),
        name: name(record).to_owned(),
        start_time_unix_nano: nanos(started),
        end_time_unix_nano: nanos(ended),
        ..Span::default()
    }
}

/// Returns the base name of a request's spans: the request method, or `HTTP` for a non-standard
/// method. A server span appends the route to this name.
fn name(record: &Record) -> &'static str {
    match method(record) {
        "_OTHER" => "HTTP",
        method => method,
    }
}

fn method(record: &Record) -> &'static str {
    let known = METHODS.into_iter().find(|known| *known == &*record.method);
    known.unwrap_or("_OTHER")
}

/// Returns a span attribute with the method that the client sent, if that method is non-standard
/// and is therefore reported as `_OTHER`.
fn method_original(record: &Record) -> Option<KeyValue> {
    let original = || text("http.request.method_original", &*record.method);
    (method(record) == "_OTHER").then(original)
}

fn protocol(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "1.0",
        Version::HTTP_2 => "2",
        _ => "1.1",
    }
}

fn decision(attempt: &AttemptRecord) -> String {
    format!("{}.{}", attempt.decision.epoch, attempt.decision.revision)
}

fn statuses(status: Option<http::StatusCode>, grpc: Option<u16>) -> impl Iterator<Item = KeyValue> {
    let http = status.map(|s| number("http.response.status_code", s.as_u16()));
    let grpc = grpc.map(|s| number("rpc.grpc.status_code", s));
    http.into_iter().chain(grpc)
}

fn error_type(record: &Record, cause: Option<&str>, failed: bool) -> Option<String> {
    let cause = cause
        .map(str::to_owned)
        .filter(|_| failed || record.broken.is_some());
    let grpc = || record.grpc_status.filter(|s| is_servers_fault(*s));
    let status = || record.status.map(|status| status.as_str().to_owned());
    let other = || {
        grpc()
            .map(|s| s.to_string())
            .or_else(status)
            .filter(|_| failed)
    };
    cause.or_else(other)
}

fn status(failed: bool) -> Option<Status> {
    failed.then(|| Status {
        code: StatusCode::Error.into(),
        message: String::new(),
    })
}

/// Converts a count to the signed integer that OTLP uses, saturating on overflow.
fn whole(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// Splits `host:port` into the host and the optional port.
fn host_and_port(authority: &str) -> (&str, Option<u16>) {
    let bracket = authority.rfind(']').unwrap_or(0);
    match authority[bracket..].rfind(':') {
        Some(at) => {
            let (host, port) = authority.split_at(bracket + at);
            (host, port[1..].parse().ok())
        }
        None => (authority, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_has_a_host_and_maybe_a_port() {
        for (authority, expected) in [
            ("a.example", ("a.example", None)),
            ("a.example:8080", ("a.example", Some(8080))),
            ("[::1]", ("[::1]", None)),
            ("[::1]:80", ("[::1]", Some(80))),
            ("a:x", ("a", None)),
            ("", ("", None)),
        ] {
            assert_eq!(host_and_port(authority), expected, "{authority}");
        }
    }
}
