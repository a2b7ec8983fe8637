//! Finds the most specific route for a request. Agents, `rampctl route` and the redirect loop check
//! all use this router, so that they agree.
//!
//! Routes are ranked by these criteria, in order:
//!
//! 1. Host: an exact host, then wildcards from longest to shortest, then routes for every host.
//! 2. Path: an exact path, then a regular expression, then prefixes from longest to shortest.
//! 3. More header conditions beat fewer.
//! 4. A method condition beats none.
//! 5. More query conditions beat fewer.
//! 6. The route that comes first in the file wins.
//!
//! However, no route can outrank an access rule by accident.

mod index;
mod outranking;
pub(crate) mod preflight;
mod teams;

use std::{cmp::Reverse, collections::HashMap, fmt, rc::Rc};

use fleet_rules::ids::ServiceName;

use self::{index::Index, preflight::OwnPreflights, teams::TeamRoutes};
use crate::{
    guard::{
        Guard,
        reach::{Area, Reach, Roots},
    },
    matcher::PathMatcher,
    model::{Fleet, HostPattern, Route, RouteEntry},
    paths,
    service_header::SERVICE_HEADER,
};

/// The parts of a request, other than its path, that routes can match on.
#[derive(Clone, Copy)]
pub struct RouteRequest<'a> {
    host: &'a str,
    method: &'a str,
    /// For a CORS preflight, the method in its `Access-Control-Request-Method` header.
    requested_method: Option<&'a str>,
    query: &'a str,
    has_header: &'a dyn Fn(&str, &str) -> bool,
    sender: Sender<'a>,
}

/// Who has sent a request, which decides whether `X-Service` is believed.
#[derive(Clone, Copy)]
enum Sender<'a> {
    /// The request is hypothetical, so every route can match.
    Unknown,
    /// No service without routes can be reached.
    Client,
    /// Only the named service's routes can match, and those that require the header themselves.
    Gateway(&'a str),
}

impl<'a> RouteRequest<'a> {
    /// Says which service a gateway has named in `X-Service`, or that no gateway has.
    #[inline]
    #[must_use]
    pub fn named_by_gateway(mut self, service: Option<&'a str>) -> Self {
        self.sender = service.map_or(Sender::Client, Sender::Gateway);
        self
    }

    /// Describes a request for route matching. `host` must be in lower case and without a port.
    /// `has_header(name, value)` must return whether the request has that header with that value.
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
            requested_method: None,
            query,
            has_header,
            sender: Sender::Unknown,
        }
    }
}

/// Prints only the request's method and host. The query is omitted because it may contain secrets.
impl fmt::Debug for RouteRequest<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.host)
    }
}

/// Finds the route that matches a request, among all routes of a fleet, and returns the value `T`
/// that the caller stored for that route. A router cannot be shared between threads.
#[derive(Debug)]
pub struct Router<T> {
    exact: HashMap<Box<str>, Rules<T>>,
    /// The routes for wildcard hosts, longest suffix first.
    suffixes: Vec<(Box<str>, Rules<T>)>,
    any: Rules<T>,
    /// Whether any route has an access rule. If no route has one, requests need not be checked for
    /// attempts to bypass such rules.
    has_guards: bool,
    /// Whether the fleet has both access rules and a route or backend that changes request paths.
    /// Only then must rewritten paths be checked against the access rules.
    has_rewrites: bool,
    /// Maps a backend server's ID to the routes that send requests to that server and have both an
    /// access rule and a `hosts` condition. Used to detect rewritten requests that would reach a
    /// protected path through another host.
    guards_with_hosts: HashMap<usize, Vec<Rc<Rule<T>>>>,
    /// Set only by [`Self::avoiding_teams`].
    teams: Option<Box<TeamRoutes>>,
}

/// The routes for one host pattern.
#[derive(Debug)]
struct Rules<T> {
    /// All routes for this host pattern, most specific first.
    all: Vec<Rc<Rule<T>>>,
    by_path: Index,
    by_loose_path: Index,
    /// Two indexes that contain only the routes with access rules. `guards_by_path` finds these
    /// routes by path, ignoring case and trailing slashes. `guards` stores them under the empty
    /// prefix, so that a lookup tries every one of them regardless of the path.
    guards_by_path: Index,
    guards: Index,
}

impl<T> Default for Rules<T> {
    fn default() -> Self {
        let [by_path, by_loose_path, guards_by_path, guards] = Default::default();
        Self {
            all: Vec::new(),
            by_path,
            by_loose_path,
            guards_by_path,
            guards,
        }
    }
}

