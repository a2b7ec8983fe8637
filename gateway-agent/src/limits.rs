//! The size and time limits on the request path, each with its reason. They bound the resources
//! that one client or backend can use.

use std::{fmt, time::Duration};

use fleet_config::{HostLimits, UpstreamLimits};
pub use fleet_rules::step::MAX_RETRY_AFTER;
use http::HeaderMap;

/// The number of concurrent requests allowed per permitted client connection. The agent's limit on
/// concurrent requests is `max_connections` times this number.
pub(crate) const REQUESTS_PER_CONNECTION: u32 = 2;

/// The lower bound on a core's concurrent request limit. It is high enough for a single HTTP/2
/// client to use all of its streams.
pub(crate) const LEAST_REQUESTS: u32 = 1_000;

/// The maximum size of an HTTP/1 connection's read and write buffers, in bytes. The size is
/// generous because bodies benefit from large reads. It does not limit header sizes, which have
/// their own, lower limit.
pub const MAX_BUFFER_BYTES: usize = 64 << 10;

/// The number of unsent bytes that the kernel may buffer for a client. This keeps any link busy
/// without letting the buffer grow to megabytes.
pub(crate) const MAX_UNSENT_BYTES: u32 = 128 << 10;

/// The flow-control window of one HTTP/2 stream, in bytes.
pub const H2_STREAM_WINDOW: u32 = 64 << 10;

/// The flow-control window of an HTTP/2 connection, in bytes. It is large because of the h2 crate's
/// flood protection, which counts 256 bytes for each unread DATA frame and closes the connection
/// when the sum reaches half this window. With this size, one stream can fill its own window with
/// ten-byte messages without triggering that protection.
pub const H2_CONNECTION_WINDOW: u32 = 4 << 20;

/// The flow-control window of an HTTP/2 connection to a backend, in bytes. Many clients share such
/// a connection, so the window is large enough to keep it working while ten of them have stopped
/// reading.
pub const H2_BACKEND_WINDOW: u32 = 32 << 20;

/// The maximum number of unsent bytes buffered for one HTTP/2 stream.
pub const H2_SEND_BUFFER: usize = 64 << 10;

/// The maximum number of bytes batched into one write on an HTTP/2 connection. This is a little
/// more than two full frames.
pub(crate) const H2_BATCH_BYTES: usize = 40 << 10;

/// The maximum number of reset streams pending on an HTTP/2 connection. Exceeding it closes the
/// connection, to defend against the rapid reset attack (CVE-2023-44487).
pub const H2_PENDING_RESETS: usize = 20;

/// How long to wait after `accept` fails for lack of file descriptors or memory.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The length of a listening socket's accept queue.
pub const BACKLOG: i32 = 4_096;

/// How often to check for idle upstream connections to close.
pub const IDLE_CHECK_EVERY: Duration = Duration::from_secs(5);

/// Returns the buffer size that hyper needs for HTTP/1 request headers within `limits`. Each line
/// needs 4 extra bytes for `: ` and CRLF.
pub(crate) fn header_buffer_bytes(limits: &HostLimits) -> usize {
    let lines = 4 * (limits.max_headers as usize + 2) + 64;
    limits.max_target_bytes as usize + limits.max_header_bytes as usize + lines
}

/// Returns the maximum header list size to configure in h2 for requests. That size includes the
/// request target and 32 bytes of overhead per header (RFC 9113 §6.5.2).
///
/// The result is 50% above the agent's own limit. Moderately oversized requests therefore reach the
/// agent, which can report their actual size in its error. Above the returned size, h2 rejects a
/// request without giving a reason. At four times that size, it closes the connection.
pub(crate) fn header_list_bytes(limits: &HostLimits) -> u32 {
    let allowed = limits.max_target_bytes + limits.max_header_bytes + 32 * (limits.max_headers + 4);
    allowed + allowed / 2
}

/// Returns the buffer size that hyper needs for HTTP/1 response headers within `limits`. Unlike
/// [`header_buffer_bytes`], it adds no room for a request target, because a response's first line
/// is short.
pub(crate) fn response_buffer_bytes(limits: &UpstreamLimits) -> usize {
    let lines = 4 * (limits.max_headers as usize + 2) + 64;
    limits.max_header_bytes as usize + lines
}

/// Returns the limit on the number of headers that hyper must be given, or `None` if `max_headers`
/// is hyper's own default. With any explicit limit, hyper fills two arrays for every message.
pub(crate) fn custom_header_count(max_headers: u32) -> Option<usize> {
    const HYPER_DEFAULT: u32 = 100;
    (max_headers != HYPER_DEFAULT).then_some(max_headers as usize)
}

