//! Adds the framing headers that hyper omits in requests to HTTP/1.1 backends: for a GET with a
//! body of unknown length, and for a POST without a body.

use http::{
    HeaderMap, HeaderValue, Method,
    header::{self, Entry},
};
use http_body::Body;

use crate::serve::framing::CHUNKED;

/// Adds the framing header that an HTTP/1.1 backend needs, if it is missing:
/// `Transfer-Encoding: chunked` for a body of unknown length, or `Content-Length: 0` for a POST,
/// PUT or PATCH without a body.
pub(crate) fn say_length(method: &Method, headers: &mut HeaderMap, body: &impl Body) {
    if !body.is_end_stream() {
        if body.size_hint().exact().is_none()
            && let Entry::Vacant(none) = headers.entry(header::TRANSFER_ENCODING)
        {
            none.insert(HeaderValue::from_static(CHUNKED));
        }
        return;
    }
    // Servers may require `Content-Length` for these methods even without a body (RFC 9110 §8.6,
    // §15.5.12).
    if [Method::POST, Method::PUT, Method::PATCH].contains(method)
        && let Entry::Vacant(none) = headers.entry(header::CONTENT_LENGTH)
    {
        none.insert(HeaderValue::from_static("0"));
    }
}
