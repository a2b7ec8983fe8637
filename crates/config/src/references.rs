//! Checks that the parts of a fleet file fit together: routes must not be ambiguous, and POPs and
//! backends must agree on regions.

use std::collections::{BTreeSet, HashMap};

use fleet_rules::ids::{RegionName, ServiceName};

use crate::{
    located::{Pops, Services},
    model::{Pop, Route},
    read::At,
    slips,
};

/// The maximum number of (route, host, method) combinations in a fleet file. The number is limited
/// because each combination is checked for duplicates, and becomes an entry in every agent's
/// router.
const MAX_MATCHES: usize = 200_000;

/// Reports routes whose conditions duplicate another route's, so that a request could match either.
pub(crate) fn check_routes(services: &Services<'_>) {
    let mut seen: HashMap<_, (&At<'_>, &ServiceName)> = HashMap::new();
    for (name, service) in services {
        for (at, route) in &service.routes {
            if seen.len() > MAX_MATCHES {
                at.error(format_args!(
                    "too many routes: at most {MAX_MATCHES} combinations of a route with a host \
                     and a method are allowed"
                ));
                return;
            }
            let clash = match_keys(route).find_map(|key| match seen.get(&key) {
                Some((first, owner)) if first.path != at.path => Some((*first, *owner)),
                _ => {
                    seen.insert(key, (at, name));
                    None
                }
            });
            if let Some((first, owner)) = clash {
                at.error(format_args!(
                    "has the same conditions as {} of service {owner} ({}): a request could go \
                     to either",
                    first.path,
                    first.report.line(first.line)
                ));
            }
        }
    }
}

/// Returns one key for each combination of host and method that the route matches. Two routes with
/// an equal key have duplicate conditions.
fn match_keys(route: &Route) -> impl Iterator<Item = impl Eq + std::hash::Hash + use<'_>> {
    let hosts = or_any(&route.hosts);
    hosts.into_iter().flat_map(move |host| {
        let methods = or_any(&route.methods);
        methods
            .into_iter()
            .map(move |method| (host, &route.path, method, &route.headers, &route.query))
    })
}

pub(crate) fn or_any<T>(list: &[T]) -> Vec<Option<&T>> {
    match list {
        [] => vec![None],
        list => list.iter().map(Some).collect(),
    }
}

/// Checks that every POP's `region_order` includes a region with a backend, and that every
/// backend's region is listed by a POP.
pub(crate) fn check_regions(pops: &Pops<'_>, services: &Services<'_>) {
    let served: BTreeSet<_> = services.values().flat_map(|s| s.backends.keys()).collect();
    let listed: BTreeSet<_> = pops
        .values()
        .flat_map(|(_, pop)| &pop.region_order)
        .collect();
    if served.is_empty() || listed.is_empty() {
        // Skip the region checks if the file has no POPs or no backends. That problem has already
        // been reported, and further errors would have the same cause.
        return;
    }
    for (at, pop) in pops.values() {
        if at.report.is_partial {
            warn_of_misspelt_regions(at, &pop.region_order, &served);
        } else {
            check_order(at, &pop.region_order, &served);
        }
    }
    for (region, (at, _)) in services.values().flat_map(|s| &s.backends) {
        if listed.contains(region) {
            continue;
        }
        let problem = format!(
            "no POP has {region:?} in its region_order, so no request could go there: POPs list {}",
            join(&listed)
        );
        // If the files are only part of the configuration, as a file with `owners` can be, a region
        // that no POP lists is only a warning. Earlier releases accept such a file, so it must
        // still load.
        if at.report.is_partial {
            at.warn(&problem);
        } else {
            at.error(problem);
        }
    }
    warn_of_gaps(pops, services);
}

/// Checks that the regions in one POP's `region_order` have backends. A single region without
/// backends is only a warning, because backends may be added there soon. It is an error if none of
/// the listed regions has a backend.
fn check_order(at: &At<'_>, order: &[RegionName], served: &BTreeSet<&RegionName>) {
    let without: Vec<_> = order
        .iter()
        .filter(|region| !served.contains(region))
        .collect();
    let Some(region) = without.first() else {
        return;
    };
    if without.len() == order.len() {
        at.error(format_args!(
            "no service has a backend in any region of this region_order: backends are in {}",
            join(served)
        ));
        return;
    }
    at.report.warn(format!(
        "{}.region_order names {region:?}, where no service has a backend: backends are in {}",
        at.path,
        join(served)
    ));
}

/// Warns about misspelt regions in a `region_order`. A region without backends in these files may
/// have some in a team's file, so it gets a warning only if its name looks like a typo of a known
/// region.
fn warn_of_misspelt_regions(at: &At<'_>, order: &[RegionName], served: &BTreeSet<&RegionName>) {
    for region in order.iter().filter(|region| !served.contains(region)) {
        if let Some(meant) = served
            .iter()
            .find(|known| slips::is_typo_of(region.as_str(), known.as_str()))
        {
            at.report.warn(format!(
                "{}.region_order names {region:?}, where no service of these files has a backend: did you mean {meant:?}?",
                at.path
            ));
        }
    }
}

fn warn_of_gaps(pops: &Pops<'_>, services: &Services<'_>) {
    for service in services
        .values()
        .filter(|service| !service.backends.is_empty())
    {
        let serves = |pop: &Pop| {
            pop.region_order
                .iter()
                .any(|r| service.backends.contains_key(r))
        };
        let without: Vec<_> = pops.iter().filter(|(_, (_, pop))| !serves(pop)).collect();
        let Some((first, _)) = without.first() else {
            continue;
        };
        let more = match without.len() {
            1 => String::new(),
            count => format!(" and {} more POPs", count - 1),
        };
        service.at.report.warn(format!(
            "{} has no backend in a region that POP {first}{more} lists: requests for the \
             service are rejected there",
            service.at.path
        ));
    }
}

fn join(names: &BTreeSet<&RegionName>) -> String {
    let names: Vec<_> = names.iter().map(|name| name.as_str()).collect();
    names.join(", ")
}
