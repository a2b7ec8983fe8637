//! The sections of a service's settings. Each starts from the values in `defaults`, which in turn start from the
//! built-in defaults, so settings are inherited key by key.

pub(crate) mod breaker;
pub(crate) mod failover;
mod health_check;
pub(crate) mod timeouts;

use std::{path::PathBuf, time::Duration};

pub use fleet_rules::{Priority, endpoints::ejection::Ejection, steering::FailoverMode};

pub use self::{
    failover::Failover,
    health_check::{HealthCheck, Probe},
    timeouts::Timeouts,
};
use crate::{
    AddressRange, access,
    diff::leaf,
    headers::harmless_name,
    keys::kind::{
        Kind, STRING, boolean, bytes, count, custom, duration, file, header, one_of, plain,
        positive_number, share,
    },
    read::At,
    slips,
    values::{self, GRPC_CODES, header_name, positive_share},
};

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub(crate) const PRIORITIES: [(&str, Priority); 4] = [
    (Priority::Critical.as_str(), Priority::Critical),
    (Priority::High.as_str(), Priority::High),
    (Priority::Normal.as_str(), Priority::Normal),
    (Priority::Low.as_str(), Priority::Low),
];

/// The default queue length and queue timeout when `limits.fleet_concurrency` or
/// `limits.endpoint_concurrency` is set.
const FLEET_QUEUE_LENGTH: u32 = 100;
const FLEET_QUEUE_TIMEOUT: Duration = secs(2);

/// The default of `load_report.full_at`: a backend counts as full when it reports this utilisation.
const FULL_AT: f64 = 0.9;

section! {
    /// Limits on what agents send to one backend at a time.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Limits(s, k) {
        max_concurrency: u32 = 8000 => count(1..=1_000_000), Confined,
            "The maximum number of requests in flight from one agent to one backend. Default: 8000.";
        fleet_concurrency: Option<u32> = None => count(1..=1_000_000).optional(), Confined,
            "The maximum number of requests in flight from all agents together to one backend. Default: unlimited.";
        endpoint_concurrency: Option<u32> = None => count(1..=1_000_000).optional(), Confined,
            "The maximum number of requests in flight from one agent to one endpoint. Further requests queue at the \
             agent for the next free endpoint. Default: unlimited.";
        max_queue: u32 = 0 => count(0..=100_000).fixed(s.fixed_max_queue), Confined,
            "The maximum number of requests that may queue at one agent when a concurrency limit is reached. If you \
             set a value above 0, it also limits the queue for the learned concurrency limit. Default: 0, or 100 if \
             `fleet_concurrency` or `endpoint_concurrency` is set.";
        queue_timeout: Duration = ms(100) => duration(ms(1)..=secs(60)).fixed(s.fixed_queue_timeout), Confined,
            "The maximum time that a request queues when a concurrency limit is reached. If you set this key, it \
             also applies to the queue for the learned concurrency limit. For example, 60s suits a batch service. \
             Default: 100ms, or 2s if `fleet_concurrency` or `endpoint_concurrency` is set.";
        max_connections: u32 = 8000 => count(1..=60_000), Confined,
            "The maximum number of connections from one agent to each endpoint. Default: 8000.";
    }
    derived {
        /// Whether the file sets `max_queue`, so that it also caps the queue for a learned concurrency limit.
        pub fixed_max_queue: bool = false,
        /// Whether the file sets `queue_timeout`, so that it also applies to the queue for a learned concurrency limit.
        pub fixed_queue_timeout: bool = false,
    }
    after(fields) {
        s.fixed_max_queue |= fields.is_set("max_queue");
        s.fixed_queue_timeout |= fields.is_set("queue_timeout");
        // Give requests a queue by default if the concurrency limit is shared by the whole fleet. All
        // free slots may be assigned to other agents, so a request must be able to wait until this
        // agent is granted a slot. A limit per endpoint exists to make requests wait at the agent.
        let queues = s.fleet_concurrency.is_some() || s.endpoint_concurrency.is_some();
        if queues && !s.fixed_max_queue {
            s.max_queue = FLEET_QUEUE_LENGTH;
        }
        if queues && !s.fixed_queue_timeout {
            s.queue_timeout = FLEET_QUEUE_TIMEOUT;
        }
    }
}

