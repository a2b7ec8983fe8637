//! Finds an owner's routes that could take requests away from other owners' services.
//!
//! The check reads only the fleet files, so it also protects a service that currently has no
//! traffic. Where it cannot rule out an overlap, as between two regular expressions, it rejects the
//! change.

use std::{cmp::Reverse, collections::HashMap};

use super::{Change, whose};
use crate::{
    matcher::PathMatcher,
    model::{Fleet, HostPattern, PathMatch, Route, RouteEntry},
    paths, pattern,
    references::or_any,
    ties::contradict,
};

/// A route paired with one of its host patterns, used to check whether the route takes requests
/// away from another. A route with several hosts has one `Claim` for each.
struct Claim<'f> {
    route: &'f Route,
    host: Option<&'f HostPattern>,
    /// The route's position in the fleet file. The earlier route wins if two match a request
    /// equally well.
    number: usize,
    /// A path matcher that ignores differences such as case and trailing slashes, because an access
    /// rule also applies to those variants of its paths.
    loose: PathMatcher,
}

fn claims(route: &Route, number: usize) -> impl Iterator<Item = Claim<'_>> {
    or_any(&route.hosts).into_iter().map(move |host| Claim {
        route,
        host,
        number,
        loose: PathMatcher::loose(&route.path),
    })
}

/// Returns `route` with a `path_regex` replaced by the whole segments that its matches start with. With
/// the expression itself, dry runs could spell out another team's secret path letter by letter.
fn with_whole_segments(route: &Route) -> Route {
    let Some(regex) = route.regex() else {
        return route.clone();
    };
    let start = pattern::literals(regex).start;
    let (segments, _) = start.rsplit_once('/').unwrap_or_default();
    Route {
        path: PathMatch::Prefix(if segments.is_empty() { "/" } else { segments }.to_owned()),
        ..route.clone()
    }
}

/// Returns whether one request may match both routes, ignoring their header conditions.
pub(crate) fn overlap_without_headers(one: &Route, other: &Route) -> bool {
    claims(one, 0).any(|one| claims(other, 0).any(|other| one.overlaps_without_headers(&other)))
}

impl Change<'_> {
    /// Returns the team's routes, each with the number of other owners' routes before it.
    fn own_routes<'f>(&self, fleet: &'f Fleet) -> Vec<(RouteEntry<'f>, usize)> {
        let own = fleet.routes().filter(|entry| self.owns(entry.service));
        own.enumerate()
            .map(|(nth, entry)| (entry, entry.number - nth))
            .collect()
    }

    pub(super) fn takeovers(&self) -> Vec<String> {
        // A route that keeps its settings, and its position among the other owners' routes, wins
        // only the requests that it won before.
        let known: HashMap<_, _> = self
            .own_routes(self.live)
            .into_iter()
            .map(|(entry, position)| ((entry.name, entry.index), (entry.route, position)))
            .collect();
        let mut changed = self.own_routes(self.next);
        changed.retain(|(entry, position)| {
            known.get(&(entry.name, entry.index)) != Some(&(entry.route, *position))
        });
        if changed.is_empty() {
            return Vec::new();
        }
        let is_own = |entry: &RouteEntry<'_>| self.owns(entry.service);
        let granted = self
            .grants()
            .flat_map(|owner| &owner.routes)
            .flat_map(|route| claims(route, usize::MAX));
        let held = Vec::from_iter(
            self.live
                .routes()
                .filter(is_own)
                .flat_map(|own| claims(own.route, own.number))
                .chain(granted),
        );
        // Pair up the other owners' routes in the old and the new fleet file. The team cannot
        // change those routes, so only their positions can differ.
        let [before, after] =
            [self.live, self.next].map(|fleet| fleet.routes().filter(|entry| !is_own(entry)));
        let others = Vec::from_iter(before.zip(after).flat_map(|(before, after)| {
            claims(after.route, after.number).map(move |claim| (before, claim))
        }));
        let found = changed.into_iter().filter_map(|(entry, _)| {
            let widened = with_whole_segments(entry.route);
            let mut own = claims(entry.route, entry.number).zip(claims(&widened, entry.number));
            let (victim, _) = own.find_map(|(new, widened)| {
                let covering = Vec::from_iter(held.iter().filter(|old| old.covers(&new)));
                others.iter().find(|(before, other)| new.beats(other, other.number) && !covering.iter().any(|old| old.beats(other, before.number)) && widened.overlaps(other))
            })?;
            Some(format!(
                "services.{}.routes[{}] could take requests away from {}, whose route is {}: narrow your route, or have an admin list it under owners.{}.routes",
                entry.name, entry.index, whose(victim.name, victim.service), victim.title(), entry.service.owner.as_ref()?
            ))
        });
        found.collect()
    }
}

