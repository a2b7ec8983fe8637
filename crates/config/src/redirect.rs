//! Parses `redirect` and `https_redirect`, and computes their target URLs. The rules follow the
//! Kubernetes Gateway API's `RequestRedirect` filter.

pub(crate) mod loops;

use std::fmt;

use crate::{
    diff::leaf,
    keys::{
        self,
        kind::{Kind, STRING, count, one_of, plain, section},
    },
    matcher::{PathMatcher, template},
    model::{PathMatch, SCHEMES, Scheme},
    naming::without_slash,
    read::At,
    routes::{host_and_port, is_host},
    tree::Value,
    values::{self, boolean},
};

const STATUSES: [u16; 5] = [301, 302, 303, 307, 308];

section! {
    /// A redirect, described by the parts of the request's URL that it replaces. The query is always kept.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Redirect(s, k, matched: &PathMatch) {
        scheme: Option<Scheme> = None => one_of(&SCHEMES).optional(), Confined,
            "The scheme to redirect to. Setting it also changes the port to the scheme's default port, unless `port` \
             is set.";
        host: Option<String> = None => plain(host, STRING).optional(), Confined,
            "The host name to redirect to, without a port.";
        path: Option<String> = None =>
            plain(|at| template(at, matched), r#""type": "string", "pattern": "^/""#).optional(), Confined,
            "The whole path to redirect to. `$1` to `$9` insert the capture groups of `path_regex`.";
        path_prefix: Option<String> = None =>
            plain(|at| values::path(at).map(without_slash), "@path").optional(), Confined,
            "In the redirect's URL, replaces the part of the path that the route matches.";
        port: Option<u16> = None => count(1..=65_535).optional(), Confined,
            "The port to redirect to. Ports 80 and 443 are omitted from the URL when they are the scheme's default.";
        status: u16 = 302 => status(), Confined,
            "The status code of the redirect: 301, 302, 303, 307 or 308. Default: 302.";
    }
    after(fields) {
        if s.path_prefix.is_some() && (s.path.is_some() || matched.regex().is_some()) {
            fields.at.error(
                "path_prefix replaces the prefix that the route matches, so it cannot be used with path or path_regex: \
                 use only path",
            );
        }
    }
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
}

fn unless_default(port: Option<u16>, scheme: Scheme) -> Option<u16> {
    port.filter(|port| !matches!((scheme, port), (Scheme::Http, 80) | (Scheme::Https, 443)))
}

table! {
    fn https_keys(s: Redirect, k) {
        port => count(1..=65_535).optional(), Confined, "The HTTPS port to redirect to. Default: 443.";
        status => status(), Confined, "The status code of the redirect: 301, 302, 303, 307 or 308. Default: 308.";
    }
    before {
        k.keywords(r#""type": ["boolean", "object"]"#);
    }
}

/// The kind of `https_redirect`, which is `true`, `false`, or a mapping with a port and a status.
pub(crate) fn to_https<'k>() -> Kind<'k, Option<Redirect>> {
    let show = |to: &Redirect| keys::show(to, |to, k| Redirect::keys(to, k, &PathMatch::default()));
    let kind = section("https_redirect", https_keys).optional();
    kind.shown(move |to| Some(to.as_ref().map_or(leaf(false), show)))
        .parsed(|at, _, parse| {
            let default = Some(Redirect {
                scheme: Some(Scheme::Https),
                status: 308,
                ..Redirect::default()
            });
            match at.value {
                Value::Map(_) => parse(at, Some(&default)),
                _ => boolean(at).map(|is_on| default.filter(|_| is_on)),
            }
        })
}

fn status<'k>() -> Kind<'k, u16> {
    let kind = count(100..=599)
        .described(|_| r#""type": "integer", "minimum": 301, "maximum": 308"#.to_owned());
    kind.then(|at, status| {
        let known = STATUSES.contains(&status).then_some(status);
        known.or_else(|| at.refuse("a redirect status", "use 301, 302, 303, 307 or 308"))
    })
}

fn host(at: &At<'_>) -> Option<String> {
    let text = at.text()?.to_ascii_lowercase();
    if is_host(&text) {
        Some(text.trim_end_matches('.').to_owned())
    } else {
        at.refuse("a host", "use a name without scheme and port")
    }
}
