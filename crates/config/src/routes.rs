//! Parses a service's routes.

use crate::values::field_name;
use std::{collections::HashMap, net::IpAddr};

use crate::{
    headers::text_value,
    keys::{Keys, kind::custom},
    matcher,
    model::{HostPattern, PathMatch, Route, Service},
    owners::{NAME_RULE, is_name},
    read::At,
    slips,
    values::{self, is_token},
};

/// The maximum number of routes in one service, and the maximum number of hosts, methods or headers
/// in one route. More would indicate a bug in a configuration generator.
const MAX_ROUTES: usize = 1000;
const MAX_CONDITIONS: usize = 100;

/// Parses the routes, and returns each with its location in the file, for later messages about
/// conflicts between routes.
pub(crate) fn read<'a>(at: &At<'a>, service: &Service) -> Vec<(At<'a>, Route)> {
    let items = at.items().unwrap_or_default();
    if items.len() > MAX_ROUTES {
        at.error(format_args!(
            "{} routes: at most {MAX_ROUTES} are allowed",
            items.len()
        ));
        return Default::default();
    }
    let read = |at: At<'a>| route(&at, service).map(|route| (at, route));
    let routes = Vec::from_iter(items.into_iter().filter_map(read));
    check_names(&routes);
    routes
}

pub(crate) fn name(at: &At<'_>) -> Option<String> {
    match at.text()? {
        text if is_name(text) => Some(text.to_owned()),
        _ => at.refuse("a route name", NAME_RULE),
    }
}

