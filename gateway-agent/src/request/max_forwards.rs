//! Handles `Max-Forwards` (RFC 9110 §7.6.2), which limits the hops of OPTIONS and TRACE requests.
//! At zero the agent responds itself, so that a client can trace the path of its requests.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header, request::Parts};

use crate::request::{
    agent_error::OURS,
    answer::METHODS,
    body::{Body, BoxedResponse},
};

const REASON: HeaderValue = HeaderValue::from_static("reason=max_forwards");
const MESSAGE: HeaderValue = HeaderValue::from_static("message/http");

/// The request headers that the agent echoes in its response to a TRACE request. Other headers are
/// left out because they may contain secrets (RFC 9110 §9.3.8).
static REPEATED: [HeaderName; 4] = [
    header::HOST,
    header::MAX_FORWARDS,
    header::VIA,
    header::FORWARDED,
];

/// Decrements the `Max-Forwards` header of an OPTIONS or TRACE request. If the value is already
/// zero, the request must not be forwarded, so this returns the agent's own response. An invalid
/// value is left unchanged.
pub(crate) fn count_down(parts: &mut Parts) -> Option<BoxedResponse> {
    if !matches!(parts.method, Method::OPTIONS | Method::TRACE) {
        return None;
    }
    let left = parts.headers.get(header::MAX_FORWARDS)?.as_bytes();
    let digits = !left.is_empty() && left.iter().all(u8::is_ascii_digit);
    let left = std::str::from_utf8(left).ok().filter(|_| digits)?;
    // Subtract one hop from `Max-Forwards`. A value too large to parse is treated as `u64::MAX`.
    match left.parse::<u64>().unwrap_or(u64::MAX).checked_sub(1) {
        Some(left) => {
            parts.headers.insert(header::MAX_FORWARDS, left.into());
            None
        }
        None => Some(Box::new(last_hop(parts))),
    }
}

fn last_hop(parts: &Parts) -> Response<Body> {
    let mut response = Response::new(Body::Empty);
    if parts.method == Method::TRACE {
        *response.body_mut() = Body::Full(reflected(parts));
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, MESSAGE);
    } else {
        *response.status_mut() = StatusCode::NO_CONTENT;
        response.headers_mut().insert(header::ALLOW, METHODS);
    }
    response.headers_mut().insert(OURS, REASON);
    response
}

fn reflected(parts: &Parts) -> Bytes {
    let mut text = format!("TRACE {} {:?}\r\n", parts.uri.path(), parts.version).into_bytes();
    for name in &REPEATED {
        for value in parts.headers.get_all(name) {
            text.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
        }
    }
    text.extend(b"\r\n");
    text.into()
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn parts(method: &Method, hops: &str) -> Parts {
        let request = Request::builder().method(method).uri("/a?secret");
        let request = request.header("host", "a.example").header("cookie", "x");
        let request = request.header("max-forwards", hops).body(());
        request.expect("a request").into_parts().0
    }

    #[test]
    fn a_hop_is_taken_off_and_at_zero_it_is_answered_here() {
        for (method, hops, expected) in [
            (Method::OPTIONS, "5", Some("4")),
            (Method::TRACE, "1", Some("0")),
            (Method::OPTIONS, "0", None),
            (Method::TRACE, "00", None),
            (Method::GET, "0", Some("0")),
            (Method::OPTIONS, "-1", Some("-1")),
            (Method::OPTIONS, "", Some("")),
        ] {
            let mut parts = parts(&method, hops);
            let answer = count_down(&mut parts);
            let passed = answer.is_none().then(|| &parts.headers["max-forwards"]);
            assert_eq!(
                passed.map(HeaderValue::as_bytes),
                expected.map(str::as_bytes)
            );
        }
    }

    #[test]
    fn a_trace_is_answered_with_its_path_and_no_secrets() {
        let answer = count_down(&mut parts(&Method::TRACE, "0")).expect("it ends here");
        let Body::Full(text) = answer.into_body() else {
            panic!("no text")
        };
        let expected = "TRACE /a HTTP/1.1\r\nhost: a.example\r\nmax-forwards: 0\r\n\r\n";
        assert_eq!(text, expected);
    }
}