impl<T> Rules<T> {
    fn sort(&mut self) {
        self.all.sort_by_key(|rule| Reverse(rule.specificity));
        let loose = self
            .all
            .iter()
            .flat_map(|rule| &rule.loose_path)
            .map(PathMatcher::start)
            .enumerate();
        let guards = loose
            .clone()
            .filter(|(at, _)| self.all[*at].guard.is_some());
        self.by_path = Index::new(self.all.iter().map(|rule| rule.path.start()).enumerate());
        self.guards = Index::new(guards.clone().map(|(at, _)| (at, "")));
        self.by_loose_path = Index::new(loose);
        self.guards_by_path = Index::new(guards);
    }
}

#[derive(Debug)]
struct Rule<T> {
    service: ServiceName,
    path: PathMatcher,
    /// Matches the route's path while ignoring case and trailing slashes, to detect requests such
    /// as `/ADMIN` that could bypass an access rule for `/admin`. Set only if the router has access
    /// rules.
    loose_path: Option<PathMatcher>,
    /// The route, kept for its method, header and query conditions. `None` if it has no such
    /// conditions.
    conditions: Option<Box<Route>>,
    specificity: [usize; 5],
    guard: Option<Guard>,
    has_own_access: bool,
    own_preflights: OwnPreflights,
    /// The paths on backend servers that requests can reach through this route, used to check that
    /// they do not bypass an access rule. Set only if the router has access rules.
    reach: Option<Box<Reach>>,
    target: T,
}

impl<T> Default for Router<T> {
    fn default() -> Self {
        Self {
            exact: HashMap::new(),
            suffixes: Vec::new(),
            any: Rules::default(),
            has_rewrites: false,
            has_guards: false,
            guards_with_hosts: HashMap::new(),
            teams: None,
        }
    }
}

impl<T> Router<T> {
    /// Builds a router from the routes of `fleet`. `target` gives the value that a lookup returns
    /// for each route, or `None` to leave the route out.
    pub fn of<'f>(fleet: &'f Fleet, mut target: impl FnMut(RouteEntry<'f>) -> Option<T>) -> Self {
        let has_guards = fleet.routes().any(|entry| Guard::of(entry.route).is_some());
        let mut router = Self {
            has_guards,
            has_rewrites: has_guards && has_rewrites(fleet),
            ..Self::default()
        };
        let roots = has_guards.then(|| Roots::new(fleet));
        for entry in fleet.routes() {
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
            rules.sort();
        }
        router
    }

    /// Makes the router find no route for a request that a team under `owners` may own. Use this
    /// if `fleet` may lack routes that the teams have applied themselves.
    #[must_use]
    pub fn avoiding_teams(mut self, fleet: &Fleet) -> Self {
        self.teams = TeamRoutes::of(fleet).map(Box::new);
        self
    }

    fn add(&mut self, entry: RouteEntry<'_>, roots: Option<&Roots<'_>>, target: T) {
        let route = entry.route;
        let has_conditions =
            !route.methods.is_empty() || !route.headers.is_empty() || !route.query.is_empty();
        let rule = Rc::new(Rule {
            service: entry.name.clone(),
            path: PathMatcher::of(&route.path),
            loose_path: self.has_guards.then(|| PathMatcher::loose(&route.path)),
            conditions: has_conditions.then(|| Box::new(with_head(entry))),
            specificity: route.specificity(),
            own_preflights: OwnPreflights::of(entry.service),
            guard: Guard::of(route),
            has_own_access: route.has_own_access,
            reach: roots.map(|roots| Box::new(Reach::new(entry, roots))),
            target,
        });
        if route.hosts.is_empty() {
            self.any.all.push(rule.clone());
        } else if rule.guard.is_some() {
            for root in rule.reach.iter().flat_map(|reach| &reach.roots) {
                let guards = self.guards_with_hosts.entry(root.server).or_default();
                guards.push(rule.clone());
            }
        }
        for host in &route.hosts {
            self.rules_for(host).all.push(rule.clone());
        }
    }

    fn rules_for(&mut self, host: &HostPattern) -> &mut Rules<T> {
        match host {
            HostPattern::Exact(host) => self.exact.entry(host.as_str().into()).or_default(),
            HostPattern::Suffix(suffix) => {
                let known = self.suffixes.iter().position(|(s, _)| **s == **suffix);
                let at = known.unwrap_or_else(|| {
                    self.suffixes
                        .push((suffix.as_str().into(), Rules::default()));
                    self.suffixes.len() - 1
                });
                &mut self.suffixes[at].1
            }
        }
    }