/// Reports an error for each route that has the name of an earlier one, because both would have the
/// same series in the metrics.
fn check_names(routes: &[(At<'_>, Route)]) {
    let mut named = HashMap::new();
    for (at, route) in routes {
        let Some(name) = &route.name else { continue };
        if let Some(earlier) = named.insert(name, at) {
            at.error(format_args!(
                "{} already has the name {name}: give each route of a service its own name",
                earlier.path
            ));
        }
    }
}

/// Parses one route. Returns `None` if the route has errors, because there is then no telling which
/// requests the route is meant to match.
fn route(at: &At<'_>, service: &Service) -> Option<Route> {
    let errors = at.report.count();
    let mut fields = at.fields()?;
    let mut route = Route {
        filters: service.filters.clone(),
        ..Route::default()
    };
    route.all_keys(&mut Keys::Read(&mut fields), service.timeouts);
    fields.finish();
    check_combination(at, &route);
    slips::conditions(at, &route);
    (at.report.count() == errors).then_some(route)
}

table! {
    /// The conditions on host and path, which a team's grant has too.
    pub(crate) fn hosts_and_path(s: Route, k) {
        hosts => custom(|at| distinct(at, "host", host),
            r#""type": "array", "uniqueItems": true, "items": {"type": "string",
            "examples": ["pay.example.com", "*.example.com"]}"#), NeedsGrant,
            "Matches requests for any of these hosts. `*.example.com` matches every subdomain of example.com. If \
             unset, the route matches every host.";
        path => custom(|at| path(at).map(PathMatch::Exact), "@path"), NeedsGrant,
            "Matches requests for exactly this path.";
        path_prefix, in s.path => custom(|at| path(at).map(prefix), "@path"), NeedsGrant,
            "Matches requests whose path starts with this prefix. Only whole segments match, so `/pay` matches \
             `/pay/card` but not `/payments`.";
        path_regex, in s.path => custom(regex, r#""type": "string", "examples": ["/u/([0-9]+)"]"#), NeedsGrant,
            "Matches requests whose whole path matches this regular expression.";
    }
    after(fields) {
        fields.at.error(match ["path", "path_prefix", "path_regex"].map(|key| fields.is_set(key)) {
            [true, true, _] => "path and path_prefix are both given: use one of them",
            [true, _, true] | [_, true, true] => "path_regex is given together with path or path_prefix: use one of them",
            [false, false, false] => "path_prefix is missing: use path_prefix or path, for example path_prefix: /",
            _ => return,
        });
    }
}

/// Reports an error if a route has keys that contradict each other.
fn check_combination(at: &At<'_>, route: &Route) {
    let by_prefix = route.prefix_rewrite.is_some();
    let whole = route.path_rewrite.is_some();
    let forwards = by_prefix || whole || !route.split.is_empty() || !route.mirror.is_empty();
    let ends = [route.redirect.is_some(), route.respond.is_some(), forwards];
    at.error(match () {
        () if !route.normalize_path && (by_prefix || whole) => {
            "normalize_path: false forwards the path unchanged, so it cannot be rewritten: \
             remove either normalize_path or strip_prefix, prefix_rewrite and path_rewrite"
        }
        () if by_prefix && (whole || route.regex().is_some()) => {
            "strip_prefix and prefix_rewrite replace a prefix, path_rewrite the whole path: use only path_rewrite"
        }
        () if ends.iter().filter(|is_given| **is_given).count() > 1 => {
            "a route can redirect, respond, or forward requests with a rewrite, split or mirror: \
             use only one of the three"
        }
        () => return,
    });
}

pub(crate) fn path(at: &At<'_>) -> Option<String> {
    values::path(at).filter(|path| !at.is_hidden(path))
}

fn regex(at: &At<'_>) -> Option<PathMatch> {
    let regex = matcher::regex(at).filter(|regex| !at.is_hidden(regex));
    regex.map(PathMatch::Regex)
}

pub(crate) fn methods(at: &At<'_>) -> Option<Vec<String>> {
    distinct(at, "method", method)
}

/// Parses a route's conditions on query parameters. Their names are case-sensitive.
pub(crate) fn query(at: &At<'_>) -> Option<Vec<(String, String)>> {
    let parameter = |(name, at): &(&str, At<'_>)| {
        let value = at.text().filter(|text| !at.is_hidden(text))?;
        Some(((*name).to_owned(), value.to_owned()))
    };
    let mut all = Vec::from_iter(conditions(at)?.iter().filter_map(parameter));
    all.sort_unstable();
    Some(all)
}

fn conditions<'a>(at: &At<'a>) -> Option<Vec<(&'a str, At<'a>)>> {
    let entries: Vec<_> = at.fields()?.named().collect();
    if entries.is_empty() || entries.len() > MAX_CONDITIONS {
        at.error(format_args!(
            "{} entries: use 1 to {MAX_CONDITIONS}, or leave the key out",
            entries.len()
        ));
        return None;
    }
    Some(entries)
}

/// Builds a prefix condition without a trailing slash, so that `/pay/` and `/pay` match the same
/// paths.
fn prefix(path: String) -> PathMatch {
    match path.strip_suffix('/') {
        None | Some("") => PathMatch::Prefix(path),
        Some(short) => PathMatch::Prefix(short.to_owned()),
    }
}

/// Parses a non-empty list, such as a route's hosts or methods, and returns it sorted. Duplicates
/// are reported as errors, and `what` names an item in error messages.
fn distinct<T: Ord>(
    at: &At<'_>,
    what: &str,
    parse: impl Fn(&At<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let items = at.items()?;
    if items.is_empty() || items.len() > MAX_CONDITIONS {
        at.error(format_args!(
            "{} entries: use 1 to {MAX_CONDITIONS}, or leave the key out to match every {what}",
            items.len()
        ));
        return None;
    }
    let mut list = Vec::new();
    for item in &items {
        let Some(value) = parse(item) else { continue };
        if list.contains(&value) {
            item.error(format_args!("{} is in the list twice", item.value));
        } else {
            list.push(value);
        }
    }
    list.sort_unstable();
    (list.len() == items.len()).then_some(list)
}

fn host(at: &At<'_>) -> Option<HostPattern> {
    let host = at.text()?.to_ascii_lowercase();
    // Remove a trailing dot, because it is also removed from requests' hosts before matching.
    let host = host.strip_suffix('.').unwrap_or(&host);
    let below = host.strip_prefix("*.");
    let valid = match below {
        Some(parent) => is_dns_name(parent) && parent.parse::<IpAddr>().is_err(),
        None => is_host(host),
    };
    match (valid, below) {
        (true, Some(parent)) => Some(HostPattern::Suffix(format!(".{parent}"))),
        (true, None) => Some(HostPattern::Exact(host.to_owned())),
        (false, _) => at.refuse(
            "a host",
            "use a name without scheme and port such as pay.example.com or *.example.com",
        ),
    }
}

/// Splits a URL authority into host and port. A colon inside brackets is part of an IPv6 address.
pub(crate) fn host_and_port(authority: &str) -> Option<(&str, Option<u16>)> {
    match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => Some((host, Some(port.parse().ok()?))),
        _ => Some((authority, None)),
    }
}

/// Returns whether `host` is a DNS name, an IPv4 address or an IPv6 address in brackets. A DNS name
/// may have a trailing dot, which makes resolvers skip their search list.
pub(crate) fn is_host(host: &str) -> bool {
    match host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        Some(inside) => matches!(inside.parse(), Ok(IpAddr::V6(_))),
        None => match host.strip_suffix('.') {
            Some(name) => is_dns_name(name) && name.parse::<IpAddr>().is_err(),
            None => is_dns_name(host),
        },
    }
}

/// Returns whether `name` is a DNS name or an IPv4 address. Labels may contain `_`, which RFC 1123
/// does not allow but container networks use.
fn is_dns_name(name: &str) -> bool {
    let label = |label: &str| {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        (1..=63).contains(&label.len())
            && label.bytes().all(allowed)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let numeric = name
        .bytes()
        .all(|byte| byte.is_ascii_digit() || byte == b'.');
    if numeric {
        matches!(name.parse(), Ok(IpAddr::V4(_)))
    } else {
        name.len() <= 253 && name.split('.').all(label)
    }
}

pub(crate) fn method(at: &At<'_>) -> Option<String> {
    let text = at.text()?;
    if is_token(text) && !text.bytes().any(|byte| byte.is_ascii_lowercase()) {
        return Some(text.to_owned());
    }
    at.refuse("a method", "use capital letters, for example GET")
}

/// The schema of [`headers`].
pub(crate) const HEADERS: &str = r#""type": "object", "minProperties": 1, "maxProperties": 100,
    "propertyNames": {@header}, "additionalProperties": {"type": "string"}"#;

pub(crate) fn headers(at: &At<'_>) -> Option<Vec<(String, String)>> {
    let entries = conditions(at)?;
    let count = entries.len();
    let mut list: Vec<(String, String)> = entries.iter().filter_map(header).collect();
    list.sort_unstable();
    if let Some(pair) = list.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        at.error(format_args!(
            "{:?} is given twice: case does not matter in names",
            pair[0].0
        ));
        return None;
    }
    (list.len() == count).then_some(list)
}

fn header((name, value): &(&str, At<'_>)) -> Option<(String, String)> {
    field_name(name, value).zip(text_value(value))
}
