//! Warns about values that are valid, but probably do not mean what their author intended.

use std::collections::{BTreeSet, HashMap};

use crate::{
    guard::Guard,
    host::AddressRange,
    located::{Backends, Services},
    matcher::PathMatcher,
    model::{PathMatch, Route, Scheme},
    pattern,
    read::At,
};

/// Warns about text such as `${TOKEN}`, because variables are not substituted. The warning omits
/// the text, which may be a secret.
pub(crate) fn variable(at: &At<'_>, text: &str) {
    if text
        .split_once("${")
        .is_some_and(|(_, rest)| rest.contains('}'))
    {
        at.warn(
            "${…} is used literally, because variables are not substituted: fill it in first, \
             for example with envsubst",
        );
    }
}

/// Warns about a number such as `1.200`, where the dot was probably meant as a thousands separator.
pub(crate) fn thousands(at: &At<'_>, number: f64) {
    let typed = at.shown();
    let Some((before, after)) = typed.trim_matches('"').split_once('.') else {
        return;
    };
    let are_digits = before
        .bytes()
        .chain(after.bytes())
        .all(|byte| byte.is_ascii_digit());
    if are_digits && (1.0..1000.0).contains(&number) && after.len() == 3 && after.ends_with('0') {
        at.warn(format_args!(
            "{before}.{after} is {number}, as the dot is a decimal point: write {before}{after} \
             or {number}"
        ));
    }
}

/// Reports the conditions of a route that do not match what their author probably expects. An access
/// rule with such a condition protects too little, so that is an error.
pub(crate) fn conditions(at: &At<'_>, route: &Route) {
    // An inherited check usually covers the route that gets the missed requests too, but a service that
    // is chosen by a regular expression often has no other route.
    let guard = Guard::of(route)
        .filter(|_| route.has_own_access || route.respond.is_some() || route.regex().is_some());
    let of_headers = route
        .headers
        .iter()
        .filter_map(|(name, value)| header(name, value));
    for slip in path(route).map(str::to_owned).into_iter().chain(of_headers) {
        match &guard {
            Some(guard) => at.hazard(
                (route.key(), &slip),
                format_args!(
                    "the route's {} protects too little, because {slip}",
                    guard.key()
                ),
            ),
            None => at.warn(slip),
        }
    }
    if route
        .headers
        .iter()
        .any(|(name, _)| name == "x-forwarded-proto")
    {
        at.warn(
            "x-forwarded-proto is compared with what the client sends, not with its connection: \
             this route does not match a direct HTTPS client, and any client can forge the header",
        );
    }
}

/// Describes the mistake in a header condition with a wildcard, or with a variable such as `$proxy_host`.
fn header(name: &str, value: &str) -> Option<String> {
    let why = match value {
        "*" => {
            "matches only a star, as values have no wildcards: write the value that clients send"
        }
        _ if has_variable(value) => {
            "is matched literally, as there are no variables: write the value that requests arrive with"
        }
        _ => return None,
    };
    Some(format!("the value of {name} {why}"))
}

/// Describes the mistake in a path with a segment such as `{id}` or `:id`, or in a regular expression
/// such as `\.php$` or `^/admin/`, for which nginx would search within a path.
fn path(route: &Route) -> Option<&'static str> {
    let Some(regex) = route.regex() else {
        let is_parameter = |part: &str| {
            (part.contains('{') && part.contains('}')) || (part.len() > 1 && part.starts_with(':'))
        };
        return route.path.as_str().split('/').any(is_parameter).then_some(
            "a segment such as {id} or :id matches only itself, as paths have no parameters: a \
             path_prefix that ends before it matches everything below",
        );
    };
    if !regex.is_ascii() {
        return Some(
            "path_regex has a character that browsers send percent-encoded: write it that way, \
             such as %C3%A9 for é",
        );
    }
    let Some(path) = pattern::examples(regex).pop() else {
        return Some(
            "path_regex can never match: it must match the whole path, starting at the first slash \
             and without the query; start it with .* to allow any prefix",
        );
    };
    let is_anchored = regex.trim_start_matches("(?i)").starts_with('^');
    let is_like_prefix = regex.ends_with('/') || (is_anchored && !regex.ends_with('$'));
    let below = format!("{}/x", path.trim_end_matches('/'));
    (is_like_prefix && !PathMatcher::of(&route.path).matches(&below)).then_some(
        "path_regex must match the whole path, so it does not match the paths below: use \
         path_prefix, or end the expression with .* (or with $ if this is intended)",
    )
}

/// Warns about a misspelt service owner, such as `owner: paymnets`. Owners need not be listed under
/// `owners`, so an unlisted name gets a warning only if it looks like a typo of a listed name.
pub(crate) fn misspelt_owners<'o>(
    services: &Services<'_>,
    declared: impl Iterator<Item = &'o String>,
) {
    let declared = BTreeSet::from_iter(declared);
    for service in services.values() {
        if let Some(owner) = &service.settings.owner
            && !declared.contains(owner)
            && let Some(meant) = declared.iter().find(|known| is_typo_of(owner, known))
        {
            service.at.warn(format_args!(
                "its owner {owner:?} is not listed under owners: did you mean {meant:?}?"
            ));
        }
    }
}

