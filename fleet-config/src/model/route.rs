//! A route: which requests it has, and what it does with them.

use std::fmt;

use breaker_core::{ids::ServiceName, shed::ShedKey};

use super::Service;
use crate::{
    filters::Filters,
    redirect::Redirect,
    repeatable::Repeatable,
    respond::Respond,
    router::RouteRequest,
    settings::{Priority, Timeouts},
    split::Shares,
};

/// Which requests are for a service. All conditions must hold.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Route {
    /// Any of these hosts; empty: every host.
    pub hosts: Vec<HostPattern>,
    /// The normalised path.
    pub path: PathMatch,
    /// Any of these methods, sorted; empty: every method.
    pub methods: Vec<String>,
    /// All of these header fields, name in lower case, with exactly these
    /// values; sorted.
    pub headers: Vec<(String, String)>,
    /// The same of query parameters, whose names keep their case.
    pub query: Vec<(String, String)>,
    /// Priority of its requests.
    pub priority: Option<Priority>,
    /// Largest request body in bytes; `None`: unlimited.
    pub max_request_bytes: Option<u64>,
    /// Replaces the part that `path` matches, for backends: `/`, or without a trailing slash;
    /// `None`: unchanged.
    pub prefix_rewrite: Option<String>,
    /// Backends get the normalised path, which the route is found by in any case; `false`:
    /// the path as the client sent it.
    pub normalize_path: bool,
    /// Its filters, with those of its service.
    pub filters: Filters,
    /// It redirects.
    pub redirect: Option<Redirect>,
    /// It has a fixed answer.
    pub respond: Option<Respond>,
    /// The whole path for backends, with `$1` for a group of `path_regex`.
    pub path_rewrite: Option<String>,
    /// `None`: those of its service.
    pub timeouts: Option<Timeouts>,
    /// Other services that serve a share of its requests.
    pub split: Shares,
    /// Other services that get a copy of a share of them.
    pub mirror: Shares,
    /// Which of them may reach backends twice.
    pub repeatable: Repeatable,
}

impl Route {
    /// Its `path_regex`.
    pub fn regex(&self) -> Option<&str> {
        self.path.regex()
    }

    /// A hash of its conditions, the same in every process; never 0.
    pub fn key(&self) -> u64 {
        let values = self
            .headers
            .iter()
            .chain(&self.query)
            .map(|(_, value)| value.as_str());
        ShedKey::of((self.conditions() + &String::from_iter(values)).as_bytes())
            .bits()
            .max(1)
    }

    /// Calls `with` for a request that has just the fields and parameters that this route asks for.
    pub fn with_request<T>(
        &self,
        host: &str,
        method: &str,
        with: impl FnOnce(&RouteRequest<'_>) -> T,
    ) -> T {
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&self.query)
            .finish();
        let has_header = |name: &str, value: &str| {
            self.headers
                .iter()
                .any(|own| own.0 == name && own.1 == value)
        };
        with(&RouteRequest::new(host, method, &query, &has_header))
    }

    /// Among the routes of one host, the highest wins.
    pub(crate) fn specificity(&self) -> [usize; 5] {
        let (kind, length) = match &self.path {
            PathMatch::Exact(path) => (2, path.len()),
            PathMatch::Regex(_) => (1, 0),
            PathMatch::Prefix(path) => (0, path.len()),
        };
        [
            kind,
            length,
            self.headers.len(),
            usize::from(!self.methods.is_empty()),
            self.query.len(),
        ]
    }

    /// Its conditions in words, without secrets: `path_prefix /pay; methods GET`.
    pub fn conditions(&self) -> String {
        let hosts = Vec::from_iter(self.hosts.iter().map(ToString::to_string));
        let mut parts = vec![self.path.to_string()];
        for (key, list) in [("hosts", &hosts), ("methods", &self.methods)] {
            parts.extend((!list.is_empty()).then(|| format!("{key} {}", list.join(", "))));
        }
        let fields = self.headers.iter().map(|field| ("header", field));
        for (kind, (name, value)) in fields.chain(self.query.iter().map(|one| ("query", one))) {
            parts.push(format!(
                "{kind} {name}: {}",
                crate::secrets::shown(name, value)
            ));
        }
        parts.join("; ")
    }
}

/// A host, or all hosts below one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HostPattern {
    /// This host, in lower case, without port.
    Exact(String),
    /// `*.example.com`, kept as `.example.com`: every host that ends so, with
    /// one label or more before it.
    Suffix(String),
}

impl HostPattern {
    /// A host that matches; without a pattern, one that no route names.
    pub fn example(pattern: Option<&Self>) -> String {
        match pattern {
            Some(Self::Exact(host)) => host.clone(),
            Some(Self::Suffix(suffix)) => format!("a{suffix}"),
            None => "any.invalid".to_owned(),
        }
    }

    /// Whether `host`, in lower case and without port, matches.
    pub fn matches(&self, host: &str) -> bool {
        match self {
            Self::Exact(exact) => host == exact,
            Self::Suffix(suffix) => host.len() > suffix.len() && host.ends_with(suffix.as_str()),
        }
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(host) => f.write_str(host),
            Self::Suffix(suffix) => write!(f, "*{suffix}"),
        }
    }
}

/// A condition on the path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum PathMatch {
    /// Starts with these whole segments: `/pay` matches `/pay` and `/pay/1`, not
    /// `/payments`. Without a trailing slash, except for `/` itself.
    Prefix(String),
    /// Equals this path.
    Exact(String),
    /// This regular expression matches all of it.
    Regex(String),
}

/// Every path.
impl Default for PathMatch {
    fn default() -> Self {
        Self::Prefix("/".to_owned())
    }
}

impl PathMatch {
    /// The prefix, the path or the expression.
    pub fn as_str(&self) -> &str {
        let (Self::Prefix(text) | Self::Exact(text) | Self::Regex(text)) = self;
        text
    }

    pub(crate) fn regex(&self) -> Option<&str> {
        matches!(self, Self::Regex(_)).then(|| self.as_str())
    }

    /// A few paths that match.
    pub fn examples(&self) -> Vec<String> {
        match self {
            Self::Regex(regex) => crate::pattern::examples(regex),
            Self::Exact(path) => vec![path.clone()],
            Self::Prefix(path) => vec![path.clone(), format!("{}/x/y", path.trim_end_matches('/'))],
        }
    }
}

impl fmt::Display for PathMatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Prefix(path) => write!(f, "path_prefix {path}"),
            Self::Exact(path) => write!(f, "path {path}"),
            Self::Regex(regex) => write!(f, "path_regex {regex}"),
        }
    }
}

/// One route with its service.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RouteEntry<'f> {
    /// The service's name.
    pub name: &'f ServiceName,
    /// The service.
    pub service: &'f Service,
    /// The route's place among the service's, from 0.
    pub index: usize,
    /// Its place among [those of the fleet](super::Fleet::routes).
    pub number: usize,
    /// The route.
    pub route: &'f Route,
}

impl<'f> RouteEntry<'f> {
    /// The services that get its requests: its own, and the targets of its split and its mirror.
    pub fn services(self) -> impl Iterator<Item = &'f ServiceName> {
        let targets = self.route.split.iter().chain(&self.route.mirror);
        [self.name].into_iter().chain(targets.map(|(name, _)| name))
    }
}
