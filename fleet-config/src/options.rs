//! Settings that [`Service`](crate::Service) and its parts have no field for: those are released,
//! and cannot gain one.
//!
//! A new key of a service is a field of [`ServiceOptions`]. It is read in `sections.rs`, shown in
//! `diff/options.rs` and described in docs/fleet.schema.json.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use breaker_core::{Tuning, ids::ServiceName};

use crate::model::FleetConfig;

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
    pub fn of(&self, service: &str) -> ServiceOptions {
        self.services.get(service).cloned().unwrap_or_default()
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
    /// How long a request may wait while no endpoint takes a connection, up to
    /// `timeouts.total`; `None`: not at all.
    pub wait_for_endpoint: Option<Duration>,
    /// The [features](crate::features) without which an agent must not serve it.
    pub requires: Vec<String>,
    /// Requests in flight to each backend, from all agents together.
    pub fleet_concurrency: Option<u32>,
    /// The load that its backends report.
    pub load_report: Option<LoadReport>,
    /// `None`: the default of [`drain_time`](Self::drain_time).
    pub(crate) drain: Option<Duration>,
}

impl ServiceOptions {
    /// Long connections leave a drained region within this time; zero: they stay.
    pub fn drain_time(&self) -> Duration {
        self.drain.unwrap_or(Duration::from_secs(30))
    }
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
