//! Defines access rules (guards), which are routes that have `access` or that `respond` with an
//! error.
//!
//! An access rule protects the paths that its backends receive. The router rejects a request that
//! would reach such a path without the rule's checks, through an alternative spelling or a rewrite.
//! If the file itself exposes the path, with a route that names it or that wins over the rule, the
//! request is served and validation gives a warning.

mod hosts;
pub(crate) mod reach;
pub(crate) mod servers;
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

/// The way in which a route restricts access.
#[derive(Debug, PartialEq)]
pub(crate) enum Guard {
    Access(Arc<Access>),
    /// The route responds to every request with an error.
    Blocked,
}

impl Guard {
    pub(crate) fn of(route: &Route) -> Option<Self> {
        match &route.respond {
            Some(respond) if respond.status >= 400 => Some(Self::Blocked),
            _ => route.filters.access.clone().map(Self::Access),
        }
    }

    /// Returns the fleet file key that creates this access rule.
    pub(crate) fn key(&self) -> &'static str {
        match self {
            Self::Access(_) => "access",
            Self::Blocked => "respond",
        }
    }

    /// Returns whether a request that has passed the access rule `met` has thereby passed all
    /// checks of this rule.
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
    /// Returns the [numbers](crate::model::RouteEntry::number) of the routes whose servers also
    /// have paths with an access rule that the route itself lacks. A request whose path changes
    /// after such a route would bypass that rule.
    pub fn routes_beside_guards(&self) -> BTreeSet<usize> {
        if self.routes().all(|entry| Guard::of(entry.route).is_none()) {
            return BTreeSet::new();
        }
        let roots = Roots::new(self);
        let mut by_server = HashMap::<usize, Vec<Guard>>::new();
        for entry in self.routes() {
            for root in roots.of(entry) {
                let guards = by_server.entry(root.server).or_default();
                // Most routes inherit their checks, so equal access rules are adjacent.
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
