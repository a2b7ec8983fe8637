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
pub struct FleetOptions(Arc<BTreeMap<ServiceName, ServiceOptions>>);

impl FleetOptions {
    /// Keeps only those that are not the defaults.
    pub(crate) fn new(all: impl Iterator<Item = (ServiceName, ServiceOptions)>) -> Self {
        let set = all.filter(|(_, options)| *options != ServiceOptions::default());
        Self(Arc::new(set.collect()))
    }

    /// Those of one service; the defaults for an unknown one.
    pub fn of(&self, service: &str) -> ServiceOptions {
        self.0.get(service).cloned().unwrap_or_default()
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
}
