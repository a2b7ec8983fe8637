//! The settings that the types of the first release have no field for. Their fields are those of the [model](crate::model).

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, LazyLock, OnceLock},
    time::Duration,
};

use breaker_core::{
    Tuning,
    ids::{BackendName, RegionName, ServiceName},
};

use super::FleetConfig;
use crate::{
    cors::CorsOptions,
    discovery::KubernetesService,
    filters::Filters,
    headers::HeaderChanges,
    model::{self, LoadReport, Scheme},
    redirect::Redirect,
    repeatable::Repeatable,
    respond::Respond,
    settings::Timeouts,
    split::Shares,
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
#[derive(Debug, Clone, Default)]
pub struct FleetOptions {
    pub(super) fleet: Arc<model::Fleet>,
    /// Those that are not the defaults; made when they are first asked for.
    pub(super) services: Arc<OnceLock<BTreeMap<ServiceName, ServiceOptions>>>,
}

impl PartialEq for FleetOptions {
    fn eq(&self, other: &Self) -> bool {
        (self.services(), self.route_order()) == (other.services(), other.route_order())
    }
}

impl FleetOptions {
    fn services(&self) -> &BTreeMap<ServiceName, ServiceOptions> {
        let all = self
            .fleet
            .services
            .iter()
            .map(|(name, service)| (name.clone(), ServiceOptions::of(service)));
        self.services.get_or_init(|| {
            all.filter(|(_, options)| *options != ServiceOptions::default())
                .collect()
        })
    }

    /// The services whose routes can tie, in the file's order. The first wins.
    pub fn route_order(&self) -> &[ServiceName] {
        &self.fleet.route_order
    }

    /// Those of one service; the defaults for an unknown one.
    pub fn of(&self, service: &str) -> &ServiceOptions {
        static DEFAULTS: LazyLock<ServiceOptions> = LazyLock::new(ServiceOptions::default);
        self.services().get(service).unwrap_or(&DEFAULTS)
    }

    /// Those of one backend, if it has any.
    pub fn of_backend(&self, name: &BackendName) -> Option<&BackendOptions> {
        self.of(name.service()).backends.get(name.region())
    }

    /// The filters of all services and routes.
    pub fn filters(&self) -> impl Iterator<Item = &Filters> {
        self.services().values().flat_map(|service| {
            let of_routes = service.routes.iter().map(|route| &route.filters);
            of_routes.chain([&service.filters])
        })
    }

    /// The files with values of header fields that each agent's host must have.
    pub fn value_files(&self) -> BTreeSet<&PathBuf> {
        self.fleet.value_files()
    }

    /// See [`model::Fleet::splits`].
    pub fn splits(&self) -> BTreeMap<(ServiceName, ServiceName), f64> {
        self.fleet.splits()
    }
}

/// A service's settings beside its [`Service`](crate::Service).
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct ServiceOptions {
    pub tuning: Tuning,
    pub fixed_connect: bool,
    pub fixed_max_queue: bool,
    pub fixed_queue_timeout: bool,
    pub wait_for_endpoint: Option<Duration>,
    pub requires: Vec<String>,
    pub fleet_concurrency: Option<u32>,
    pub load_report: Option<LoadReport>,
    pub filters: Filters,
    pub own_headers: [HeaderChanges; 2],
    pub cors: Option<CorsOptions>,
    pub affinity_cookie: Option<String>,
    pub retry_statuses: Vec<u16>,
    pub credential_headers: Vec<String>,
    pub backends: BTreeMap<RegionName, BackendOptions>,
    pub(crate) routes: Vec<RouteOptions>,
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
    pub filters: Filters,
    pub redirect: Option<Redirect>,
    pub respond: Option<Respond>,
    pub path_rewrite: Option<String>,
    pub timeouts: Option<Timeouts>,
    pub split: Shares,
    pub mirror: Shares,
    pub repeatable: Repeatable,
}

/// A backend's settings beside its [`Backend`](crate::Backend).
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct BackendOptions {
    pub kubernetes: Option<KubernetesService>,
    pub srv: Option<String>,
    pub capacity_rps_per_endpoint: Option<f64>,
    pub envoy_clusters: Vec<String>,
    pub(super) envoy_weights: BTreeMap<String, u32>,
    pub(super) srv_speaks_tls: bool,
}

impl BackendOptions {
    /// `envoy_weights`: the proportion among its clusters at one Envoy.
    pub const fn envoy_weights(&self) -> &BTreeMap<String, u32> {
        &self.envoy_weights
    }

    /// How to speak to the targets of its SRV records.
    pub fn srv_scheme(&self) -> Scheme {
        if self.srv_speaks_tls {
            Scheme::Https
        } else {
            Scheme::Http
        }
    }

    /// Whether its endpoints come and go.
    pub fn is_discovered(&self) -> bool {
        self.kubernetes.is_some() || self.srv.is_some()
    }
}
