//! Serves the API's unary calls with JSON bodies, following the Connect protocol:
//! `POST /rampmeter.v1.SERVICE/METHOD`.
//!
//! Each request is translated into a gRPC call to the same service, so permissions, events and the
//! audit log are identical. The body is read only after the call has been authorised.

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, StreamBody};
use hyper::body::Incoming;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor};
use rampmeter_api::json;
use serde_json::{Deserializer, Value};
use tonic::{Code, Status, body::Body, service::Routes};
use tower::ServiceExt;

use super::origin;
use crate::{
    api::{guard::Guarded, services::OPERATOR_MESSAGE},
    auth::{Access, Peer},
};

/// The maximum size, in bytes, of a JSON request that carries the fleet's configuration file. It is
/// twice the gRPC message limit, because newlines and quotes take two bytes in JSON.
const FILE_BODY: usize = 2 * OPERATOR_MESSAGE;
/// The maximum body size, in bytes, for calls that do not carry a fleet file. See [`FILE_BODY`] for
/// those that do.
const BODY: usize = 64 << 10;

/// The length of the gRPC message prefix: a compression flag and the message length.
const PREFIX: usize = 5;

/// Validates a JSON request, forwards it to the gRPC service, and returns the result as JSON.
pub(super) async fn answer(
    services: Guarded<Routes>,
    access: &Access,
    request: Request<Incoming>,
    peer: &Peer,
) -> Response<Body> {
    let Some(method) = method(request.uri().path()) else {
        let status = Status::unimplemented("there is no such call");
        return failed(StatusCode::NOT_FOUND, &status);
    };
    if request.method() != Method::POST {
        let status = Status::unimplemented("an API call must be a POST with a JSON body");
        let mut refusal = failed(StatusCode::METHOD_NOT_ALLOWED, &status);
        let allowed = HeaderValue::from_static("POST");
        refusal.headers_mut().insert(header::ALLOW, allowed);
        return refusal;
    }
    if !is_json(request.headers()) {
        let message = "the request must have \"Content-Type: application/json\" and no compression";
        let status = Status::invalid_argument(message);
        return failed(StatusCode::UNSUPPORTED_MEDIA_TYPE, &status);
    }
    if method.is_server_streaming() || method.is_client_streaming() {
        let message = format!("{} is a streaming call: use gRPC for it", method.name());
        return refused(&Status::unimplemented(message));
    }
    if let Err(status) = origin::check(request.headers(), access, peer) {
        access
            .refusals
            .note(peer, request.uri().path(), "", status.message());
        return refused(&status);
    }
    match call(services, request, peer, &method).await {
        Ok(response) => response,
        Err(status) => refused(&status),
    }
}

fn method(path: &str) -> Option<MethodDescriptor> {
    let (service, method) = path.trim_start_matches('/').split_once('/')?;
    let service = json::pool().get_service_by_name(service)?;
    service.methods().find(|known| known.name() == method)
}

fn is_json(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let kind = text(header::CONTENT_TYPE).unwrap_or_default();
    let kind = kind.split(';').next().unwrap_or_default().trim();
    let is_plain = matches!(text(header::CONTENT_ENCODING), None | Some("identity"));
    kind.eq_ignore_ascii_case("application/json") && is_plain
}

async fn call(
    services: Guarded<Routes>,
    request: Request<Incoming>,
    peer: &Peer,
    method: &MethodDescriptor,
) -> Result<Response<Body>, Status> {
    let (parts, body) = request.into_parts();
    let limit = match method.name() {
        "ApplyConfig" | "ChangeConfig" | "CheckConfig" => FILE_BODY,
        _ => BODY,
    };
    let input = method.input();
    let message = async move { message(body, limit, input).await.map(Frame::data) };
    let mut call = Request::new(Body::new(StreamBody::new(stream::once(message))));
    *call.method_mut() = Method::POST;
    *call.uri_mut() = parts.uri;
    if let Some(token) = parts.headers.get(header::AUTHORIZATION) {
        call.headers_mut()
            .insert(header::AUTHORIZATION, token.clone());
    }
    let kind = HeaderValue::from_static("application/grpc");
    call.headers_mut().insert(header::CONTENT_TYPE, kind);
    call.extensions_mut().insert(peer.clone());
    // Calling the gRPC service never returns `Err`, because the service reports failures as a gRPC
    // status in its response.
    let Ok(answer) = services.oneshot(call).await;
    let headers = answer.headers().clone();
    let answer = answer.into_body().collect().await?;
    let status = answer.trailers().and_then(Status::from_header_map);
    let status = status.or_else(|| Status::from_header_map(&headers));
    if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
        return Err(status);
    }
    let answer = answer.to_bytes();
    let answer = DynamicMessage::decode(method.output(), &answer[PREFIX.min(answer.len())..]);
    let answer = answer.map_err(internal)?;
    let mut text = Vec::new();
    json::write(&answer, &mut serde_json::Serializer::new(&mut text)).map_err(internal)?;
    let mut response = with_json(StatusCode::OK, text);
    for name in [rampmeter_api::REACHED_HEADER, rampmeter_api::WARNING_HEADER] {
        for value in headers.get_all(name) {
            response.headers_mut().append(name, value.clone());
        }
    }
    Ok(response)
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

