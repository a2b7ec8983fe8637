//! The validated settings of a service.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::PathBuf,
    time::Duration,
};

use fleet_rules::{
    ids::RegionName, moves::Interchangeable, policy::BreakerPolicy, steering::FailoverMode,
};

use super::{Backend, Route};
use crate::{
    cors::{Cors, CorsOptions},
    filters::Filters,
    headers::HeaderChanges,
    naming::HostHeader,
    settings::{
        Ejection, Failover, Fallback, HealthCheck, Limits, PriorityRule, Quota, Retry, Timeouts,
        UpstreamProtocol, UpstreamTls,
    },
};

/// A service that clients call, with its routes, backends and settings.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Service {
    /// The team that owns the service.
    pub owner: Option<String>,
    /// Whether a gateway sends requests straight to the service while all agents are down.
    pub gateway_bypass: bool,
    /// The routes that direct requests to the service. If several match a request, the most
    /// specific one wins. Empty if the service only receives split or mirrored traffic.
    pub routes: Vec<Route>,
    /// The service's backends, by region. There is at least one.
    pub backends: BTreeMap<RegionName, Backend>,
    /// The timeouts for requests to the service's backends.
    pub timeouts: Timeouts,
    /// Whether the fleet file sets `timeouts.connect` explicitly, instead of leaving it at its
    /// default.
    pub fixed_connect: bool,
    /// The maximum time that a request waits while no endpoint accepts connections. The time is at
    /// most `timeouts.total`. If `None`, requests do not wait.
    pub wait_for_endpoint: Option<Duration>,
    /// The `timeouts.drain` setting: the grace period within which long-lived connections to a
    /// drained region are closed. If `None`, [`drain_time`](Self::drain_time) returns the default.
    pub(crate) drain: Option<Duration>,
    /// The circuit breaker settings for each of the service's backends.
    pub breaker: BreakerPolicy,
    /// The HTTP statuses that count as failures of a backend in addition to the built-in ones.
    pub failure_statuses: Vec<u16>,
    /// The limits on what one agent may send to each of the service's backends.
    pub limits: Limits,
    /// Whether the file sets `limits.max_queue` explicitly. If so, that value also caps the queue
    /// of requests that wait because a backend is at its learned concurrency limit.
    pub fixed_max_queue: bool,
    /// Whether the file sets `limits.queue_timeout` explicitly. If so, that timeout also applies to
    /// requests that wait because a backend is at its learned concurrency limit.
    pub fixed_queue_timeout: bool,
    /// The maximum number of requests in flight to each backend, from all agents together.
    pub fleet_concurrency: Option<u32>,
    /// The maximum number of requests in flight from one agent to each endpoint address.
    pub endpoint_concurrency: Option<u32>,
    /// The settings for the load metric that the service's backends report.
    pub load_report: Option<LoadReport>,
    /// The HTTP version used to connect to the service's endpoints.
    pub protocol: UpstreamProtocol,
    /// The `Host` header sent to backends. If `None`, the client's `Host` is forwarded.
    pub host_header: Option<HostHeader>,
    /// Whether header names keep their original case when forwarded to HTTP/1.1 backends and
    /// clients.
    pub preserve_header_case: bool,
    /// The TLS settings for connections to the service's endpoints.
    pub tls: UpstreamTls,
    /// The protocols that an `Upgrade` header may switch to, in lower case and sorted.
    pub upgrades: Vec<String>,
    /// Whether the file sets `upgrades` explicitly. If not, trusted proxies may switch to WebSocket.
    pub fixed_upgrades: bool,
    /// The settings for ejection, which temporarily stops sending requests to a failing endpoint.
    pub ejection: Ejection,
    /// The rule that sends related requests to the same endpoint, or `None` if affinity is off.
    pub affinity: Option<Affinity>,
    /// The `SameSite` attribute of the affinity cookies, which pin a client to one endpoint.
    pub affinity_same_site: SameSite,
    /// The rule that gives requests their priority, which decides what is shed first.
    pub priority: PriorityRule,
    /// The addresses of the fleet's own services. A priority in `baggage` is accepted only from these
    /// addresses, and sent only to them.
    pub trusted_callers: Vec<crate::AddressRange>,
    /// The settings for retrying failed requests.
    pub retry: Option<Retry>,
    /// Whether the file sets `retry.max_retries` explicitly. If so, that number also applies to a
    /// request whose connections keep breaking.
    pub fixed_max_retries: bool,
    /// The HTTP statuses after which a request is retried. If empty, the default list of statuses
    /// applies.
    pub retry_statuses: Vec<u16>,
    /// The service's fleet-wide rate limit.
    pub quota: Option<Quota>,
    /// The settings of the response cache.
    pub fallback: Option<Fallback>,
    /// Additional request headers that identify a client, and that the response cache therefore
    /// treats as credentials.
    pub credential_headers: Vec<String>,
    /// Request headers that the response cache may ignore because they do not identify a user. They
    /// extend the cache's built-in list.
    pub harmless_headers: Vec<String>,
    /// The CORS settings that say which web origins may read the responses that the agent generates
    /// itself, such as rejections.
    pub cors: Option<Cors>,
    /// The additional CORS settings that apply if the agent also handles CORS for backends'
    /// responses. `None` if it handles CORS only for its own responses.
    pub cors_answers: Option<CorsOptions>,
    /// The settings for moving traffic between regions.
    pub failover: Option<Failover>,
    /// The `failover.interchangeable` setting, which says what it takes to move a request.
    pub interchangeable: Interchangeable,
    /// The `failover.primary` setting: the write region of all POPs, until it is moved.
    pub primary: Option<RegionName>,
    /// The `failover.role_check` setting, which asks each region whether it accepts writes.
    pub role_check: Option<HealthCheck>,
    /// The settings for active health checks.
    pub health_check: Option<HealthCheck>,
    /// Whether the file sets `check_connections: false`, so that agents do not connect to idle or new
    /// endpoints to test them.
    pub skips_connection_checks: bool,
    /// The [features](crate::features) that an agent must support to serve this service.
    pub requires: Vec<String>,
    /// The filters, such as access checks and header changes, that the service's routes inherit.
    pub filters: Filters,
    /// The request and response header changes set on the service itself, excluding those from
    /// `defaults`. They also apply to requests that another service's route splits or mirrors to
    /// this service.
    pub own_headers: [HeaderChanges; 2],
}

