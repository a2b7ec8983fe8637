//! Detects redirect loops, by following an example request for each redirect through the configured
//! routes.

use std::collections::BTreeMap;

use fleet_rules::ids::ServiceName;

use super::{Location, Redirect};
use crate::{
    matcher::PathMatcher,
    model::{Fleet, HostPattern, Route, RouteEntry, Scheme},
    read::At,
    references::or_any,
    router::Router,
    secrets,
};

/// The number of redirects after which a chain counts as a loop. Browsers give up after about this
/// many.
const MAX_HOPS: usize = 20;

/// Reports each redirect that is part of a loop. `locations` has the file location of each service's
/// routes.
pub(crate) fn check(fleet: &Fleet, locations: &BTreeMap<ServiceName, Vec<At<'_>>>) {
    let entries = fleet.routes();
    let redirects = Vec::from_iter(entries.filter(|entry| entry.route.redirect.is_some()));
    if redirects.is_empty() {
        return;
    }
    let router = Router::of(fleet, |entry| {
        Some((entry, PathMatcher::of(&entry.route.path)))
    });
    for entry in redirects {
        let Some(redirect) = entry.route.redirect.as_ref().filter(|to| !is_hidden(to)) else {
            continue;
        };
        let at = &locations[entry.name][entry.index];
        if changes_nothing(redirect, entry.route) {
            at.error(
                "redirect loop: the target is the requested URL itself; give another scheme, \
                 host, port or path",
            );
        } else if let Some(hops) = starts(entry.route, redirect)
            .into_iter()
            .find_map(|start| follow(&router, entry.route, start))
        {
            at.error(format_args!(
                "redirect loop: {} → …; add a route that serves the target",
                hops.join(" → ")
            ));
        }
    }
}

/// Returns whether the reader of the file may not see where a redirect leads.
fn is_hidden(redirect: &Redirect) -> bool {
    let mut paths = redirect.path.iter().chain(&redirect.path_prefix);
    paths.any(|path| secrets::is_placeholder(path))
}

fn changes_nothing(redirect: &Redirect, route: &Route) -> bool {
    let is_own = |host: &String| route.hosts == [HostPattern::Exact(host.clone())];
    (redirect.scheme, redirect.port) == (None, None)
        && !redirect.changes_path()
        && redirect.host.as_ref().is_none_or(is_own)
}

/// Returns example URLs that the route may match, from which the search for a redirect loop starts.
/// For a `path_regex` route, the URLs use the redirect's own target path.
fn starts(route: &Route, redirect: &Redirect) -> Vec<Location> {
    let path = match route.regex() {
        None => route.path.as_str().to_owned(),
        Some(_) => redirect.path.as_deref().unwrap_or("/").replace('$', ""),
    };
    let hosts = or_any(&route.hosts).into_iter().map(HostPattern::example);
    let both = |host: String| [Scheme::Https, Scheme::Http].map(|s| Location::new(s, &host, &path));
    hosts.flat_map(both).collect()
}

/// Follows redirects from `start`, using a request that meets the conditions of `route`. If the
/// redirects form a loop, returns the first few routes for the error message.
fn follow(
    router: &Router<(RouteEntry<'_>, PathMatcher)>,
    route: &Route,
    start: Location,
) -> Option<Vec<String>> {
    let mut method = route.methods.first().map_or("GET", String::as_str);
    let mut urls = vec![start];
    let mut hops = Vec::new();
    while urls.len() <= MAX_HOPS {
        let start = urls.first()?;
        let url = urls.last()?;
        let (entry, matcher) = route.with_request(&url.host, method, |request| {
            router.route(request, &url.path)
        })?;
        // Stop following redirects at a non-default port, or at a host that no route names, because
        // a server outside this fleet may handle that URL.
        if url.port.is_some() || (url.host != start.host && entry.route.hosts.is_empty()) {
            return None;
        }
        let to_https = entry.route.filters.https_redirect.as_ref();
        let to_https = to_https.filter(|_| url.scheme == Scheme::Http);
        let redirect = to_https
            .or(entry.route.redirect.as_ref())
            .filter(|to| !is_hidden(to))?;
        hops.push(format!("services.{}.routes[{}]", entry.name, entry.index));
        let next = redirect.target(url, matcher)?;
        if next.path.len() > 1 << 16 {
            break;
        }
        if redirect.status <= 303 {
            method = "GET";
        }
        urls.push(next);
    }
    hops.truncate(3);
    Some(hops)
}
