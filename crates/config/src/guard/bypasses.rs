//! Finds the routes that reach paths protected by an access rule without passing its checks, by trying
//! example requests. The messages omit those requests, because a route's path may be a secret.

use std::collections::{BTreeMap, HashMap};

use fleet_rules::ids::ServiceName;

use super::{
    Guard,
    reach::{Area, Reach, Roots},
};
use crate::{
    model::{Fleet, HostPattern, Route, RouteEntry},
    naming::HostHeader,
    paths,
    read::At,
    router::{Router, meets_conditions},
};

/// The maximum number of (route, access rule) pairs that are checked for a bypass. Only pairs in
/// which the route lacks the rule's checks count. The limit keeps validation of large files fast.
const MAX_COMPARED: usize = 10_000;

/// A route, with its location in the file, its access rule and the paths that it can reach.
struct Placed<'f> {
    entry: RouteEntry<'f>,
    at: &'f At<'f>,
    guard: Option<Guard>,
    reach: Reach,
}

impl Placed<'_> {
    fn identity_headers(&self) -> impl Iterator<Item = &str> {
        let access = self.entry.route.filters.access.iter();
        access
            .flat_map(|access| access.identity_headers())
            .map(String::as_str)
    }
}

/// One of the two routes that are compared when looking for an access bypass, with the paths that
/// the route can reach on one server.
type Side<'p> = (&'p Placed<'p>, Area<'p>);

/// Reports the routes that bypass another route's access rule. `locations` has the file location of
/// each service's routes.
pub(crate) fn check(fleet: &Fleet, locations: &BTreeMap<ServiceName, Vec<At<'_>>>) {
    let entries = || fleet.routes();
    if entries().all(|entry| Guard::of(entry.route).is_none()) {
        return;
    }
    let roots = Roots::new(fleet);
    let routes = Vec::from_iter(entries().map(|entry| Placed {
        entry,
        at: &locations[entry.name][entry.index],
        guard: Guard::of(entry.route),
        reach: Reach::new(entry, &roots),
    }));
    check_conditions(&routes);
    let guards = by_server(&routes);
    let router = Router::of(fleet, Some);
    let mut compared = 0;
    for open in routes.iter().filter(|route| route.reach.forwards) {
        let pairs = open.reach.areas().flat_map(|area| {
            let all = guards.get(&area.root.server).into_iter().flatten();
            let lacked = all.filter(|(guard, _)| !guard.is_part_of(open.guard.as_ref()));
            lacked.flat_map(move |(_, sides)| {
                sides.iter().map(move |guarded| ((open, area), *guarded))
            })
        });
        let pairs = pairs
            .take(MAX_COMPARED - compared)
            .inspect(|_| compared += 1);
        let found = pairs.filter_map(|(open, guarded)| {
            Some((bypass(&router, open, guarded)?, guarded.0.entry.route))
        });
        match found.min_by_key(|((kind, _), _)| *kind) {
            Some(((Bypass::Rejected, message), _)) => open.at.warn(message),
            Some(((kind, message), rule)) => open
                .at
                .hazard((open.entry.route.key(), kind, rule.key()), message),
            None => {}
        }
        if compared == MAX_COMPARED {
            return open.at.warn(format_args!(
                "this route and later ones were not checked for bypassing another route's access \
                 rules: the check stops after {MAX_COMPARED} pairs of routes"
            ));
        }
    }
}

/// Warns if a route matches on an identity header, such as a user ID from a JWT, that is set by
/// another route's `access` checks but not by its own. The route would be matching on an unverified
/// value.
fn check_conditions(routes: &[Placed<'_>]) {
    let mut set_at = HashMap::new();
    for route in routes.iter().rev() {
        set_at.extend(route.identity_headers().map(|name| (name, route.at)));
    }
    for route in routes {
        let matched = route
            .entry
            .route
            .headers
            .iter()
            .map(|(name, _)| name.as_str());
        let mut unverified =
            matched.filter(|name| route.identity_headers().all(|own| own != *name));
        if let Some((name, other)) = unverified.find_map(|name| set_at.get_key_value(name)) {
            route.at.warn(format_args!(
                "matches the header {name}, which the access of {} sets but this route's access \
                 does not, so a client could forge the value: give this route the same access, \
                 so that the value is always verified",
                other.location()
            ));
        }
    }
}

/// Groups the access rules by server. Consecutive routes with the same checks share an entry,
/// because most routes inherit their checks.
fn by_server<'p>(routes: &'p [Placed<'p>]) -> HashMap<usize, Vec<(&'p Guard, Vec<Side<'p>>)>> {
    let mut guards = HashMap::<_, Vec<(_, Vec<_>)>>::new();
    for (route, guard) in routes
        .iter()
        .filter_map(|route| Some((route, route.guard.as_ref()?)))
    {
        for area in route.reach.areas() {
            let known = guards.entry(area.root.server).or_default();
            match known.last_mut().filter(|(last, _)| *last == guard) {
                Some((_, sides)) => sides.push((route, area)),
                None => known.push((guard, vec![(route, area)])),
            }
        }
    }
    guards
}

/// How a route gets around an access rule, from the most to the least serious.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Bypass {
    /// The route is more specific than the rule, and both match a request.
    Outranks,
    /// The rule does not match the request, but protects the path that the backend gets.
    Reaches,
    /// The route would rewrite a request to a protected path, so agents reject that request.
    Rejected,
}

