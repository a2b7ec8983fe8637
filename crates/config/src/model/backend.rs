//! The validated settings of a backend and its endpoints.

use std::{collections::BTreeMap, fmt};

use fleet_rules::ids::BackendName;

use crate::{discovery::KubernetesService, headers::HeaderChanges, naming::HostHeader};

/// The settings of a backend, which is the deployment of one service in one region.
#[derive(Debug, Clone, PartialEq)]
pub struct Backend {
    /// The backend's name, in the form `service/region`.
    pub name: BackendName,
    /// The backend's endpoints. There is at least one, and no duplicates.
    pub endpoints: Vec<Endpoint>,
    /// The servers that the role check asks. If empty, it asks the backend's endpoints.
    pub role_check_endpoints: Vec<Endpoint>,
    /// The backend's capacity in requests per second. If `None`, the capacity is learned from
    /// traffic.
    pub capacity_rps: Option<f64>,
    /// The `Host` header sent to this backend. If `None`, the service's setting applies.
    pub host_header: Option<HostHeader>,
    /// The prefix added to the path of every request to this backend, without a trailing slash.
    pub path: Option<String>,
    /// The changes to request headers for this backend, applied after the route's changes.
    pub request_headers: HeaderChanges,
    /// The Kubernetes Service from which the backend's endpoints are discovered. Only agents that
    /// run in this region's cluster use it.
    pub kubernetes: Option<KubernetesService>,
    /// The DNS name whose SRV records list the endpoints.
    pub srv: Option<String>,
    /// The scheme (HTTP or HTTPS) used to connect to the targets of the SRV records.
    pub srv_scheme: Scheme,
    /// The capacity of each ready endpoint, in requests per second.
    pub capacity_rps_per_endpoint: Option<f64>,
    /// The names of the Envoy clusters that stand for this backend, in addition to the default name
    /// `SERVICE-REGION`.
    pub envoy_clusters: Vec<String>,
    /// The relative weights by which an Envoy divides this backend's traffic, if it has several
    /// clusters for the backend. The keys are cluster names.
    pub envoy_weights: BTreeMap<String, u32>,
}

impl Backend {
    /// Creates a backend with no endpoints and default settings.
    pub(crate) fn new(name: BackendName) -> Self {
        Self {
            name,
            endpoints: Vec::new(),
            role_check_endpoints: Vec::new(),
            capacity_rps: None,
            host_header: None,
            path: None,
            request_headers: HeaderChanges::default(),
            kubernetes: None,
            srv: None,
            srv_scheme: Scheme::Http,
            capacity_rps_per_endpoint: None,
            envoy_clusters: Vec::new(),
            envoy_weights: BTreeMap::new(),
        }
    }

    /// Returns whether the backend's endpoints come from service discovery.
    pub fn is_discovered(&self) -> bool {
        self.kubernetes.is_some() || self.srv.is_some()
    }

    /// Returns the Envoy cluster names that map to this backend by default: the service and region
    /// joined by `-`, `.`, `_` or `/`.
    pub fn usual_clusters(&self) -> [String; 4] {
        ['-', '.', '_', '/']
            .map(|joint| format!("{}{joint}{}", self.name.service(), self.name.region()))
    }

    /// Returns the Envoy cluster names that the fleet file explicitly assigns to this backend,
    /// under `envoy_clusters` or `envoy_weights`.
    pub fn named_clusters(&self) -> impl Iterator<Item = &String> {
        self.envoy_clusters.iter().chain(self.envoy_weights.keys())
    }
}

/// One network address of a backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// The scheme (HTTP or HTTPS) used to connect to the endpoint.
    pub scheme: Scheme,
    /// The endpoint's host: an IPv4 address, an IPv6 address without brackets, or a lower-case DNS
    /// name. A DNS name keeps its trailing dot if it was written with one.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scheme, host, port } = self;
        if host.contains(':') {
            write!(f, "{scheme}://[{host}]:{port}")
        } else {
            write!(f, "{scheme}://{host}:{port}")
        }
    }
}

/// The URL scheme of an endpoint, which determines whether connections use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// HTTP over plain TCP.
    Http,
    /// HTTP over TLS.
    Https,
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http => f.write_str("http"),
            Self::Https => f.write_str("https"),
        }
    }
}
