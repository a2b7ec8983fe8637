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
    cors::Cors,
    diff::leaf,
    features,
    filters::Filters,
    headers::HeaderChanges,
    keys::kind::{STRING, boolean, by_hand, custom, one_of, plain, section},
    naming::{HostHeader, host_header},
    owners,
    settings::{
        self, Ejection, Failover, Fallback, HealthCheck, Limits, LoadReport, PriorityRule, Quota,
        Retry, Timeouts, UpstreamProtocol, UpstreamTls, breaker, failover,
    },
    values,
};

const PROTOCOLS: [(&str, UpstreamProtocol); 2] = [
    ("http1", UpstreamProtocol::Http1),
    ("http2", UpstreamProtocol::Http2),
];

section! {
    /// A service that clients call, with its routes, backends and settings. `defaults` may have these keys too.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Service(s, k) {
        timeouts: Timeouts = Timeouts::default() => section("timeouts", Timeouts::keys), Confined,
            "How long agents wait for the service's backends.";
        breaker, in *s => section("breaker", breaker::keys), Confined,
            "The circuit breaker settings, which decide when a backend stops receiving traffic and how it recovers. \
             See docs/concepts/circuit-breaking.md.";
        limits: Limits = Limits::default() => section("limits", Limits::keys), Confined,
            "Fixed limits on the concurrent requests and connections to each backend.";
        load_report: Option<LoadReport> = None => section("load_report", LoadReport::keys).optional(), Confined,
            "Uses the load that backends report in the ORCA header `endpoint-load-metrics`. A backend that reports \
             full load gets fewer requests.";
        protocol: UpstreamProtocol = UpstreamProtocol::Http1 => one_of(&PROTOCOLS), Confined,
            "The HTTP version that agents use to connect to endpoints. gRPC calls always use HTTP/2. Default: \
             http1.";
        host_header: Option<HostHeader> = None => plain(host_header, STRING).optional(), NeedsGrant,
            "The Host header sent to backends: `client` for the host that the client requested, `endpoint` for the \
             endpoint's own host, or a fixed name. The backend's TLS certificate is verified against the same name. \
             Default: `client`, with a warning if https endpoints have a different name.";
        preserve_header_case: bool = false => boolean(), Confined,
            "Whether to preserve the case of header names between HTTP/1.1 backends and their clients. Headers that \
             the agent adds are then in title case. Default: false, which sends all names in lower case.";
        tls: UpstreamTls = UpstreamTls::default() => section("tls", UpstreamTls::keys).shown_if_set(), Confined,
            "The TLS settings for connections to `https://` endpoints. File paths refer to the agents' hosts.";
        upgrades: Vec<String> = Vec::new() =>
            plain(values::token, STRING).list().fixed(s.fixed_upgrades && s.upgrades.is_empty()), Confined,
            "The protocols that clients may switch to with the Upgrade header, such as `websocket`. By default, only \
             trusted proxies may switch, only to WebSocket, and not if `protocol` is http2.";
        ejection: Ejection = Ejection::default() => section("ejection", settings::ejection), Confined,
            "The settings for ejection, which temporarily stops sending requests to an endpoint that fails while the \
             backend's other endpoints work.";
        affinity: Option<Affinity> = None => plain(values::affinity,
            r#""type": "string", "pattern": "^(client_address|(header|cookie):[!#$%&'*+.^_`|~0-9A-Za-z-]{1,100})$""#).optional(), Confined,
            "Enables sticky sessions by `client_address`, `header:NAME` or `cookie:NAME`. Requests with the same \
             value go to the same endpoint of a region while that endpoint is usable. If unset, each request goes to \
             the less loaded of two randomly chosen endpoints.";
        affinity_same_site: SameSite = SameSite::Lax =>
            one_of(&[("lax", SameSite::Lax), ("none", SameSite::None)]).shown_if_set(), Confined,
            "The SameSite attribute of the affinity cookies. With `none`, browsers also send the cookies with \
             requests from other sites. Cookies set over plain HTTP always use `lax`. Default: `lax`.";
        retry: Option<Retry> = None => section("retry", Retry::keys).optional(), Confined,
            "Retries failed requests that were never sent or that are `repeatable`. Without this section, an agent \
             tries another endpoint or region only after a failed or reset connection, a rejection by the backend, a \
             missed `first_byte` timeout, or a hang at a faulty endpoint or in a region whose breaker is open. The \
             agent also resends requests that an HTTP/2 server did not process. See docs/guides/retries.md.";
        quota: Option<Quota> = None => section("quota", Quota::keys).optional().hidden(), Confined,
            "A rate limit that applies across the whole fleet. Requests over the limit get 429.";
        throttle, in s.quota => section("quota", Quota::keys).optional(), Confined,
            "An older name for `quota`, with the same keys.";
        priority: PriorityRule = PriorityRule::default() => section("priority", PriorityRule::keys), Confined,
            "Decides which requests are served first when there is not enough capacity for all of them.";
        fallback: Option<Fallback> = None => section("fallback", Fallback::keys).optional(), Confined,
            "Caches responses to GET requests, so that agents can serve them during an outage.";
        cors: Option<Cors> = None => section("cors", Cors::keys).optional(), Confined,
            "Lets web pages from other origins read responses (CORS). This can cover all responses, or only those \
             that the gateway generates, such as a 503 with Retry-After.";
        failover, in *s => section("failover", failover::keys).shown_if(|s| s.failover.is_some()), Confined,
            "Controls how traffic moves between regions according to their spare capacity. See \
             docs/concepts/failover.md.";
        health_check: Option<HealthCheck> = None => section("health_check", HealthCheck::keys).optional(), Confined,
            "Enables active health checks, which a few agents in each POP send to the endpoints. An unhealthy \
             endpoint gets no requests while a healthy one exists. If all endpoints of a backend are unhealthy, its \
             requests go to another region, as far as `failover.interchangeable` allows.";
        check_connections: bool = true => boolean(), Confined,
            "Whether a few agents test that idle endpoints, and the new endpoints of a rollout, accept connections. \
             These checks send no request. Turn them off for backends that scale to zero. Default: true.";
    }
    derived {
        /// The team that owns the service.
        pub owner: Option<String> = None,
        /// Whether a gateway sends requests straight to the service while all agents are down.
        pub gateway_bypass: bool = false,
        /// The [features](crate::features) that an agent must support to serve this service.
        pub requires: Vec<String> = Vec::new(),
        /// The routes that direct requests to the service. Empty if it only receives split or mirrored traffic.
        pub routes: Vec<Route> = Vec::new(),
        /// The service's backends, by region. There is at least one.
        pub backends: BTreeMap<RegionName, Backend> = BTreeMap::new(),
        /// The circuit breaker settings for each of the service's backends.
        pub breaker: BreakerPolicy = BreakerPolicy::default(),
        pub(crate) breaker_keys: breaker::Written = breaker::Written::default(),
        /// The HTTP statuses that count as failures of a backend in addition to the built-in ones.
        pub failure_statuses: Vec<u16> = Vec::new(),
        /// Whether the file sets `upgrades`. If not, trusted proxies may switch to WebSocket.
        pub fixed_upgrades: bool = false,
        /// The settings for moving traffic between regions.
        pub failover: Option<Failover> = None,
        /// The `failover.interchangeable` setting, which says what it takes to move a request.
        pub interchangeable: Interchangeable = Interchangeable::default(),
        /// The `failover.primary` setting: the write region of all POPs, until it is moved.
        pub primary: Option<RegionName> = None,
        /// The `failover.role_check` setting, which asks each region whether it accepts writes.
        pub role_check: Option<HealthCheck> = None,
        /// The filters, such as access checks and header changes, that the service's routes inherit.
        pub filters: Filters = Filters::default(),
        /// The request and response header changes set on the service itself, excluding those from `defaults`. They
        /// also apply to requests that another service's route splits or mirrors to this service.
        pub own_headers: [HeaderChanges; 2] = Default::default(),
    }
    after(fields) {
        s.fixed_upgrades |= fields.is_set("upgrades");
        fields.respell_key("quota", "throttle");
        breaker::settle(&fields.at, s);
    }
}

