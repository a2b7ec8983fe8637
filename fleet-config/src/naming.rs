//! The host name and the path in requests to backends.

use std::ops::RangeInclusive;

use crate::{
    fleet::Backends,
    model::{Endpoint, HostPattern, Route, Scheme, Service},
    read::{At, Fields},
    routes::{host_and_port, is_host},
    tree::Value,
    values::{boolean, items, path},
};

/// The `Host` that backends get.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum HostHeader {
    /// The client's.
    #[default]
    Client,
    /// The endpoint's own, as the fleet file writes it.
    Endpoint,
    /// This one, in lower case; with a port if it was written with one.
    Name(String),
}

impl HostHeader {
    /// The name without a port, if it is a fixed one.
    pub(crate) fn name(&self) -> Option<&str> {
        match self {
            Self::Name(name) => Some(host_and_port(name).map_or(name, |(host, _)| host)),
            Self::Client | Self::Endpoint => None,
        }
    }
}

impl std::fmt::Display for HostHeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Client => "client",
            Self::Endpoint => "endpoint",
            Self::Name(name) => name,
        })
    }
}

/// `client`, `endpoint`, or a name.
pub(crate) fn host_header(at: &At<'_>) -> Option<HostHeader> {
    match at.text()? {
        "client" => Some(HostHeader::Client),
        "endpoint" => Some(HostHeader::Endpoint),
        _ => host_with_port(at).map(HostHeader::Name),
    }
}

/// A host as in a `Host` field, in lower case.
pub(crate) fn host_with_port(at: &At<'_>) -> Option<String> {
    let text = at.text()?.to_ascii_lowercase();
    let valid = host_and_port(&text)
        .is_some_and(|(host, port)| is_host(host) && port.is_none_or(|port| port > 0));
    match valid {
        true => Some(text),
        false => at.refuse(
            "a host",
            "use a name without scheme such as shop.example.com, with :PORT if it needs one",
        ),
    }
}

/// A route's replacement of the path's prefix: `strip_prefix: true` is `prefix_rewrite: /`.
pub(crate) fn prefix_rewrite(fields: &mut Fields<'_>, out: &mut Option<String>) {
    let mut strips = false;
    let strip = fields.read("strip_prefix", &mut strips, boolean);
    let rewrite = fields.read("prefix_rewrite", out, |at| path(at).map(Some));
    match (strip && strips, rewrite) {
        (true, true) => fields
            .at
            .error("strip_prefix and prefix_rewrite are both given: use one of them"),
        (true, false) => *out = Some("/".to_owned()),
        (false, _) => {}
    }
    *out = out.take().map(without_slash);
}

/// The path in front of every path that a backend is asked for; `/` is none.
pub(crate) fn path_in_front(at: &At<'_>) -> Option<Option<String>> {
    let path = without_slash(path(at)?);
    Some((path != "/").then_some(path))
}

/// `/a/` as `/a`, and `/` as it is.
pub(crate) fn without_slash(path: String) -> String {
    match path.strip_suffix('/') {
        None | Some("") => path,
        Some(short) => short.to_owned(),
    }
}

/// Statuses: `200`, `200-299`, or a list of these.
pub(crate) fn statuses(at: &At<'_>) -> Option<Vec<RangeInclusive<u16>>> {
    match at.value {
        Value::List(list) if list.is_empty() => {
            at.error("is empty: give the statuses that are healthy, for example [200, 401]");
            None
        }
        Value::List(_) => items(at, status_range),
        _ => status_range(at).map(|range| vec![range]),
    }
}

fn status_range(at: &At<'_>) -> Option<RangeInclusive<u16>> {
    let number = |text: &str| text.trim().parse::<u16>().ok();
    let range = match at.value {
        Value::Integer(status) => u16::try_from(*status).ok().map(|status| status..=status),
        Value::Text(text) => {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            number(first).zip(number(last)).map(|(a, b)| a..=b)
        }
        _ => None,
    };
    let range = range.filter(|range| {
        !range.is_empty() && (200..600).contains(range.start()) && *range.end() < 600
    });
    match range {
        Some(range) => Some(range),
        None => at.refuse(
            "a status",
            "use 200 to 599, or a range of these such as 200-299",
        ),
    }
}

