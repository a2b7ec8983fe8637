//! Finds the most specific route for a request. Agents, `rampctl route` and the check for redirect loops use it.
//!
//! An exact host beats a wildcard, a longer wildcard a shorter one, and any of them a route for every host. Then an
//! exact path beats a regular expression, that a prefix, and a longer prefix a shorter one. Then more header fields
//! beat fewer, a method beats none, and more query parameters beat fewer. Then the first in the file wins.

use std::{cmp::Reverse, collections::HashMap, fmt, rc::Rc, sync::Arc};

use breaker_core::ids::ServiceName;

use crate::{
    access::Access,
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
    target: T,
}

/// How a route keeps callers out.
#[derive(Debug, PartialEq)]
enum Guard {
    Access(Arc<Access>),
    /// It responds with an error to all.
    Blocked,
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
        for entry in RouteEntry::all(config, options) {
            if let Some(target) = target(entry) {
                router.add(entry, target);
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

    fn add(&mut self, entry: RouteEntry<'_>, target: T) {
        let route = entry.route;
        let has_conditions = !route.methods.is_empty() || !route.headers.is_empty();
        let rule = Rc::new(Rule {
            path: PathMatcher::new(route),
            loose_path: self.has_guards.then(|| PathMatcher::loose(route)),
            conditions: has_conditions.then(|| Box::new(route.clone())),
            specificity: specificity(route),
            guard: Guard::of(entry.options),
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

    /// Whether some server would read `path` as that of a route whose `access` or block the request does not meet.
    /// `sent`: the path as backends get it.
    #[inline]
    pub fn evades_guard(&self, request: &RouteRequest<'_>, path: &str, sent: &str) -> bool {
        if !self.has_guards {
            return false;
        }
        let met = self.find(request, |rule| rule.path.matches(path));
        let met = met.and_then(|rule| rule.guard.as_ref());
        let is_guarded = |reading: &str| {
            let matches = |path: &PathMatcher| path.matches_loosely(reading);
            let rule = self.find(request, |rule| {
                rule.loose_path.as_ref().is_some_and(matches)
            });
            let guard = rule.and_then(|rule| rule.guard.as_ref());
            guard.is_some() && guard != met
        };
        met != Some(&Guard::Blocked) && paths::any_reading(sent, is_guarded)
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

impl Guard {
    fn of(options: &RouteOptions) -> Option<Self> {
        match &options.respond {
            Some(respond) if respond.status >= 400 => Some(Self::Blocked),
            _ => options.filters.access.clone().map(Self::Access),
        }
    }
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
