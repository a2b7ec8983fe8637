//! The validated settings of a route: which requests it matches, and what it does with them.

use std::{fmt, time::Duration};

use fleet_rules::{ids::ServiceName, shed::ShedKey};

use super::Service;
use crate::{
    filters::Filters,
    redirect::Redirect,
    repeatable::Repeatable,
    respond::Respond,
    router::RouteRequest,
    secrets::Sight,
    settings::{Priority, Timeouts},
    split::Shares,
};

/// A rule that directs requests to a service. A request must meet all of the route's conditions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Route {
    /// The name that stands for the route in metrics. It is unique within the service.
    pub name: Option<String>,
    /// The host patterns, of which the request's host must match at least one. An empty list
    /// matches every host.
    pub hosts: Vec<HostPattern>,
    /// The condition on the request's normalised path.
    pub path: PathMatch,
    /// The HTTP methods that the route matches, sorted. An empty list matches every method.
    pub methods: Vec<String>,
    /// The headers that a request must have, with exactly these values. Names are in lower case,
    /// and the list is sorted.
    pub headers: Vec<(String, String)>,
    /// The query parameters that a request must have, with exactly these values. Names are
    /// case-sensitive.
    pub query: Vec<(String, String)>,
    /// The priority of the route's requests, which decides what is rejected first when load is
    /// shed.
    pub priority: Option<Priority>,
    /// The maximum size of a request body in bytes, or `None` for no limit.
    pub max_request_bytes: Option<u64>,
    /// The text that replaces the matched part of the request path before forwarding, or `None` to
    /// leave the path unchanged. The text has no trailing slash unless it is `/`.
    pub prefix_rewrite: Option<String>,
    /// Whether backends receive the normalised path instead of the path that the client sent.
    /// Routing always uses the normalised path.
    pub normalize_path: bool,
    /// Whether the file sets `normalize_path: true` explicitly. If not, backends receive a trusted
    /// proxy's paths as they were sent.
    pub fixed_normalize_path: bool,
    /// The route's filters, such as access checks and header changes, including those inherited
    /// from its service.
    pub filters: Filters,
    /// Whether the route itself has the key `access`, which may be `none`.
    pub(crate) has_own_access: bool,
    /// The redirect that the route returns instead of forwarding requests.
    pub redirect: Option<Redirect>,
    /// The fixed response that the route returns instead of forwarding requests.
    pub respond: Option<Respond>,
    /// A template for the whole path that backends receive, in which `$1` stands for a capture
    /// group of `path_regex`.
    pub path_rewrite: Option<String>,
    /// The route's timeouts. If `None`, the service's timeouts apply.
    pub timeouts: Option<Timeouts>,
    /// The `timeouts.first_byte` setting: how long a streamed response may be silent after its
    /// headers. Zero declares that the route's streams are silent by design.
    pub first_byte: Option<Duration>,
    /// The services to which part of the route's traffic goes instead of to its own service, each
    /// with its share of the requests.
    pub split: Shares,
    /// The services to which the route's requests are also copied, each with the share of the
    /// requests that it receives.
    pub mirror: Shares,
    /// Whether `mirror` also copies requests other than GET, HEAD and OPTIONS.
    pub mirror_writes: bool,
    /// Which of the route's requests may safely be sent to backends twice.
    pub repeatable: Repeatable,
    /// Whether the route's requests are long polls. If `None`, agents decide for each request.
    pub long_poll: Option<bool>,
    /// Whether this route stands for a missing `routes` key. It takes the requests for which a gateway
    /// has named the service.
    pub is_implied: bool,
}

impl Route {
    /// Returns the route's `path_regex`, if it has one.
    pub fn regex(&self) -> Option<&str> {
        self.path.regex()
    }

    /// Returns a hash of the route's match conditions, which identifies the route. The hash is the
    /// same in every process, and never 0.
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

    /// Builds a synthetic request that has exactly the headers and query parameters that this route
    /// requires, and passes it to the closure `with`.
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

