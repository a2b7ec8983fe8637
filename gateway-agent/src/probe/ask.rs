//! Runs one health check or role check against one endpoint. Each check uses a new connection, to
//! prove that the endpoint still accepts connections.

use std::net::SocketAddr;

use agent_core::{admit::latency::round_trip::RoundTrip, classify::is_grpc, health::findings::Job};
use bytes::Bytes;
use fleet_config::{HealthCheck, Probe, UpstreamLimits};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode,
    header::{ACCEPT, CONNECTION, CONTENT_TYPE, HOST, TE, USER_AGENT},
};
use http_body::Body;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::{body::Incoming, client::conn::http2};
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    backend::{dial::dial, pool::http1_builder, tls::Tls},
    limits::response_list_bytes,
    serve::executor::LocalExecutor,
    stream::Stream,
};

/// The `User-Agent` header of health check requests.
const AGENT: &str = concat!("rampmeter-health/", env!("CARGO_PKG_VERSION"));

/// The maximum number of bytes read from a gRPC health check response. A normal response is only
/// seven bytes long.
const MAX_ANSWER_BYTES: usize = 4 << 10;

/// A hint added to the error when an HTTP health check fails against an HTTP/2 server that may
/// support only gRPC.
const NO_HTTP: &str = "if this is a gRPC server, set health_check.protocol: grpc";

/// The gRPC status code that a server returns for an unknown method.
const UNIMPLEMENTED: &[u8] = b"12";

/// The gRPC status codes `CANCELLED` and `DEADLINE_EXCEEDED`, with which a server ends a call that
/// has timed out.
const OUT_OF_TIME: [&[u8]; 2] = [b"1", b"4"];

/// The prefix of the error message of a health check that could not connect.
pub(super) const CANNOT_CONNECT: &str = "cannot connect";

/// The prefix of the error message of a health check that timed out.
pub(super) const TIMED_OUT: &str = "no response within";

/// The maximum length of a health check's error message, in characters.
const MAX_REASON: usize = 120;

/// Runs one health check, limited by the check's timeout. Must be called on a local
/// (single-threaded) runtime.
///
/// # Errors
///
/// Returns a short description of why the check failed.
pub(crate) async fn ask(
    job: &Job,
    address: Option<SocketAddr>,
    tls: Option<&Tls>,
    limits: &UpstreamLimits,
) -> Result<(), String> {
    let limit = job.check.timeout;
    let asked = timeout(limit, exchange(job, address, tls, limits)).await;
    let answer = asked.unwrap_or_else(|_| Err(format!("{TIMED_OUT} {limit:?}")));
    answer.map_err(|why| printable(&why))
}

/// A server's response to a role check.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Claimed,
    /// The response fails the check, for this reason.
    Denied(String),
}

/// Runs one role check, limited by the check's timeout. Must be called on a local runtime.
///
/// # Errors
///
/// Returns a short description of why the server gave no response.
pub(crate) async fn ask_role(
    job: &Job,
    address: Option<SocketAddr>,
    tls: Option<&Tls>,
    limits: &UpstreamLimits,
) -> Result<Role, String> {
    let exchange = async {
        let io = connect(job, address, tls).await?;
        let status = match (&job.check.probe, job.http2) {
            (Probe::Http { path }, false) => http1(io, job, path, limits).await?,
            (Probe::Http { path }, true) => {
                let request = request(job, Method::GET, path, Empty::<Bytes>::new())?;
                http2_exchange(io, request, limits).await?.0
            }
            (Probe::Grpc { service }, _) => {
                let (fields, message) = call(io, job, service, limits).await?;
                let status = fields.get("grpc-status").map(HeaderValue::as_bytes);
                if status.is_some_and(|status| OUT_OF_TIME.contains(&status)) {
                    check_status(&fields)?;
                }
                return Ok(check_status(&fields).and_then(|()| serving(&message)));
            }
        };
        Ok(expected(&job.check, status))
    };
    let limit = job.check.timeout;
    let asked = timeout(limit, exchange).await;
    match asked.unwrap_or_else(|_| Err(format!("{TIMED_OUT} {limit:?}"))) {
        Ok(Ok(())) => Ok(Role::Claimed),
        Ok(Err(why)) => Ok(Role::Denied(printable(&why))),
        Err(why) => Err(printable(&why)),
    }
}

/// Shortens the reason for a failed check, and removes its unprintable characters.
pub(super) fn printable(why: &str) -> String {
    let printable = why
        .chars()
        .filter(|c| !fleet_rules::text::is_unprintable(*c));
    printable.take(MAX_REASON).collect()
}

