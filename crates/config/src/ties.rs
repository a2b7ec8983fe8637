//! Finds ties, which are equally specific routes that can match the same request. The route that
//! comes first in the file wins a tie.

use std::collections::{BTreeMap, HashMap};

use fleet_rules::ids::ServiceName;

use crate::{
    located::{ServiceRead, Services},
    model::Route,
    read::At,
    references::or_any,
};

/// The maximum number of earlier routes that each route is compared with when looking for equally
/// specific routes that match the same requests. The limit keeps validation of large files fast.
const MAX_COMPARED: usize = 100;

/// The earlier routes that might match the same requests as a given route and rank equally with it,
/// because they have the same host, path and specificity. The map's key is the list of header and
/// query parameter names that a route tests. Two routes with the same key must require different
/// values for some name, so no request matches both and they need not be compared.
type Rivals<'a> = BTreeMap<Vec<&'a str>, Vec<&'a (At<'a>, Route)>>;

/// Returns, in file order, the services that have a route which could tie with another route. Two
/// routes tie if they match a request equally well. Only routes with `headers`, `query` or
/// `path_regex` can tie, because other routes would need identical conditions to do so, and that is
/// an error.
pub(crate) fn order(services: &Services<'_>) -> Vec<ServiceName> {
    let can_tie = |service: &ServiceRead<'_>| {
        service.routes.iter().any(|(_, route)| {
            !route.headers.is_empty() || !route.query.is_empty() || route.regex().is_some()
        })
    };
    let mut order = Vec::from_iter(services.iter().filter(|(_, service)| can_tie(service)));
    order.sort_by_key(|(_, service)| service.position);
    order.into_iter().map(|(name, _)| name.clone()).collect()
}

/// Warns about each route that loses requests to an equally specific route earlier in the file.
pub(crate) fn warn(services: &Services<'_>, order: &[ServiceName]) {
    let mut earlier: HashMap<_, Rivals<'_>> = HashMap::new();
    for placed @ (at, route) in order.iter().flat_map(|name| &services[name].routes) {
        let names = Vec::from_iter(
            route
                .headers
                .iter()
                .chain(&route.query)
                .map(|(name, _)| name.as_str()),
        );
        let mut winner = None;
        for host in or_any(&route.hosts) {
            let rivals = earlier
                .entry((
                    host,
                    &route.path,
                    names.len(),
                    route.query.len(),
                    route.methods.is_empty(),
                ))
                .or_default();
            let others = rivals.iter().filter(|(theirs, _)| **theirs != names);
            let mut others = others.flat_map(|(_, routes)| routes).take(MAX_COMPARED);
            winner = winner.or(others.find(|(_, other)| overlap(route, other)).copied());
            rivals.entry(names.clone()).or_default().push(placed);
        }
        if let Some((first, _)) = winner {
            at.warn(format_args!(
                "ties with {}: requests that match both routes go to that route, because it \
                 comes first in the file",
                first.location()
            ));
        }
    }
}

/// Returns whether one request can meet both routes' conditions on method, headers and query.
pub(crate) fn overlap(one: &Route, other: &Route) -> bool {
    let shares_method = one
        .methods
        .iter()
        .any(|method| other.methods.contains(method));
    (one.methods.is_empty() || other.methods.is_empty() || shares_method)
        && !contradict(&one.headers, &other.headers)
        && !contradict(&one.query, &other.query)
}

/// Returns whether two routes' lists of header or query conditions require different values for the
/// same name, in which case the routes are taken not to overlap.
pub(crate) fn contradict(one: &[(String, String)], other: &[(String, String)]) -> bool {
    one.iter()
        .any(|(name, value)| other.iter().any(|(n, v)| n == name && v != value))
}