/// Returns the HTTP/2 header list size to accept for responses, which is twice the configured
/// limit.
pub(crate) fn response_list_bytes(limits: &UpstreamLimits) -> u32 {
    2 * (limits.max_header_bytes + 32 * (limits.max_headers + 4))
}

/// The limits on the headers of one request or response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeaderLimits {
    /// The maximum size of a single header (name plus value), in bytes.
    pub(crate) field: u32,
    /// The maximum total size of all headers, in bytes.
    pub(crate) all: u32,
    /// The maximum number of headers.
    pub(crate) number: u32,
}

impl From<&HostLimits> for HeaderLimits {
    fn from(limits: &HostLimits) -> Self {
        Self {
            field: limits.max_field_bytes,
            all: limits.max_header_bytes,
            number: limits.max_headers,
        }
    }
}

impl From<&UpstreamLimits> for HeaderLimits {
    fn from(limits: &UpstreamLimits) -> Self {
        Self {
            field: limits.max_field_bytes,
            all: limits.max_header_bytes,
            number: limits.max_headers,
        }
    }
}

impl HeaderLimits {
    /// Builds the limit violation to report when hyper has rejected headers as too large. hyper
    /// does not say whether their total size or their number was the problem, so the result names
    /// both limits.
    pub(crate) fn exceeded_unread(self) -> Excess {
        Excess {
            part: LimitedPart::HeaderOrFields(self.number),
            size: None,
            allowed: self.all,
        }
    }

    /// Checks `headers` against the limits on the size of one header, their total size and their
    /// number. Returns the first limit that is exceeded, if any.
    pub(crate) fn exceeded_by(self, headers: &HeaderMap) -> Option<Excess> {
        let mut longest = 0;
        let mut all = 0;
        let mut cookies = 0_usize;
        for (name, value) in headers {
            let length = name.as_str().len() + value.len();
            longest = length.max(longest);
            all += length;
            cookies += usize::from(name == http::header::COOKIE);
        }
        // HTTP/2 sends each cookie as a separate header. Count them as one, because they are joined
        // later.
        let fields = headers.len() - cookies.saturating_sub(1);
        [
            Excess::of(LimitedPart::Field, longest, self.field),
            Excess::of(LimitedPart::Header, all, self.all),
            Excess::of(LimitedPart::Fields, fields, self.number),
        ]
        .into_iter()
        .flatten()
        .next()
    }
}

/// The part of an HTTP message that a size limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitedPart {
    /// The request target (path and query).
    Target,
    /// The size of a single header.
    Field,
    /// The total size of all headers.
    Header,
    /// The number of headers.
    Fields,
    /// The total size or the number of headers, when it is not known which limit was exceeded. The
    /// value is the maximum number of headers.
    HeaderOrFields(u32),
}

/// A violation of a size limit, for use in error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Excess {
    pub(crate) part: LimitedPart,
    /// The actual size of the part of the message that exceeds the limit, or `None` if the agent
    /// stopped reading before that part ended.
    pub(crate) size: Option<usize>,
    pub(crate) allowed: u32,
}

impl Excess {
    /// Checks the `size` of a `part` of an HTTP message against the limit `allowed`. Returns a
    /// description of the violation, or `None` if the size is within the limit.
    pub(crate) fn of(part: LimitedPart, size: usize, allowed: u32) -> Option<Self> {
        (size > allowed as usize).then_some(Self {
            part,
            size: Some(size),
            allowed,
        })
    }

    /// Checks a `part` of an HTTP message that is still being received against the limit `allowed`.
    /// Unlike with `of`, a violation includes no size, because the final size is unknown.
    pub(crate) fn of_unfinished(part: LimitedPart, size: usize, allowed: u32) -> Option<Self> {
        let excess = Self::of(part, size, allowed)?;
        Some(Self {
            size: None,
            ..excess
        })
    }
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = match self.part {
            LimitedPart::Fields => "fields",
            _ => "bytes",
        };
        match self.size {
            Some(size) => write!(f, "{size} {unit}, {} are allowed", self.allowed),
            None => write!(f, "more than {} {unit}", self.allowed),
        }?;
        match self.part {
            LimitedPart::HeaderOrFields(fields) => write!(f, " or {fields} fields"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
pub(crate) use documented_defaults::*;

#[cfg(test)]
mod documented_defaults {
    use super::Duration;

    pub(crate) const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);
    pub(crate) const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(60);
    pub(crate) const BODY_IDLE: Duration = Duration::from_secs(30);
    pub(crate) const STREAM_IDLE: Duration = Duration::from_secs(300);
}
