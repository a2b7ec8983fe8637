//! Formats a service for diffs and listings, using the same keys as the fleet file.

use super::{Shown, branch, leaf, list, list_settings};
use crate::{
    filters::Filters,
    keys,
    model::{Backend, Route, Service},
    secrets::{self, Sight},
    settings::Timeouts,
};

pub(super) fn show(service: &Service, sight: &Sight) -> Shown {
    let is_visible = sight.includes(service.owner.as_deref());
    let routes = service.routes.iter().enumerate().map(|(index, route)| {
        let shown = show_route(route, &service.filters, is_visible);
        if is_visible || route.matches_everything() {
            return (route_key(route), shown);
        }
        let title = route.name.clone().unwrap_or_else(|| index.to_string());
        (
            route_key(route),
            Shown::Titled(format!("[{title}]"), shown.into()),
        )
    });
    let backends = service.backends.iter();
    let backends = backends.map(|(region, one)| {
        (
            region,
            keys::show(one, |one, k| Backend::keys(one, k, None)),
        )
    });
    let settings = keys::show(service, |service, k| {
        Service::keys(service, k);
        Service::own_keys(service, k);
    });
    settings
        .with(service.filters.show(&Filters::default()))
        .and("routes", Some(branch(routes)))
        .and("backends", Some(branch(backends)))
}

/// Returns the key that identifies a route in a diff. A name is optional, so the key consists of
/// the route's match conditions.
pub(super) fn route_key(route: &Route) -> String {
    format!("[{}]", conditions(route))
}

fn conditions(route: &Route) -> String {
    let mut key = route.path.to_string();
    if !route.hosts.is_empty() {
        key += &format!(" hosts {}", list(&route.hosts));
    }
    if !route.methods.is_empty() {
        key += &format!(" methods {}", list(&route.methods));
    }
    for (mark, conditions) in [("?", &route.query), ("", &route.headers)] {
        key.extend(
            conditions
                .iter()
                .map(|(name, value)| format!(" {mark}{name}={value:?}")),
        );
    }
    key
}

/// Formats a route's settings. Its paths and its fixed response are secret unless it `is_visible`.
pub(super) fn show_route(route: &Route, inherited: &Filters, is_visible: bool) -> Shown {
    let mut shown = settings(route, inherited);
    if !is_visible {
        shown.hide(&secrets::PATH_KEYS);
        shown.hide(&["body"]);
    }
    let opens = route.has_own_access
        && !route.is_implied
        && route.filters.access.is_none()
        && inherited.access.is_none();
    shown.and("access", opens.then(|| leaf("none")))
}

impl Route {
    /// Returns the settings that apply to this route's requests, including inherited filters, as
    /// pairs such as (`access.allow`, `[10.0.0.0/8]`).
    pub fn settings(&self) -> Vec<(String, String)> {
        let mut all = list_settings(&settings(self, &Filters::default()));
        all.retain(|(key, _)| {
            !["name", "priority", "max_request_bytes", "normalize_path"].contains(&key.as_str())
        });
        all
    }
}

/// Formats a route's settings, except for its conditions and the filters that are the same as in `inherited`.
fn settings(route: &Route, inherited: &Filters) -> Shown {
    let own = keys::show(route, |route, k| Route::keys(route, k, Timeouts::default()));
    own.with(route.filters.show(inherited))
}