/// Connects to the endpoint, sends the health check request and evaluates the response. The check
/// uses the same HTTP version as the service's traffic, because many servers support only one
/// version.
async fn exchange(
    job: &Job,
    address: Option<SocketAddr>,
    tls: Option<&Tls>,
    limits: &UpstreamLimits,
) -> Result<(), String> {
    let io = connect(job, address, tls).await?;
    match (&job.check.probe, job.http2) {
        (Probe::Http { path }, false) => expected(&job.check, http1(io, job, path, limits).await?),
        (Probe::Http { path }, true) => {
            let request = request(job, Method::GET, path, Empty::<Bytes>::new())?;
            let why = match http2_exchange(io, request, limits).await {
                Ok((status, answer)) => match expected(&job.check, status) {
                    Err(why) if is_grpc(answer.response.headers()) => why,
                    checked => return checked,
                },
                Err(why) => why,
            };
            // The HTTP health check has failed. If it used the default path, `/`, the server may
            // support only gRPC, so try a gRPC health check before giving up.
            match path.as_str() {
                "/" => {
                    let called =
                        answers_calls(connect(job, address, tls).await?, job, limits).await;
                    called.map_err(|as_grpc| format!("{why}; gRPC check: {as_grpc}"))
                }
                _ => Err(format!("{NO_HTTP}: {why}")),
            }
        }
        (Probe::Grpc { service }, _) => {
            let (fields, message) = call(io, job, service, limits).await?;
            check_status(&fields).and_then(|()| serving(&message))
        }
    }
}

/// Connects to `address`, or else to the endpoint's name, on the port of the check.
async fn connect(
    job: &Job,
    address: Option<SocketAddr>,
    tls: Option<&Tls>,
) -> Result<TokioIo<Stream>, String> {
    let address = address.map(|mut address| {
        address.set_port(job.check.port.unwrap_or(address.port()));
        address
    });
    let http2 = job.http2 || matches!(job.check.probe, Probe::Grpc { .. });
    let connected = dial(&job.endpoint, address, tls, http2, &RoundTrip::default()).await;
    let stream = connected.map_err(|error| format!("{CANNOT_CONNECT}: {error}"))?;
    Ok(TokioIo::new(stream))
}

/// Checks an endpoint with the gRPC health protocol. A server without the health service counts as
/// healthy if it responds with `UNIMPLEMENTED`.
async fn answers_calls(
    io: TokioIo<Stream>,
    job: &Job,
    limits: &UpstreamLimits,
) -> Result<(), String> {
    let (fields, message) = call(io, job, "", limits).await?;
    match fields.get("grpc-status").map(HeaderValue::as_bytes) {
        Some(UNIMPLEMENTED) => Ok(()),
        _ => check_status(&fields).and_then(|()| serving(&message)),
    }
}

/// Builds a health check request with an absolute URI, as HTTP/2 requires.
fn request<B>(job: &Job, method: Method, path: &str, body: B) -> Result<Request<B>, String> {
    let uri = format!("{}://{}{path}", job.endpoint.scheme, job.host);
    let request = Request::builder().method(method).uri(uri).body(body);
    let mut request = request.map_err(|error| error.to_string())?;
    let fields = request.headers_mut();
    fields.insert(USER_AGENT, HeaderValue::from_static(AGENT));
    fields.insert(ACCEPT, HeaderValue::from_static("*/*"));
    for (name, value) in &job.check.headers {
        // Parsing cannot fail, because the health check's headers were validated when the fleet
        // file was parsed.
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
            fields.insert(name, value);
        }
    }
    Ok(request)
}

async fn http1(
    io: TokioIo<Stream>,
    job: &Job,
    path: &str,
    limits: &UpstreamLimits,
) -> Result<StatusCode, String> {
    let (mut sender, connection) = http1_builder(limits)
        // Write header names in title case, because some servers compare them case-sensitively.
        .title_case_headers(true)
        .handshake(io)
        .await
        .map_err(in_words)?;
    // The `JoinSet` aborts the connection's task when this health check ends.
    let mut driver = JoinSet::new();
    driver.spawn_local(connection);
    let mut request = request(job, Method::GET, path, Empty::<Bytes>::new())?;
    let host = HeaderValue::try_from(&job.host).map_err(|error| error.to_string())?;
    *request.uri_mut() = path
        .parse()
        .map_err(|_| "the health check path is invalid".to_owned())?;
    request.headers_mut().insert(HOST, host);
    let close = HeaderValue::from_static("close");
    request.headers_mut().insert(CONNECTION, close);
    let response = sender.send_request(request).await.map_err(in_words)?;
    Ok(response.status())
}

