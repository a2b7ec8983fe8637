//! Records what a change is predicted to do to each route, and which of those effects its author
//! has confirmed.

use std::collections::BTreeMap;

use crate::traffic::Method;

/// Something that a new fleet file does to requests that the old file forwarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// The agent responds with a redirect.
    Redirect,
    /// The agent sends a route's fixed response.
    Respond,
    /// An access rule rejects the client.
    Deny,
    /// No route matches.
    Unrouted,
    /// The request goes to another service.
    Move,
    /// A lower size limit rejects the request.
    TooLarge,
    /// A lower quota rejects the request.
    Quota,
    /// A shorter timeout ends the request.
    Timeout,
}

impl Effect {
    /// All effects.
    pub const ALL: [Self; 8] = [
        Self::Redirect,
        Self::Respond,
        Self::Deny,
        Self::Unrouted,
        Self::Move,
        Self::TooLarge,
        Self::Quota,
        Self::Timeout,
    ];

    /// Returns the name by which an author confirms the effect.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Redirect => "redirect",
            Self::Respond => "respond",
            Self::Deny => "deny",
            Self::Unrouted => "unrouted",
            Self::Move => "move",
            Self::TooLarge => "size",
            Self::Quota => "quota",
            Self::Timeout => "timeout",
        }
    }

    /// Returns the effect with the given name.
    pub fn of(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|one| one.as_str() == name)
    }
}

/// The predicted effects of one change, by route key and method.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Predicted(BTreeMap<(u64, Method, Effect), bool>);

impl Predicted {
    /// Adds a prediction. An effect that is predicted twice is confirmed if either prediction is.
    pub fn insert(&mut self, route: u64, method: Method, effect: Effect, is_confirmed: bool) {
        *self.0.entry((route, method, effect)).or_default() |= is_confirmed;
    }

    /// Returns whether the change is predicted to have this effect.
    pub fn is_predicted(&self, route: u64, method: Method, effect: Effect) -> bool {
        self.0.contains_key(&(route, method, effect))
    }

    /// Returns whether the effect is predicted, and the author has confirmed it.
    pub fn is_confirmed(&self, route: u64, method: Method, effect: Effect) -> bool {
        self.0.get(&(route, method, effect)) == Some(&true)
    }
}
