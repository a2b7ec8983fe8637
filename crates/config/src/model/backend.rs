//! The validated settings of a backend and its endpoints.

use std::{collections::BTreeMap, fmt};

use fleet_rules::ids::BackendName;

use crate::{
    backends,
    diff::{leaf, list},
    discovery::{self, KubernetesService},
    headers::{self, HeaderChanges},
    keys::kind::{STRING, custom, one_of, plain, positive_number, section, text},
    naming::{HostHeader, host_header, path_in_front},
};

pub(crate) const SCHEMES: [(&str, Scheme); 2] = [("http", Scheme::Http), ("https", Scheme::Https)];

section! {
    /// The settings of a backend, which is the deployment of one service in one region. `role_port` is the port of the
    /// service's role check.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Backend(s, k, role_port: Option<u16>) {
        endpoints: Vec<Endpoint> = Vec::new() =>
            endpoints(None).required("give a list, for example [\"http://10.0.0.10:8080\"]"), NeedsGrant,
            "The addresses of the backend's servers, as `http://HOST:PORT` or `https://HOST:PORT`.";
        role_check_endpoints: Vec<Endpoint> = Vec::new() => endpoints(role_port), NeedsGrant,
            "The servers that `failover.role_check` asks instead of `endpoints`, such as the region's database \
             hosts. An address without a port gets the check's `port`.";
        capacity_rps: Option<f64> = None => positive_number(1e9).optional(), Confined,
            "The number of requests per second that the backend can serve. Failover traffic from other regions fills \
             the backend up to `failover.target_utilization` of this capacity. If unset, there is no fixed limit, and \
             only the learned concurrency limit and the throttle protect the backend.";
        capacity_rps_per_endpoint: Option<f64> = None => positive_number(1e9).optional(), Confined,
            "The number of requests per second that each ready endpoint can serve. Use this instead of \
             `capacity_rps` if the number of endpoints varies.";
        host_header: Option<HostHeader> = None => plain(host_header, STRING).optional(), NeedsGrant,
            "The Host header sent to backends: `client` for the host that the client requested, `endpoint` for the \
             endpoint's own host, or a fixed name. The backend's TLS certificate is verified against the same name. \
             Default: `client`, with a warning if https endpoints have a different name.";
        path: Option<String> = None => custom(path_in_front, "@path").shown(|path| path.as_ref().map(leaf)), NeedsGrant,
            "A prefix that is added to the path of every request to this backend, except health checks.";
        request_headers: HeaderChanges = HeaderChanges::default() => headers::changes(true).shown_if_set(), Confined,
            "Request header changes that apply only to this backend, for example to add one provider's API key. They \
             are applied after the route's changes.";
        kubernetes: Option<KubernetesService> = None =>
            section("kubernetes", KubernetesService::keys).optional(), Confined,
            "Discovers the backend's endpoints from a Kubernetes Service. Agents that run in this region's cluster \
             use the Service's ready pods instead of `endpoints`. See docs/guides/discovery.md.";
        srv: Option<String> = None => plain(discovery::srv, STRING).optional(), NeedsGrant,
            "A DNS name with SRV records. Agents use the targets of those records instead of `endpoints`.";
        scheme, in s.srv_scheme => one_of(&SCHEMES).shown_if(move |_| has_srv), Confined,
            "The scheme used to connect to the targets of `srv`. Default: https if the SRV name starts with \
             `_https.`, otherwise http.";
        envoy_clusters: Vec<String> = Vec::new() =>
            text().list().shown(|all| Some(leaf(all.join(", ")))).shown_if_set(), NeedsGrant,
            "The names of the Envoy clusters that belong to this backend, in addition to a cluster named \
             `SERVICE-REGION`. If several regions of a service list the same cluster, its requests are attributed to \
             regions by their Envoy locality. See docs/guides/envoy.md.";
        envoy_weights: BTreeMap<String, u32> = BTreeMap::new() => discovery::envoy_weights(), NeedsGrant,
            "The relative weights of this backend's Envoy clusters, by cluster name. Set this if one Envoy has \
             several clusters for the backend, such as a stable version and a canary. Otherwise, Rampmeter sends that \
             Envoy no weights for the service.";
    }
    derived {
        /// The backend's name, in the form `service/region`.
        pub name: BackendName = BackendName::parse("service/region").expect("a valid name"),
        /// The scheme (HTTP or HTTPS) used to connect to the targets of the SRV records.
        pub srv_scheme: Scheme = Scheme::Http,
    }
    before {
        let has_srv = s.srv.is_some();
        let endpoints = |port| {
            custom(move |at| backends::list(at, port), "@endpoints").shown(|all| Some(leaf(list(all)))).shown_if_set()
        };
    }
    after(fields) {
        s.settle_discovery(fields);
        if s.capacity_rps.is_some() && s.capacity_rps_per_endpoint.is_some() {
            fields.at.error("capacity_rps and capacity_rps_per_endpoint are both given: use one of them");
        }
    }
}

impl Backend {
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
