//! Parses the settings that determine the host name and path of requests to backends.

use std::ops::RangeInclusive;

use crate::{
    located::Backends,
    model::{Endpoint, HostPattern, Route, Scheme, Service},
    read::At,
    routes::{host_and_port, is_host},
    tree::Value,
    values::{items, path},
};

/// The `Host` header that backends receive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum HostHeader {
    /// Backends receive the `Host` header that the client sent.
    #[default]
    Client,
    /// Each endpoint receives its own host, as written in the fleet file, as the `Host` header.
    Endpoint,
    /// Backends receive this fixed name as the `Host` header. The name is in lower case, and
    /// includes a port if it was written with one.
    Name(String),
}

impl HostHeader {
    /// Returns the fixed name that is sent as the `Host` header, without its port. Returns `None`
    /// if the client's or the endpoint's host is sent instead.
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

/// Parses `host_header`, which is `client`, `endpoint` or a host name.
pub(crate) fn host_header(at: &At<'_>) -> Option<HostHeader> {
    match at.text()? {
        "client" => Some(HostHeader::Client),
        "endpoint" => Some(HostHeader::Endpoint),
        _ => host_with_port(at).map(HostHeader::Name),
    }
}

/// Parses a host with an optional port, as in a `Host` header, and converts it to lower case.
pub(crate) fn host_with_port(at: &At<'_>) -> Option<String> {
    let text = at.text()?.to_ascii_lowercase();
    let valid = host_and_port(&text)
        .is_some_and(|(host, port)| is_host(host) && port.is_none_or(|port| port > 0));
    if valid {
        Some(text)
    } else {
        at.refuse(
            "a host",
            "use a name without scheme such as shop.example.com, with :PORT if it needs one",
        )
    }
}

/// Parses a backend's `path` setting, the prefix added to the path of every request to that
/// backend. `/` means no prefix.
pub(crate) fn path_in_front(at: &At<'_>) -> Option<Option<String>> {
    let path = without_slash(path(at)?);
    Some((path != "/").then_some(path))
}

/// Removes a trailing slash, unless the path is just `/`.
pub(crate) fn without_slash(path: String) -> String {
    match path.strip_suffix('/') {
        None | Some("") => path,
        Some(short) => short.to_owned(),
    }
}

/// Parses the HTTP statuses that a health check accepts: a status such as `200`, a range such as
/// `200-299`, or a list of these.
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

/// Warns if `host_header` is unset and a TLS endpoint has a different host name from the one that
/// clients use. The endpoint then receives the client's `Host`, and may respond with 404 if it uses
/// name-based virtual hosting. The breaker would not notice, because it counts 404 as success.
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
            "{}.host_header is not set, so {endpoint} gets the client's Host header. A hosted \
             service that expects its own name then returns 404. Set host_header to `endpoint` \
             or to a host name, or to `client` if this is intended",
            at.path
        ));
    }
}

impl Endpoint {
    /// Returns the endpoint's host with any trailing dot removed, because only DNS resolvers need
    /// that dot.
    pub fn name(&self) -> &str {
        self.host.strip_suffix('.').unwrap_or(&self.host)
    }

    /// Returns the host and port as written in a `Host` header, omitting the scheme's default port.
    pub fn authority(&self) -> String {
        let default = match self.scheme {
            Scheme::Http => 80,
            Scheme::Https => 443,
        };
        let name = self.name();
        let host = if name.contains(':') {
            format!("[{name}]")
        } else {
            name.to_owned()
        };
        if self.port == default {
            host
        } else {
            format!("{host}:{}", self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{PathMatcher, model::PathMatch};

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
            assert_eq!(
                PathMatcher::of(&route).replace_prefix(path, to),
                expected,
                "{route} {path} {to}"
            );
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
