//! Works out which paths on which servers a route's requests can reach after rewrites, so that
//! bypasses of access rules can be detected. Paths are compared in the canonical form of
//! `paths::fold`, which drops case and other differences that some servers ignore.

use std::{borrow::Cow, collections::HashMap};

use fleet_rules::ids::ServiceName;

use super::{hosts::BackendHosts, servers::Servers};
use crate::{
    matcher::PathMatcher,
    model::{Fleet, PathMatch, RouteEntry},
    paths,
};

/// A server that receives a backend's requests, and the base path that the agent prepends to the
/// paths of those requests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Root {
    /// An ID for the server. Backends that [may be one server](super::servers) have the same ID.
    pub(crate) server: usize,
    /// The base path that is prepended to request paths: the backend's `path` setting in the
    /// canonical form of `paths::fold`, or empty if the backend has no such setting.
    pub(crate) base: String,
}

impl Root {
    /// Removes the base path from `path`, which must be in the canonical form of `paths::fold`.
    /// Returns `None` if the path is not below the base.
    pub(crate) fn strip<'p>(&self, path: &'p str) -> Option<&'p str> {
        match path.strip_prefix(&self.base)? {
            "" => Some("/"),
            rest => rest.starts_with('/').then_some(rest),
        }
    }

    /// Prepends the backend's base path to `path`, giving the path that the server receives.
    pub(crate) fn join<'p>(&self, path: &'p str) -> Cow<'p, str> {
        match self.base.as_str() {
            "" => path.into(),
            base => format!("{base}{path}").into(),
        }
    }
}

/// For each service, the servers that receive its requests and the base path that is prepended for
/// each server.
pub(crate) struct Roots<'f> {
    fleet: &'f Fleet,
    by_service: HashMap<&'f ServiceName, Vec<Root>>,
}

impl<'f> Roots<'f> {
    pub(crate) fn new(fleet: &'f Fleet) -> Self {
        let servers = Servers::new(fleet);
        let mut by_service = HashMap::new();
        for (name, service) in &fleet.services {
            let mut roots = Vec::new();
            for backend in service.backends.values() {
                let base = backend.path.as_deref().map(paths::fold).unwrap_or_default();
                roots.extend(servers.of(service, backend).into_iter().map(|server| Root {
                    server,
                    base: base.clone(),
                }));
            }
            roots.sort_unstable();
            roots.dedup();
            by_service.insert(name, roots);
        }
        Self { fleet, by_service }
    }

    /// Returns the servers that a route's requests can reach, each with its base path. This
    /// includes the servers of services to which the route splits or mirrors traffic.
    pub(super) fn of(&self, entry: RouteEntry<'_>) -> Vec<Root> {
        let roots = entry
            .services()
            .filter_map(|name| self.by_service.get(name));
        roots.flatten().cloned().collect()
    }
}

/// The servers and paths that one route's requests can reach. The paths exclude the backend's base
/// path, which is in `roots`.
#[derive(Debug)]
pub(crate) struct Reach {
    pub(crate) roots: Vec<Root>,
    /// The `Host` names that the route's backends receive.
    pub(crate) hosts: BackendHosts,
    /// Whether the route can forward requests to a backend, rather than always responding or
    /// redirecting.
    pub(crate) forwards: bool,
    /// The host to which the route redirects the requests for all other hosts.
    only_host: Option<String>,
    pub(crate) matcher: PathMatcher,
    rewrite: Option<Rewrite>,
    /// Example paths that the route matches, as clients would send them.
    pub(crate) examples: Vec<String>,
    /// A matcher for the paths that backends receive, after any rewrite.
    paths: PathMatcher,
}

#[derive(Debug)]
enum Rewrite {
    Prefix(String),
    Whole(String),
}

