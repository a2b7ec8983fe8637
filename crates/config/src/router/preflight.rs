//! Routes a CORS preflight by the method that it announces rather than by OPTIONS. For example, a
//! route with `methods: [PUT]` receives the preflights for its PUT requests.
//!
//! Any client can make an OPTIONS request look like a preflight, which must not let it avoid access
//! checks. A preflight therefore stays with the route that matches OPTIONS if the route for the
//! announced method would forward it with fewer checks.

use std::collections::BTreeMap;

use fleet_rules::ids::ServiceName;

use super::{RouteRequest, Router, Rule};
use crate::{
    model::{Fleet, HostPattern, Route, RouteEntry, Service},
    pattern,
    read::At,
};

const OPTIONS: &str = "OPTIONS";

/// Which of a service's CORS preflight requests the agent responds to itself, instead of forwarding
/// them to a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnPreflights {
    /// The agent responds to no preflight itself, because the service has no `cors` section.
    None,
    /// The agent responds itself only to a preflight that it would otherwise reject, and forwards
    /// the others.
    Rejected,
    /// The agent responds to every preflight itself, so no preflight reaches a backend. Selected by
    /// `answers: all`.
    All,
}

impl OwnPreflights {
    pub(super) fn of(service: &Service) -> Self {
        match &service.cors {
            None => Self::None,
            Some(cors) if cors.answers_all => Self::All,
            Some(_) => Self::Rejected,
        }
    }
}

impl<'a> RouteRequest<'a> {
    /// Marks the request as a CORS preflight if it is an OPTIONS request with `Origin` and
    /// `Access-Control-Request-Method` headers. `header` must return the first value of the request
    /// header with the given lower-case name.
    #[inline]
    #[must_use]
    pub fn detect_preflight(mut self, header: impl Fn(&str) -> Option<&'a str>) -> Self {
        if self.method == OPTIONS && header("origin").is_some() {
            self.requested_method = header("access-control-request-method");
        }
        self
    }

    /// Returns whether [`detect_preflight`](Self::detect_preflight) found a preflight.
    pub fn is_preflight(&self) -> bool {
        self.requested_method.is_some()
    }
}

impl<T> Router<T> {
    /// Returns the route for a CORS preflight that announces `method`. `by_options` is the route
    /// that the request would take as an ordinary OPTIONS request.
    #[cold]
    pub(super) fn find_for_preflight<'r>(
        &'r self,
        request: &RouteRequest<'_>,
        path: &str,
        method: &str,
        by_options: Option<&'r Rule<T>>,
    ) -> Option<&'r Rule<T>> {
        let announced = RouteRequest {
            method,
            requested_method: None,
            ..*request
        };
        self.find_exactly(&announced, path)
            .filter(|rule| by_options.is_none_or(|other| rule.takes_preflights_from(other)))
            .or(by_options)
    }
}

impl<T> Rule<T> {
    fn takes_preflights_from(&self, other: &Self) -> bool {
        if other.conditions.as_deref().is_some_and(lists_options) {
            return false;
        }
        let skips_checks = other.asks_more_than(self.guard.as_ref());
        match self.own_preflights {
            OwnPreflights::All => true,
            OwnPreflights::Rejected => !skips_checks,
            // Keep the preflight on the route that matches OPTIONS unless both routes have the same
            // access checks. Fewer checks would let clients bypass them, and additional checks
            // would reject the preflight because it has no credentials.
            OwnPreflights::None => !skips_checks && !self.asks_more_than(other.guard.as_ref()),
        }
    }
}

fn lists_options(route: &Route) -> bool {
    route.methods.iter().any(|method| method == OPTIONS)
}

/// Warns about each route of a service with `cors` whose preflight requests would get 404 or go to
/// a service without `cors`. Browsers would not send cross-origin requests to such a route.
pub(crate) fn warn_of_lost(fleet: &Fleet, locations: &BTreeMap<ServiceName, Vec<At<'_>>>) {
    let mut router = None;
    for entry in fleet.routes() {
        let route = entry.route;
        if entry.service.cors.is_none() || (route.methods.is_empty() && route.headers.is_empty()) {
            continue;
        }
        let router = router.get_or_insert_with(|| Router::of(fleet, Some));
        if let Some(outcome) = lost_preflight(router, route)
            && let Some(at) = locations
                .get(entry.name)
                .and_then(|all| all.get(entry.index))
        {
            at.warn(format_args!(
                "a CORS preflight for this route {outcome}, so browsers will not send the request: \
                 add a route for the same path with methods: [OPTIONS] and without headers"
            ));
        }
    }
}

/// Routes an example CORS preflight for `route`. Returns a description of the problem, such as
/// "gets 404", or `None` if the preflight would be handled.
fn lost_preflight(router: &Router<RouteEntry<'_>>, route: &Route) -> Option<String> {
    let host = HostPattern::example(route.hosts.first());
    let path = match route.regex() {
        Some(regex) => pattern::examples(regex).pop()?,
        None => route.path.as_str().to_owned(),
    };
    let method = route.methods.first().map_or("PUT", String::as_str);
    let found = route.with_request(&host, OPTIONS, |request| {
        let preflight = RouteRequest {
            requested_method: Some(method),
            has_header: &|_, _| false,
            ..*request
        };
        router.route(&preflight, &path)
    });
    match found {
        None => Some("gets 404".to_owned()),
        Some(other) if other.service.cors.is_some() || lists_options(other.route) => None,
        Some(other) => Some(format!("goes to service {}, which has no cors", other.name)),
    }
}
