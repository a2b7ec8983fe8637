//! Which paths of which servers a route's requests can reach.

use std::{borrow::Cow, collections::HashMap};

use breaker_core::ids::ServiceName;

use super::{hosts::BackendHosts, servers::Servers};
use crate::{
    matcher::PathMatcher,
    model::{Fleet, PathMatch, RouteEntry},
    paths,
};

/// Where a backend's paths begin.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Root {
    /// The same for backends that [may be one server](super::servers).
    pub(crate) server: usize,
    /// The backend's `path`, folded; empty if it has none.
    pub(crate) base: String,
}

impl Root {
    /// What follows the base in a folded path.
    pub(crate) fn strip<'p>(&self, path: &'p str) -> Option<&'p str> {
        match path.strip_prefix(&self.base)? {
            "" => Some("/"),
            rest => rest.starts_with('/').then_some(rest),
        }
    }

    /// The server's path for one of the backend.
    pub(crate) fn join<'p>(&self, path: &'p str) -> Cow<'p, str> {
        match self.base.as_str() {
            "" => path.into(),
            base => format!("{base}{path}").into(),
        }
    }
}

/// The roots of each service.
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

    /// Those of a route's service, and of the targets of its split and its mirror.
    pub(super) fn of(&self, entry: RouteEntry<'_>) -> Vec<Root> {
        let roots = entry
            .services()
            .filter_map(|name| self.by_service.get(name));
        roots.flatten().cloned().collect()
    }
}

/// What one route's requests can reach. Its paths are those below a root.
#[derive(Debug)]
pub(crate) struct Reach {
    pub(crate) roots: Vec<Root>,
    pub(crate) hosts: BackendHosts,
    /// It sends requests on.
    pub(crate) forwards: bool,
    pub(crate) matcher: PathMatcher,
    rewrite: Option<Rewrite>,
    /// Paths that it matches, as clients send them.
    pub(crate) examples: Vec<String>,
    /// The paths that backends get.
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
            matcher: PathMatcher::of(&route.path),
            examples: route.path.examples(),
            rewrite,
            paths,
        }
    }

    pub(crate) fn rewrites(&self) -> bool {
        self.rewrite.is_some()
    }

    /// What its backends get for a client's path.
    pub(crate) fn rewritten<'p>(&self, path: &'p str) -> Cow<'p, str> {
        match &self.rewrite {
            None => path.into(),
            Some(Rewrite::Prefix(to)) => self.matcher.replace_prefix(path, to).into(),
            Some(Rewrite::Whole(to)) => self.matcher.replace(path, to).into(),
        }
    }

    /// The start of rewritten paths that the file spells out, folded.
    pub(crate) fn fixed_start(&self) -> Option<String> {
        let (Rewrite::Prefix(to) | Rewrite::Whole(to)) = self.rewrite.as_ref()?;
        to.split('$').next().map(paths::fold)
    }

    /// It at each of its roots.
    pub(crate) fn areas(&self) -> impl Iterator<Item = Area<'_>> {
        self.roots.iter().map(|root| Area { reach: self, root })
    }
}

/// The paths that one route reaches at one server.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Area<'r> {
    pub(crate) reach: &'r Reach,
    pub(crate) root: &'r Root,
}

impl Area<'_> {
    /// Whether it has this folded path of the server.
    pub(crate) fn has(self, path: &str) -> bool {
        self.root
            .strip(path)
            .is_some_and(|path| self.reach.paths.matches_loosely(path))
    }

    /// The server's folded path for a client's.
    pub(crate) fn path_for(self, path: &str) -> String {
        paths::fold(&self.root.join(&self.reach.rewritten(path)))
    }

    /// Whether all its paths are in `other`, as far as its examples show.
    pub(crate) fn is_inside(self, other: Area<'_>) -> bool {
        self.reach
            .examples
            .iter()
            .all(|path| other.has(&self.path_for(path)))
    }

    /// Whether the file sends this route's requests to a `path` of `guarded`, and not a caller's choice: the route
    /// passes that path on unchanged, or is rewritten to just that path, or to guarded ones only.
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