impl Reach {
    pub(crate) fn new(entry: RouteEntry<'_>, roots: &Roots<'_>) -> Self {
        let route = entry.route;
        let rewrite = route.path_rewrite.clone().map(Rewrite::Whole);
        let rewrite = rewrite.or(route.prefix_rewrite.clone().map(Rewrite::Prefix));
        let paths = match (&rewrite, &route.path) {
            (None, path) => PathMatcher::loose(path),
            (Some(Rewrite::Prefix(to)), PathMatch::Prefix(_)) => {
                PathMatcher::loose(&PathMatch::Prefix(to.clone()))
            }
            (Some(Rewrite::Whole(to)), _) if to.contains('$') => {
                PathMatcher::loose_template(route, to)
            }
            (Some(Rewrite::Prefix(to) | Rewrite::Whole(to)), _) => {
                PathMatcher::loose(&PathMatch::Exact(to.clone()))
            }
        };
        Self {
            roots: roots.of(entry),
            hosts: BackendHosts::new(entry, roots.fleet),
            forwards: route.respond.is_none()
                && route.redirect.as_ref().is_none_or(|to| !to.changes_path()),
            only_host: route.redirect.as_ref().and_then(|to| to.host.clone()),
            matcher: PathMatcher::of(&route.path),
            examples: route.path.examples(),
            rewrite,
            paths,
        }
    }

    /// Returns whether the route can forward a request for `host` to a backend.
    pub(crate) fn forwards_for(&self, host: &str) -> bool {
        self.forwards && self.only_host.as_ref().is_none_or(|only| only == host)
    }

    pub(crate) fn rewrites(&self) -> bool {
        self.rewrite.is_some()
    }

    /// Returns the path that backends receive when a client requests `path`.
    pub(crate) fn rewritten<'p>(&self, path: &'p str) -> Cow<'p, str> {
        match &self.rewrite {
            None => path.into(),
            Some(Rewrite::Prefix(to)) => self.matcher.replace_prefix(path, to).into(),
            Some(Rewrite::Whole(to)) => self.matcher.replace(path, to).into(),
        }
    }

    /// Returns the literal text that every path starts with after the route's rewrite, in the
    /// canonical form of `paths::fold`. Returns `None` if the route does not rewrite paths.
    pub(crate) fn fixed_start(&self) -> Option<String> {
        let (Rewrite::Prefix(to) | Rewrite::Whole(to)) = self.rewrite.as_ref()?;
        to.split('$').next().map(paths::fold)
    }

    /// Returns the paths that the route can reach on each of its servers.
    pub(crate) fn areas(&self) -> impl Iterator<Item = Area<'_>> {
        self.roots.iter().map(|root| Area { reach: self, root })
    }
}

/// The paths that one route can reach on one server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Area<'r> {
    pub(crate) reach: &'r Reach,
    pub(crate) root: &'r Root,
}

impl Area<'_> {
    /// Returns whether the route can reach `path` on the server. The path must be in the canonical
    /// form of `paths::fold`.
    pub(crate) fn has(self, path: &str) -> bool {
        self.root
            .strip(path)
            .is_some_and(|path| self.reach.paths.matches_loosely(path))
    }

    /// Returns the path that the server receives when a client requests `path`, in the canonical
    /// form of `paths::fold`.
    pub(crate) fn path_for(self, path: &str) -> String {
        paths::fold(&self.root.join(&self.reach.rewritten(path)))
    }

    /// Returns whether the route of `other` can reach every path on the server that this route can
    /// reach. The answer is approximate, because only this route's example paths are tested.
    pub(crate) fn is_inside(self, other: Area<'_>) -> bool {
        self.reach
            .examples
            .iter()
            .all(|path| other.has(&self.path_for(path)))
    }

    /// Returns whether the fleet file deliberately lets this route reach `path`, one of the paths
    /// that an access rule protects (`guarded`). A request that reaches the path in any other way
    /// bypasses the rule. Reaching the path is deliberate if at least one of these holds:
    ///
    /// * The route forwards the path unchanged.
    /// * The route's rewrite names exactly that path.
    /// * All of the route's requests end up at protected paths.
    pub(crate) fn is_meant_to_reach(self, path: &str, guarded: Area<'_>) -> bool {
        let Self { reach, root } = self;
        let Some(path) = root
            .strip(path)
            .filter(|path| reach.paths.matches_loosely(path))
        else {
            return false;
        };
        let is_unchanged =
            !reach.rewrites() && (root.base.is_empty() || reach.roots.contains(guarded.root));
        is_unchanged
            || reach.fixed_start().is_some_and(|start| start == path)
            || self.is_inside(guarded)
    }
}