/// Reads a JSON body, and converts it to a framed gRPC message.
async fn message(body: Incoming, limit: usize, kind: MessageDescriptor) -> Result<Bytes, Status> {
    let body = Limited::new(body, limit).collect().await;
    let body = body.map_err(|error| {
        if error.is::<LengthLimitError>() {
            Status::resource_exhausted(format!("the body is longer than {limit} bytes"))
        } else {
            Status::cancelled("the request body is incomplete")
        }
    })?;
    let body = match body.to_bytes() {
        none if none.is_empty() => Bytes::from_static(b"{}"),
        some => some,
    };
    let name = kind.name().to_owned();
    let wrong = |error: serde_json::Error| {
        Status::invalid_argument(format!("the body is not valid JSON for {name}: {error}"))
    };
    let mut json = Deserializer::from_slice(&body);
    let message = DynamicMessage::deserialize(kind, &mut json).map_err(wrong)?;
    json.end().map_err(wrong)?;
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX + length);
    framed.put_u8(0);
    framed.put_u32(u32::try_from(length).map_err(internal)?);
    message.encode(&mut framed).map_err(internal)?;
    Ok(framed.freeze())
}

/// Builds the JSON error response for a gRPC `status`, with the HTTP status that the Connect
/// protocol defines for its code.
pub(super) fn refused(status: &Status) -> Response<Body> {
    failed(word(status.code()).1, status)
}

/// Builds a JSON error response in the format of the Connect protocol. The body describes the gRPC
/// `status`, and `http` is the HTTP status.
pub(super) fn failed(http: StatusCode, status: &Status) -> Response<Body> {
    let mut error = serde_json::json!({
        "code": word(status.code()).0,
        "message": status.message(),
    });
    if let Some(problem) = crate::grpc_errors::overridable_problem(status) {
        error["breakGlass"] = problem.into();
    }
    let details = tonic_types::Status::decode(status.details()).unwrap_or_default();
    if !details.details.is_empty() {
        let details = details.details.iter().map(|detail| {
            let kind = detail.type_url.rsplit('/').next();
            let value = STANDARD_NO_PAD.encode(&detail.value);
            serde_json::json!({"type": kind, "value": value})
        });
        error["details"] = Value::Array(details.collect());
    }
    let mut answer = with_json(http, error.to_string().into_bytes());
    if status.code() == Code::Unauthenticated {
        let scheme = HeaderValue::from_static("Bearer");
        answer
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, scheme);
    }
    answer
}

fn with_json(status: StatusCode, text: Vec<u8>) -> Response<Body> {
    let mut answer = Response::new(Body::new(Full::new(Bytes::from(text))));
    *answer.status_mut() = status;
    for (name, value) in [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        answer
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    answer
}

/// Returns the error name and the HTTP status that the Connect protocol defines for a gRPC status
/// code.
fn word(code: Code) -> (&'static str, StatusCode) {
    match code {
        Code::Ok => ("ok", StatusCode::OK),
        Code::Cancelled => ("canceled", StatusCode::REQUEST_TIMEOUT),
        Code::Unknown => ("unknown", StatusCode::INTERNAL_SERVER_ERROR),
        Code::InvalidArgument => ("invalid_argument", StatusCode::BAD_REQUEST),
        Code::DeadlineExceeded => ("deadline_exceeded", StatusCode::GATEWAY_TIMEOUT),
        Code::NotFound => ("not_found", StatusCode::NOT_FOUND),
        Code::AlreadyExists => ("already_exists", StatusCode::CONFLICT),
        Code::PermissionDenied => ("permission_denied", StatusCode::FORBIDDEN),
        Code::ResourceExhausted => ("resource_exhausted", StatusCode::TOO_MANY_REQUESTS),
        Code::FailedPrecondition => ("failed_precondition", StatusCode::BAD_REQUEST),
        Code::Aborted => ("aborted", StatusCode::CONFLICT),
        Code::OutOfRange => ("out_of_range", StatusCode::BAD_REQUEST),
        Code::Unimplemented => ("unimplemented", StatusCode::NOT_IMPLEMENTED),
        Code::Internal => ("internal", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Unavailable => ("unavailable", StatusCode::SERVICE_UNAVAILABLE),
        Code::DataLoss => ("data_loss", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Unauthenticated => ("unauthenticated", StatusCode::UNAUTHORIZED),
    }
}
