//! Limits on the resources that an agent spends on clients and backends. Each limit can be changed,
//! but none can be turned off.

use std::time::Duration;

use crate::{
    keys::kind::{bytes, count, duration},
    settings::{ms, secs},
};

section! {
    /// The limits on connections and requests from clients.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct HostLimits(s, k) {
        max_connections: u32 = 10_000 => count(1..=1_000_000), AdminOnly,
            "The maximum number of client connections over all listeners. Default: 10000.";
        max_connections_per_address: u32 = 1_000 => count(1..=1_000_000), AdminOnly,
            "The maximum number of connections from one client address. Addresses in `trusted_proxies` are exempt. \
             Default: 1000.";
        header_read_timeout: Duration = secs(10) => duration(ms(100)..=secs(600)), AdminOnly,
            "The timeout for receiving a request's headers, and for the first request on a new connection, from \
             100ms to 10m. Default: 10s.";
        body_idle_timeout: Duration = secs(30) => duration(ms(100)..=secs(3600)), AdminOnly,
            "How long a request or response body may stall before the agent ends the request, from 100ms to 1h. \
             Default: 30s, or 1h with `behind_gateway`.";
        stream_idle_timeout: Duration = secs(300) => duration(secs(1)..=secs(24 * 3600)), AdminOnly,
            "How long a gRPC stream, server-sent event stream or WebSocket may be idle before the agent closes it, \
             from 1s to 24h. This also applies to any other response body of unknown length, unless you set \
             `body_idle_timeout`. Default: 300s, or 1h with `behind_gateway`.";
        keep_alive_timeout: Duration = secs(60) => duration(secs(1)..=secs(3600)), AdminOnly,
            "How long the agent keeps a client connection open while it has no request, from 1s to 1h. Default: \
             60s.";
        drain_delay: Duration = Duration::ZERO => duration(ms(0)..=secs(600)), AdminOnly,
            "How long the agent keeps serving after SIGTERM before it starts to drain connections, at most 10m. \
             During this time the agent reports that it is not ready. Default: 0s.";
        drain_timeout: Duration = secs(30) => duration(ms(0)..=secs(3600)), AdminOnly,
            "How long an agent that is shutting down drains connections before it closes the remaining ones, at most \
             1h. This time starts after `drain_delay`. Default: 30s.";
        max_target_bytes: u32 = 8 << 10 => bytes(256..=64 << 10), AdminOnly,
            "The maximum size of a request target (the path and query), from 256B to 64KiB. Default: 8KiB.";
        max_field_bytes: u32 = 32 << 10 => bytes(256..=64 << 10), AdminOnly,
            "The maximum size of one request header, from 256B to 64KiB. Default: 32KiB.";
        max_header_bytes: u32 = 64 << 10 => bytes(1 << 10..=256 << 10), AdminOnly,
            "The maximum total size of a request's headers, from 1KiB to 256KiB. Default: 64KiB.";
        max_headers: u32 = 100 => count(10..=1000), AdminOnly,
            "The maximum number of headers in a request. Default: 100.";
        max_streams: u32 = 100 => count(1..=1000), AdminOnly,
            "The maximum number of concurrent streams on one HTTP/2 connection from a client. Default: 100.";
    }
    derived {
        /// Whether `body_idle_timeout` also applies to responses without a known length, because the file sets it.
        pub body_idle_ends_streams: bool = false,
        /// Whether the file sets `stream_idle_timeout`.
        pub fixed_stream_idle: bool = false,
    }
    after(fields) {
        s.body_idle_ends_streams = fields.is_set("body_idle_timeout");
        s.fixed_stream_idle = fields.is_set("stream_idle_timeout");
    }
}

impl HostLimits {
    /// Lets bodies and streams pause for an hour unless the file says otherwise, so that the timeouts of a gateway in
    /// front of the agent apply.
    pub(super) fn leave_pauses_to_gateway(&mut self) {
        if !self.body_idle_ends_streams {
            self.body_idle_timeout = secs(3600);
        }
        if !self.fixed_stream_idle {
            self.stream_idle_timeout = secs(3600);
        }
    }
}

section! {
    /// The limits on connections to backends and on their responses. They are the same for all backends.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct UpstreamLimits(s, k) {
        max_connections: u32 = 20_000 => count(1..=1_000_000), AdminOnly,
            "The maximum number of connections to all endpoints of all backends together. The agent lowers this \
             limit if it has too few file descriptors. Default: 20000.";
        max_field_bytes: u32 = 32 << 10 => bytes(256..=64 << 10), AdminOnly,
            "The maximum size of one response header, from 256B to 64KiB. Default: 32KiB.";
        max_header_bytes: u32 = 64 << 10 => bytes(1 << 10..=256 << 10), AdminOnly,
            "The maximum total size of a response's headers, from 1KiB to 256KiB. Default: 64KiB.";
        max_headers: u32 = 100 => count(10..=1000), AdminOnly,
            "The maximum number of headers in a response. Default: 100.";
        max_streams: u32 = 100 => count(1..=1000), AdminOnly,
            "The maximum number of concurrent streams on one HTTP/2 connection to an endpoint. Default: 100.";
        idle_timeout: Duration = secs(55) => duration(secs(1)..=secs(3600)), AdminOnly,
            "How long the agent keeps an idle connection to an endpoint open, from 1s to 1h. Default: 55s.";
    }
}
