//! The settings that were added after the first release. They need separate structs, because adding
//! fields to the released ones would break their users. The fields are documented in the
//! [model](crate::model).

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

/// The complete contents of a fleet file, in the backwards-compatible types.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct FleetFile {
    /// The POPs and services, with those settings that already existed in the first release.
    pub config: FleetConfig,
    /// The service settings that were added after the first release.
    pub options: FleetOptions,
}

/// Converts a `FleetConfig` into a complete fleet file, using defaults for all settings that were
/// added after the first release.
impl From<FleetConfig> for FleetFile {
    fn from(config: FleetConfig) -> Self {
        let options = FleetOptions::default();
        Self { config, options }
    }
}

/// The settings of every service that were added after the first release. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct FleetOptions {
    pub(super) fleet: Arc<model::Fleet>,
    /// Each service's settings that were added after the first release, computed on first use. A
    /// service is left out if all of them have their default values.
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

    /// Returns the services whose routes can tie, in file order. Two routes tie if they match a
    /// request equally well, and the route of the earlier service then wins.
    pub fn route_order(&self) -> &[ServiceName] {
        &self.fleet.route_order
    }

    /// Returns a service's settings that were added after the first release, or their defaults if
    /// there is no such service.
    pub fn of(&self, service: &str) -> &ServiceOptions {
        static DEFAULTS: LazyLock<ServiceOptions> = LazyLock::new(ServiceOptions::default);
        self.services().get(service).unwrap_or(&DEFAULTS)
    }

    /// Returns a backend's settings that were added after the first release, or `None` if all of
    /// them have their default values.
    pub fn of_backend(&self, name: &BackendName) -> Option<&BackendOptions> {
        self.of(name.service()).backends.get(name.region())
    }

    /// Returns the filters (access checks, header changes and so on) of all services and routes.
    pub fn filters(&self) -> impl Iterator<Item = &Filters> {
        self.services().values().flat_map(|service| {
            let of_routes = service.routes.iter().map(|route| &route.filters);
            of_routes.chain([&service.filters])
        })
    }

    /// Returns the files from which header values are read. They must exist on each agent's host.
    pub fn value_files(&self) -> BTreeSet<&PathBuf> {
        self.fleet.value_files()
    }

    /// Returns each pair of a service and another service to which it sends part of its requests,
    /// with the largest share that any one route sends there. See [`model::Fleet::splits`].
    pub fn splits(&self) -> BTreeMap<(ServiceName, ServiceName), f64> {
        self.fleet.splits()
    }
}

/// The newer settings of a service, which could not be added to the released
/// [`Service`](crate::Service) struct.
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
    /// For the service's route at `index`, returns the settings that were added after the first
    /// release, or their defaults if there is no such route.
    pub fn route(&self, index: usize) -> &RouteOptions {
        static DEFAULTS: LazyLock<RouteOptions> = LazyLock::new(RouteOptions::default);
        self.routes.get(index).unwrap_or(&DEFAULTS)
    }

    /// Returns the headers in which `access` passes the client's identity to backends, on any
    /// route. Clients are not allowed to set them.
    pub fn identity_headers(&self) -> BTreeSet<&String> {
        let filters = self.routes.iter().map(|route| &route.filters);
        let checks = filters
            .chain([&self.filters])
            .flat_map(|filters| &filters.access);
        checks
            .flat_map(|access| access.identity_headers())
            .collect()
    }

    /// Returns the grace period after a region is drained, within which long-lived connections to
    /// it are closed. Zero means that they stay open.
    pub fn drain_time(&self) -> Duration {
        self.drain.unwrap_or(Duration::from_secs(30))
    }
}

/// The newer settings of a route, which could not be added to the released [`Route`](crate::Route)
/// struct.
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

/// The newer settings of a backend, which could not be added to the released
/// [`Backend`](crate::Backend) struct.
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
    /// Returns the relative weights by which an Envoy divides this backend's traffic, if it has
    /// several clusters for the backend.
    pub const fn envoy_weights(&self) -> &BTreeMap<String, u32> {
        &self.envoy_weights
    }

    /// Returns the scheme (HTTP or HTTPS) used to connect to the targets of the backend's SRV
    /// records.
    pub fn srv_scheme(&self) -> Scheme {
        if self.srv_speaks_tls {
            Scheme::Https
        } else {
            Scheme::Http
        }
    }

    /// Returns whether the backend's endpoints come from service discovery.
    pub fn is_discovered(&self) -> bool {
        self.kubernetes.is_some() || self.srv.is_some()
    }
}