impl Service {
    /// Returns the conditions of the route at `index` if they are in `sight`, and otherwise its title.
    pub fn describe_route(&self, index: usize, sight: &crate::secrets::Sight) -> String {
        let route = &self.routes[index];
        if sight.includes(self.owner.as_deref()) {
            route.conditions()
        } else {
            route.title(index)
        }
    }

    /// Returns whether the service's writes may use only one of several regions.
    pub fn has_write_region(&self) -> bool {
        self.backends.len() > 1 && self.interchangeable != Interchangeable::Always
    }

    /// Returns whether the service's failover mode is `manual`.
    pub fn moves_only_by_approval(&self) -> bool {
        (self.failover).is_some_and(|failover| failover.mode == FailoverMode::Manual)
    }

    /// Returns which requests may leave the write region without an approval. In failover mode
    /// `manual`, that does not include the reads of a region that is down.
    pub fn interchangeable_unasked(&self) -> Interchangeable {
        match self.interchangeable {
            _ if !self.has_write_region() => Interchangeable::Always,
            Interchangeable::WhileDown if self.moves_only_by_approval() => Interchangeable::Never,
            setting => setting,
        }
    }

    /// Returns whether the service's requests can have different priorities.
    pub fn has_priorities(&self) -> bool {
        self.priority.header.is_some()
            || !self.trusted_callers.is_empty()
            || self.routes.iter().any(|route| route.priority.is_some())
    }

    /// Returns the filters (access checks, header changes and so on) of the service and of each of
    /// its routes.
    pub fn all_filters(&self) -> impl Iterator<Item = &Filters> {
        self.routes
            .iter()
            .map(|route| &route.filters)
            .chain([&self.filters])
    }

    pub(crate) fn value_files(&self) -> impl Iterator<Item = &PathBuf> {
        let of_regions = self
            .backends
            .values()
            .flat_map(|backend| backend.request_headers.files());
        self.all_filters()
            .flat_map(Filters::value_files)
            .chain(of_regions)
    }

    /// Returns the headers in which `access` passes the client's identity to backends, on any
    /// route. Clients are not allowed to set them.
    pub fn identity_headers(&self) -> BTreeSet<&String> {
        let checks = self.all_filters().flat_map(|filters| &filters.access);
        checks
            .flat_map(|access| access.identity_headers())
            .collect()
    }

    /// Returns the name of the cookie that pins a client to one endpoint, if cookie affinity is
    /// used.
    pub fn affinity_cookie(&self) -> Option<&str> {
        match &self.affinity {
            Some(Affinity::Cookie(name)) => Some(name),
            _ => None,
        }
    }

    /// Returns the `Host` header setting that applies to `backend`.
    pub fn host_header_of(&self, backend: &Backend) -> HostHeader {
        let chosen = backend.host_header.as_ref().or(self.host_header.as_ref());
        chosen.cloned().unwrap_or_default()
    }

    /// Returns the TLS settings for connections to `backend`.
    pub fn tls_of(&self, backend: &Backend) -> UpstreamTls {
        self.tls.for_host(&self.host_header_of(backend))
    }

    /// Returns the grace period after a region is drained, within which long-lived connections to
    /// it are closed. Zero means that they stay open.
    pub fn drain_time(&self) -> Duration {
        self.drain.unwrap_or(Duration::from_secs(30))
    }
}

/// The rule that determines which requests go to the same endpoint of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Affinity {
    /// Requests from the same client address go to the same endpoint.
    ClientAddress,
    /// Requests with the same value of this header go to the same endpoint. The name is in lower
    /// case.
    Header(String),
    /// Requests with the same value of this cookie go to the same endpoint. The agent sets the
    /// cookie.
    Cookie(String),
}

impl fmt::Display for Affinity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClientAddress => f.write_str("client_address"),
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Cookie(name) => write!(f, "cookie:{name}"),
        }
    }
}

/// The `SameSite` attribute of a cookie, which determines whether browsers send the cookie with
/// requests that other sites start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SameSite {
    /// Browsers send the cookie cross-site only when the user navigates with a safe method, such as
    /// GET.
    #[default]
    Lax,
    /// Browsers send the cookie with all requests. This requires HTTPS.
    None,
}

/// The settings for reading a backend's load from its `endpoint-load-metrics` response header
/// (ORCA): which metric to use, and at which value the backend counts as fully loaded.
#[derive(Debug, Clone, PartialEq)]
pub struct LoadReport {
    /// The name of the metric, such as `cpu_utilization` or `named_metrics.num_requests_waiting`.
    pub metric: String,
    /// The value of the metric at which a backend counts as full, and should get no additional
    /// requests.
    pub full_at: f64,
}
