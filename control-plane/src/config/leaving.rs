//! Services that a file drops while callers use them: removing one must be deliberate, and a
//! file that was cut short does not.

use std::fmt;

use breaker_core::ids::ServiceName;
use fleet_config::{FleetConfig, FleetFile, Route, Service};

use super::Fleet;
use crate::plane::Plane;

/// Services that callers use, and how many requests a second they want.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct InUse(Vec<(ServiceName, f64)>);

impl InUse {
    /// Services in use of which `next` has neither the name nor all routes.
    pub(super) fn dropped(plane: &Plane, live: &FleetConfig, next: &FleetConfig) -> Self {
        let dropped = live.services.iter().filter(|(name, service)| {
            let gone = |route: &Route| !next.services.values().any(|s| has_route(s, route));
            !next.services.contains_key(*name) && service.routes.iter().any(gone)
        });
        let used = dropped.filter_map(|(name, service)| {
            let wanted = wanted(plane, name, service)?;
            Some((name.clone(), wanted))
        });
        Self(used.collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &ServiceName> {
        self.0.iter().map(|(name, _)| name)
    }

    /// Callers left one of them, or an operator drained it: it may go now.
    pub(super) fn may_one_go(&self, plane: &Plane, live: &FleetConfig) -> bool {
        let is_used = |name: &ServiceName| {
            let service = live.services.get(name);
            service.is_some_and(|service| wanted(plane, name, service).is_some())
        };
        self.0.iter().any(|(name, _)| !is_used(name))
    }

    /// A file with these services as they are in force; `None` if they do not fit in.
    pub(super) fn kept_in(
        &self,
        next: (&FleetFile, &str),
        live: &Fleet,
    ) -> Option<(FleetFile, String)> {
        let (FleetFile { config, .. }, text) = next;
        let names = Vec::from_iter(self.0.iter().map(|(name, _)| name.as_str()));
        let text = fleet_config::with_services_of(text, &live.yaml, &names)?;
        let kept = FleetFile::parse(&text, "the file with the services kept").ok()?;
        let same = |(name, service): (_, &Service)| kept.config.services.get(name) == Some(service);
        let rest_is_same = kept.config.pops == config.pops && config.services.iter().all(same);
        rest_is_same.then_some((kept, text))
    }
}

/// `payments (45 requests/s), search (2 requests/s)`.
impl fmt::Display for InUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, (name, wanted)) in self.0.iter().enumerate() {
            let comma = if place > 0 { ", " } else { "" };
            let digits = if *wanted < 10.0 { 1 } else { 0 };
            write!(f, "{comma}{name} ({wanted:.digits$} requests/s)")?;
        }
        Ok(())
    }
}

/// Requests a second over the last ten seconds; `None` if there are none, or an operator
/// drains all its regions.
fn wanted(plane: &Plane, name: &ServiceName, service: &Service) -> Option<f64> {
    let seen = plane.board.services.get(name.as_str())?;
    let drains = &seen.steering.drains;
    let drained = service.backends.keys().all(|r| drains.contains_key(r));
    let wanted = seen.figures.demand().total() + seen.figures.rates.over_quota;
    (wanted > 0.0 && !drained).then_some(wanted)
}

/// It matches the same requests.
fn has_route(service: &Service, route: &Route) -> bool {
    let conditions = |r: &Route| (r.hosts.clone(), r.path.clone(), r.methods.clone());
    let mut routes = service.routes.iter();
    routes.any(|own| conditions(own) == conditions(route) && own.headers == route.headers)
}
