//! Guards: routes with `access`, and those that `respond` with an error.
//!
//! A guard holds for the paths that its backends get. The router refuses a request that a spelling or a rewrite takes
//! there without the guard's checks. What the file itself opens, by a route that names such a path or that wins over the
//! guard, is served, and gets a warning.

mod hosts;
pub(crate) mod reach;
mod servers;
#[cfg(test)]
mod tests;
pub(crate) mod warnings;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use self::reach::Roots;
use crate::{
    access::Access,
    model::{Fleet, Route},
};

/// How a route keeps callers out.
#[derive(Debug, PartialEq)]
pub(crate) enum Guard {
    Access(Arc<Access>),
    /// It responds with an error to all.
    Blocked,
}

impl Guard {
    pub(crate) fn of(route: &Route) -> Option<Self> {
        match &route.respond {
            Some(respond) if respond.status >= 400 => Some(Self::Blocked),
            _ => route.filters.access.clone().map(Self::Access),
        }
    }

    /// Its key in the file.
    pub(crate) fn key(&self) -> &'static str {
        match self {
            Self::Access(_) => "access",
            Self::Blocked => "respond",
        }
    }

    /// Whether a request that has passed `met` has passed all checks of this guard.
    pub(crate) fn is_part_of(&self, met: Option<&Self>) -> bool {
        match (self, met) {
            (_, Some(Self::Blocked)) => true,
            (Self::Access(own), Some(Self::Access(met))) => {
                own == met
                    || ((own.allow.is_empty() || own.allow == met.allow)
                        && (own.deny.is_empty() || own.deny == met.deny)
                        && (own.jwt.is_none() || own.jwt == met.jwt)
                        && (own.forward_auth.is_none() || own.forward_auth == met.forward_auth))
            }
            (Self::Blocked, Some(Self::Access(_))) | (_, None) => false,
        }
    }
}

impl Fleet {
    /// The [numbers](crate::model::RouteEntry::number) of the routes whose servers also have paths with a check that the
    /// route itself lacks. A request that changes its path after such a route would bypass that check.
    pub fn routes_beside_guards(&self) -> BTreeSet<usize> {
        if self.routes().all(|entry| Guard::of(entry.route).is_none()) {
            return BTreeSet::new();
        }
        let roots = Roots::new(self);
        let mut by_server = HashMap::<usize, Vec<Guard>>::new();
        for entry in self.routes() {
            for root in roots.of(entry) {
                let guards = by_server.entry(root.server).or_default();
                // Most routes inherit their checks, so equal guards follow each other.
                let guard = Guard::of(entry.route).filter(|guard| guards.last() != Some(guard));
                guards.extend(guard);
            }
        }
        let exposed = self.routes().filter(|entry| {
            let own = Guard::of(entry.route);
            let roots = roots.of(*entry);
            let mut guards = roots
                .iter()
                .filter_map(|root| by_server.get(&root.server))
                .flatten();
            guards.any(|guard| !guard.is_part_of(own.as_ref()))
        });
        exposed.map(|entry| entry.number).collect()
    }
}
