//! The types and defaults of a service's validated settings. Breaker settings are in
//! `fleet_rules::BreakerPolicy`.

use std::{ops::RangeInclusive, path::PathBuf, time::Duration};

pub use fleet_rules::endpoints::ejection::Ejection;
pub use fleet_rules::{Priority, steering::FailoverMode};
use fleet_rules::{probing::RiseFall, steering::SteeringSettings};

/// The timeouts for requests to a backend. No timeout exceeds `total`, with one exception: the
/// default of `call_headers` is longer than the default of `total`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    /// The timeout for establishing a connection, from 1 ms to 5 min.
    pub connect: Duration,
    /// The time from sending a request until its response headers must arrive, from 1 ms to 1 h.
    /// The default is long enough for long polls, which usually respond within a minute.
    pub response_headers: Duration,
    /// The timeout for the response headers of a gRPC call. Its default is longer than that of
    /// `response_headers`, because a server may delay the headers until its first message, which
    /// can take minutes on a subscription. If the fleet file sets `response_headers`, gRPC calls
    /// use that value too. If the file sets `total`, this timeout is capped at `total`.
    pub call_headers: Duration,
    /// The timeout for one attempt, from connecting until the response headers arrive, from 1 ms to
    /// 1 h. It restarts for each retry. If `None`, an attempt may use the rest of `total`.
    pub per_try: Option<Duration>,
    /// The timeout for the whole request, including all attempts, from 1 ms to 1 h.
    pub total: Duration,
    /// Whether `total` also cuts off a response body that is still arriving. True if the file sets
    /// `total` explicitly; otherwise a body may continue for as long as it makes progress.
    pub total_ends_bodies: bool,
}

impl Timeouts {
    /// Returns the timeouts for the rest of a request that has already taken the time `spent`.
    #[must_use]
    pub fn within(&self, spent: Duration) -> Self {
        let total = self.total.saturating_sub(spent);
        Self {
            connect: self.connect.min(total),
            response_headers: self.response_headers.min(total),
            call_headers: self.call_headers.saturating_sub(spent),
            per_try: self.per_try,
            total,
            total_ends_bodies: self.total_ends_bodies,
        }
    }

    /// Returns these timeouts adjusted for a gRPC call: `call_headers` replaces `response_headers`,
    /// and `total` is raised to at least `call_headers`.
    #[must_use]
    pub fn of_call(self) -> Self {
        Self {
            response_headers: self.call_headers,
            total: self.total.max(self.call_headers),
            ..self
        }
    }
}

/// The default for the total and response header timeouts: one minute, which covers most long
/// polls, plus a margin for the network.
///
/// A longer default would delay a breaker's recovery. An agent's permission to send a trial request
/// to a recovering backend lasts as long as the total timeout. If that agent dies, the permission
/// cannot be given to another agent until it expires.
const PATIENCE: Duration = Duration::from_secs(65);

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(1),
            response_headers: PATIENCE,
            call_headers: Duration::from_secs(300),
            per_try: None,
            total: PATIENCE,
            total_ends_bodies: false,
        }
    }
}

/// Limits on what one agent sends to one backend at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of requests in flight, from 1 to 1,000,000.
    pub max_concurrency: u32,
    /// The maximum number of requests that may wait in the queue while the concurrency limit is
    /// reached, from 0 to 100,000.
    pub max_queue: u32,
    /// The maximum time that a request waits in the queue, from 1 ms to 60 s.
    pub queue_timeout: Duration,
    /// The maximum number of connections to each endpoint, from 1 to 60,000. More would exhaust the
    /// ephemeral ports.
    pub max_connections: u32,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_concurrency: 8000,
            max_queue: 0,
            queue_timeout: Duration::from_millis(100),
            max_connections: 8000,
        }
    }
}

/// The part of a request that identifies its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestKey {
    /// Clients are identified by the value of the request header with this name, which is in lower
    /// case.
    Header(String),
}

impl RequestKey {
    /// The pseudo-header name that represents the client's address. No real header can have this
    /// name.
    const CLIENT_ADDRESS: &str = ":client_address";

    /// Returns the key that identifies a client by its IP address. If a request arrives through
    /// trusted proxies, the client address that those proxies report is used.
    pub fn client_address() -> Self {
        Self::Header(Self::CLIENT_ADDRESS.to_owned())
    }

