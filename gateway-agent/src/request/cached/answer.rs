//! Builds responses from cache entries, with the `Age` and `Cache-Status` (RFC 9211) headers.

use std::{fmt::Write, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use response_cache::{
    conditional::{self, RangeWanted},
    store::Stored,
};
use tokio::time::Instant;

use crate::request::{
    agent_error::OURS,
    body::Body,
    cacheable::{Get, Identifier},
};

const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// The headers that a 304 response copies from the full response (RFC 9110 §15.4.5).
const IN_304: [HeaderName; 9] = [
    header::AGE,
    header::CACHE_CONTROL,
    header::CONTENT_LOCATION,
    header::DATE,
    header::ETAG,
    header::EXPIRES,
    header::LAST_MODIFIED,
    header::VARY,
    header::VIA,
];

/// The reason why a cached response is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Why {
    /// The cached response is fresh, or the client accepts a stale one.
    Hit,
    /// The response is stale and is being revalidated in the background (`stale-while-revalidate`).
    Admission,
    /// The request waited for a concurrent request for the same URL, which has just fetched this
    /// response.
    Collapsed,
    /// The backend has just confirmed the cached response with a 304. `stored` says whether the
    /// refreshed response was written back to the cache.
    Validated { stored: bool },
    /// The response is served because the backend could not provide a newer one. The value
    /// describes the failed backend request, and is `None` if the request was never forwarded.
    Emergency(Option<Asked>),
}

/// Details of a failed backend request, for the `Cache-Status` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Asked {
    /// The reason why the request was forwarded, as an RFC 9211 §2.2 token.
    pub(crate) why: &'static str,
    /// The backend's status code, if it responded.
    pub(crate) status: Option<StatusCode>,
}

/// Builds the response to a request from a cache entry, honouring conditional and range headers.
pub(crate) fn reply(stored: &Stored, get: &Get, why: Why) -> Response<Body> {
    let head = &stored.head;
    let age = head.age(Instant::now());
    let mut response = match head.status {
        StatusCode::OK if conditional::is_known(&get.headers, &head.headers) => unchanged(stored),
        StatusCode::OK if !get.head => part(stored, get),
        _ => whole(stored),
    };
    if get.head {
        *response.body_mut() = Body::Empty;
    }
    let headers = response.headers_mut();
    headers.insert(header::AGE, age.as_secs().into());
    append(headers, &status(why, head.terms.lifetime, age));
    response
}

fn whole(stored: &Stored) -> Response<Body> {
    let mut headers = stored.head.headers.clone();
    let status = stored.head.status;
    if status == StatusCode::NO_CONTENT {
        headers.remove(header::CONTENT_LENGTH);
    } else {
        headers.insert(header::CONTENT_LENGTH, stored.body.len().into());
    }
    with(status, headers, stored.body.clone())
}

fn part(stored: &Stored, get: &Get) -> Response<Body> {
    let kept = &stored.head.headers;
    let length = stored.body.len();
    let (status, bytes, range) = match conditional::part(&get.headers, kept, length) {
        RangeWanted::Whole => return whole(stored),
        RangeWanted::Beyond => (
            StatusCode::RANGE_NOT_SATISFIABLE,
            Bytes::new(),
            format!("bytes */{length}"),
        ),
        RangeWanted::Bytes(bytes) => (
            StatusCode::PARTIAL_CONTENT,
            stored.body.slice(bytes.clone()),
            format!("bytes {}-{}/{length}", bytes.start, bytes.end - 1),
        ),
    };
    let mut headers = kept.clone();
    headers.insert(header::CONTENT_LENGTH, bytes.len().into());
    // The conversion cannot fail, because the `Content-Range` text is always a valid header value.
    if let Ok(range) = HeaderValue::try_from(range) {
        headers.insert(header::CONTENT_RANGE, range);
    }
    with(status, headers, bytes)
}

fn unchanged(stored: &Stored) -> Response<Body> {
    let kept = &stored.head.headers;
    let mut headers = HeaderMap::new();
    for name in &IN_304 {
        for value in kept.get_all(name) {
            headers.append(name, value.clone());
        }
    }
    with(StatusCode::NOT_MODIFIED, headers, Bytes::new())
}

fn with(status: StatusCode, headers: HeaderMap, bytes: Bytes) -> Response<Body> {
    let mut response = Response::new(if bytes.is_empty() {
        Body::Empty
    } else {
        Body::Full(bytes)
    });
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

fn status(why: Why, lifetime: Duration, age: Duration) -> String {
    let ttl = lifetime.as_secs() as i64 - age.as_secs() as i64;
    let mut text = String::with_capacity(64);
    text.push_str(match why {
        Why::Hit | Why::Admission => "rampmeter; hit",
        Why::Collapsed => "rampmeter; fwd=miss; collapsed",
        Why::Validated { stored: true } => "rampmeter; fwd=stale; fwd-status=304; stored",
        Why::Validated { stored: false } => "rampmeter; fwd=stale; fwd-status=304",
        // If the request was never forwarded to a backend, `Cache-Status` reports a hit, even if
        // the cached response is stale.
        Why::Emergency(None) => "rampmeter; hit",
        Why::Emergency(Some(_)) => "rampmeter; fwd=",
    });
    if let Why::Emergency(Some(asked)) = why {
        text.push_str(asked.why);
        if let Some(status) = asked.status {
            // Writing to a String does not fail.
            let _ = write!(text, "; fwd-status={}", status.as_u16());
        }
    }
    let _ = write!(text, "; ttl={ttl}");
    text.push_str(match why {
        Why::Admission => "; detail=stale-while-revalidate",
        Why::Emergency(_) if age < lifetime => "; detail=fallback",
        Why::Emergency(_) => "; detail=stale-if-error",
        Why::Hit | Why::Collapsed | Why::Validated { .. } => "",
    });
    text
}

/// Appends a `Cache-Status` header that says why the request was forwarded and whether its response
/// was stored.
pub(crate) fn forwarded(headers: &mut HeaderMap, why: &str, stored: bool) {
    let stored = if stored { "; stored" } else { "" };
    append(headers, &format!("rampmeter; fwd={why}{stored}"));
}

/// Records in `Cache-Status` why a request was forwarded, and which part of the request kept the
/// response from being stored.
pub(crate) fn unshared(headers: &mut HeaderMap, why: &str, identifier: &Identifier) {
    append(
        headers,
        &format!("rampmeter; fwd={why}; detail={identifier}"),
    );
}

fn append(headers: &mut HeaderMap, text: &str) {
    // The conversion cannot fail, because the `Cache-Status` text consists only of tokens and
    // digits.
    if let Ok(value) = HeaderValue::from_str(text) {
        headers.append(CACHE_STATUS, value);
    }
}

/// Sets the `x-rampmeter` header on a cached response that is served in place of an error. The
/// header gives the error's `reason` code and says whether the cached response is stale.
pub(crate) fn mark(response: &mut Response<Body>, reason: &str, stale: bool) {
    let how = if stale { "stale" } else { "kept" };
    if let Ok(value) = HeaderValue::try_from(format!("{reason}; {how}")) {
        response.headers_mut().insert(OURS, value);
    }
}