/// Returns how the route `open` gets around the access rule `guarded`, and a message that says so.
fn bypass(
    router: &Router<RouteEntry<'_>>,
    (open, area): Side<'_>,
    (guarded, behind): Side<'_>,
) -> Option<(Bypass, String)> {
    let (route, rule) = (open.entry.route, guarded.entry.route);
    let guard = guarded.guard.as_ref()?;
    let host = host(open, guarded).filter(|host| open.reach.forwards_for(host))?;
    let method = method(route, rule)?;
    let is_inside = area.is_inside(behind);
    let has_own_access =
        route.has_own_access || (open.guard.is_some() && open.entry.name != guarded.entry.name);
    if is_inside && guard.excepts(has_own_access) {
        return None;
    }
    let is_open =
        |found: Option<&RouteEntry<'_>>| found.is_some_and(|to| std::ptr::eq(to.route, route));
    let has_host = rule.hosts.is_empty() || rule.hosts.iter().any(|own| own.matches(&host));
    let kind = route.with_request(&host, method, |request| {
        let paths = candidates(area, behind).into_iter();
        let paths = paths.filter(|path| {
            behind.has(&area.path_for(path)) && is_open(router.most_specific(request, path))
        });
        let kinds = paths.filter_map(|path| {
            let matches_rule =
                has_host && guarded.reach.matcher.matches(&path) && meets_conditions(request, rule);
            match (matches_rule, is_open(router.route(request, &path))) {
                (true, false) => Some(Bypass::Outranks),
                // Either a route in between has opened the path, or another rule keeps the request.
                (true, true) | (false, false) => None,
                (false, true) if router.evades_guard(request, &path, &path) => {
                    Some(Bypass::Rejected)
                }
                (false, true) => Some(Bypass::Reaches),
            }
        });
        kinds.min()
    })?;
    let guard = format!("the {} of {}", guard.key(), guarded.at.location());
    let advice = if is_inside {
        "give this route its own access, or access: none if this is intended"
    } else {
        "narrow this route, or add one for such requests with their own access"
    };
    let problem = match kind {
        Bypass::Outranks => format!("outranks {guard}, and lacks its checks"),
        Bypass::Reaches if !has_host => {
            format!("lets requests for other hosts reach paths that {guard} protects")
        }
        Bypass::Reaches => format!("lets requests reach paths that {guard} protects"),
        Bypass::Rejected => format!(
            "rewrites some requests to paths that {guard} protects, so agents respond to those with 400"
        ),
    };
    Some((kind, format!("{problem}: {advice}")))
}

/// Returns request paths to try when looking for an access bypass, in which a request through the
/// route `open` reaches one of the protected paths in `guarded`. The candidates are the example
/// paths of the two routes, alone and combined.
fn candidates(open: Area<'_>, guarded: Area<'_>) -> Vec<String> {
    let own = &open.reach.examples;
    let start = open.reach.fixed_start().unwrap_or_default();
    let mut paths = Vec::new();
    for example in &guarded.reach.examples {
        let sent = guarded
            .root
            .join(&guarded.reach.rewritten(example))
            .into_owned();
        let (Some(path), Some(own)) = (open.root.strip(&sent), own.first()) else {
            continue;
        };
        let rest = path.strip_prefix(&start).unwrap_or(path);
        let (folder, _) = own.rsplit_once('/').unwrap_or_default();
        paths.extend([
            path.to_owned(),
            format!("{path}{own}"),
            format!("{own}/{rest}"),
            format!("{folder}/{rest}"),
        ]);
    }
    own.iter()
        .chain(&paths)
        .map(|path| paths::merged(path).into_owned())
        .collect()
}

/// Returns a host name for an example request that bypasses the access rule of the route `guarded`
/// through the route `open`. The host must match `open`, and the backend must be able to mistake
/// the request for one sent through `guarded`.
fn host(open: &Placed<'_>, guarded: &Placed<'_>) -> Option<String> {
    let is_renamed_alike = |host: &str| open.reach.hosts.meets(host, &guarded.reach.hosts);
    let open = open.entry;
    let guarded = guarded.entry.route;
    let has = |route: &Route, host: &str| {
        route.hosts.is_empty() || route.hosts.iter().any(|own| own.matches(host))
    };
    let mut backends = open.service.backends.values();
    let is_replaced =
        backends.any(|backend| open.service.host_header_of(backend) != HostHeader::Client);
    if open.route.hosts.is_empty() {
        return Some(HostPattern::example(None));
    }
    let mut hosts = open
        .route
        .hosts
        .iter()
        .chain(&guarded.hosts)
        .map(Some)
        .map(HostPattern::example);
    hosts.find(|host| {
        has(open.route, host) && (is_replaced || has(guarded, host) || is_renamed_alike(host))
    })
}

/// Returns an HTTP method that both `open` and `guarded` match, for use in an example request that
/// bypasses an access rule.
fn method<'r>(open: &'r Route, guarded: &'r Route) -> Option<&'r str> {
    let has = |route: &Route, method: &str| {
        route.methods.is_empty() || route.methods.iter().any(|own| own == method)
    };
    let named = open
        .methods
        .iter()
        .chain(&guarded.methods)
        .map(String::as_str);
    named
        .chain(["GET"])
        .find(|method| has(open, method) && has(guarded, method))
}
