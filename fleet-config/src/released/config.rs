//! The configuration types of the first release, kept for compatibility. Their fields are
//! documented in the [model](crate::model).

use std::{collections::BTreeMap, fmt};

use breaker_core::{
    ids::{BackendName, PopId, RegionName, ServiceName},
    policy::BreakerPolicy,
};

use crate::{
    cors::Cors,
    model::{self, Endpoint, HostPattern, Pop},
    naming::HostHeader,
    paths,
    settings::{
        Ejection, Failover, Fallback, HealthCheck, Limits, Priority, PriorityRule, Quota, Retry,
        Timeouts, UpstreamProtocol, UpstreamTls,
    },
};

/// A fleet's configuration, as a backwards-compatible view of [`model::Fleet`].
#[derive(Debug, Clone, PartialEq)]
pub struct FleetConfig {
    pub pops: BTreeMap<PopId, Pop>,
    pub services: BTreeMap<ServiceName, Service>,
    pub warnings: Vec<String>,
}

/// A service's settings, as a backwards-compatible view of [`model::Service`].
#[derive(Debug, Clone, PartialEq)]
pub struct Service {
    pub routes: Vec<Route>,
    pub backends: BTreeMap<RegionName, Backend>,
    pub timeouts: Timeouts,
    pub breaker: BreakerPolicy,
    pub limits: Limits,
    pub protocol: UpstreamProtocol,
    pub host_header: Option<HostHeader>,
    pub preserve_header_case: bool,
    pub tls: UpstreamTls,
    pub upgrades: Vec<String>,
    pub ejection: Ejection,
    pub affinity: Option<Affinity>,
    pub priority: PriorityRule,
    pub retry: Option<Retry>,
    pub throttle: Option<Quota>,
    pub fallback: Option<Fallback>,
    pub cors: Option<Cors>,
    pub failover: Option<Failover>,
    pub health_check: Option<HealthCheck>,
}

/// A route's settings, as a backwards-compatible view of [`model::Route`].
#[derive(Debug, Clone, PartialEq)]
pub struct Route {
    pub hosts: Vec<HostPattern>,
    pub path: PathMatch,
    pub methods: Vec<String>,
    pub headers: Vec<(String, String)>,
    pub priority: Option<Priority>,
    pub max_request_bytes: Option<u64>,
    pub prefix_rewrite: Option<String>,
    pub normalize_path: bool,
}

/// A backend's settings, as a backwards-compatible view of [`model::Backend`].
#[derive(Debug, Clone, PartialEq)]
pub struct Backend {
    pub name: BackendName,
    pub endpoints: Vec<Endpoint>,
    pub capacity_rps: Option<f64>,
    pub host_header: Option<HostHeader>,
    pub path: Option<String>,
}

/// The rule that determines which requests go to the same endpoint of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Affinity {
    ClientAddress,
    Header(String),
}

impl std::fmt::Display for Affinity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::ClientAddress => f.write_str("client_address"),
            Self::Header(name) => write!(f, "header:{name}"),
        }
    }
}

/// A route's condition on the request path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathMatch {
    Prefix(String),
    Exact(String),
}

/// Marker characters with which newer route conditions are stored in the released `Route` and
/// `PathMatch` types, which cannot gain fields or variants. A regular expression is stored as an
/// exact path that starts with [`REGEX_MARK`]. A query parameter is stored as a header whose name
/// starts with [`QUERY_MARK`]. No real request has such a path or header, so code that is unaware
/// of the markers never matches the route.
pub(super) const REGEX_MARK: char = '~';
pub(super) const QUERY_MARK: char = '?';

impl Route {
    /// Returns the route's `path_regex`, which must match the whole path.
    pub fn regex(&self) -> Option<&str> {
        self.path.regex()
    }

    /// Returns the headers that a request must have, as (name, value) pairs.
    pub fn header_fields(&self) -> impl Iterator<Item = (&str, &str)> {
        let fields = self
            .headers
            .iter()
            .filter(|(name, _)| !name.starts_with(QUERY_MARK));
        fields.map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns the query parameters that a request must have, as (name, value) pairs.
    pub fn query(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.headers.iter();
        all.filter_map(|(name, value)| Some((name.strip_prefix(QUERY_MARK)?, value.as_str())))
    }

    /// Describes the route's match conditions as text with secrets hidden, such as
    /// `path_prefix /pay; methods GET`. See [`model::Route::conditions`].
    pub fn conditions(&self) -> String {
        self.over(model::Route::default()).conditions()
    }
}

impl PathMatch {
    pub(super) fn regex(&self) -> Option<&str> {
        match self {
            Self::Exact(text) => text.strip_prefix(REGEX_MARK),
            Self::Prefix(_) => None,
        }
    }

    /// Returns whether `path` meets this path condition. The path must be normalised and have no
    /// query.
    pub fn matches(&self, path: &str) -> bool {
        match self {
            Self::Exact(exact) => path == exact,
            Self::Prefix(prefix) => paths::has_prefix(path, prefix),
        }
    }

    /// Replaces the matched part of `path` with `to`. The path must match this condition.
    pub fn rewrite(&self, path: &str, to: &str) -> String {
        match self {
            Self::Exact(_) => to.to_owned(),
            Self::Prefix(prefix) => paths::replace_prefix(path, prefix, to),
        }
    }
}

impl fmt::Display for PathMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_model().fmt(f)
    }
}

impl Service {
    /// Returns the `Host` header setting that applies to `backend`.
    pub fn host_header_of(&self, backend: &Backend) -> HostHeader {
        let chosen = backend.host_header.as_ref().or(self.host_header.as_ref());
        chosen.cloned().unwrap_or_default()
    }

    /// Returns the TLS settings for `backend`. Unless `server_name` is set, a fixed `host_header`
    /// name is used to verify the certificate.
    pub fn tls_of(&self, backend: &Backend) -> UpstreamTls {
        self.tls.for_host(&self.host_header_of(backend))
    }
}

impl FleetConfig {
    /// Returns every backend with its service, sorted by service and then by region.
    pub fn backends(&self) -> impl Iterator<Item = (&BackendName, &Service, &Backend)> {
        self.services.values().flat_map(|service| {
            let backends = service.backends.values();
            backends.map(move |backend| (&backend.name, service, backend))
        })
    }

    /// Returns the backend called `name` together with its service.
    pub fn backend(&self, name: &BackendName) -> Option<(&Service, &Backend)> {
        let service = self.services.get(name.service())?;
        Some((service, service.backends.get(name.region())?))
    }

    /// Returns the circuit breaker settings of the backend called `name`.
    pub fn policy(&self, name: &BackendName) -> Option<&BreakerPolicy> {
        self.backend(name).map(|(service, _)| &service.breaker)
    }

    /// Returns a service's backends in the order in which `pop` prefers them, leaving out regions
    /// that the POP does not list. The result is empty for an unknown POP or service.
    pub fn region_order<'a>(
        &'a self,
        pop: &PopId,
        service: &ServiceName,
    ) -> impl Iterator<Item = &'a Backend> + use<'a> {
        let order = self.pops.get(pop).map(|pop| pop.region_order.as_slice());
        let service = self.services.get(service);
        order
            .unwrap_or_default()
            .iter()
            .filter_map(move |region| service?.backends.get(region))
    }
}
