//! Keeps a route from taking requests away from an access rule.
//!
//! A more specific route takes a request from the route that would have it otherwise, unless the request
//! would then reach the same protected path with fewer checks. For example, a route for `.*[.]csv` does
//! not get `/admin/users.csv` from a rule for `/admin`. Validation rejects such routes in a new file,
//! but it tries only a few requests, and stored files must still open.

use std::ptr;

use super::{RouteRequest, Router, Rule};
use crate::{guard::reach::Area, paths};

impl<T> Router<T> {
    /// Returns the route that gets a request, given the most specific route `best`. `matches` tests
    /// whether a route matches `path`, and `folded` is that path in the form of `paths::fold`.
    pub(super) fn protect<'r>(
        &'r self,
        request: &RouteRequest<'_>,
        (path, folded): (&str, &str),
        best: &'r Rule<T>,
        matches: impl Fn(&Rule<T>) -> bool,
    ) -> &'r Rule<T> {
        let is_bypassed = |rule: &Rule<T>| {
            rule.accepts(request)
                && matches(rule)
                && best.effect_on(rule, request.host, path) == Effect::Bypasses
        };
        if self
            .find(request, folded, |rules| &rules.guards_by_path, is_bypassed)
            .is_none()
        {
            return best;
        }
        let mut ranked = vec![best];
        while let Some(next) = self.find(
            request,
            folded,
            |rules| &rules.by_loose_path,
            |rule| {
                !ranked.iter().any(|known| ptr::eq(*known, rule))
                    && best.areas_beside(rule).next().is_some()
                    && matches(rule)
            },
        ) {
            ranked.push(next);
        }
        // Go from the least specific route to the most specific, and keep the rules that still apply.
        let (mut holder, mut rules) = (best, Vec::<&Rule<T>>::new());
        for route in ranked.into_iter().rev() {
            let effect = |rule: &Rule<T>| route.effect_on(rule, request.host, path);
            if rules.iter().all(|rule| effect(rule) != Effect::Bypasses) {
                rules.retain(|rule| effect(rule) != Effect::Lifts);
                rules.extend(route.guard.is_some().then_some(route));
                holder = route;
            }
        }
        holder
    }

    /// Like [`Self::protect`], for a route that matches `path` exactly.
    pub(super) fn protect_exactly<'r>(
        &'r self,
        request: &RouteRequest<'_>,
        path: &str,
        best: &'r Rule<T>,
    ) -> &'r Rule<T> {
        let is_plain = paths::is_plain(path);
        let folded = (!is_plain).then(|| paths::fold(path));
        let folded = folded.as_deref().unwrap_or(path);
        self.protect(request, (path, folded), best, |rule| {
            rule.path.matches(path)
        })
    }
}

/// What a route would do to a less specific access rule that matches the same request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    /// The route has the rule's checks, or does not forward the request to a protected path.
    Keeps,
    /// The route is a deliberate exception.
    Lifts,
    Bypasses,
}

impl<T> Rule<T> {
    fn effect_on(&self, rule: &Self, host: &str, path: &str) -> Effect {
        let guard = rule.guard.as_ref();
        let Some(guard) = guard.filter(|_| rule.asks_more_than(self.guard.as_ref())) else {
            return Effect::Keeps;
        };
        let has_own_access =
            self.has_own_access || (self.guard.is_some() && self.service != rule.service);
        let mut effect = Effect::Keeps;
        for (own, guarded) in self.areas_beside(rule) {
            let is_same_path =
                own.root == guarded.root && !own.reach.rewrites() && !guarded.reach.rewrites();
            if own.reach.forwards_for(host) && (is_same_path || guarded.has(&own.path_for(path))) {
                if !(guard.excepts(has_own_access) && own.is_inside(guarded)) {
                    return Effect::Bypasses;
                }
                effect = Effect::Lifts;
            }
        }
        effect
    }

    /// Returns what this route and `other` reach on each server that both lead to.
    fn areas_beside<'r>(&'r self, other: &'r Self) -> impl Iterator<Item = (Area<'r>, Area<'r>)> {
        let areas = |rule: &'r Self| rule.reach.iter().flat_map(|reach| reach.areas());
        areas(self).flat_map(move |own| {
            let shared = areas(other).filter(move |theirs| theirs.root.server == own.root.server);
            shared.map(move |theirs| (own, theirs))
        })
    }
}
