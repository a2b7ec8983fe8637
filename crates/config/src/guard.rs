//! Defines access rules (guards), which are routes that have `access` or that `respond` with an
//! error.
//!
//! An access rule protects the paths that its backends receive, such as `/admin`. A request could
//! reach such a path through another route, by spelling the path differently or by having it
//! rewritten. The router rejects that request unless it has passed the same checks.
//!
//! A route can open a part of the protected paths on purpose, with its own `access`. Any other route
//! that would serve protected paths is an error in a new file. In a stored file, the rule keeps every
//! request that it matches.

pub(crate) mod bypasses;
mod hosts;
pub(crate) mod reach;
pub(crate) mod servers;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use self::reach::Roots;
use crate::{
    access::Access,
    model::{Fleet, Route},
};

/// An access rule: a route's restriction of its requests, either through `access` checks or by
/// always responding with an error.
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

    /// Returns whether a route that lies wholly within this rule's paths is a deliberate exception.
    /// Within a blocked area, every route is one, because it would have no purpose otherwise.
    pub(crate) fn excepts(&self, route_has_own_access: bool) -> bool {
        route_has_own_access || *self == Self::Blocked
    }

    /// Returns whether the access rule `met` includes all checks of this rule, so that a request
    /// that has passed `met` also satisfies this rule.
    pub(crate) fn is_part_of(&self, met: Option<&Self>) -> bool {
        match (self, met) {
            (_, Some(Self::Blocked)) => true,
            (Self::Access(own), Some(Self::Access(met))) => {
                own == met
                    || met.is_unfinished
                    || (!own.is_unfinished
                        && (own.allow.is_empty() || own.allow == met.allow)
                        && (own.deny.is_empty() || own.deny == met.deny)
                        && (own.jwt.is_none() || own.jwt == met.jwt)
                        && (own.forward_auth.is_none() || own.forward_auth == met.forward_auth))
            }
            (Self::Blocked, Some(Self::Access(_))) | (_, None) => false,
        }
    }
}

impl Fleet {
    /// Returns the [numbers](crate::model::RouteEntry::number) of the routes that forward to the
    /// same server as a protected route but lack that route's access checks. If a request's path
    /// were changed after it had matched one of the returned routes, the request could reach a
    /// protected path unchecked.
    pub fn routes_beside_guards(&self) -> BTreeSet<usize> {
        if self.routes().all(|entry| Guard::of(entry.route).is_none()) {
            return BTreeSet::new();
        }
        let roots = Roots::new(self);
        let mut by_server = HashMap::<usize, Vec<Guard>>::new();
        for entry in self.routes() {
            for root in roots.of(entry) {
                let guards = by_server.entry(root.server).or_default();
                // Skip an access rule that equals the previous one. This removes most duplicates,
                // because consecutive routes usually inherit the same checks.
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