section! {
    /// The settings for reading a backend's load from its `endpoint-load-metrics` response header (ORCA).
    #[derive(Debug, Clone, PartialEq)]
    pub struct LoadReport(s, k) {
        metric: String = "application_utilization".to_owned() => plain(values::load_metric, STRING), Confined,
            "The reported value to use: `application_utilization`, `cpu_utilization`, `mem_utilization`, \
             `utilization.NAME` or `named_metrics.NAME`. Default: `application_utilization`, or `cpu_utilization` if \
             a report does not set that value.";
        full_at: f64 = FULL_AT => full_at(s.metric.clone()), Confined,
            "The value of `metric` at which a backend counts as fully loaded. This key is required for \
             `named_metrics`. Default: 0.9.";
    }
    before {
        let inherited_metric = s.metric.clone();
    }
    after(fields) {
        if s.metric != inherited_metric && !fields.is_set("full_at") {
            s.full_at = FULL_AT;
            if s.metric.starts_with("named_metrics.") {
                fields.at.error(format_args!(
                    "full_at is missing: give the value of {} at which a backend is full, for example full_at: 8",
                    s.metric
                ));
            }
        }
    }
}

fn full_at<'k>(metric: String) -> Kind<'k, f64> {
    positive_number(1e6).inspect(move |at, full| slips::utilisation(at, &metric, *full))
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

fn request_key<'k>(
    parse: fn(&At<'_>) -> Option<RequestKey>,
    schema: &'static str,
) -> Kind<'k, Option<RequestKey>> {
    let show = |key: &RequestKey| match key {
        _ if key.is_client_address() => Some(leaf("client_address")),
        RequestKey::Header(name) => Some(leaf(format_args!("header:{name}"))),
    };
    custom(parse, schema).shown(show).optional()
}

section! {
    /// The settings that determine which requests are rejected first in an overload.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct PriorityRule(s, k) {
        header: Option<String> = None => header(header_name).optional(), Confined,
            "The request header that contains a request's priority. It raises the priority only for private and \
             loopback clients and `trusted_callers`, or if `access` sets it.";
        default: Priority = Priority::default() => one_of(&PRIORITIES), Confined,
            "The priority of requests that have no priority header. Default: `NORMAL`.";
        shed_key: Option<RequestKey> = None => request_key(values::request_key, "@key"), Confined,
            "A header, such as a user ID, that groups requests for load shedding. All gateways admit or shed \
             requests with the same value together. If unset, each request is admitted or shed individually.";
        trusted_callers: Vec<AddressRange> = Vec::new() =>
            access::ranges().inspect(|at, all| warn_of_everybody(at, all)), Confined,
            "The address ranges of your own services, or `none`. Agents accept a request's priority and shed key in \
             `baggage` only from these addresses, and pass them on only to endpoints at these addresses. Default: \
             none.";
    }
    after(fields) {
        if let (Some(name), Some(RequestKey::Header(key))) = (&s.header, &s.shed_key)
            && name == key
            && (fields.is_set("header") || fields.is_set("shed_key"))
        {
            fields.at.error(format_args!(
                "shed_key is the header that sets the priority ({name}), so all requests of one \
                 priority would be admitted or shed together: use a header that identifies the \
                 client, for example header:x-user-id"
            ));
        }
    }
}

fn warn_of_everybody(at: &At<'_>, ranges: &[AddressRange]) {
    for range in ranges.iter().filter(|range| range.prefix == 0) {
        at.warn(format_args!(
            "{}/0 trusts every client, so anybody who can connect can choose a request's priority \
             and shed key: list only the addresses of your services",
            range.address
        ));
    }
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

section! {
    /// The TLS settings for `https://` endpoints. File paths refer to each agent's host.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct UpstreamTls(s, k) {
        server_name: Option<String> = None => plain(values::server_name, STRING).optional(), Confined,
            "The name that the endpoints' certificates must contain, which is also sent as SNI. Default: the name \
             from `host_header`, or else the endpoint's host.";
        ca_file: Option<PathBuf> = None => file().optional(), NeedsGrant,
            "A PEM file with the CA certificates to trust. Default: the CA certificates of the agent's host.";
        cert_file, in cert_file => file().optional(), NeedsGrant,
            "A PEM file with the client certificate chain that agents present to endpoints that request one.";
        key_file, in key_file => file().optional(), NeedsGrant, "A PEM file with the private key for `cert_file`.";
    }
    derived {
        /// The client certificate and key that the agent presents to endpoints that require mutual TLS.
        pub client: Option<KeyPair> = None,
    }
    before {
        let (mut cert_file, mut key_file) = s.client.take().map(|pair| (pair.cert_file, pair.key_file)).unzip();
    }
    after(fields) {
        if cert_file.is_some() != key_file.is_some() {
            fields.at.error("cert_file and key_file belong together: give both, or neither");
        }
        s.client = cert_file.zip(key_file).map(|(cert_file, key_file)| KeyPair { cert_file, key_file });
    }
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

section! {
    /// A certificate chain and its key, both PEM files.
    #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct KeyPair(s, k) {
        cert_file: PathBuf = PathBuf::new() => file().required("give the path of a PEM file"), AdminOnly,
            "A PEM file with the certificate and its chain.";
        key_file: PathBuf = PathBuf::new() => file().required("give the path of a PEM file"), AdminOnly,
            "A PEM file with the certificate's private key.";
    }
}

