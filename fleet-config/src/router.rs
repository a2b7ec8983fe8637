//! Finds the most specific route for a request. Agents, `rampctl route` and the check for redirect loops use it.
//!
//! An exact host beats a wildcard, a longer wildcard a shorter one, and any of them a route for every host. Then an
//! exact path beats a regular expression, that a prefix, and a longer prefix a shorter one. Then more header fields
//! beat fewer, a method beats none, and more query parameters beat fewer. Then the first in the file wins.

use std::{cmp::Reverse, collections::HashMap, fmt, rc::Rc};

use breaker_core::ids::ServiceName;

use crate::{
    guard::{
        Guard,
        reach::{Area, Reach, Roots},
    },
    matcher::PathMatcher,
    model::{FleetConfig, HostPattern, PathMatch, Route, Service},
    options::{FleetOptions, RouteOptions, ServiceOptions},
    paths,
};

/// One route with its service.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RouteEntry<'f> {
    /// The service's name.
    pub name: &'f ServiceName,
    /// The service.
    pub service: &'f Service,
    /// The service's options.
    pub service_options: &'f ServiceOptions,
    /// The route's place among the service's, from 0.
    pub index: usize,
    /// The route.
    pub route: &'f Route,
    /// The route's options.
    pub options: &'f RouteOptions,
}

impl<'f> RouteEntry<'f> {
    /// All routes of a fleet, in the order that decides ties.
    pub fn all(config: &'f FleetConfig, options: &'f FleetOptions) -> impl Iterator<Item = Self> {
        let places: HashMap<_, _> = options.route_order().iter().zip(0_usize..).collect();
        let mut services = Vec::from_iter(&config.services);
        services.sort_by_key(|(name, _)| places.get(name));
        services.into_iter().flat_map(|(name, service)| {
            let service_options = options.of(name.as_str());
            let routes = service.routes.iter().enumerate();
            routes.map(move |(index, route)| Self {
                name,
                service,
                service_options,
                index,
                route,
                options: service_options.route(index),
            })
        })
    }

    /// The services that get its requests: its own, and the targets of its split and its mirror.
    pub fn services(self) -> impl Iterator<Item = &'f ServiceName> {
        let targets = self.options.split.iter().chain(&self.options.mirror);
        [self.name].into_iter().chain(targets.map(|(name, _)| name))
    }
}

/// What routes look at besides the path.
#[derive(Clone, Copy)]
pub struct RouteRequest<'a> {
    host: &'a str,
    method: &'a str,
    query: &'a str,
    has_header: &'a dyn Fn(&str, &str) -> bool,
}

impl<'a> RouteRequest<'a> {
    /// `host` is in lower case and without port. `has_header` tells whether a field of a name has a value.
    #[inline]
    pub fn new(
        host: &'a str,
        method: &'a str,
        query: &'a str,
        has_header: &'a dyn Fn(&str, &str) -> bool,
    ) -> Self {
        Self {
            host,
            method,
            query,
            has_header,
        }
    }
}

/// The query may have secrets.
impl fmt::Debug for RouteRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.host)
    }
}

/// All routes of a fleet, each with a target. For one thread.
#[derive(Debug)]
pub struct Router<T> {
    exact: HashMap<Box<str>, Rules<T>>,
    /// Longest suffix first.
    suffixes: Vec<(Box<str>, Rules<T>)>,
    any: Rules<T>,
    /// Some route keeps callers out.
    has_guards: bool,
}

/// The routes of one host, the most specific first.
type Rules<T> = Vec<Rc<Rule<T>>>;

#[derive(Debug)]
struct Rule<T> {
    path: PathMatcher,
    /// Only in a router with guards.
    loose_path: Option<PathMatcher>,
    /// `None`: every request with its path.
    conditions: Option<Box<Route>>,
    specificity: [usize; 5],
    guard: Option<Guard>,
    /// Only in a router with guards, and with rewrites.
    reach: Option<Box<Reach>>,
    target: T,
}

impl<T> Default for Router<T> {
    fn default() -> Self {
        Self {
            exact: HashMap::new(),
            suffixes: Vec::new(),
            any: Vec::new(),
            has_guards: false,
        }
    }
}

