//! Finds the requests that may belong to a team's route which a fleet file does not show.
//!
//! Teams apply their own files, so a copy of the platform's file lacks their routes, or has an
//! outdated version of them.

use std::collections::BTreeSet;

use super::{RouteRequest, Router};
use crate::{
    matcher::PathMatcher,
    model::{Fleet, HostPattern, Route},
};

/// A path that only a catch-all route matches.
const ANY_PATH: &str = "/any-0/path";

/// What a fleet file says about where the teams' routes can be.
#[derive(Debug)]
pub(super) struct TeamRoutes {
    /// The file's own routes. The value is `None` if a route must not be used at all.
    routes: Router<Option<Claim>>,
    /// The `routes` grants of all teams.
    grants: Vec<(PathMatcher, Claim)>,
}

/// The parts of a route or grant that decide which of two is more specific.
#[derive(Debug)]
struct Claim {
    owner: Option<String>,
    hosts: Vec<HostPattern>,
    specificity: [usize; 5],
}

impl Claim {
    fn new(owner: Option<&String>, route: &Route) -> Self {
        Self {
            owner: owner.cloned(),
            hosts: route.hosts.clone(),
            specificity: route.specificity(),
        }
    }

    /// Returns the router's rank for a request to `host`, or `None` if the host does not match.
    fn rank(&self, host: &str) -> Option<(usize, [usize; 5])> {
        let matching = self.hosts.iter().filter(|pattern| pattern.matches(host));
        let ranks = matching.map(|pattern| match pattern {
            HostPattern::Exact(_) => usize::MAX,
            HostPattern::Suffix(suffix) => suffix.len(),
        });
        let of_host = ranks.max().or(self.hosts.is_empty().then_some(0))?;
        Some((of_host, self.specificity))
    }
}

impl TeamRoutes {
    /// Returns `None` if the fleet has no teams.
    pub(super) fn of(fleet: &Fleet) -> Option<Self> {
        if fleet.owners.is_empty() {
            return None;
        }
        // An admin can apply a team's routes without a grant. If the file has neither a grant nor a
        // service of a team, any request that falls through to a catch-all route may be the team's.
        let present = BTreeSet::from_iter(fleet.services.values().flat_map(|one| &one.owner));
        let has_unplaced_team = fleet
            .owners
            .iter()
            .any(|(name, owner)| owner.routes.is_empty() && !present.contains(name));
        let routes = Router::of(fleet, |entry| {
            let route = entry.route;
            let mut targets = route.split.iter().map(|(name, _)| name);
            let is_usable = targets.all(|name| fleet.services.contains_key(name))
                && !(has_unplaced_team && is_catch_all(route));
            Some(is_usable.then(|| Claim::new(entry.service.owner.as_ref(), route)))
        });
        let grants = fleet.owners.iter().flat_map(|(name, owner)| {
            let routes = owner.routes.iter();
            routes.map(move |route| (PathMatcher::of(&route.path), Claim::new(Some(name), route)))
        });
        Some(Self {
            routes,
            grants: grants.collect(),
        })
    }

    /// Returns whether a team's route or service that is not in the file may receive the request.
    #[cold]
    pub(super) fn may_take(&self, request: &RouteRequest<'_>, path: &str) -> bool {
        let Some(Some(route)) = self.routes.route(request, path) else {
            return true;
        };
        let rank = route.rank(request.host);
        self.grants.iter().any(|(matcher, grant)| {
            grant.owner != route.owner && grant.rank(request.host) > rank && matcher.matches(path)
        })
    }
}

fn is_catch_all(route: &Route) -> bool {
    route.headers.is_empty()
        && route.query.is_empty()
        && PathMatcher::of(&route.path).matches(ANY_PATH)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::{File, Files};

    /// Returns the service that gets each request, or `-`. A request is a host and a path.
    fn served(owners: &str, services: &[(&str, &str)], requests: &str) -> String {
        let mut text = format!("pops: {{p: {{region_order: [r]}}}}\nowners: {owners}\nservices:");
        text.extend(services.iter().map(|(name, keys)| {
            format!("\n  {name}: {{{keys}, backends: {{r: {{endpoints: ['http://{name}']}}}}}}")
        }));
        let fleet = Files::parse(&[File::new("f", text)]).and_then(Files::check);
        let fleet = fleet.expect("a valid file");
        let router = Router::of(&fleet, |entry| Some(entry.name.as_str())).avoiding_teams(&fleet);
        let found = requests.split(' ').map(|request| {
            let (host, path) = request.split_at(request.find('/').expect("a path"));
            let has_header = |_: &str, value: &str| value == host;
            let request = RouteRequest::new(host, "GET", "", &has_header);
            *router.route(&request, path).unwrap_or(&"-")
        });
        Vec::from_iter(found).join(" ")
    }

    const SITE: (&str, &str) = ("site", "routes: [{path_prefix: /}]");

    #[test]
    fn a_grant_closes_only_the_routes_that_are_less_specific() {
        let own = (
            "own",
            "routes: [{path: /pay/help}, {hosts: [www.example], path_prefix: /}]",
        );
        for (grant, expected) in [
            ("path_prefix: /pay", "- - own site own site"),
            ("path: /pay", "- site own site own site"),
            ("path_regex: '/pay/[0-9]+'", "site - own site own site"),
            ("hosts: [a], path_prefix: /", "- - - - own site"),
            (
                "hosts: ['*.example'], path_prefix: /",
                "site site own site own -",
            ),
        ] {
            let owners = format!("{{team: {{routes: [{{{grant}}}]}}}}");
            let requests = "a/pay a/pay/1 a/pay/help a/payroll www.example/pay b.example/";
            assert_eq!(served(&owners, &[SITE, own], requests), expected, "{grant}");
        }
    }

    #[test]
    fn a_team_without_grants_or_services_closes_the_catch_all_routes() {
        let services = [
            SITE,
            ("www", "routes: [{hosts: [www], path_regex: '/.*'}]"),
            ("api", "routes: [{path_prefix: /api}]"),
            ("named", "routes: [{path_prefix: /, headers: {x-to: b}}]"),
        ];
        let requests = "a/pay www/pay a/api b/pay";
        assert_eq!(served("{team: {}}", &services, requests), "- - api named");
        assert_eq!(served("{}", &services, requests), "site www api named");
    }

    #[test]
    fn a_teams_services_in_the_file_are_served_but_the_rest_of_its_grant_is_not() {
        let cards = ("cards", "owner: team, routes: [{path_prefix: /pay/cards}]");
        for (owners, expected) in [
            ("{team: {}}", "cards site site"),
            ("{team: {routes: [{path_prefix: /pay}]}}", "cards - site"),
            (
                "{team: {routes: [{hosts: [a], path_prefix: /}]}}",
                "cards - -",
            ),
        ] {
            let requests = "a/pay/cards a/pay/new a/";
            assert_eq!(served(owners, &[SITE, cards], requests), expected);
        }
    }

    #[test]
    fn a_route_that_splits_to_an_absent_service_is_closed() {
        let old = ("old", "routes: [{path_prefix: /old, split: {new: 50%}}]");
        let owners = "{team: {routes: [{path_prefix: /pay}]}}";
        assert_eq!(served(owners, &[SITE, old], "a/old a/"), "- site");
    }
}