    /// Returns the target of the most specific matching route. `path` must be normalised, without a
    /// query or repeated slashes.
    #[inline]
    pub fn route(&self, request: &RouteRequest<'_>, path: &str) -> Option<&T> {
        if let Some(teams) = &self.teams
            && teams.may_take(request, path)
        {
            return None;
        }
        let rule = self.find_exactly(request, path)?;
        Some(&rule.target)
    }

    /// Returns whether the request could bypass an access rule. That is the case if a server might
    /// interpret the forwarded path as a protected one whose checks the request has not passed,
    /// such as `/ADMIN` for `/admin`.
    ///
    /// `path` is the normalised path that selects the route. `sent` is the path to forward, before
    /// any rewrite. `sent` is checked both as given and after rewriting.
    #[inline]
    pub fn evades_guard(&self, request: &RouteRequest<'_>, path: &str, sent: &str) -> bool {
        if !self.has_guards {
            return false;
        }
        let has_guard = |path: &str| {
            self.find(
                request,
                path,
                |rules| &rules.guards_by_path,
                |rule| rule.matches_loosely(path),
            )
            .is_some()
        };
        let is_near_guard = paths::any_reading(sent, has_guard);
        if !is_near_guard && !self.has_rewrites {
            return false;
        }
        let own = self.find_exactly(request, path);
        let met = own.and_then(|rule| rule.guard.as_ref());
        let is_guarded = |reading: &str| {
            self.find_loosely(request, reading)
                .is_some_and(|rule| rule.asks_more_than(met))
        };
        let reach = own
            .and_then(|rule| rule.reach.as_deref())
            .filter(|reach| reach.forwards && self.has_rewrites);
        (is_near_guard && paths::any_reading(sent, is_guarded))
            || reach.is_some_and(|reach| self.evades_at_backend(request, reach, met, sent))
    }

    /// Returns whether the path that a backend receives, after rewriting, could bypass one of that
    /// backend's access rules.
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
                self.find(request, "", |rules| &rules.guards, guards)
                    .is_some()
                    || self.is_guarded_for_another_host(request, own, met, reading)
            };
            (path != sent || !paths::is_plain(sent)) && paths::any_reading(&path, is_guarded)
        })
    }

    /// Returns whether `path` is protected by the access rule of a route that is configured for
    /// other hosts than the request's. Such a rule still applies if the `host_header` setting sends
    /// this request to the same virtual host on the backend as that route's requests.
    fn is_guarded_for_another_host(
        &self,
        request: &RouteRequest<'_>,
        from: Area<'_>,
        met: Option<&Guard>,
        path: &str,
    ) -> bool {
        let guards = self.guards_with_hosts.get(&from.root.server);
        guards.into_iter().flatten().any(|rule| {
            rule.reach.as_deref().is_some_and(|guarded| {
                let renamed = RouteRequest {
                    host: &guarded.hosts.example,
                    ..*request
                };
                from.reach.hosts.meets(request.host, &guarded.hosts)
                    && rule.asks_more_than(met)
                    && rule.accepts(request)
                    && self.guards(&renamed, rule, from, path)
            })
        })
    }

    /// Returns whether the access rule of `rule` applies to a request that arrives through another
    /// route. `path` is the path that the server would receive, and `from` describes the paths that
    /// the other route can reach on that server.
    fn guards(
        &self,
        request: &RouteRequest<'_>,
        rule: &Rule<T>,
        from: Area<'_>,
        path: &str,
    ) -> bool {
        // The access rule does not apply where a more specific route deliberately exposes part of
        // the protected paths, such as `/admin/login` under `/admin`.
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

    /// Finds the route that matches `path` when case and trailing slashes are ignored. `path` must
    /// already have been converted to canonical form by `paths::fold`.
    fn find_loosely(&self, request: &RouteRequest<'_>, path: &str) -> Option<&Rule<T>> {
        let matches = |rule: &Rule<T>| rule.matches_loosely(path);
        let best = self.find(request, path, |rules| &rules.by_loose_path, matches)?;
        Some(self.protect(request, (path, path), best, matches))
    }

    /// Returns the target of the most specific matching route, even if an access rule keeps the request.
    pub(crate) fn most_specific(&self, request: &RouteRequest<'_>, path: &str) -> Option<&T> {
        self.find_best(request, path).map(|rule| &rule.target)
    }

    #[inline]
    fn find_best(&self, request: &RouteRequest<'_>, path: &str) -> Option<&Rule<T>> {
        self.find(
            request,
            path,
            |rules| &rules.by_path,
            |rule| rule.path.matches(path),
        )
    }

    #[inline]
    fn find_exactly(&self, request: &RouteRequest<'_>, path: &str) -> Option<&Rule<T>> {
        let mut rule = self.find_best(request, path);
        if self.has_guards {
            rule = rule.map(|best| self.protect_exactly(request, path, best));
        }
        match request.requested_method {
            None => rule,
            Some(method) => self.find_for_preflight(request, path, method, rule),
        }
    }

    #[inline]
    fn find(
        &self,
        request: &RouteRequest<'_>,
        path: &str,
        index: impl Fn(&Rules<T>) -> &Index,
        has_path: impl Fn(&Rule<T>) -> bool,
    ) -> Option<&Rule<T>> {
        let host = request.host;
        let suffixes = self
            .suffixes
            .iter()
            .filter(|(s, _)| host.len() > s.len() && host.ends_with(&**s));
        let mut hosts = self
            .exact
            .get(host)
            .into_iter()
            .chain(suffixes.map(|(_, rules)| rules))
            .chain([&self.any]);
        let matches = |rule: &Rule<T>| has_path(rule) && rule.accepts(request);
        hosts.find_map(|rules| {
            Some(&*rules.all[index(rules).first(path, |at| matches(&rules.all[at]))?])
        })
    }
}

