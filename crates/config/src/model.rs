//! The validated configuration. Each key of the fleet file is a field of the fleet, a service, a route or a backend.

mod backend;
mod route;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    path::PathBuf,
};

use fleet_rules::ids::{BackendName, PopId, RegionName, ServiceName};

pub(crate) use self::backend::SCHEMES;
pub use self::{
    backend::{Backend, Endpoint, Scheme},
    route::{HostPattern, PathMatch, Route, RouteEntry},
    service::{Affinity, SameSite, Service},
};
use crate::filters::Filters;
pub use crate::{owners::Owner, rollout::Rollout, settings::LoadReport};

/// The validated contents of a fleet file.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Fleet {
    /// The POPs (edge locations), by name.
    pub pops: BTreeMap<PopId, Pop>,
    /// The services by name, with inherited settings already applied.
    pub services: BTreeMap<ServiceName, Service>,
    /// The services whose routes can tie, in file order. Two routes tie if they match a request
    /// equally well, and the route of the earlier service then wins.
    pub route_order: Vec<ServiceName>,
    /// The fleet file's `defaults` section, whose settings every service inherits unless it sets
    /// its own.
    pub defaults: Service,
    /// The settings for staged rollouts. If `None`, changes reach all agents at once.
    pub rollout: Option<Rollout>,
    /// The permissions granted to each owner, by name. An owner is a team that applies its own
    /// configuration files.
    pub owners: BTreeMap<String, Owner>,
    /// Warnings about settings in the fleet file that are valid but probably unintended, one
    /// sentence each.
    pub warnings: Vec<String>,
    /// The mistakes that [`check_hazards`](Self::check_hazards) rejects.
    pub(crate) hazards: crate::error::Hazards,
}

/// A POP (point of presence), which is one edge location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pop {
    /// The regions to which this POP may send requests, the most preferred first. No region appears
    /// twice.
    pub region_order: Vec<RegionName>,
}

impl Fleet {
    /// Returns the service called `name`, or the defaults if there is no such service.
    pub fn service(&self, name: &str) -> &Service {
        self.services.get(name).unwrap_or(&self.defaults)
    }

    /// Returns every backend, sorted by service and then by region.
    pub fn backends(&self) -> impl Iterator<Item = &Backend> {
        self.services
            .values()
            .flat_map(|service| service.backends.values())
    }

    /// Returns the backend called `name`, if there is one.
    pub fn backend(&self, name: &BackendName) -> Option<&Backend> {
        self.service(name.service()).backends.get(name.region())
    }

    /// Returns the backend called `name` together with its service.
    pub fn backend_with_service(&self, name: &BackendName) -> Option<(&Service, &Backend)> {
        let service = self.services.get(name.service())?;
        Some((service, service.backends.get(name.region())?))
    }

    /// Returns a service's backends in the order in which a POP prefers them.
    pub fn region_order<'a>(
        &'a self,
        pop: &str,
        service: &str,
    ) -> impl Iterator<Item = &'a Backend> + use<'a> {
        let regions = self
            .pops
            .get(pop)
            .into_iter()
            .flat_map(|pop| &pop.region_order);
        let service = self.service(service);
        regions.filter_map(|region| service.backends.get(region))
    }

    /// Returns all routes in order of precedence: if two routes match a request equally well, the
    /// earlier one wins.
    pub fn routes(&self) -> impl Iterator<Item = RouteEntry<'_>> {
        let positions: HashMap<_, _> = self.route_order.iter().zip(0_usize..).collect();
        let mut services = Vec::from_iter(&self.services);
        services.sort_by_key(|(name, _)| positions.get(name));
        let routes = services.into_iter().flat_map(|(name, service)| {
            service
                .routes
                .iter()
                .enumerate()
                .map(move |(index, route)| (name, service, index, route))
        });
        routes
            .enumerate()
            .map(|(number, (name, service, index, route))| RouteEntry {
                name,
                service,
                index,
                number,
                route,
            })
    }

    /// Returns the filters (access checks, header changes and so on) of all services and routes.
    pub fn filters(&self) -> impl Iterator<Item = &Filters> {
        self.services.values().flat_map(Service::all_filters)
    }

    /// Returns the files from which header values are read. They must exist on each agent's host.
    pub fn value_files(&self) -> BTreeSet<&PathBuf> {
        self.services
            .values()
            .flat_map(Service::value_files)
            .collect()
    }

    /// Returns the fleet's traffic splits. Each key is a service and another service to which it
    /// sends part of its requests. Each value is the largest share that any one route sends there.
    pub fn splits(&self) -> BTreeMap<(ServiceName, ServiceName), f64> {
        let mut splits = BTreeMap::new();
        for (name, service) in &self.services {
            for (target, share) in service.routes.iter().flat_map(|route| &route.split) {
                let largest = splits.entry((name.clone(), target.clone())).or_default();
                *largest = share.max(*largest);
            }
        }
        splits
    }
}
