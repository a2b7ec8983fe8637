//! Limits on the resources that an agent spends on clients and backends. Each limit can be changed,
//! but none can be turned off.

use std::{ops::RangeInclusive, time::Duration};

use crate::{
    read::{At, Fields},
    sections::{ms, secs},
    values::{bytes, count, duration},
};

/// The limits on connections and requests from clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostLimits {
    /// The maximum number of client connections on all listeners together, from 1 to 1,000,000.
    pub max_connections: u32,
    /// The maximum number of connections from one client address, from 1 to 1,000,000.
    pub max_connections_per_address: u32,
    /// The timeout for receiving a request's headers. It also limits the time between accepting a
    /// connection and its first request. From 100 ms to 10 min.
    pub header_read_timeout: Duration,
    /// The maximum time for which a request or response body may stall, from 100 ms to 1 h.
    pub body_idle_timeout: Duration,
    /// Whether `body_idle_timeout` also applies to responses without a known length, which is the
    /// case if the host file sets that timeout explicitly. If false, those responses use
    /// `stream_idle_timeout`.
    pub body_idle_ends_streams: bool,
    /// The idle timeout for streams that pause by design: gRPC, server-sent events, WebSocket and
    /// responses without a known length. From 1 s to 24 h.
    pub stream_idle_timeout: Duration,
    /// The time for which a client connection may stay open without a request, from 1 s to 1 h.
    pub keep_alive_timeout: Duration,
    /// The time between SIGTERM and the start of connection draining, from 0 s to 10 min. Meanwhile
    /// the agent reports that it is not ready, but keeps serving.
    pub drain_delay: Duration,
    /// The time allowed for connection draining before the remaining connections are closed, from 0
    /// s to 1 h.
    pub drain_timeout: Duration,
    /// The maximum size in bytes of a request target (the path and query), from 256 B to 64 KiB.
    pub max_target_bytes: u32,
    /// The maximum size of one request header in bytes, from 256 B to 64 KiB.
    pub max_field_bytes: u32,
    /// The maximum total size of a request's headers in bytes, from 1 KiB to 256 KiB.
    pub max_header_bytes: u32,
    /// The maximum number of headers in a request, from 10 to 1,000.
    pub max_headers: u32,
    /// The maximum number of concurrent streams on a client's HTTP/2 connection, from 1 to 1,000.
    pub max_streams: u32,
}

impl Default for HostLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl HostLimits {
    /// The limits that apply unless the host file changes them.
    pub const DEFAULT: Self = Self {
        max_connections: 10_000,
        max_connections_per_address: 1_000,
        header_read_timeout: secs(10),
        body_idle_timeout: secs(30),
        body_idle_ends_streams: false,
        stream_idle_timeout: secs(300),
        keep_alive_timeout: secs(60),
        drain_delay: Duration::ZERO,
        drain_timeout: secs(30),
        max_target_bytes: 8 << 10,
        max_field_bytes: 32 << 10,
        max_header_bytes: 64 << 10,
        max_headers: 100,
        max_streams: 100,
    };

    /// Reads the `limits` section, and returns the keys of the durations that it sets.
    pub(super) fn read(&mut self, fields: &mut Fields<'_>) -> Vec<&'static str> {
        let many = || count(1..=1_000_000);
        let hour = secs(3600);
        let mut written = Vec::new();
        fields.read("max_connections", &mut self.max_connections, many());
        let per_address = &mut self.max_connections_per_address;
        fields.read("max_connections_per_address", per_address, many());
        for (key, into, range) in [
            (
                "header_read_timeout",
                &mut self.header_read_timeout,
                ms(100)..=secs(600),
            ),
            (
                "body_idle_timeout",
                &mut self.body_idle_timeout,
                ms(100)..=hour,
            ),
            (
                "stream_idle_timeout",
                &mut self.stream_idle_timeout,
                secs(1)..=24 * hour,
            ),
            (
                "keep_alive_timeout",
                &mut self.keep_alive_timeout,
                secs(1)..=hour,
            ),
            ("drain_delay", &mut self.drain_delay, ms(0)..=secs(600)),
            ("drain_timeout", &mut self.drain_timeout, ms(0)..=hour),
        ] {
            written.extend(fields.read(key, into, duration(range)).then_some(key));
        }
        self.body_idle_ends_streams = written.contains(&"body_idle_timeout");
        for (key, into, range) in [
            (
                "max_target_bytes",
                &mut self.max_target_bytes,
                256..=64 << 10,
            ),
            ("max_field_bytes", &mut self.max_field_bytes, 256..=64 << 10),
            (
                "max_header_bytes",
                &mut self.max_header_bytes,
                1 << 10..=256 << 10,
            ),
        ] {
            fields.read(key, into, size(range));
        }
        fields.read("max_headers", &mut self.max_headers, count(10..=1000));
        fields.read("max_streams", &mut self.max_streams, count(1..=1000));
        written
    }

    /// Lets bodies and streams pause for an hour, so that the timeouts of a gateway in front of the
    /// agent apply. The `written` keys keep their values.
    pub(super) fn leave_pauses_to_gateway(&mut self, written: &[&str]) {
        for (key, timeout) in [
            ("body_idle_timeout", &mut self.body_idle_timeout),
            ("stream_idle_timeout", &mut self.stream_idle_timeout),
        ] {
            if !written.contains(&key) {
                *timeout = secs(3600);
            }
        }
    }
}

/// The limits on connections to backends and on their responses. They are the same for all
/// backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UpstreamLimits {
    /// The maximum number of connections to all backends together, from 1 to 1,000,000.
    pub max_connections: u32,
    /// The maximum size of one response header in bytes, from 256 B to 64 KiB.
    pub max_field_bytes: u32,
    /// The maximum total size of a response's headers in bytes, from 1 KiB to 256 KiB.
    pub max_header_bytes: u32,
    /// The maximum number of headers in a response, from 10 to 1,000.
    pub max_headers: u32,
    /// The maximum number of concurrent streams on an HTTP/2 connection to a backend, from 1 to
    /// 1,000.
    pub max_streams: u32,
    /// The time after which an unused backend connection is closed, from 1 s to 1 h.
    pub idle_timeout: Duration,
}

impl Default for UpstreamLimits {
    fn default() -> Self {
        Self {
            max_connections: 20_000,
            max_field_bytes: 32 << 10,
            max_header_bytes: 64 << 10,
            max_headers: 100,
            max_streams: 100,
            idle_timeout: secs(55),
        }
    }
}

impl UpstreamLimits {
    pub(super) fn read(&mut self, fields: &mut Fields<'_>) {
        let most = &mut self.max_connections;
        fields.read("max_connections", most, count(1..=1_000_000));
        let field = &mut self.max_field_bytes;
        fields.read("max_field_bytes", field, size(256..=64 << 10));
        let header = &mut self.max_header_bytes;
        fields.read("max_header_bytes", header, size(1 << 10..=256 << 10));
        fields.read("max_headers", &mut self.max_headers, count(10..=1000));
        fields.read("max_streams", &mut self.max_streams, count(1..=1000));
        let idle = &mut self.idle_timeout;
        fields.read("idle_timeout", idle, duration(secs(1)..=secs(3600)));
    }
}

/// Returns a parser for a size in bytes that fits into a `u32`.
fn size(range: RangeInclusive<u64>) -> impl Fn(&At<'_>) -> Option<u32> {
    let bytes = bytes(range);
    move |at| bytes(at).and_then(|n| u32::try_from(n).ok())
}
