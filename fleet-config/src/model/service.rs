//! A service and its settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::PathBuf,
    time::Duration,
};

use breaker_core::{Tuning, ids::RegionName, policy::BreakerPolicy};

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

/// A service, which clients call.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Service {
    /// The team that it belongs to.
    pub owner: Option<String>,
    /// Which requests are for it; most specific wins. None if only splits or mirrors lead to it.
    pub routes: Vec<Route>,
    /// Its copies; at least one.
    pub backends: BTreeMap<RegionName, Backend>,
    /// How long to wait for it.
    pub timeouts: Timeouts,
    /// The file sets `timeouts.connect`.
    pub fixed_connect: bool,
    /// How long a request may wait while no endpoint takes a connection, up to
    /// `timeouts.total`; `None`: not at all.
    pub wait_for_endpoint: Option<Duration>,
    /// `None`: the default of [`drain_time`](Self::drain_time).
    pub(crate) drain: Option<Duration>,
    /// When to stop asking it.
    pub breaker: BreakerPolicy,
    /// Of its breakers.
    pub tuning: Tuning,
    /// How much one agent may ask of it.
    pub limits: Limits,
    /// The file sets `limits.max_queue`, which then holds at a learned limit, too.
    pub fixed_max_queue: bool,
    /// The same of `limits.queue_timeout`.
    pub fixed_queue_timeout: bool,
    /// Requests in flight to each backend, from all agents together.
    pub fleet_concurrency: Option<u32>,
    /// The load that its backends report.
    pub load_report: Option<LoadReport>,
    /// The protocol of its endpoints.
    pub protocol: UpstreamProtocol,
    /// The `Host` that its backends get; `None`: not configured, so the client's.
    pub host_header: Option<HostHeader>,
    /// Names of header fields reach HTTP/1.1 backends, and clients, in the case in which
    /// they were sent.
    pub preserve_header_case: bool,
    /// How TLS to its endpoints is verified.
    pub tls: UpstreamTls,
    /// Protocols that `Upgrade` may switch to, in lower case, sorted; empty: none.
    pub upgrades: Vec<String>,
    /// When one endpoint is not used for a while.
    pub ejection: Ejection,
    /// Sends related requests to the same endpoint; `None`: off.
    pub affinity: Option<Affinity>,
    /// The `SameSite` attribute of the affinity cookies.
    pub affinity_same_site: SameSite,
    /// Which requests go first when not all may.
    pub priority: PriorityRule,
    /// Retries of failed requests.
    pub retry: Option<Retry>,
    /// The statuses that are retried; empty: the default ones.
    pub retry_statuses: Vec<u16>,
    /// Rate limit.
    pub quota: Option<Quota>,
    /// Answers kept.
    pub fallback: Option<Fallback>,
    /// Further fields that tell callers apart, for its cache.
    pub credential_headers: Vec<String>,
    /// Request headers that identify no user, in addition to those that the cache knows.
    pub harmless_headers: Vec<String>,
    /// Which pages may read the gateway's own answers.
    pub cors: Option<Cors>,
    /// Set if the gateway answers for all of CORS.
    pub cors_answers: Option<CorsOptions>,
    /// How traffic moves between regions.
    pub failover: Option<Failover>,
    /// Active probes.
    pub health_check: Option<HealthCheck>,
    /// The [features](crate::features) without which an agent must not serve it.
    pub requires: Vec<String>,
    /// The filters that its routes inherit.
    pub filters: Filters,
    /// The changes of request and response headers that the service has itself, not by `defaults`. They also apply
    /// to requests that a split or mirror sends it.
    pub own_headers: [HeaderChanges; 2],
}

impl Service {
    /// Its filters, and those of its routes.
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

    /// The fields in which `access` tells backends who calls, on any route. No client may send them.
    pub fn identity_headers(&self) -> BTreeSet<&String> {
        let checks = self.all_filters().flat_map(|filters| &filters.access);
        checks
            .flat_map(|access| access.identity_headers())
            .collect()
    }

    /// The cookie that keeps a client at one endpoint.
    pub fn affinity_cookie(&self) -> Option<&str> {
        match &self.affinity {
            Some(Affinity::Cookie(name)) => Some(name),
            _ => None,
        }
    }

    /// The `Host` that one of its backends gets.
    pub fn host_header_of(&self, backend: &Backend) -> HostHeader {
        let chosen = backend.host_header.as_ref().or(self.host_header.as_ref());
        chosen.cloned().unwrap_or_default()
    }

    /// Long connections leave a drained region within this time; zero: they stay.
    pub fn drain_time(&self) -> Duration {
        self.drain.unwrap_or(Duration::from_secs(30))
    }
}

/// Which requests go to the same endpoint of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Affinity {
    /// Those that come from the same address.
    ClientAddress,
    /// Those with the same value of this header field, name in lower case.
    Header(String),
    /// Those with the same value of this cookie, which the gateway sets.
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

/// Whether browsers send a cookie with requests that other sites start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SameSite {
    /// Only when the user navigates with a safe method, such as GET.
    #[default]
    Lax,
    /// With all requests. This needs HTTPS.
    None,
}

/// Which figure of ORCA's `endpoint-load-metrics` is a backend's load.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct LoadReport {
    /// For example `cpu_utilization` or `named_metrics.num_requests_waiting`.
    pub metric: String,
    /// The value at which it should get no more requests.
    pub full_at: f64,
}
