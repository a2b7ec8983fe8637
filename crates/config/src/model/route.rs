//! The validated settings of a route: which requests it matches, and what it does with them.

use std::{fmt, time::Duration};

use fleet_rules::{ids::ServiceName, shed::ShedKey};

use super::Service;
use crate::{
    diff::leaf,
    filters::Filters,
    keys::{
        Keys,
        kind::{boolean, bytes, custom, one_of, plain, section},
    },
    matcher::template,
    naming::without_slash,
    redirect::Redirect,
    repeatable::Repeatable,
    respond::Respond,
    router::RouteRequest,
    routes,
    secrets::Sight,
    settings::{PRIORITIES, Priority, Timeouts, timeouts},
    split::{self, Shares},
};

const SHARES: &str = r#""type": "object", "minProperties": 1, "maxProperties": 16, "additionalProperties": {@share}"#;

section! {
    /// A rule that directs requests to a service. A request must meet all of the route's conditions, which are sorted.
    #[derive(Debug, Clone, PartialEq)]
    pub struct Route(s, k, service: Timeouts) {
        name: Option<String> = None =>
            plain(routes::name, r#""type": "string", "pattern": "^[a-z0-9_-]{1,63}$", "examples": ["checkout"]"#).optional(), Confined,
            "The route's label in metrics and alerts, so it must not be a secret. It must be unique within the \
             service. Default: an ID that reveals nothing about the route. See docs/guides/traffic.md.";
        methods: Vec<String> = Vec::new() => custom(routes::methods,
            r#""type": "array", "minItems": 1, "maxItems": 100, "uniqueItems": true, "items": {"type": "string",
            "pattern": "^[^a-z\\s]+$"}"#), NeedsGrant,
            "Matches requests with any of these HTTP methods. If unset, the route matches every method.";
        headers: Vec<(String, String)> = Vec::new() => custom(routes::headers, routes::HEADERS), NeedsGrant,
            "Matches requests that have all of these headers, with exactly these values.";
        query: Vec<(String, String)> = Vec::new() =>
            custom(routes::query, r#""type": "object", "minProperties": 1"#), NeedsGrant,
            "Matches requests that have all of these query parameters, with exactly these values.";
        priority: Option<Priority> = None => one_of(&PRIORITIES).optional(), Confined,
            "The priority of this route's requests. If a request's priority header also gives a priority, the lower \
             of the two applies.";
        max_request_bytes: Option<u64> = None => bytes(0..=1 << 40).optional(), Confined,
            "The maximum size of a request body. Larger requests get 413. Default: unlimited.";
        strip_prefix, in strips => boolean().hidden(), NeedsGrant,
            "Whether to remove the part of the path that `path_prefix` matches before forwarding the request. \
             Default: false.";
        prefix_rewrite: Option<String> = None =>
            plain(|at| routes::path(at).map(without_slash), "@path").optional(), NeedsGrant,
            "Replaces the part of the path that `path_prefix` or `path` matches with this value before forwarding \
             the request.";
        normalize_path: bool = true => boolean().fixed(s.fixed_normalize_path), Confined,
            "Whether backends receive the normalised path. Set this to false if the path is signed, as with S3 and \
             webhooks. Backends then receive the path as the client sent it, and a path that leads outside the route \
             is rejected. By default, paths are normalised unless the request comes from a trusted proxy.";
        path_rewrite: Option<String> = None =>
            plain(|at| template(at, &matched), r#""type": "string", "pattern": "^/", "maxLength": 1024"#).optional(), NeedsGrant,
            "Replaces the whole path before forwarding the request. `$1` to `$9` insert the capture groups of \
             `path_regex`.";
        redirect: Option<Redirect> = None =>
            section("redirect", |to, k| Redirect::keys(to, k, &matched)).optional(), Confined,
            "Responds with a redirect instead of forwarding the request. The redirect keeps the request's query, and \
             any other part of the URL that you do not set.";
        respond: Option<Respond> = None => section("respond", Respond::keys).optional(), Confined,
            "Sends a fixed response instead of forwarding the request.";
        timeouts, in *s => section("route_timeouts", move |route, k| timeouts::of_route(route, k, service))
            .shown_if(|route| route.timeouts.is_some()), Confined,
            "Overrides the service's timeouts for this route. `0s` disables a timeout.";
        split: Shares = Shares::new() => custom(split::read, SHARES).shown(split::show), NeedsGrant,
            "Sends a share of this route's users to other services, such as a canary: `{payments-v2: 5%}`. A target \
             that performs clearly worse than this service is rolled back. See docs/guides/splits.md.";
        mirror: Shares = Shares::new() => custom(split::shares, SHARES).shown(split::show), NeedsGrant,
            "Sends copies of this route's GET, HEAD and OPTIONS requests to other services, and discards their \
             responses. Each entry gives a service and the share of requests to copy.";
        mirror_writes: bool = false => boolean().shown_if_set(), Confined,
            "Whether `mirror` also copies requests with other methods. The target must then have its own data. \
             Default: false.";
        repeatable: Repeatable = Repeatable::ByMethod =>
            custom(Repeatable::read, r#""enum": [true, false, "idempotency_key"]"#).shown(|which| which.written().map(leaf)), Confined,
            "Which requests are safe to send to a backend twice, so that agents may retry them. `true` means all \
             requests and `false` means none. `idempotency_key` means GET, HEAD, OPTIONS, TRACE and any request with \
             an Idempotency-Key header. They leave the write region only with `failover.interchangeable: \
             for_repeatable`. Default: GET, HEAD, OPTIONS and TRACE.";
        long_poll: Option<bool> = None => boolean().optional(), Confined,
            "Whether this route's requests wait for an event by design. A long poll is never a slow call, and takes \
             no slot under the learned concurrency limit. Default: agents decide for each request.";
    }
    derived {
        /// The host patterns, of which the request's host must match at least one. An empty list matches every host.
        pub hosts: Vec<HostPattern> = Vec::new(),
        /// The condition on the request's normalised path.
        pub path: PathMatch = PathMatch::default(),
        /// Whether the file sets `normalize_path: true`. If not, backends receive a trusted proxy's paths as they were sent.
        pub fixed_normalize_path: bool = false,
        /// The route's filters, including those inherited from its service.
        pub filters: Filters = Filters::default(),
        /// Whether the route itself has the key `access`, which may be `none`.
        pub(crate) has_own_access: bool = false,
        /// The route's timeouts. If `None`, the service's timeouts apply.
        pub timeouts: Option<Timeouts> = None,
        /// The `timeouts.first_byte` setting. Zero declares that the route's streams are silent by design.
        pub first_byte: Option<Duration> = None,
        /// Whether this route stands for a missing `routes` key. It takes the requests for which a gateway has named the
        /// service.
        pub is_implied: bool = false,
    }
    before {
        routes::hosts_and_path(s, k);
        let (matched, mut strips) = (s.path.clone(), false);
    }
    after(fields) {
        if strips && fields.is_set("prefix_rewrite") {
            fields.at.error("strip_prefix and prefix_rewrite are both given: use one of them");
        } else if strips {
            s.prefix_rewrite = Some("/".to_owned());
        }
        s.fixed_normalize_path = s.normalize_path && fields.is_set("normalize_path");
        s.has_own_access = fields.has("access");
    }
}

impl Route {
    /// Runs the route's own keys, and those of its filters.
    pub(crate) fn all_keys(&mut self, k: &mut Keys<'_, '_>, service: Timeouts) {
        k.keywords(r#""type": "object", "oneOf": [{"required": ["path"]}, {"required": ["path_prefix"]}, {"required": ["path_regex"]}]"#);
        Self::keys(self, k, service);
        self.filters.inherit(k);
    }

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
