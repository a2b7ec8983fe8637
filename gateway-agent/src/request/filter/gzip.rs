//! The `gzip` filter, which compresses text responses that the backend sent uncompressed.
//!
//! Streams are never compressed. A response counts as a stream if its content type says so, or if
//! its body has no length and does not arrive promptly.

use std::{
    io::Write,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header, request::Parts,
};
use http_body::{Body as _, Frame};
use tokio::task::yield_now;

use crate::{
    backend::relay::Broken,
    request::body::{self, Body, ReadAhead},
};

/// The smallest body that is compressed, in bytes. A smaller one fits into a single packet anyway.
const MIN_BYTES: u64 = 1024;

/// How long to buffer a body of unknown length to find out whether it is a stream. If the body
/// neither ends nor reaches `AT_ONCE_BYTES` within this time, it counts as a stream and is not
/// compressed.
const AT_ONCE: Duration = Duration::from_millis(20);
const AT_ONCE_BYTES: usize = 256 << 10;

/// The number of bytes to compress in one go. The task then yields, so that the core's other
/// connections are not held up.
const SLICE_BYTES: usize = 32 << 10;

/// The maximum number of bodies that a core compresses concurrently, each using about 300 KiB.
/// Further responses are sent uncompressed.
const MOST_AT_A_TIME: usize = 128;

thread_local! {
    /// Counts the bodies being compressed on this core. Each such body holds a clone of this `Rc`,
    /// so the reference count gives their number.
    static RUNNING: Rc<()> = Rc::new(());
}

/// The suffix added to the `ETag` of a response that the agent compressed: `"1"` becomes
/// `W/"1+gzip"`.
const MARK: &str = "+gzip\"";

/// The properties of a request that determine whether its response is compressed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Asked {
    accepts: bool,
    is_head: bool,
    /// Whether `If-None-Match` shows that the client has cached a response that the agent
    /// compressed.
    has_copy: bool,
}

/// Records whether the client accepts gzip. Also removes the `+gzip` marker, which the agent adds
/// to the `ETag` of compressed responses, from `If-Match` and `If-None-Match`, so that the backend
/// recognizes its own tags.
pub(super) fn on_request(request: &mut Parts) -> Asked {
    restore_tags(&mut request.headers, header::IF_MATCH);
    Asked {
        accepts: is_accepted(request),
        is_head: request.method == Method::HEAD,
        has_copy: restore_tags(&mut request.headers, header::IF_NONE_MATCH),
    }
}

/// Restores the backend's entity tags in the header `name` by removing the `+gzip` marker that the
/// agent added when it compressed the response. Returns whether any tag had the marker.
fn restore_tags(headers: &mut HeaderMap, name: HeaderName) -> bool {
    let header::Entry::Occupied(mut fields) = headers.entry(name) else {
        return false;
    };
    let restore = |part: &str| match part
        .strip_suffix(MARK)
        .and_then(|rest| rest.rsplit_once('"'))
    {
        Some((before, tag)) => format!("{}\"{tag}\"", before.trim_end_matches("W/")),
        None => part.to_owned(),
    };
    let mut had_ours = false;
    for field in fields.iter_mut() {
        let marked = str::from_utf8(field.as_bytes())
            .ok()
            .filter(|tags| tags.contains(MARK));
        if let Some(Ok(own)) = marked.map(|tags| {
            String::from_iter(tags.split_inclusive(MARK).map(restore))
                .into_bytes()
                .try_into()
        }) {
            *field = own;
            had_ours = true;
        }
    }
    had_ours
}

/// Turns a strong `ETag` into a weak one with a gzip marker: `"1"` becomes `W/"1+gzip"`. A strong
/// tag promises the exact original bytes, which compression changes.
fn mark_tag(headers: &mut HeaderMap) {
    let strong = headers
        .get(header::ETAG)
        .map(HeaderValue::as_bytes)
        .filter(|tag| !tag.starts_with(b"W/"));
    let marked =
        strong.and_then(|tag| Some([b"W/", tag.strip_suffix(b"\"")?, MARK.as_bytes()].concat()));
    if let Some(Ok(marked)) = marked.map(HeaderValue::try_from) {
        headers.insert(header::ETAG, marked);
    }
}

/// Returns whether the client's `Accept-Encoding` allows gzip.
fn is_accepted(request: &Parts) -> bool {
    let weight = |wanted: &str| {
        tokens(&request.headers, header::ACCEPT_ENCODING).find_map(|token| {
            let (coding, weight) = token.split_once(';').unwrap_or((token, "q=1"));
            let weight = weight
                .trim()
                .trim_start_matches(['q', 'Q', '='])
                .parse::<f32>();
            coding
                .trim()
                .eq_ignore_ascii_case(wanted)
                .then(|| weight.unwrap_or_default())
        })
    };
    weight("gzip")
        .or_else(|| weight("*"))
        .is_some_and(|weight| weight > 0.0)
}