/// Returns whether two names differ by one added, missing or replaced character, or by two swapped
/// ones. Names in a series, such as `us-east-1` and `us-east-2` or `team-a` and `team-b`, are not
/// typos of each other.
pub(crate) fn is_typo_of(name: &str, known: &str) -> bool {
    let mut name = name.as_bytes();
    let mut known = known.as_bytes();
    let same_start = name.iter().zip(known).take_while(|(a, b)| a == b).count();
    name = &name[same_start..];
    known = &known[same_start..];
    let ends = name.iter().rev().zip(known.iter().rev());
    let same_end = ends.take_while(|(a, b)| a == b).count();
    name = &name[..name.len() - same_end];
    known = &known[..known.len() - same_end];
    match (name, known) {
        _ if name.iter().chain(known).all(u8::is_ascii_digit) => false,
        ([], [_]) | ([_], []) => true,
        ([_], [_]) => same_end > 0,
        ([a, b], [c, d]) => a == d && b == c,
        _ => false,
    }
}

/// Warns about a range in `trusted_proxies` that contains every address, such as `0.0.0.0/0`,
/// because any client could then choose the address that access rules and quotas see.
pub(crate) fn trusted_proxy(at: &At<'_>, range: &AddressRange) {
    if range.prefix == 0 {
        at.warn(
            "this range trusts every client, so anybody who can connect can choose the address that access rules \
             and quotas see: list only the addresses of your proxies",
        );
    }
}

/// Warns about a catch-all regular expression such as `/.*`, which wins over every `path_prefix`
/// route for the same hosts.
pub(crate) fn catch_all_regexes(services: &Services<'_>) {
    let routes = || services.values().flat_map(|service| &service.routes);
    let matches_all = |route: &Route| {
        let is_open =
            route.methods.is_empty() && route.headers.is_empty() && route.query.is_empty();
        is_open
            && route
                .regex()
                .is_some_and(|regex| pattern::literals(regex).longest.len() <= 1)
            && ["/a", "/7/B-c/d.e"]
                .iter()
                .all(|path| PathMatcher::of(&route.path).matches(path))
    };
    for (at, route) in routes().filter(|(_, route)| matches_all(route)) {
        let shares_host = |other: &Route| {
            other.hosts == route.hosts || other.hosts.iter().any(|host| route.hosts.contains(host))
        };
        if let Some((beaten, _)) = routes()
            .find(|(_, other)| matches!(other.path, PathMatch::Prefix(_)) && shares_host(other))
        {
            at.warn(format_args!("path_regex matches every path and wins over every path_prefix, such as {}: use path_prefix: /", beaten.location()));
        }
    }
}

/// Warns if two regions of a service share an endpoint, because failover would then lead to the
/// same server.
pub(crate) fn shared_endpoints(backends: &Backends<'_>) {
    let mut regions = HashMap::new();
    for (region, (at, backend)) in backends {
        // Skip backends that discover their endpoints at run time, because the endpoints listed in
        // the file are only a fallback for them.
        let Some(backend) = backend.as_ref().filter(|backend| !backend.is_discovered()) else {
            continue;
        };
        let mut endpoints = backend.endpoints.iter();
        let shared = endpoints.find_map(|endpoint| {
            Some((
                endpoint,
                regions.insert(
                    (
                        endpoint,
                        &backend.path,
                        backend.host_header.as_ref().map(ToString::to_string),
                    ),
                    region,
                )?,
            ))
        });
        if let Some((endpoint, other)) = shared {
            at.warn(format_args!(
                "{endpoint} is also an endpoint of {other}, so a failover leads to the same server"
            ));
        }
    }
}

/// Warns if a service has health checks and SRV discovery, because SRV targets are not health
/// checked.
pub(crate) fn srv_targets(services: &Services<'_>) {
    for read in services.values() {
        for (at, backend) in read.backends.values() {
            let has_srv = backend
                .as_ref()
                .is_some_and(|backend| backend.srv.is_some());
            if has_srv && read.settings.health_check.is_some() {
                at.warn(
                    "health_check covers only the listed endpoints, not the targets of srv: let \
                     the service registry check those",
                );
            }
        }
    }
}

/// Warns if an endpoint's scheme contradicts its port, as in `http://HOST:443`.
pub(crate) fn port(at: &At<'_>, scheme: Scheme, port: u16) {
    match (scheme, port) {
        (Scheme::Http, 443) => {
            at.warn("http:// sends plain text to port 443, which is for TLS: use https://");
        }
        (Scheme::Https, 80) => {
            at.warn("https:// uses TLS on port 80, which is for plain text: use http://");
        }
        _ => {}
    }
}

/// Warns about a percentage below 1, such as `0.2`, which was probably meant as 20 %.
pub(crate) fn percent(at: &At<'_>, percent: f64) {
    if percent < 1.0 {
        at.warn(format_args!(
            "{percent} means {percent} %: write {:.0} if you mean {0:.0} %",
            100.0 * percent
        ));
    }
}

