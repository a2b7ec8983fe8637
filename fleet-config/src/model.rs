//! The fleet as validated. Each key of the file is a field of what it is written in: the fleet, a service, a route or a
//! backend. A new key is also shown in `diff.rs`, and described in docs/fleet.schema.json.

mod backend;
mod route;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    path::PathBuf,
};

use breaker_core::ids::{BackendName, PopId, RegionName, ServiceName};

pub use self::{
    backend::{Backend, Endpoint, Scheme},
    route::{HostPattern, PathMatch, Route, RouteEntry},
    service::{Affinity, LoadReport, SameSite, Service},
};
use crate::filters::Filters;
pub use crate::{owners::Owner, rollout::Rollout};

/// Everything that a fleet file says.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Fleet {
    /// Edge locations.
    pub pops: BTreeMap<PopId, Pop>,
    /// Services, with what they inherit.
    pub services: BTreeMap<ServiceName, Service>,
    /// The services whose routes can tie, in the file's order. The first wins.
    pub route_order: Vec<ServiceName>,
    /// What services inherit.
    pub defaults: Service,
    /// How a change goes out; `None`: to all agents at once.
    pub rollout: Option<Rollout>,
    /// Owners who apply their own files.
    pub owners: BTreeMap<String, Owner>,
    /// Warnings about accepted settings, one sentence each.
    pub warnings: Vec<String>,
}

/// One edge location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pop {
    /// Regions in the order this POP prefers them, without repetition.
    pub region_order: Vec<RegionName>,
}

impl Fleet {
    /// A service by its name; the defaults for an unknown one.
    pub fn service(&self, name: &str) -> &Service {
        self.services.get(name).unwrap_or(&self.defaults)
    }

    /// Every backend, by service, then by region.
    pub fn backends(&self) -> impl Iterator<Item = &Backend> {
        self.services
            .values()
            .flat_map(|service| service.backends.values())
    }

    /// One backend.
    pub fn backend(&self, name: &BackendName) -> Option<&Backend> {
        self.service(name.service()).backends.get(name.region())
    }

    /// A service's backends in the order that a POP prefers them.
    pub fn region_order<'a>(
        &'a self,
        pop: &str,
        service: &str,
    ) -> impl Iterator<Item = &'a Backend> + use<'a> {
        let (regions, service) = (
            self.pops
                .get(pop)
                .into_iter()
                .flat_map(|pop| &pop.region_order),
            self.service(service),
        );
        regions.filter_map(|region| service.backends.get(region))
    }

    /// All routes, in the order that decides ties.
    pub fn routes(&self) -> impl Iterator<Item = RouteEntry<'_>> {
        let places: HashMap<_, _> = self.route_order.iter().zip(0_usize..).collect();
        let mut services = Vec::from_iter(&self.services);
        services.sort_by_key(|(name, _)| places.get(name));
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

    /// The filters of all services and routes.
    pub fn filters(&self) -> impl Iterator<Item = &Filters> {
        self.services.values().flat_map(Service::all_filters)
    }

    /// The files with values of header fields that each agent's host must have.
    pub fn value_files(&self) -> BTreeSet<&PathBuf> {
        self.services
            .values()
            .flat_map(Service::value_files)
            .collect()
    }

    /// Each service with a target of its splits, and the largest share that a route sends there.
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
