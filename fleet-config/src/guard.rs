//! Defines access rules (guards), which are routes that have `access` or that `respond` with an
//! error.
//!
//! An access rule protects the paths that its backends receive. The router rejects a request that
//! would reach such a path without the rule's checks, through an alternative spelling or a rewrite.
//! If the file itself exposes the path, with a route that names it or that wins over the rule, the
//! request is served and validation gives a warning.

pub(crate) mod reach;
#[cfg(test)]
mod tests;
pub(crate) mod warnings;

use std::sync::Arc;

use crate::{access::Access, model::Route};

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