/// Returns whether to compress the response body, and adjusts the response headers. Every
/// compressible response gets `Vary: accept-encoding`, even if this client does not accept gzip. A
/// 304 or a response to HEAD has no body to compress, but gets the same headers as the response to
/// a GET.
pub(super) fn prepare(response: &mut Response<Body>, asked: Asked) -> bool {
    let headers = response.headers();
    let stated = || {
        headers
            .get(header::CONTENT_LENGTH)?
            .to_str()
            .ok()?
            .parse()
            .ok()
    };
    let length = asked
        .is_head
        .then(stated)
        .flatten()
        .or(response.body().size_hint().exact());
    let is_current = asked.has_copy && response.status() == StatusCode::NOT_MODIFIED;
    let has = |name, token: &str| tokens(headers, name).any(|own| own.eq_ignore_ascii_case(token));
    let may = response.status() != StatusCode::PARTIAL_CONTENT
        && length.is_none_or(|length| length >= MIN_BYTES)
        && !headers.contains_key(header::CONTENT_ENCODING)
        && tokens(headers, header::CONTENT_TYPE)
            .next()
            .is_some_and(is_text)
        && !has(header::CACHE_CONTROL, "no-transform")
        && !has(HeaderName::from_static("x-accel-buffering"), "no");
    if (may || is_current) && !has(header::VARY, "accept-encoding") {
        response
            .headers_mut()
            .append(header::VARY, HeaderValue::from_static("accept-encoding"));
    }
    if is_current {
        response.headers_mut().remove(header::CONTENT_LENGTH);
        mark_tag(response.headers_mut());
    } else if may && asked.accepts && asked.is_head {
        body::take_off(response);
        describe_compressed(response.headers_mut());
    }
    may && asked.accepts && !asked.is_head && !is_current
}

/// Compresses a response that [`prepare`] has selected, unless its body turns out to be small or a
/// stream.
pub(super) async fn compress(response: &mut Response<Body>) {
    let running = RUNNING.with(Rc::clone);
    if Rc::strong_count(&running) > MOST_AT_A_TIME + 1 {
        return;
    }
    let mut body = std::mem::replace(response.body_mut(), Body::Empty);
    if body.size_hint().exact().is_none() {
        let ahead = ReadAhead::read(body, AT_ONCE_BYTES, AT_ONCE).await;
        let is_worth_it = ahead.bytes()
            >= if ahead.is_whole() {
                MIN_BYTES as usize
            } else {
                AT_ONCE_BYTES
            };
        body = Body::ReadAhead(ahead);
        if !is_worth_it {
            *response.body_mut() = body;
            return;
        }
    }
    *response.body_mut() = Body::Gzip(Box::new(Gzip {
        body,
        encoder: Some(GzEncoder::new(Vec::new(), Compression::fast())),
        input: Bytes::new(),
        trailers: None,
        is_flushed: true,
        must_yield: false,
        _running: running,
    }));
    describe_compressed(response.headers_mut());
}

fn describe_compressed(headers: &mut HeaderMap) {
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    for name in [
        "content-length",
        "accept-ranges",
        "content-digest",
        "repr-digest",
        "content-md5",
    ] {
        headers.remove(name);
    }
    mark_tag(headers);
}

fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let texts = headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| str::from_utf8(value.as_bytes()).ok());
    texts.flat_map(|text| text.split(',')).map(str::trim)
}

fn is_text(content_type: &str) -> bool {
    let content_type = content_type.to_ascii_lowercase();
    let essence = content_type.split(';').next().unwrap_or_default().trim();
    let is_stream = content_type.contains("stream") || essence.starts_with("application/grpc");
    let ends = [
        "/json",
        "+json",
        "/xml",
        "+xml",
        "/javascript",
        "/x-javascript",
        "/wasm",
        "/yaml",
    ];
    !is_stream && (essence.starts_with("text/") || ends.iter().any(|end| essence.ends_with(end)))
}

/// A response body that is compressed as it streams.
#[derive(Debug)]
pub(crate) struct Gzip {
    body: Body,
    /// The gzip encoder, or `None` once the compressed stream is finished.
    encoder: Option<GzEncoder<Vec<u8>>>,
    /// Data that has been read from the body but not compressed yet.
    input: Bytes,
    trailers: Option<Frame<Bytes>>,
    /// Whether all input written to the encoder has been flushed to the client.
    is_flushed: bool,
    must_yield: bool,
    _running: Rc<()>,
}

impl Gzip {
    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let data = |bytes: Vec<u8>| Poll::Ready(Some(Ok(Frame::data(bytes.into()))));
        // The encoder writes to memory, which cannot fail, so its errors are ignored.
        while let Some(encoder) = &mut self.encoder {
            if !encoder.get_ref().is_empty() && !self.is_flushed {
                return data(std::mem::take(encoder.get_mut()));
            }
            if !self.input.is_empty() {
                // Polling `yield_now` once reschedules this task after the runtime has polled its
                // sockets.
                if std::mem::take(&mut self.must_yield) && pin!(yield_now()).poll(cx).is_pending() {
                    return Poll::Pending;
                }
                let _ = encoder.write_all(&self.input.split_to(self.input.len().min(SLICE_BYTES)));
                self.is_flushed = false;
                self.must_yield = true;
                continue;
            }
            match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Pending if self.is_flushed => return Poll::Pending,
                // The backend has paused, so flush now instead of making the client wait for data
                // that has already arrived.
                Poll::Pending => {
                    let _ = encoder.flush();
                    self.is_flushed = true;
                    return data(std::mem::take(encoder.get_mut()));
                }
                Poll::Ready(Some(Err(broken))) => return Poll::Ready(Some(Err(broken))),
                Poll::Ready(Some(Ok(frame))) if frame.is_data() => {
                    self.input = frame.into_data().unwrap_or_default();
                }
                Poll::Ready(end) => {
                    self.trailers = end.and_then(Result::ok);
                    let rest = self
                        .encoder
                        .take()
                        .and_then(|encoder| encoder.finish().ok());
                    return data(rest.unwrap_or_default());
                }
            }
        }
        Poll::Ready(self.trailers.take().map(Ok))
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }
}
