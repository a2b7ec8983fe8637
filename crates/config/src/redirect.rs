//! Parses `redirect` and `https_redirect`, and computes their target URLs. The rules follow the
//! Kubernetes Gateway API's `RequestRedirect` filter.

pub(crate) mod loops;

use std::fmt;

use crate::{
    diff::{Shown, given, leaf},
    matcher::{PathMatcher, template},
    model::{Route, Scheme},
    naming::without_slash,
    read::{At, Fields},
    routes::{host_and_port, is_host},
    tree::Value,
    values::{boolean, count, one_of, path},
};

const STATUSES: [u32; 5] = [301, 302, 303, 307, 308];

/// A redirect, described by the parts of the request's URL that it replaces. The query is always
/// kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Redirect {
    /// The response status: 301, 302, 303, 307 or 308.
    pub status: u16,
    pub(crate) scheme: Option<Scheme>,
    pub(crate) host: Option<String>,
    /// The port to redirect to. If `None`, the default port of `scheme` is used, or the request's
    /// port if `scheme` is also unset.
    pub(crate) port: Option<u16>,
    /// A template for the whole path to redirect to, in which `$1` stands for a capture group of
    /// the route's `path_regex`.
    pub(crate) path: Option<String>,
    /// The text that replaces the matched prefix of the request's path in the redirect's URL.
    pub(crate) path_prefix: Option<String>,
}

/// A URL without its query, used for the source and the target of a redirect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    scheme: Scheme,
    host: String,
    /// The port, or `None` for the scheme's default port.
    port: Option<u16>,
    path: String,
}

impl Location {
    /// Builds the URL of a request from its parts, with the host in lower case and a default port
    /// removed. `path` must be normalised.
    pub fn new(scheme: Scheme, authority: &str, path: &str) -> Self {
        let without_port = (authority.trim_end_matches(':'), None);
        let (host, port) = host_and_port(authority).unwrap_or(without_port);
        Self {
            scheme,
            host: host.trim_end_matches('.').to_ascii_lowercase(),
            port: unless_default(port, scheme),
            path: path.to_owned(),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.host)?;
        if let Some(port) = self.port {
            write!(f, ":{port}")?;
        }
        f.write_str(&self.path)
    }
}

impl Redirect {
    /// Returns the URL to which a request for `from` is redirected. `matcher` is the path condition
    /// of the request's route.
    ///
    /// Returns `None` if the redirect does not set a path and the request is already at the target
    /// URL, such as an HTTPS request under `https_redirect`. The request is then served normally.
    pub fn target(&self, from: &Location, matcher: &PathMatcher) -> Option<Location> {
        let scheme = self.scheme.unwrap_or(from.scheme);
        let port = self.port.or(from.port.filter(|_| self.scheme.is_none()));
        let path = match (&self.path, &self.path_prefix) {
            (Some(template), _) => matcher.replace(&from.path, template),
            (None, Some(prefix)) => matcher.replace_prefix(&from.path, prefix),
            (None, None) => from.path.clone(),
        };
        let to = Location {
            scheme,
            host: self.host.as_ref().unwrap_or(&from.host).clone(),
            port: unless_default(port, scheme),
            path,
        };
        (self.changes_path() || to != *from).then_some(to)
    }

    pub(crate) fn changes_path(&self) -> bool {
        self.path.is_some() || self.path_prefix.is_some()
    }

    pub(crate) fn show(&self) -> Shown {
        given([
            ("status", Some(leaf(self.status))),
            ("scheme", self.scheme.map(leaf)),
            ("host", self.host.as_ref().map(leaf)),
            ("port", self.port.map(leaf)),
            ("path", self.path.as_ref().map(leaf)),
            ("path_prefix", self.path_prefix.as_ref().map(leaf)),
        ])
    }
}

fn unless_default(port: Option<u16>, scheme: Scheme) -> Option<u16> {
    port.filter(|port| !matches!((scheme, port), (Scheme::Http, 80) | (Scheme::Https, 443)))
}

/// Parses a route's `redirect`.
pub(crate) fn read(at: &At<'_>, route: &Route) -> Option<Redirect> {
    let mut fields = at.fields()?;
    let schemes = [("http", Scheme::Http), ("https", Scheme::Https)];
    let redirect = Redirect {
        scheme: fields.optional("scheme", one_of(&schemes)),
        host: fields.optional("host", host),
        path: fields.optional("path", |at| template(at, route)),
        path_prefix: fields.optional("path_prefix", path).map(without_slash),
        ..port_and_status(&mut fields, 302)
    };
    fields.finish();
    if redirect.path_prefix.is_some() && (redirect.path.is_some() || route.regex().is_some()) {
        at.error(
            "path_prefix replaces the prefix that the route matches, so it cannot be used with \
             path or path_regex: use only path",
        );
    }
    Some(redirect)
}

/// Parses `https_redirect`, which is `true`, `false`, or a mapping with a port and a status.
pub(crate) fn to_https(at: &At<'_>) -> Option<Option<Redirect>> {
    let mut redirect = Redirect {
        status: 308,
        ..Redirect::default()
    };
    if let Value::Map(_) = at.value {
        let mut fields = at.fields()?;
        redirect = port_and_status(&mut fields, redirect.status);
        fields.finish();
    } else if !boolean(at)? {
        return Some(None);
    }
    redirect.scheme = Some(Scheme::Https);
    Some(Some(redirect))
}

fn port_and_status(fields: &mut Fields<'_>, default_status: u16) -> Redirect {
    let port = fields.optional("port", count(1..=65_535));
    let status = fields.optional("status", |at| match count(100..=599)(at)? {
        status if STATUSES.contains(&status) => Some(status as u16),
        _ => at.refuse("a redirect status", "use 301, 302, 303, 307 or 308"),
    });
    Redirect {
        status: status.unwrap_or(default_status),
        port: port.map(|port| port as u16),
        ..Redirect::default()
    }
}

fn host(at: &At<'_>) -> Option<String> {
    let text = at.text()?.to_ascii_lowercase();
    if is_host(&text) {
        Some(text.trim_end_matches('.').to_owned())
    } else {
        at.refuse("a host", "use a name without scheme and port")
    }
}