impl<T> Router<T> {
    /// The routes of a fleet for which there is a target.
    pub fn new<'f>(
        config: &'f FleetConfig,
        options: &'f FleetOptions,
        mut target: impl FnMut(RouteEntry<'f>) -> Option<T>,
    ) -> Self {
        let mut router = Self {
            has_guards: RouteEntry::all(config, options).any(|e| Guard::of(e.options).is_some()),
            ..Self::default()
        };
        let roots =
            (router.has_guards && has_rewrites(config, options)).then(|| Roots::new(config));
        for entry in RouteEntry::all(config, options) {
            if let Some(target) = target(entry) {
                router.add(entry, roots.as_ref(), target);
            }
        }
        let suffixes = &mut router.suffixes;
        suffixes.sort_by_key(|(suffix, _)| Reverse(suffix.len()));
        let groups = suffixes.iter_mut().map(|(_, rules)| rules);
        for rules in groups
            .chain(router.exact.values_mut())
            .chain([&mut router.any])
        {
            rules.sort_by_key(|rule| Reverse(rule.specificity));
        }
        router
    }

    fn add(&mut self, entry: RouteEntry<'_>, roots: Option<&Roots<'_>>, target: T) {
        let route = entry.route;
        let has_conditions = !route.methods.is_empty() || !route.headers.is_empty();
        let rule = Rc::new(Rule {
            path: PathMatcher::new(route),
            loose_path: self.has_guards.then(|| PathMatcher::loose(&route.path)),
            conditions: has_conditions.then(|| Box::new(route.clone())),
            specificity: specificity(route),
            guard: Guard::of(entry.options),
            reach: roots.map(|roots| Box::new(Reach::new(entry, roots))),
            target,
        });
        if route.hosts.is_empty() {
            self.any.push(rule.clone());
        }
        for host in &route.hosts {
            self.rules_for(host).push(rule.clone());
        }
    }

    fn rules_for(&mut self, host: &HostPattern) -> &mut Rules<T> {
        match host {
            HostPattern::Exact(host) => self.exact.entry(host.as_str().into()).or_default(),
            HostPattern::Suffix(suffix) => {
                let known = self.suffixes.iter().position(|(s, _)| **s == **suffix);
                let at = known.unwrap_or_else(|| {
                    self.suffixes.push((suffix.as_str().into(), Vec::new()));
                    self.suffixes.len() - 1
                });
                &mut self.suffixes[at].1
            }
        }
    }

    /// The target of the most specific route. `path` is normalised, without query and repeated slashes.
    #[inline]
    pub fn route(&self, request: &RouteRequest<'_>, path: &str) -> Option<&T> {
        let rule = self.find(request, |rule| rule.path.matches(path))?;
        Some(&rule.target)
    }

    /// Whether some server would read `path`, before or after its rewrite, as that of a route whose `access` or block
    /// the request does not meet. `sent`: the path as it is passed on without a rewrite.
    #[inline]
    pub fn evades_guard(&self, request: &RouteRequest<'_>, path: &str, sent: &str) -> bool {
        if !self.has_guards {
            return false;
        }
        let own = self.find(request, |rule| rule.path.matches(path));
        let met = own.and_then(|rule| rule.guard.as_ref());
        let is_guarded = |reading: &str| {
            self.find_loosely(request, reading)
                .is_some_and(|rule| rule.asks_more_than(met))
        };
        let reach = own
            .and_then(|rule| rule.reach.as_deref())
            .filter(|reach| reach.forwards);
        paths::any_reading(sent, is_guarded)
            || reach.is_some_and(|reach| self.evades_at_backend(request, reach, met, sent))
    }

    /// The same for the path that each backend gets, and the guards of that backend.
    fn evades_at_backend(
        &self,
        request: &RouteRequest<'_>,
        reach: &Reach,
        met: Option<&Guard>,
        sent: &str,
    ) -> bool {
        let rewritten = reach.rewritten(sent);
        reach.areas().any(|own| {
            let path = own.root.join(&rewritten);
            let is_guarded = |reading: &str| {
                let guards = |rule: &Rule<T>| {
                    rule.asks_more_than(met) && self.guards(request, rule, own, reading)
                };
                self.find(request, guards).is_some()
            };
            (path != sent || !paths::is_plain(sent)) && paths::any_reading(&path, is_guarded)
        })
    }