/// Warns if no `Host` is configured and clients use another name than a TLS endpoint's. A backend
/// that is hosted by name then answers 404, which counts as served.
pub(crate) fn warn_of_names(
    at: &At<'_>,
    routes: &[(At<'_>, Route)],
    backends: &Backends<'_>,
    settings: &Service,
) {
    if settings.host_header.is_some() {
        return;
    }
    let asked_for = |host: &str| {
        let exact = |pattern: &HostPattern| matches!(pattern, HostPattern::Exact(h) if h == host);
        let mut routes = routes.iter().map(|(_, route)| &route.hosts);
        routes.all(|hosts| !hosts.is_empty() && hosts.iter().all(exact))
    };
    let other = |endpoint: &&Endpoint| {
        let name = endpoint.name();
        endpoint.scheme == Scheme::Https
            && endpoint.host.parse::<std::net::IpAddr>().is_err()
            && !asked_for(name)
    };
    let silent = backends
        .values()
        .filter_map(|(_, backend)| backend.as_ref());
    let mut silent = silent.filter(|backend| backend.host_header.is_none());
    if let Some(endpoint) = silent.find_map(|backend| backend.endpoints.iter().find(other)) {
        at.report.warn(format!(
            "{}.host_header is not set, so {endpoint} gets the Host of the client: a hosted service \
             that is known by its own name answers 404 to that. Set it to endpoint, to a name, or \
             to client if this is meant",
            at.path
        ));
    }
}

impl Endpoint {
    /// Its host without a final dot, which is for resolvers only.
    pub fn name(&self) -> &str {
        self.host.strip_suffix('.').unwrap_or(&self.host)
    }

    /// Host and port as in a `Host` field: without the port that its scheme has anyway.
    pub fn authority(&self) -> String {
        let default = match self.scheme {
            Scheme::Http => 80,
            Scheme::Https => 443,
        };
        let name = self.name();
        let host = match name.contains(':') {
            true => format!("[{name}]"),
            false => name.to_owned(),
        };
        match self.port == default {
            true => host,
            false => format!("{host}:{}", self.port),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PathMatch;

    #[test]
    fn a_prefix_is_taken_off_in_whole_segments_and_leaves_a_path() {
        let prefix = |path: &str| PathMatch::Prefix(path.to_owned());
        for (route, path, to, expected) in [
            (prefix("/alerts"), "/alerts/actuator", "/", "/actuator"),
            (prefix("/alerts"), "/alerts", "/", "/"),
            (
                prefix("/alerts"),
                "/alerts//evil.example",
                "/",
                "/evil.example",
            ),
            (prefix("/alerts"), "/alerts/x", "/v2", "/v2/x"),
            (prefix("/alerts"), "/alerts", "/v2", "/v2"),
            (prefix("/"), "/x", "/v2", "/v2/x"),
            (prefix("/"), "/x", "/", "/x"),
            (PathMatch::Exact("/a".to_owned()), "/a", "/b/c", "/b/c"),
        ] {
            assert_eq!(route.rewrite(path, to), expected, "{route} {path} {to}");
        }
    }

    #[test]
    fn an_authority_is_as_clients_write_it() {
        for (scheme, host, port, expected) in [
            (Scheme::Http, "a.example.", 80, "a.example"),
            (Scheme::Https, "a.example", 443, "a.example"),
            (Scheme::Https, "a.example", 80, "a.example:80"),
            (Scheme::Http, "::1", 8080, "[::1]:8080"),
        ] {
            let host = host.to_owned();
            let endpoint = Endpoint { scheme, host, port };
            assert_eq!(endpoint.authority(), expected);
        }
    }
}
