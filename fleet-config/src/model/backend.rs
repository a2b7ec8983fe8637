//! A backend and its endpoints.

use std::{collections::BTreeMap, fmt};

use breaker_core::ids::BackendName;

use crate::{discovery::KubernetesService, headers::HeaderChanges, naming::HostHeader};

/// One service in one region.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct Backend {
    /// `service/region`.
    pub name: BackendName,
    /// Its addresses, at least one, without repetition.
    pub endpoints: Vec<Endpoint>,
    /// Requests a second it takes; `None`: learned.
    pub capacity_rps: Option<f64>,
    /// The `Host` that it gets; `None`: as its service says.
    pub host_header: Option<HostHeader>,
    /// In front of every path that it is asked for, without a trailing slash.
    pub path: Option<String>,
    /// Changes of its requests' fields, after those of their route.
    pub request_headers: HeaderChanges,
    /// `kubernetes`: for agents in the cluster of its region.
    pub kubernetes: Option<KubernetesService>,
    /// `srv`: the name of SRV records.
    pub srv: Option<String>,
    /// How to speak to their targets.
    pub srv_scheme: Scheme,
    /// Requests a second that each ready endpoint takes.
    pub capacity_rps_per_endpoint: Option<f64>,
    /// Its names at Envoys, besides `SERVICE-REGION`.
    pub envoy_clusters: Vec<String>,
    /// The proportion among its clusters at one Envoy.
    pub envoy_weights: BTreeMap<String, u32>,
}

impl Backend {
    /// Without endpoints and settings.
    pub(crate) fn new(name: BackendName) -> Self {
        Self {
            name,
            endpoints: Vec::new(),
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

    /// Whether its endpoints come and go.
    pub fn is_discovered(&self) -> bool {
        self.kubernetes.is_some() || self.srv.is_some()
    }

    /// Its names at Envoys without any setting: `SERVICE-REGION` and the like.
    pub fn usual_clusters(&self) -> [String; 4] {
        ['-', '.', '_', '/']
            .map(|joint| format!("{}{joint}{}", self.name.service(), self.name.region()))
    }

    /// Those that the file gives it.
    pub fn named_clusters(&self) -> impl Iterator<Item = &String> {
        self.envoy_clusters.iter().chain(self.envoy_weights.keys())
    }
}

/// One address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// How to speak to it.
    pub scheme: Scheme,
    /// A DNS name in lower case, with its final dot if it was written with one, an IPv4
    /// address, or an IPv6 address without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scheme, host, port } = self;
        match host.contains(':') {
            true => write!(f, "{scheme}://[{host}]:{port}"),
            false => write!(f, "{scheme}://{host}:{port}"),
        }
    }
}

/// How to speak to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheme {
    /// Over TCP.
    Http,
    /// Over TLS.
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