impl<T> Rule<T> {
    /// Returns whether the request's sender may use the route, and the request meets its conditions on
    /// method, headers and query.
    #[inline]
    fn accepts(&self, request: &RouteRequest<'_>) -> bool {
        let route = self.conditions.as_deref();
        let reads_header =
            |route: &Route| route.headers.iter().any(|(name, _)| name == SERVICE_HEADER);
        let is_open = match request.sender {
            Sender::Unknown => true,
            Sender::Client => !route.is_some_and(|route| route.is_implied),
            Sender::Gateway(name) => {
                self.service.as_str() == name || route.is_some_and(reads_header)
            }
        };
        is_open && route.is_none_or(|route| meets_conditions(request, route))
    }

    fn matches_loosely(&self, path: &str) -> bool {
        self.loose_path
            .as_ref()
            .is_some_and(|matcher| matcher.matches_loosely(path))
    }

    fn asks_more_than(&self, met: Option<&Guard>) -> bool {
        self.guard
            .as_ref()
            .is_some_and(|guard| !guard.is_part_of(met))
    }
}

/// Returns a copy of a route that also matches HEAD if it has its own access rule for GET, because
/// servers run the same code for both methods. A route for HEAD on the same path prevents that.
fn with_head(entry: RouteEntry<'_>) -> Route {
    let lists = |route: &Route, method: &str| route.methods.iter().any(|own| own == method);
    let mut route = entry.route.clone();
    let mut others = entry.service.routes.iter();
    if Guard::of(&route).is_some_and(|guard| route.has_own_access || guard == Guard::Blocked)
        && lists(&route, "GET")
        && !others.any(|other| other.path == route.path && lists(other, "HEAD"))
    {
        route.methods.push("HEAD".to_owned());
    }
    route
}

/// Returns whether any route or backend is configured to change request paths before they are
/// forwarded.
fn has_rewrites(fleet: &Fleet) -> bool {
    let rewrites = |entry: RouteEntry<'_>| {
        entry.route.prefix_rewrite.is_some() || entry.route.path_rewrite.is_some()
    };
    fleet.routes().any(rewrites) || fleet.backends().any(|backend| backend.path.is_some())
}

/// Returns whether a request meets a route's method, header and query conditions. If a query
/// parameter is repeated, only its first value counts.
pub(crate) fn meets_conditions(request: &RouteRequest<'_>, route: &Route) -> bool {
    let has_parameter = |(name, value): &(String, String)| {
        let mut parameters = form_urlencoded::parse(request.query.as_bytes());
        let first = parameters.find(|(sent, _)| sent == name);
        first.is_some_and(|(_, sent)| sent == *value)
    };
    let has_header = |(name, value): &(String, String)| (request.has_header)(name, value);
    (route.methods.is_empty() || route.methods.iter().any(|method| method == request.method))
        && route.headers.iter().all(has_header)
        && route.query.iter().all(has_parameter)
}