    /// Returns whether this key is [`client_address`](Self::client_address) rather than a real
    /// header.
    pub fn is_client_address(&self) -> bool {
        matches!(self, Self::Header(name) if name == Self::CLIENT_ADDRESS)
    }
}

/// The settings that determine which requests are rejected first in an overload: each request's
/// priority, and the shed key that groups the requests of one client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PriorityRule {
    /// The header that carries a request's priority, in lower case.
    pub header: Option<String>,
    /// The priority of requests that do not have the priority header.
    pub default: Priority,
    /// The part of a request that identifies its client. In an overload, requests with the same key
    /// are all admitted or all rejected.
    pub shed_key: Option<RequestKey>,
}

/// The protocol of a service's endpoints. gRPC always goes over HTTP/2.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UpstreamProtocol {
    /// HTTP/1.1.
    #[default]
    Http1,
    /// HTTP/2, negotiated by ALPN over TLS, or with prior knowledge over plain text.
    Http2,
}

/// The TLS settings for `https://` endpoints. File paths refer to each agent's host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UpstreamTls {
    /// The name that is sent as SNI and that the endpoint's certificate must have. If `None`, the
    /// endpoint's host is used.
    pub server_name: Option<String>,
    /// The PEM file with the trusted CAs. If `None`, the host's trust store is used.
    pub ca_file: Option<PathBuf>,
    /// The client certificate and key that the agent presents to endpoints that require mutual TLS.
    pub client: Option<KeyPair>,
}

impl UpstreamTls {
    /// Returns these settings for a backend with the given `Host` header. A fixed name in that header
    /// is the default for `server_name`.
    pub(crate) fn for_host(&self, host: &crate::HostHeader) -> Self {
        let named = || Some(host.name()?.trim_matches(['[', ']']).to_owned());
        Self {
            server_name: self.server_name.clone().or_else(named),
            ..self.clone()
        }
    }
}

/// A certificate chain and its key, both PEM files.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyPair {
    /// The PEM file with the certificate chain, leaf first.
    pub cert_file: PathBuf,
    /// The PEM file with the private key, in PKCS #8, PKCS #1 or SEC 1 format.
    pub key_file: PathBuf,
}

/// The settings for retrying failed requests.
#[derive(Debug, Clone, PartialEq)]
pub struct Retry {
    /// The maximum number of retries of one request, from 0 to 10.
    pub max_retries: u32,
    /// The maximum number of retries as a percentage of all requests, from 0 to 100.
    pub budget_percent: f64,
    /// The backoff before the first retry, from 1 ms to 10 s. The backoff doubles with each retry,
    /// and the actual delay is a random time between zero and the backoff (full jitter).
    pub base_backoff: Duration,
    /// The gRPC status codes after which a call is retried, sorted. They should be codes with which
    /// the server guarantees that it did not process the call. If the list is empty, only calls
    /// that were never sent are retried.
    pub grpc_codes: Vec<u8>,
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            max_retries: 2,
            budget_percent: 20.0,
            base_backoff: Duration::from_millis(25),
            grpc_codes: Vec::new(),
        }
    }
}

/// A fleet-wide rate limit, configured as `quota` or under its older name `throttle`.
#[derive(Debug, Clone, PartialEq)]
pub struct Quota {
    /// The allowed requests per second across the fleet, above 0.
    pub rate: f64,
    /// The number of requests allowed in a burst, at least 1.
    pub burst: u32,
    /// The part of a request that identifies its client, so that the rate limit applies to each
    /// client separately. If `None`, all requests share one limit.
    pub key: Option<RequestKey>,
}

/// The settings of the response cache, which serves stale responses when a backend fails, and
/// optionally fresh ones at any time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fallback {
    /// Whether cached responses that are fresh under RFC 9111 are served without contacting the
    /// backend. If false, cached responses are used only when the backend fails.
    pub serve_fresh: bool,
    /// How stale a cached response may be and still be served when the backend fails, from 1 s to 7
    /// days.
    pub stale_if_error: Duration,
    /// The maximum size of a cached response, in bytes.
    pub max_entry_bytes: u64,
}