/// Warns about a `full_at` utilisation such as `90`, which was probably meant as 0.9. Values
/// slightly above 1 are legitimate, so only values of 5 or more get the warning.
pub(crate) fn utilisation(at: &At<'_>, metric: &str, full_at: f64) {
    if full_at >= 5.0 && !metric.starts_with("named_metrics.") {
        at.warn(format_args!("{metric} is 1 for a full backend, so it never reaches {full_at}: write {} for {full_at} %", full_at / 100.0));
    }
}

/// Warns about a variable in the value of a header that agents send. The warning omits the value,
/// which may be a secret.
pub(crate) fn proxy_variable(at: &At<'_>, value: &str) {
    if has_variable(value) {
        at.warn(
            "the value is sent literally, because there are no variables: backends get \
             X-Forwarded-For, -Host and -Proto automatically",
        );
    }
}

/// Returns whether a header value seems to contain another program's variable, such as nginx's
/// `$remote_addr`, a shell's `$TOKEN`, HAProxy's `%[src]`, Envoy's `%REQ(host)%` or a template's
/// `{{ name }}`. Names in mixed case do not count, because they are more likely part of a secret.
fn has_variable(value: &str) -> bool {
    let is_name = |rest: &str| {
        let mut names = rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let name = names.next().unwrap_or_default();
        name.len() > 2
            && name.starts_with(|c: char| c.is_ascii_alphabetic())
            && (name == name.to_ascii_lowercase() || name == name.to_ascii_uppercase())
    };
    let mut words = value.split([' ', '/', '=', ':', ',']);
    words.any(|word| word.strip_prefix('$').is_some_and(is_name))
        || value.contains("%[")
        || (value.len() > 4 && value.starts_with('%') && value.ends_with('%'))
        || (value.contains("{{") && value.contains("}}"))
}

/// Warns if the service or defaults at `at` list `failure_statuses` that a client can provoke.
pub(crate) fn failure_statuses(at: &At<'_>, statuses: &[u16]) {
    // 402, 407 and 424 describe the backend's own account, proxy or dependency, and 429 counts
    // against a backend even if it is not listed.
    let is_provoked = |status: &&u16| **status < 500 && ![402, 407, 424, 429].contains(*status);
    let provoked = Vec::from_iter(statuses.iter().filter(is_provoked).map(u16::to_string));
    if !provoked.is_empty()
        && let Some(at) = at
            .find("breaker")
            .and_then(|at| at.find("failure_statuses"))
    {
        at.warn(format_args!(
            "a client can provoke {} with a bad request, and so open the breaker of a healthy \
             backend: list such a status only if you trust every client",
            provoked.join(", ")
        ));
    }
}

/// Warns about a name in `harmless_headers` that suggests a credential or a user's identity.
pub(crate) fn harmless_header(at: &At<'_>, name: &str) {
    const WORDS: [&str; 12] = [
        "account",
        "assertion",
        "auth",
        "bearer",
        "cert",
        "customer",
        "email",
        "sid",
        "tenant",
        "uid",
        "user",
        "userid",
    ];
    const PARTS: [&str; 12] = [
        "authenticat",
        "authoriz",
        "cookie",
        "credential",
        "jwt",
        "passw",
        "secret",
        "session",
        "signature",
        "token",
        "userinfo",
        "username",
    ];
    let rest = name.replace("user-agent", "");
    let mut words = rest.split(['-', '_']);
    if words.any(|word| WORDS.contains(&word) || word.ends_with("key"))
        || PARTS.iter().any(|part| name.contains(part))
    {
        at.warn(format_args!(
            "{name} seems to identify a user, so the cache could serve one user's response to \
             another: remove it, and let the backend mark shared responses with Cache-Control: \
             public"
        ));
    }
}

/// Warns about a `*` in an owner's `envoy_clusters` that is not at the end of the name.
pub(crate) fn granted_clusters(root: &At<'_>) {
    let Some(owners) = root.find("owners") else {
        return;
    };
    for at in owners
        .entries()
        .filter_map(|(_, at)| at.find("envoy_clusters"))
    {
        for name in at.value.texts() {
            if name.strip_suffix('*').unwrap_or(name).contains('*') {
                at.warn(format_args!(
                    "{name:?} grants no cluster, because * is a wildcard only at the end of a \
                     name: list each cluster, or use a prefix such as pay-*"
                ));
            }
        }
    }
}

/// Warns about a `*` in the name of a backend's Envoy cluster.
pub(crate) fn named_clusters(backends: &Backends<'_>) {
    for (at, backend) in backends.values() {
        let names = backend.iter().flat_map(|backend| backend.named_clusters());
        for name in names.filter(|name| name.contains('*')) {
            at.warn(format_args!(
                "{name:?} matches no Envoy cluster, because envoy_clusters and envoy_weights of a \
                 backend have no wildcards: list each cluster"
            ));
        }
    }
}
