//! Settings that [`Service`](crate::Service) and its parts have no field for: those are released,
//! and cannot gain one.
//!
//! A new key is a field of [`ServiceOptions`], [`RouteOptions`] or [`BackendOptions`]. It is shown in
//! `diff/options.rs` and described in docs/fleet.schema.json.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, LazyLock},
    time::Duration,
};

use breaker_core::{
    Tuning,
    ids::{BackendName, RegionName, ServiceName},
};

use crate::{
    cors::CorsOptions, discovery::BackendOptions, filters::Filters, headers::HeaderChanges,
    model::FleetConfig, redirect::Redirect, repeatable::Repeatable, respond::Respond,
    settings::Timeouts, split::Shares,
};

/// Everything that a fleet file says.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct FleetFile {
    /// POPs, services and their settings.
    pub config: FleetConfig,
    /// The other settings of its services.
    pub options: FleetOptions,
}

/// With default options.
impl From<FleetConfig> for FleetFile {
    fn from(config: FleetConfig) -> Self {
        let options = FleetOptions::default();
        Self { config, options }
    }
}

/// The options of every service; cheap to clone.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FleetOptions {
    services: Arc<BTreeMap<ServiceName, ServiceOptions>>,
    route_order: Arc<[ServiceName]>,
}

impl FleetOptions {
    /// Keeps only those that are not the defaults.
    pub(crate) fn new(
        all: impl Iterator<Item = (ServiceName, ServiceOptions)>,
        route_order: Vec<ServiceName>,
    ) -> Self {
        let set = all.filter(|(_, options)| *options != ServiceOptions::default());
        Self {
            services: Arc::new(set.collect()),
            route_order: route_order.into(),
        }
    }

    /// The services whose routes can tie, in the file's order. The first wins.
    pub fn route_order(&self) -> &[ServiceName] {
        &self.route_order
    }

    /// Those of one service; the defaults for an unknown one.
    pub fn of(&self, service: &str) -> &ServiceOptions {
        static DEFAULTS: LazyLock<ServiceOptions> = LazyLock::new(ServiceOptions::default);
        self.services.get(service).unwrap_or(&DEFAULTS)
    }

    /// Those of one backend, if it has any.
    pub fn of_backend(&self, name: &BackendName) -> Option<&BackendOptions> {
        self.of(name.service()).backends.get(name.region())
    }

    /// The filters of all services and routes.
    pub fn filters(&self) -> impl Iterator<Item = &Filters> {
        self.services.values().flat_map(|service| {
            let of_routes = service.routes.iter().map(|route| &route.filters);
            of_routes.chain([&service.filters])
        })
    }

    /// The files with values of header fields that each agent's host must have.
    pub fn value_files(&self) -> BTreeSet<&PathBuf> {
        self.filters().flat_map(Filters::value_files).collect()
    }

    /// Each service with a target of its splits, and the largest share that a route sends there.
    pub fn splits(&self) -> BTreeMap<(ServiceName, ServiceName), f64> {
        let mut splits = BTreeMap::new();
        for (name, service) in &*self.services {
            for (target, share) in service.routes.iter().flat_map(|route| &route.split) {
                let largest = splits.entry((name.clone(), target.clone())).or_default();
                *largest = share.max(*largest);
            }
        }
        splits
    }
}

/// A service's settings beside its [`Service`](crate::Service).
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct ServiceOptions {
    /// Of its breakers.
    pub tuning: Tuning,
    /// The file sets `timeouts.connect`.
    pub fixed_connect: bool,
    /// The file sets `limits.max_queue`, which then holds at a learned limit, too.
    pub fixed_max_queue: bool,
    /// The same of `limits.queue_timeout`.
    pub fixed_queue_timeout: bool,
    /// How long a request may wait while no endpoint takes a connection, up to
    /// `timeouts.total`; `None`: not at all.
    pub wait_for_endpoint: Option<Duration>,
    /// The [features](crate::features) without which an agent must not serve it.
    pub requires: Vec<String>,
    /// Requests in flight to each backend, from all agents together.
    pub fleet_concurrency: Option<u32>,
    /// The load that its backends report.
    pub load_report: Option<LoadReport>,
    /// The filters that its routes inherit.
    pub filters: Filters,
    /// The changes of request and response headers that the service has itself, not by `defaults`. They also apply
    /// to requests that a split or mirror sends it.
    pub own_headers: [HeaderChanges; 2],
    /// Set if the gateway answers for all of CORS.
    pub cors: Option<CorsOptions>,
    /// The cookie that keeps a client at one endpoint.
    pub affinity_cookie: Option<String>,
    /// The statuses that are retried; empty: the default ones.
    pub retry_statuses: Vec<u16>,
    /// Further fields that tell callers apart, for its cache.
    pub credential_headers: Vec<String>,
    /// Of the backends that have any.
    pub backends: BTreeMap<RegionName, BackendOptions>,
    /// One for each route; none if all have the defaults.
    pub(crate) routes: Vec<RouteOptions>,
    /// `None`: the default of [`drain_time`](Self::drain_time).
    pub(crate) drain: Option<Duration>,
}

impl ServiceOptions {
    /// Those of the route at this place.
    pub fn route(&self, index: usize) -> &RouteOptions {
        static DEFAULTS: LazyLock<RouteOptions> = LazyLock::new(RouteOptions::default);
        self.routes.get(index).unwrap_or(&DEFAULTS)
    }

    /// The fields in which `access` tells backends who calls, on any route. No client may send them.
    pub fn identity_headers(&self) -> BTreeSet<&String> {
        let filters = self.routes.iter().map(|route| &route.filters);
        let checks = filters
            .chain([&self.filters])
            .flat_map(|filters| &filters.access);
        checks
            .flat_map(|access| access.identity_headers())
            .collect()
    }

    /// Long connections leave a drained region within this time; zero: they stay.
    pub fn drain_time(&self) -> Duration {
        self.drain.unwrap_or(Duration::from_secs(30))
    }
}

/// A route's settings beside its [`Route`](crate::Route).
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct RouteOptions {
    /// Its filters, with those of its service.
    pub filters: Filters,
    /// It redirects.
    pub redirect: Option<Redirect>,
    /// It has a fixed answer.
    pub respond: Option<Respond>,
    /// The whole path for backends, with `$1` for a group of `path_regex`.
    pub path_rewrite: Option<String>,
    /// `None`: those of its service.
    pub timeouts: Option<Timeouts>,
    /// Other services that serve a share of its requests.
    pub split: Shares,
    /// Other services that get a copy of a share of them.
    pub mirror: Shares,
    /// Which of them may reach backends twice.
    pub repeatable: Repeatable,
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
