//! Handles the header in which a gateway in front of the agents names the service.
//!
//! A service without routes gets one that matches this header. Agents with `behind_gateway` let only the
//! named service's routes match. Other agents rank a client's host and path above the header, so a file
//! that writes such routes itself is warned about those that could take their requests. The header is
//! recognised by its name, so that headers for canaries, versions or tenants cause no warning.

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::ids::ServiceName;

use crate::{
    located::Services,
    matcher::PathMatcher,
    model::{Fleet, HostPattern, PathMatch, Route, RouteEntry},
    read::At,
    references::or_any,
    ties,
    tree::Value,
};

/// The request header in which a gateway names the service.
pub const SERVICE_HEADER: &str = "x-service";

/// The maximum number of a gateway's routes that each other route is compared with. The limit keeps
/// validation of large files fast.
const MAX_COMPARED: usize = 100;

/// Gives a route to each service that has no `routes` and gets no split or mirrored traffic.
pub(crate) fn imply_routes(services: &mut Services<'_>) {
    let routes = services.values().flat_map(|service| &service.routes);
    let shares = routes.flat_map(|(_, route)| route.split.iter().chain(&route.mirror));
    let targets = BTreeSet::from_iter(shares.map(|(target, _)| target.clone()));
    for (name, service) in services {
        if service.at.value.get("routes").is_none_or(Value::is_null) && !targets.contains(name) {
            let route = Route {
                path: PathMatch::Prefix("/".to_owned()),
                headers: vec![(SERVICE_HEADER.to_owned(), name.to_string())],
                normalize_path: true,
                filters: service.settings.filters.clone(),
                has_own_access: service.at.value.get("access").is_some(),
                is_implied: true,
                ..Route::default()
            };
            service.routes.push((service.at.clone(), route));
        }
    }
}

/// Warns about each unprotected route that outranks another service's route with a service header.
pub(crate) fn warn(fleet: &Fleet, locations: &BTreeMap<ServiceName, Vec<At<'_>>>) {
    let named = fleet
        .routes()
        .filter(|entry| !entry.route.is_implied)
        .filter_map(|entry| Some((entry, service_header(entry)?, Paths::of(entry.route))));
    let named = Vec::from_iter(named.take(MAX_COMPARED));
    if named.is_empty() {
        return;
    }
    let location = |entry: RouteEntry<'_>| locations.get(entry.name)?.get(entry.index);
    for entry in fleet.routes().filter(|entry| is_exposed(*entry)) {
        let paths = Paths::of(entry.route);
        let loser = named.iter().find(|(other, header, theirs)| {
            other.name != entry.name
                && !entry.route.headers.iter().any(|(name, _)| name == header)
                && outranks(entry.route, other.route)
                && paths.overlap(theirs)
        });
        if let Some((other, header, _)) = loser
            && let Some((at, theirs)) = location(entry).zip(location(*other))
        {
            let by_hosts = if entry.route.hosts.is_empty() {
                ""
            } else {
                ", or make the gateway reject these hosts and give that route the gateway's own hosts"
            };
            at.warn(format_args!(
                "outranks {} without requiring {header}, so a client can reach {} with a request \
                 that your gateway meant for {}: add {header} or an access rule to this \
                 route{by_hosts}",
                theirs.location(),
                entry.name,
                other.name
            ));
        }
    }
}

/// Returns the header with which a gateway selects this route. That is `x-service`, or a header
/// such as `x-target-service` whose value is the name of the route's service.
fn service_header(entry: RouteEntry<'_>) -> Option<&str> {
    let mut headers = entry.route.headers.iter();
    let found = headers.find(|(name, value)| {
        name == SERVICE_HEADER || (name.ends_with("service") && value == entry.name.as_str())
    });
    found.map(|(name, _)| name.as_str())
}

/// Returns whether the route forwards any client's requests, whichever service a gateway has named.
fn is_exposed(entry: RouteEntry<'_>) -> bool {
    let route = entry.route;
    route.respond.is_none()
        && route.redirect.is_none()
        && route.filters.access.is_none()
        && service_header(entry).is_none()
}

/// Returns whether `route` wins some request that both routes match, given that their paths overlap.
fn outranks(route: &Route, other: &Route) -> bool {
    let rank = |host: Option<&HostPattern>, route: &Route| {
        let of_host = match host {
            Some(HostPattern::Exact(_)) => usize::MAX,
            Some(HostPattern::Suffix(suffix)) => suffix.len(),
            None => 0,
        };
        (of_host, route.specificity())
    };
    let their_hosts = or_any(&other.hosts);
    let wins_with = |own: Option<&HostPattern>| {
        their_hosts.iter().any(|theirs| {
            rank(own, route) > rank(*theirs, other)
                && theirs.is_none_or(|theirs| theirs.matches(&HostPattern::example(own)))
        })
    };
    ties::overlap(route, other) && or_any(&route.hosts).into_iter().any(wins_with)
}

/// A route's path condition, with examples of the paths that meet it.
struct Paths {
    matcher: PathMatcher,
    examples: Vec<String>,
}

impl Paths {
    fn of(route: &Route) -> Self {
        Self {
            matcher: PathMatcher::of(&route.path),
            examples: route.path.examples(),
        }
    }

    fn overlap(&self, other: &Self) -> bool {
        self.includes_an_example_of(other) || other.includes_an_example_of(self)
    }

    fn includes_an_example_of(&self, other: &Self) -> bool {
        other.examples.iter().any(|path| self.matcher.matches(path))
    }
}
