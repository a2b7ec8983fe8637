//! `redirect` and `https_redirect`, and the URL that they lead to. The rules are those of Gateway API's
//! `RequestRedirect`.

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

/// The parts of a request's URL that a redirect replaces. The query stays.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Redirect {
    /// One of 301, 302, 303, 307 and 308.
    pub status: u16,
    pub(crate) scheme: Option<Scheme>,
    pub(crate) host: Option<String>,
    /// `None`: that of `scheme`, and without one the request's.
    pub(crate) port: Option<u16>,
    /// The whole path, with `$1` for a group of `path_regex`.
    pub(crate) path: Option<String>,
    /// The part of the path that the route matches.
    pub(crate) path_prefix: Option<String>,
}

/// A URL without its query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    scheme: Scheme,
    host: String,
    /// `None`: the scheme's default.
    port: Option<u16>,
    path: String,
}

impl Location {
    /// That of a request. `path` is normalised.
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
    /// Where a request that `matcher` matches is sent. `None`: it is served, as the redirect is only for another
    /// scheme, host or port, and the request has those.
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

/// Reads a route's `redirect`.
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
        at.error("path_prefix replaces the route's own path_prefix: leave it out, and use path");
    }
    Some(redirect)
}

/// Reads `https_redirect`: `true`, `false`, or a port and a status.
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
        _ => at.refuse("a redirect's status", "use 301, 302, 303, 307 or 308"),
    });
    Redirect {
        status: status.unwrap_or(default_status),
        port: port.map(|port| port as u16),
        ..Redirect::default()
    }
}

fn host(at: &At<'_>) -> Option<String> {
    let text = at.text()?.to_ascii_lowercase();
    match is_host(&text) {
        true => Some(text.trim_end_matches('.').to_owned()),
        false => at.refuse("a host", "use a name without scheme and port"),
    }
}
