//! Copies a request for a possible retry. Few requests are retried, so the headers are packed into
//! one buffer that is cheap to create and drop, and are unpacked only when needed.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, Version};

use crate::backend::upload::Upload;

/// A copy of a request from which a retry can be sent.
#[derive(Debug)]
pub(crate) struct RetryCopy {
    method: Method,
    uri: Uri,
    version: Version,
    fields: Packed,
    body: Upload,
}

impl RetryCopy {
    /// Copies a request before it is sent, so that it can be retried. Returns `None` if the
    /// request's body can be read only once.
    pub(crate) fn of(request: &Request<Upload>) -> Option<Box<Self>> {
        let body = request.body().another()?;
        Some(Box::new(Self {
            method: request.method().clone(),
            uri: request.uri().clone(),
            version: request.version(),
            fields: Packed::new(request.headers()),
            body,
        }))
    }

    pub(crate) fn body(&self) -> &Upload {
        &self.body
    }

    /// Rebuilds the original request from this saved copy, so that it can be sent as a retry.
    pub(crate) fn unpack(self) -> Box<Request<Upload>> {
        let mut request = Request::new(self.body);
        *request.method_mut() = self.method;
        *request.uri_mut() = self.uri;
        *request.version_mut() = self.version;
        *request.headers_mut() = self.fields.unpack();
        Box::new(request)
    }
}

/// A request's headers, packed into one buffer so that saving them for a retry is cheap. Each entry
/// holds the name's length, the value's length, a sensitivity flag, the name and the value.
#[derive(Debug)]
struct Packed(Vec<u8>);

/// The size in bytes of the prefix of each header in the packed buffer. The prefix holds the
/// lengths of the name and the value (4 bytes each) and a sensitivity flag.
const LENGTHS: usize = 9;

/// The initial capacity, in bytes, of the buffer that a request's headers are packed into. It is no
/// larger because the headers of most requests fit, and larger buffers are slower to allocate.
const MOSTLY: usize = 1_000;

impl Packed {
    fn new(headers: &HeaderMap) -> Self {
        let mut bytes = Vec::with_capacity(MOSTLY);
        for (name, value) in headers {
            let name = name.as_str().as_bytes();
            let text = value.as_bytes();
            let mut lengths = [0; LENGTHS];
            // The casts cannot truncate, because no header is 4 GiB long.
            lengths[..4].copy_from_slice(&(name.len() as u32).to_le_bytes());
            lengths[4..8].copy_from_slice(&(text.len() as u32).to_le_bytes());
            lengths[8] = value.is_sensitive().into();
            bytes.extend_from_slice(&lengths);
            bytes.extend_from_slice(name);
            bytes.extend_from_slice(text);
        }
        Self(bytes)
    }

    fn unpack(self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let mut bytes = Bytes::from(self.0);
        while bytes.len() >= LENGTHS {
            let lengths = bytes.split_to(LENGTHS);
            let length = |at: usize| {
                let digits = lengths[at..at + 4].iter().rev();
                digits.fold(0, |sum, byte| sum << 8 | usize::from(*byte))
            };
            let name = HeaderName::from_bytes(&bytes.split_to(length(0)));
            let value = HeaderValue::from_maybe_shared(bytes.split_to(length(4)));
            // Parsing cannot fail, because the name and value came from a valid `HeaderMap`.
            if let (Ok(name), Ok(mut value)) = (name, value) {
                value.set_sensitive(lengths[8] != 0);
                headers.append(name, value);
            }
        }
        headers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_come_back_as_they_were() {
        let long = "x".repeat(70_000);
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("host", "a"),
            ("cookie", "a=1"),
            ("x-empty", ""),
            ("cookie", "b=\u{e9}"),
            ("x-long", &long),
        ] {
            let value = HeaderValue::from_bytes(value.as_bytes()).expect("a value");
            headers.append(name, value);
        }
        let mut secret = HeaderValue::from_static("Basic YTpi");
        secret.set_sensitive(true);
        headers.insert(http::header::AUTHORIZATION, secret);
        let unpacked = Packed::new(&headers).unpack();
        assert_eq!(unpacked, headers);
        let sensitive: Vec<_> = unpacked.iter().filter(|(_, v)| v.is_sensitive()).collect();
        assert_eq!(sensitive.len(), 1, "{sensitive:?}");
        assert_eq!(Packed::new(&HeaderMap::new()).unpack(), HeaderMap::new());
    }
}