    /// Returns a rank for how specific the route's conditions are. If several routes for the same
    /// host match a request, the one with the highest rank wins.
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

    /// Returns whether the route has access checks, or responds with an error.
    pub fn is_access_rule(&self) -> bool {
        crate::guard::Guard::of(self).is_some()
    }

    /// Returns whether the route has no condition, and thus nothing to hide.
    pub fn matches_everything(&self) -> bool {
        self.path == PathMatch::default()
            && self.hosts.is_empty()
            && self.methods.is_empty()
            && self.headers.is_empty()
            && self.query.is_empty()
    }

    /// Names the route without revealing its conditions. `index` is its position in its service.
    pub fn title(&self, index: usize) -> String {
        match &self.name {
            Some(name) => name.clone(),
            None if self.matches_everything() => self.conditions(),
            None => format!("routes[{index}]"),
        }
    }

    /// Describes the route's match conditions for its owner, such as `path_prefix /pay; methods GET`.
    /// [`key`](Self::key) is stored and depends on this text, so the text must not change.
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

/// A condition on a request's host: one exact name, or all subdomains of a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum HostPattern {
    /// Matches exactly this host, given in lower case and without a port.
    Exact(String),
    /// Matches every host that has one or more labels before this suffix. The pattern
    /// `*.example.com` is stored as `.example.com`.
    Suffix(String),
}

impl HostPattern {
    /// Returns an example host that matches `pattern`. For `None`, returns a host that no route
    /// names.
    pub fn example(pattern: Option<&Self>) -> String {
        match pattern {
            Some(Self::Exact(host)) => host.clone(),
            Some(Self::Suffix(suffix)) => format!("a{suffix}"),
            None => "any.invalid".to_owned(),
        }
    }

    /// Returns whether this pattern matches `host`, which must be in lower case and without a port.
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

/// A route's condition on the request path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PathMatch {
    /// Matches paths that start with these whole segments: `/pay` matches `/pay` and `/pay/1`, but
    /// not `/payments`. The prefix has no trailing slash unless it is `/`.
    Prefix(String),
    /// Matches exactly this path.
    Exact(String),
    /// Matches paths that this regular expression matches in full.
    Regex(String),
}

/// The default condition matches every path.
impl Default for PathMatch {
    fn default() -> Self {
        Self::Prefix("/".to_owned())
    }
}

impl PathMatch {
    /// Returns the prefix, the exact path or the regular expression as text.
    pub fn as_str(&self) -> &str {
        let (Self::Prefix(text) | Self::Exact(text) | Self::Regex(text)) = self;
        text
    }

    pub(crate) fn regex(&self) -> Option<&str> {
        matches!(self, Self::Regex(_)).then(|| self.as_str())
    }

    /// Returns a few example request paths that meet this path condition.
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

/// A route together with the service that it belongs to.
#[derive(Debug, Clone, Copy)]
pub struct RouteEntry<'f> {
    /// The name of the service that the route belongs to.
    pub name: &'f ServiceName,
    /// The service that the route belongs to.
    pub service: &'f Service,
    /// The route's index among the service's routes, starting at 0.
    pub index: usize,
    /// The route's index among [all routes of the fleet](super::Fleet::routes).
    pub number: usize,
    /// The route's conditions and settings.
    pub route: &'f Route,
}

impl<'f> RouteEntry<'f> {
    /// Names the route in text that every viewer can read.
    pub fn title(&self) -> String {
        self.route.title(self.index)
    }

    /// Returns the route's conditions if they are in `sight`, and otherwise its title.
    pub fn describe(&self, sight: &Sight) -> String {
        self.service.describe_route(self.index, sight)
    }

    /// Returns the services that receive the route's requests: its own service, and its split and
    /// mirror targets.
    pub fn services(self) -> impl Iterator<Item = &'f ServiceName> {
        let targets = self.route.split.iter().chain(&self.route.mirror);
        [self.name].into_iter().chain(targets.map(|(name, _)| name))
    }
}