    /// Whether `rule` guards this path of a server against the requests of another route, which come `from` its area.
    fn guards(
        &self,
        request: &RouteRequest<'_>,
        rule: &Rule<T>,
        from: Area<'_>,
        path: &str,
    ) -> bool {
        // A more specific route may open a part of it, such as `/admin/login`.
        let wins = |area: Area<'_>| {
            let winner = area
                .root
                .strip(path)
                .and_then(|path| self.find_loosely(request, path));
            let is_same_path = |other: &Reach| !other.rewrites() && other.roots.contains(area.root);
            winner.is_none_or(|winner| {
                std::ptr::eq(winner, rule) || !winner.reach.as_deref().is_some_and(is_same_path)
            })
        };
        rule.reach
            .iter()
            .flat_map(|reach| reach.areas())
            .any(|area| {
                area.root.server == from.root.server
                    && area.has(path)
                    && !from.is_meant_to_reach(path, area)
                    && (area.reach.rewrites() || wins(area))
            })
    }

    /// The route of a folded path.
    fn find_loosely(&self, request: &RouteRequest<'_>, path: &str) -> Option<&Rule<T>> {
        let matches = |matcher: &PathMatcher| matcher.matches_loosely(path);
        self.find(request, |rule| {
            rule.loose_path.as_ref().is_some_and(matches)
        })
    }

    #[inline]
    fn find(
        &self,
        request: &RouteRequest<'_>,
        has_path: impl Fn(&Rule<T>) -> bool,
    ) -> Option<&Rule<T>> {
        let host = request.host;
        let exact = self.exact.get(host).map_or(&[][..], Vec::as_slice);
        let suffixes = self.suffixes.iter();
        let suffixes = suffixes.filter(|(s, _)| host.len() > s.len() && host.ends_with(&**s));
        let rules = exact.iter().chain(suffixes.flat_map(|(_, rules)| rules));
        let mut rules = rules.chain(&self.any).map(Rc::as_ref);
        let meets = |route: &Route| meets_conditions(request, route);
        rules.find(|rule| has_path(rule) && rule.conditions.as_deref().is_none_or(meets))
    }
}

impl<T> Rule<T> {
    fn asks_more_than(&self, met: Option<&Guard>) -> bool {
        self.guard
            .as_ref()
            .is_some_and(|guard| !guard.is_part_of(met))
    }
}

/// Whether any backend gets another path than its client sent.
fn has_rewrites(config: &FleetConfig, options: &FleetOptions) -> bool {
    let rewrites = |entry: RouteEntry<'_>| {
        entry.route.prefix_rewrite.is_some() || entry.options.path_rewrite.is_some()
    };
    RouteEntry::all(config, options).any(rewrites)
        || config
            .backends()
            .any(|(.., backend)| backend.path.is_some())
}

/// Of a repeated query parameter, the first counts.
fn meets_conditions(request: &RouteRequest<'_>, route: &Route) -> bool {
    let has_parameter = |(name, value): (&str, &str)| {
        let mut parameters = form_urlencoded::parse(request.query.as_bytes());
        let first = parameters.find(|(sent, _)| sent == name);
        first.is_some_and(|(_, sent)| sent == value)
    };
    let has_header = |(name, value)| (request.has_header)(name, value);
    (route.methods.is_empty() || route.methods.iter().any(|method| method == request.method))
        && route.header_fields().all(has_header)
        && route.query().all(has_parameter)
}

fn specificity(route: &Route) -> [usize; 5] {
    let (kind, length) = match &route.path {
        _ if route.regex().is_some() => (1, 0),
        PathMatch::Exact(path) => (2, path.len()),
        PathMatch::Prefix(path) => (0, path.len()),
    };
    [
        kind,
        length,
        route.header_fields().count(),
        usize::from(!route.methods.is_empty()),
        route.query().count(),
    ]
}