impl Service {
    table! {
        /// The keys that `defaults` cannot have.
        pub(crate) fn own_keys(s: Self, k) {
            requires => custom(features::read, "").shown(|all| Some(leaf(crate::diff::list(all)))).shown_if_set()
                .described(|_| format!(r#""type": "array", "items": {{"enum": {:?}}}"#, features::known())), Confined,
                "The features that an agent must support to serve this service. An agent that lacks one of them responds \
                 with 503.";
            owner => plain(owners::name, "@name").optional(), NeedsGrant,
                "The team that may change this service and that receives its alerts. See docs/guides/teams.md.";
            gateway_bypass => boolean().shown_if_set(), Confined,
                "Whether a gateway sends requests straight to this service while all agents are down. If so, access \
                 rules, `request_headers` and a write region are errors, because the bypass would ignore them. See \
                 docs/guides/existing-gateway.md. Default: false.";
            routes, in () => by_hand(r#""type": "array", "minItems": 1, "maxItems": 1000, "items": {@}"#,
                section("route", |route, k| Route::all_keys(route, k, Timeouts::default()))), Confined,
                "The routes that select requests for this service. Each route needs `path`, `path_prefix` or \
                 `path_regex`. A service without routes gets split or mirrored traffic, or else the requests for which a \
                 gateway names it. If several routes match, the most specific host wins, and then the longest path. See \
                 docs/guides/routes.md for the full order.";
            backends, in () => by_hand(crate::fleet::NAMED, section("backend", |one, k| Backend::keys(one, k, None)))
                .required(""), Confined,
                "The service's backends, by region name. A backend is the deployment of the service in one region.";
        }
    }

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
            || !self.priority.trusted_callers.is_empty()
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
        self.timeouts.drain.unwrap_or(Duration::from_secs(30))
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