impl Default for Fallback {
    fn default() -> Self {
        Self {
            serve_fresh: false,
            stale_if_error: Duration::from_secs(300),
            max_entry_bytes: 1 << 20,
        }
    }
}

/// The settings for moving traffic between regions.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Failover {
    /// Whether failover plans take effect automatically or need an operator's approval.
    pub mode: FailoverMode,
    /// The share of a region's capacity that failover may fill. A region receives failover traffic
    /// only until its utilisation reaches this value. Above 0 and at most 1.
    pub target_utilization: f64,
    /// The speed at which traffic returns to a recovered region, as a percentage of the demand per
    /// second. Above 0 and at most 100.
    pub failback_percent_per_second: f64,
}

impl Default for Failover {
    fn default() -> Self {
        let settings = SteeringSettings::default();
        Self {
            mode: settings.mode,
            target_utilization: settings.target_utilization,
            failback_percent_per_second: 100.0 * settings.failback_per_second,
        }
    }
}

impl From<Failover> for SteeringSettings {
    fn from(failover: Failover) -> Self {
        Self {
            mode: failover.mode,
            target_utilization: failover.target_utilization,
            failback_per_second: failover.failback_percent_per_second / 100.0,
        }
    }
}

/// The request that a health check sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Probe {
    /// An HTTP `GET` request, sent with the service's protocol.
    Http {
        /// The path to request, with a leading slash and without a query.
        path: String,
    },
    /// A call to `grpc.health.v1.Health/Check`. The endpoint is healthy if it returns `SERVING`.
    Grpc {
        /// The gRPC service to check. Empty checks the server as a whole.
        service: String,
    },
}

impl Default for Probe {
    fn default() -> Self {
        Self::Http {
            path: "/healthz".to_owned(),
        }
    }
}

/// The settings for active health checks. A role check has the same settings, except for `rise` and
/// `probers_per_pop`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthCheck {
    /// The HTTP request or gRPC call that each health check sends.
    pub probe: Probe,
    /// The port to which checks are sent. If `None`, they go to the endpoint's own port.
    pub port: Option<u16>,
    /// The `Host` or `:authority` value that health checks send. If `None`, they send the fixed
    /// name in the backend's `host_header` setting, or the endpoint's own host if no fixed name is
    /// set.
    pub host: Option<String>,
    /// Additional request headers, sorted, with names in lower case.
    pub headers: Vec<(String, String)>,
    /// The ranges of HTTP statuses that count as healthy. There is at least one range. gRPC health
    /// checks require `SERVING` instead.
    pub expected_status: Vec<RangeInclusive<u16>>,
    /// The time between health checks, from 100 ms to 1 h.
    pub interval: Duration,
    /// The timeout of each check. That of a health check is at most `interval`.
    pub timeout: Duration,
    /// The number of consecutive successes that make an endpoint healthy, from 1 to 100.
    pub rise: u32,
    /// The number of consecutive failures that make an endpoint unhealthy, from 1 to 100.
    pub fall: u32,
    /// The number of agents in each POP that run the health checks, from 1 to 100.
    pub probers_per_pop: u32,
}

impl HealthCheck {
    /// Returns how many consecutive successful checks make an endpoint healthy (`rise`), and how
    /// many consecutive failed checks make it unhealthy (`fall`).
    pub const fn rise_fall(&self) -> RiseFall {
        RiseFall {
            rise: self.rise,
            fall: self.fall,
        }
    }

    /// Returns the age after which a health check result is too old to be used. By then two checks
    /// have been missed and a third is overdue. Two extra seconds are allowed because agents report
    /// their results only once per second, and a report may be late.
    pub fn fresh_for(&self) -> Duration {
        self.interval * 3 + self.timeout + Duration::from_secs(2)
    }
}

const SUCCESS_OR_REDIRECT: RangeInclusive<u16> = 200..=399;

impl Default for HealthCheck {
    fn default() -> Self {
        Self {
            probe: Probe::default(),
            port: None,
            host: None,
            headers: Vec::new(),
            expected_status: vec![SUCCESS_OR_REDIRECT],
            interval: Duration::from_secs(5),
            timeout: Duration::from_secs(1),
            rise: 2,
            fall: 3,
            probers_per_pop: 1,
        }
    }
}