impl Claim<'_> {
    /// Returns whether the router prefers this route to `other` for a request that matches both.
    /// `number` is the position of `other` among the fleet's routes, which breaks ties.
    fn beats(&self, other: &Self, number: usize) -> bool {
        let rank = |claim: &Self| {
            let of_host = match claim.host {
                Some(HostPattern::Exact(_)) => usize::MAX,
                Some(HostPattern::Suffix(suffix)) => suffix.len(),
                None => 0,
            };
            (of_host, claim.route.specificity())
        };
        (rank(self), Reverse(self.number)) > (rank(other), Reverse(number))
    }

    fn has_hosts_of(&self, other: &Self) -> bool {
        match (self.host, other.host) {
            (Some(own), Some(theirs @ (HostPattern::Exact(text) | HostPattern::Suffix(text)))) => {
                own == theirs || own.matches(text)
            }
            (own, _) => own.is_none(),
        }
    }

    /// Returns whether this route is certain to match every request that `other` matches.
    fn covers(&self, other: &Self) -> bool {
        let own = self.route;
        let theirs = other.route;
        let has_path = match (&own.path, &theirs.path) {
            (PathMatch::Prefix(prefix), PathMatch::Regex(regex)) => {
                paths::has_prefix(&(pattern::literals(regex).start + "?"), prefix)
            }
            (PathMatch::Prefix(prefix), path) => paths::has_prefix(path.as_str(), prefix),
            (own, theirs) => own == theirs,
        };
        let has_methods = own.methods.is_empty()
            || (!theirs.methods.is_empty()
                && theirs.methods.iter().all(|one| own.methods.contains(one)));
        has_path
            && has_methods
            && self.has_hosts_of(other)
            && own.headers.iter().all(|one| theirs.headers.contains(one))
            && own.query.iter().all(|one| theirs.query.contains(one))
    }

    /// Returns whether one request may match both routes.
    fn overlaps(&self, other: &Self) -> bool {
        self.overlaps_without_headers(other)
            && !contradict(&self.route.headers, &other.route.headers)
    }

    fn overlaps_without_headers(&self, other: &Self) -> bool {
        let own = self.route;
        let theirs = other.route;
        let shares_method = own.methods.is_empty()
            || theirs.methods.is_empty()
            || own.methods.iter().any(|one| theirs.methods.contains(one));
        (self.may_have_start_of(other) || other.may_have_start_of(self))
            && (self.has_hosts_of(other) || other.has_hosts_of(self))
            && shares_method
            && !contradict(&own.query, &theirs.query)
    }

    fn may_have_start_of(&self, other: &Self) -> bool {
        let start = other.loose.start();
        start.starts_with(self.loose.start())
            && match (&self.route.path, &other.route.path) {
                (PathMatch::Regex(regex), PathMatch::Prefix(_) | PathMatch::Regex(_)) => {
                    format!("{start}/")
                        .starts_with(&pattern::literals(regex).start.to_ascii_lowercase())
                }
                (PathMatch::Exact(_), PathMatch::Regex(_)) => false,
                _ => self
                    .loose
                    .matches_loosely(if start.is_empty() { "/" } else { start }),
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_route_cannot_take_requests_by_moving_up_in_the_file() {
        let fleet = |names: [&str; 2]| {
            let mut text = "pops: {p: {region_order: [r]}}\nservices:".to_owned();
            text.extend(names.map(|name| {
                format!(
                    "
  {name}:
    owner: {name}
    routes: [{{path_prefix: /, headers: {{x-{name}: 'on'}}}}]
    backends: {{r: {{endpoints: ['http://{name}']}}}}"
                )
            }));
            Fleet::parse_lenient(&text, "").unwrap()
        };
        let [second, first] = [["blue", "red"], ["red", "blue"]].map(fleet);
        let red = ["red".to_owned()].into();
        let takeovers = |live, next| Change::new(live, next, &red).takeovers().len();
        assert_eq!(takeovers(&second, &first), 1);
        assert_eq!(takeovers(&first, &second), 0);
        assert_eq!(takeovers(&first, &first), 0);
    }
}
