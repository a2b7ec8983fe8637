//! The parts of a fleet file with their locations in it, for the checks that span several of them.

use std::collections::BTreeMap;

use fleet_rules::ids::{PopId, RegionName, ServiceName};

use crate::{
    model::{Backend, Pop, Route, Service},
    read::At,
};

/// The POPs, each with its location in the file.
pub(crate) type Pops<'a> = BTreeMap<PopId, (At<'a>, Pop)>;

/// A parsed service, with the locations of its parts in the file.
pub(crate) struct ServiceRead<'a> {
    pub(crate) at: At<'a>,
    /// The service's index among the services, in the order in which the file lists them, starting
    /// at 0.
    pub(crate) position: usize,
    pub(crate) routes: Vec<(At<'a>, Route)>,
    pub(crate) backends: Backends<'a>,
    /// The service's settings, without its routes and backends.
    pub(crate) settings: Service,
}

impl ServiceRead<'_> {
    pub(crate) fn into_service(self) -> Service {
        let mut routes: Vec<_> = self.routes.into_iter().map(|(_, route)| route).collect();
        routes.shrink_to_fit();
        Service {
            routes,
            backends: self
                .backends
                .into_iter()
                .filter_map(|(region, (_, backend))| Some((region, backend?)))
                .collect(),
            ..self.settings
        }
    }
}

pub(crate) type Backends<'a> = BTreeMap<RegionName, (At<'a>, Option<Backend>)>;

pub(crate) type Services<'a> = BTreeMap<ServiceName, ServiceRead<'a>>;