fn expected(check: &HealthCheck, status: StatusCode) -> Result<(), String> {
    let status = status.as_u16();
    if check
        .expected_status
        .iter()
        .any(|range| range.contains(&status))
    {
        Ok(())
    } else {
        Err(format!("status {status}"))
    }
}

/// Sends one request on a new HTTP/2 connection. Returns the status and the response, whose body
/// has not been read yet.
async fn http2_exchange<B>(
    io: TokioIo<Stream>,
    request: Request<B>,
    limits: &UpstreamLimits,
) -> Result<(StatusCode, Answer), String>
where
    B: Body<Data = Bytes, Error = !> + Unpin + 'static,
{
    let (mut sender, connection) = http2::Builder::new(LocalExecutor)
        .max_header_list_size(response_list_bytes(limits))
        .handshake(io)
        .await
        .map_err(in_words)?;
    let mut driver = JoinSet::new();
    driver.spawn_local(connection);
    let response = sender.send_request(request).await.map_err(in_words)?;
    Ok((
        response.status(),
        Answer {
            response,
            _driver: driver,
        },
    ))
}

/// A response whose body can still be read. Dropping this value closes its connection.
struct Answer {
    response: Response<Incoming>,
    _driver: JoinSet<hyper::Result<()>>,
}

/// The request message of the standard gRPC health check, `grpc.health.v1.HealthCheckRequest`.
#[derive(Clone, PartialEq, Message)]
struct CheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

/// The message `grpc.health.v1.HealthCheckResponse`. A `status` of 1 means `SERVING`.
#[derive(Clone, PartialEq, Message)]
struct CheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Calls the gRPC method `Health/Check`. Returns the trailers or headers that carry the gRPC
/// status, and the response body.
async fn call(
    io: TokioIo<Stream>,
    job: &Job,
    service: &str,
    limits: &UpstreamLimits,
) -> Result<(HeaderMap, Bytes), String> {
    let question = CheckRequest {
        service: service.to_owned(),
    };
    let path = "/grpc.health.v1.Health/Check";
    let mut request = request(job, Method::POST, path, Full::new(framed(&question)))?;
    let limit = HeaderValue::try_from(format!("{}m", job.check.timeout.as_millis()));
    let fields = request.headers_mut();
    fields.remove(ACCEPT);
    fields.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    fields.insert(TE, HeaderValue::from_static("trailers"));
    fields.insert("grpc-timeout", limit.map_err(|error| error.to_string())?);
    let (status, answer) = http2_exchange(io, request, limits).await?;
    if status != StatusCode::OK {
        return Err(format!("HTTP status {}", status.as_u16()));
    }
    let (head, body) = answer.response.into_parts();
    let whole = Limited::new(body, MAX_ANSWER_BYTES).collect().await;
    let whole = whole.map_err(|error| error.to_string())?;
    let fields = whole.trailers().cloned().unwrap_or(head.headers);
    Ok((fields, whole.to_bytes()))
}

/// Encodes a message with gRPC framing: a zero byte for "uncompressed", the length, and the
/// message.
fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len() as u32;
    let mut frame = vec![0];
    frame.extend(length.to_be_bytes());
    frame.extend(message.encode_to_vec());
    frame.into()
}

/// Returns an error unless the `grpc-status` in `fields` is 0 (OK). `fields` are the response's
/// trailers or, if the call was rejected outright, its headers.
fn check_status(fields: &HeaderMap) -> Result<(), String> {
    let field = |name| fields.get(name).and_then(|value| value.to_str().ok());
    match field("grpc-status") {
        Some("0") => Ok(()),
        Some(status) => {
            let message = field("grpc-message").unwrap_or_default();
            Err(format!("gRPC status {status} {message}")
                .trim_end()
                .to_owned())
        }
        None => Err("the response has no gRPC status".to_owned()),
    }
}

fn serving(body: &[u8]) -> Result<(), String> {
    let answer = match body {
        [0, _, _, _, _, message @ ..] => CheckResponse::decode(message),
        _ => return Err("the response is not a gRPC message".to_owned()),
    };
    match answer.map(|answer| answer.status) {
        Ok(1) => Ok(()),
        Ok(2) => Err("NOT_SERVING".to_owned()),
        Ok(3) => Err("SERVICE_UNKNOWN".to_owned()),
        Ok(_) => Err("serving status UNKNOWN".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Formats a hyper error together with its source, because hyper's own message is too general to be
/// useful.
fn in_words(error: hyper::Error) -> String {
    match std::error::Error::source(&error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}
