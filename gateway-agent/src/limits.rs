//! Limits of the request path with their reasons. They bound the resources that one client or
//! backend can use.

use std::{fmt, time::Duration};

pub use breaker_core::step::MAX_RETRY_AFTER;
use fleet_config::{HostLimits, UpstreamLimits};
use http::HeaderMap;

/// Concurrent requests for each allowed connection, over all connections together.
pub(crate) const REQUESTS_PER_CONNECTION: u32 = 2;

/// Least limit of concurrent requests of a core: one client with all its streams.
pub(crate) const LEAST_REQUESTS: u32 = 1_000;

/// Read and write buffer of an HTTP/1 connection, at most. A header is refused
/// earlier; bodies want larger reads.
pub const MAX_BUFFER_BYTES: usize = 64 << 10;

/// Unsent data that the kernel may buffer for a client: enough to keep any link busy, instead
/// of megabytes.
pub(crate) const MAX_UNSENT_BYTES: u32 = 128 << 10;

/// By default: time for a whole header, and from accepting a connection to its first request.
pub const HEADER_READ_TIMEOUT: Duration = HostLimits::DEFAULT.header_read_timeout;

/// By default: how long a client's connection may idle.
pub const KEEP_ALIVE_IDLE: Duration = HostLimits::DEFAULT.keep_alive_timeout;

/// By default: how long a body may pause in either direction.
pub const BODY_IDLE: Duration = HostLimits::DEFAULT.body_idle_timeout;

/// The same for streams that are meant to pause: gRPC and server-sent events.
pub const STREAM_IDLE: Duration = HostLimits::DEFAULT.stream_idle_timeout;

/// Flow-control window of one HTTP/2 stream.
pub const H2_STREAM_WINDOW: u32 = 64 << 10;

/// Flow-control window of an HTTP/2 connection. h2 closes a connection when unread DATA frames,
/// at 256 bytes each, cost half of it; this size allows one stream's window to be full of
/// ten-byte messages.
pub const H2_CONNECTION_WINDOW: u32 = 4 << 20;

/// The same for a backend, whose connection is shared by many callers, of which ten may be
/// stalled.
pub const H2_BACKEND_WINDOW: u32 = 32 << 20;

/// Unsent data of one HTTP/2 stream.
pub const H2_SEND_BUFFER: usize = 64 << 10;

/// Most bytes of one HTTP/2 connection that are sent together: two whole frames and some.
pub(crate) const H2_BATCH_BYTES: usize = 40 << 10;

/// Pending reset streams; more close the connection (rapid reset, CVE-2023-44487).
pub const H2_PENDING_RESETS: usize = 20;

/// Pause after an accept that failed for lack of descriptors or memory.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The listen backlog.
pub const BACKLOG: i32 = 4_096;

/// How often idle upstream connections are looked for.
pub const LOOK_FOR_IDLE: Duration = Duration::from_secs(5);

/// hyper's buffer for an HTTP/1 header within the limits, with 4 more bytes a line for `: ` and
/// CRLF.
pub(crate) fn header_buffer_bytes(limits: &HostLimits) -> usize {
    let lines = 4 * (limits.max_headers as usize + 2) + 64;
    limits.max_target_bytes as usize + limits.max_header_bytes as usize + lines
}

/// The same for HTTP/2, which adds 32 bytes for each field (RFC 9113 §6.5.2) and includes the
/// target. Half as much again is accepted, so that the error can name the size. h2 refuses
/// longer ones without a reason, and closes the connection only at four times the limit.
pub(crate) fn header_list_bytes(limits: &HostLimits) -> u32 {
    let allowed = limits.max_target_bytes + limits.max_header_bytes + 32 * (limits.max_headers + 4);
    allowed + allowed / 2
}

/// [`header_buffer_bytes`] for a response, whose first line is short.
pub(crate) fn response_buffer_bytes(limits: &UpstreamLimits) -> usize {
    let lines = 4 * (limits.max_headers as usize + 2) + 64;
    limits.max_header_bytes as usize + lines
}

/// The same for a response, of which twice as much is read.
pub(crate) fn response_list_bytes(limits: &UpstreamLimits) -> u32 {
    2 * (limits.max_header_bytes + 32 * (limits.max_headers + 4))
}

/// How much one header may have.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeaderLimits {
    /// Bytes of a field, its name and its value.
    pub(crate) field: u32,
    /// Bytes of all fields.
    pub(crate) all: u32,
    /// Fields.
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
    /// The limit exceeded by a header that hyper refused. It does not say which of two.
    pub(crate) fn exceeded_unread(self) -> Excess {
        Excess {
            part: LimitedPart::HeaderOrFields(self.number),
            size: None,
            allowed: self.all,
        }
    }

    /// The limit that a header exceeds, if any.
    pub(crate) fn exceeded_by(self, headers: &HeaderMap) -> Option<Excess> {
        let (mut longest, mut all, mut cookies) = (0, 0, 0_usize);
        for (name, value) in headers {
            let length = name.as_str().len() + value.len();
            longest = length.max(longest);
            all += length;
            cookies += usize::from(name == http::header::COOKIE);
        }
        // HTTP/2 sends each cookie by itself; they are joined into one field.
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

/// A part of a message that has a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitedPart {
    /// A request's target.
    Target,
    /// One field.
    Field,
    /// All fields together.
    Header,
    /// Their number.
    Fields,
    /// One of the last two, with the allowed number of fields.
    HeaderOrFields(u32),
}

/// A part that exceeds its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Excess {
    pub(crate) part: LimitedPart,
    /// `None`: it was not read to its end.
    pub(crate) size: Option<usize>,
    pub(crate) allowed: u32,
}

impl Excess {
    /// `None`: it is allowed.
    pub(crate) fn of(part: LimitedPart, size: usize, allowed: u32) -> Option<Self> {
        (size > allowed as usize).then_some(Self {
            part,
            size: Some(size),
            allowed,
        })
    }

    /// The excess of a part that has not ended yet.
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