table! {
    pub(crate) fn ejection(s: Ejection, k) {
        consecutive_failures => count(0..=1000), Confined,
            "The number of consecutive failures that ejects an endpoint. This is also the minimum number of errors \
             for any other kind of ejection. 0 disables ejection. Default: 5.";
        base_ejection_time => duration(secs(1)..=secs(3600)), Confined,
            "How long an endpoint is ejected the first time. The second ejection in a row lasts twice as long, the \
             third three times as long, and so on. A successful health check ends an ejection early. Default: 30s.";
        max_ejection => share(positive_share), Confined,
            "The maximum share of a backend's endpoints that may be ejected at the same time. One endpoint may \
             always be ejected. Default: 50%.";
    }
}

section! {
    /// The settings for retrying failed requests.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Retry(s, k) {
        max_retries: u32 = 2 => count(0..=10).fixed(s.fixed_max_retries), Confined,
            "The maximum number of retries for one request. Default: 2, but only 1 after broken connections.";
        budget_percent: f64 = 20.0 =>
            positive_number(100.0).inspect(|at, percent| slips::percent(at, *percent)), Confined,
            "The maximum number of retries, as a percentage of requests. Each agent may always make three retries \
             per second. Default: 20.";
        base_backoff: Duration = ms(25) => duration(ms(1)..=secs(10)), Confined,
            "The maximum random delay before the first retry. The maximum doubles with each further retry. Default: \
             25ms.";
        grpc_codes: Vec<u8> = Vec::new() => grpc_code().list(), Confined,
            "The gRPC status codes that cause a retry, even if the call may already have had an effect. A route's \
             `repeatable` setting can forbid these retries. Default: none.";
        statuses: Vec<u16> = Vec::new() =>
            count(500..=599).described(|_| "@status".into()).list().shown_if_set(), Confined,
            "The 5xx status codes that cause a retry. A repeatable request that gets a 503 is retried elsewhere even \
             if 503 is not listed. Default: 502 and 504.";
    }
    derived {
        /// Whether the file sets `max_retries`, so that it also applies to a request whose connections keep breaking.
        pub fixed_max_retries: bool = false,
    }
    after(fields) {
        s.fixed_max_retries |= fields.is_set("max_retries");
    }
}

fn grpc_code<'k>() -> Kind<'k, u8> {
    custom(values::grpc_code, "")
        .shown(|code| GRPC_CODES.get(usize::from(*code).wrapping_sub(1)).map(leaf))
        .described(|_| format!(r#""enum": {GRPC_CODES:?}"#))
}

section! {
    /// A fleet-wide rate limit, configured as `quota` or under its older name `throttle`.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Quota(s, k) {
        rate: f64 = 0.0 => positive_number(1e9), Confined,
            "The allowed number of requests per second. If `key` is set, each value of the key is allowed this \
             rate.";
        burst: u32 = 0 => count(1..=1_000_000_000), Confined,
            "The number of requests that may arrive in one burst. Default: one second's worth of `rate`.";
        key: Option<RequestKey> = None =>
            request_key(values::quota_key, r#""type": "string", "pattern": "^(client_address|header:.+)$""#), Confined,
            "Gives each client its own quota, identifying clients by `client_address` or `header:NAME`. If unset, \
             all clients share one quota.";
    }
    after(fields) {
        if s.rate == 0.0 && !fields.is_set("rate") {
            fields.at.error("rate is missing: give the requests per second, for example rate: 500");
        }
        if s.burst == 0 {
            s.burst = s.rate.ceil() as u32;
        }
    }
}

section! {
    /// The settings of the response cache.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Fallback(s, k) {
        serve_fresh: bool = false => boolean(), Confined,
            "Whether agents also serve fresh cached responses (RFC 9111) in normal operation, without contacting the \
             backend. Default: false, which uses the cache only during outages.";
        stale_if_error: Duration = secs(300) => duration(secs(1)..=secs(7 * 24 * 3600)), Confined,
            "How stale a cached response may be when it is served during an outage, from 1s to 7 days. This value \
             also caps a response's own `stale-if-error` directive. Default: 300s.";
        max_entry_bytes: u64 = 1 << 20 => bytes(1..=64 << 20), Confined,
            "The maximum size of a cached response including its headers, from 1B to 64MiB. Default: 1MiB.";
        credential_headers: Vec<String> = Vec::new() => header(header_name).list().shown_if_set(), Confined,
            "Request headers that identify a user, even if they are listed as harmless. The response to a request \
             with one of these headers is cached only if it is marked public.";
        harmless_headers: Vec<String> = Vec::new() => header(harmless_name).list().shown_if_set(), Confined,
            "Request headers that do not identify a user, in addition to the built-in list. If a request has a \
             header that is on neither list, its response is cached only if it is marked public.";
    }
}
