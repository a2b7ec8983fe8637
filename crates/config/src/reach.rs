//! Finds the services whose clients a change to the fleet file can affect, and the owners whose
//! settings it changes. A rollout evaluates only those services, and runs beside the rollouts of
//! other owners.

use std::collections::{BTreeSet, HashSet};

use fleet_rules::ids::ServiceName;

use crate::{
    model::{Fleet, Route, Service},
    owners::takeover::overlap_without_headers,
    ties::contradict,
};

/// The maximum number of pairs of routes that are checked for overlap. A larger change is assumed
/// to affect every service.
const MAX_ROUTE_PAIRS: usize = 50_000;

/// Returns whether one request may match both routes, whatever its headers are.
pub fn may_overlap(one: &Route, other: &Route) -> bool {
    overlap_without_headers(one, other)
}

/// The parts of the fleet that one change can affect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reach {
    /// The existing services whose requests are handled differently. Either their own settings or
    /// regions change, or they send requests to a service that changes.
    pub changed: BTreeSet<ServiceName>,
    /// The services in `changed`, and those that can lose requests to a changed service or share
    /// servers with one.
    pub affected: BTreeSet<ServiceName>,
    /// The owners of the services that are added, removed or edited. `None` stands for services
    /// without an owner.
    pub owners: BTreeSet<Option<String>>,
    /// Whether the change edits the defaults or an existing POP, which concerns all owners.
    pub is_fleet_wide: bool,
}

impl Reach {
    /// Compares the fleet file `old` with its successor, `new`.
    pub fn of(old: &Fleet, new: &Fleet) -> Self {
        let edited = old.changed_services(new);
        let versions = edited
            .iter()
            .flat_map(|name| [old, new].map(|fleet| fleet.services.get(*name)));
        let new_keys: HashSet<_> = new.routes().map(|entry| entry.route.key()).collect();
        // A removed service is meant to lose its requests, unless another service takes its routes.
        let remaining = Vec::from_iter(old.routes().filter(|entry| {
            new.services.contains_key(entry.name) || new_keys.contains(&entry.route.key())
        }));
        let changed = remaining.iter().filter(|entry| {
            entry.services().any(|name| edited.contains(name))
                || (old.pops != new.pops && regions_differ(old, new, entry.name))
        });
        let changed = BTreeSet::from_iter(changed.map(|entry| entry.name.clone()));
        let claims = Claims::of(old, new, &edited);
        let is_too_large = claims.routes.len() * remaining.len() > MAX_ROUTE_PAIRS;
        // Adding or removing a service does not reorder the others.
        let [before, after] = [(old, new), (new, old)].map(|(own, other)| {
            own.route_order
                .iter()
                .filter(move |name| other.services.contains_key(*name))
        });
        let is_reordered = before.ne(after);
        let affected = remaining.iter().filter(|entry| {
            changed.contains(entry.name)
                || is_too_large
                || (is_reordered && new.route_order.contains(entry.name))
                || claims.targets.contains(entry.name)
                || !claims.servers.is_disjoint(&servers(entry.service))
                || claims.routes.iter().any(|(route, restricts)| {
                    overlap_without_headers(route, entry.route)
                        && (*restricts || !contradict(&route.headers, &entry.route.headers))
                })
        });
        Self {
            affected: affected.map(|entry| entry.name.clone()).collect(),
            changed,
            owners: versions
                .flatten()
                .map(|service| service.owner.clone())
                .collect(),
            is_fleet_wide: old.defaults != new.defaults
                || old
                    .pops
                    .iter()
                    .any(|(name, pop)| new.pops.get(name) != Some(pop)),
        }
    }

    /// Returns whether both changes edit the settings of the same owner.
    pub fn shares_owner(&self, other: &Self) -> bool {
        self.is_fleet_wide || other.is_fleet_wide || !self.owners.is_disjoint(&other.owners)
    }

    /// Returns whether the change edits some services, all of which belong to the given teams.
    pub fn is_within(&self, teams: &BTreeSet<String>) -> bool {
        let is_team =
            |owner: &Option<String>| owner.as_ref().is_some_and(|owner| teams.contains(owner));
        !self.is_fleet_wide && !self.owners.is_empty() && self.owners.iter().all(is_team)
    }
}

/// What the edited services begin to use or to restrict, and other services may use too.
#[derive(Default)]
struct Claims<'f> {
    /// Each route, and whether its access rules change. Those rules apply whatever a request's headers are.
    routes: Vec<(&'f Route, bool)>,
    servers: BTreeSet<String>,
    /// The targets of splits and mirrors.
    targets: BTreeSet<&'f ServiceName>,
}

impl<'f> Claims<'f> {
    fn of(old: &Fleet, new: &'f Fleet, edited: &BTreeSet<&ServiceName>) -> Self {
        let mut claims = Self::default();
        for (name, after) in new
            .services
            .iter()
            .filter(|(name, _)| edited.contains(name))
        {
            let before = old.service(name.as_str());
            let rules = [before, after].map(|service| {
                Vec::from_iter(service.all_filters().flat_map(|filters| &filters.access))
            });
            // An access rule also applies to other services that reach the same paths or servers.
            let restricts = rules[0] != rules[1];
            let keys: HashSet<_> = before.routes.iter().map(Route::key).collect();
            claims.routes.extend(
                after
                    .routes
                    .iter()
                    .filter(|route| restricts || !keys.contains(&route.key()))
                    .map(|route| (route, restricts)),
            );
            let known = servers(before);
            claims.servers.extend(
                servers(after)
                    .into_iter()
                    .filter(|server| restricts || !known.contains(server)),
            );
        }
        let routes = new.routes().filter(|entry| edited.contains(entry.name));
        claims
            .targets
            .extend(routes.flat_map(|entry| entry.services()));
        claims
    }
}

fn servers(service: &Service) -> BTreeSet<String> {
    let endpoints = service
        .backends
        .values()
        .flat_map(|backend| &backend.endpoints);
    endpoints.map(ToString::to_string).collect()
}

/// Returns whether any existing POP uses a service's regions in a different order.
fn regions_differ(old: &Fleet, new: &Fleet, service: &ServiceName) -> bool {
    old.pops.keys().any(|pop| {
        let [before, after] =
            [old, new].map(|fleet| fleet.region_order(pop.as_str(), service.as_str()));
        before.ne(after)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "pops: {p: {region_order: [r, s]}}
services:
  site: {routes: [{path_prefix: /}], backends: {r: {endpoints: ['http://site']}}}
  cart: {owner: shop, routes: [{path_prefix: /cart}], backends: {r: {endpoints: ['http://cart']}}}
  pay:
    owner: money
    routes: [{path_prefix: /pay}]
    backends: {r: {endpoints: ['http://pay']}, s: {endpoints: ['http://standby']}}";

    #[test]
    fn a_new_service_does_not_affect_those_that_another_header_value_selects() {
        let fleet = |names: &[&str]| {
            let mut text = "pops: {p: {region_order: [r]}}\nservices:".to_owned();
            text.extend(names.iter().map(|name| {
                format!(
                    "
  {name}:
    routes: [{{path_prefix: /, headers: {{x-service: {name}}}}}]
    backends: {{r: {{endpoints: ['http://{name}']}}}}"
                )
            }));
            Fleet::parse_lenient(&text, "").unwrap()
        };
        let reach = Reach::of(&fleet(&["cart"]), &fleet(&["cart", "pay"]));
        assert_eq!(reach.affected, BTreeSet::new());
    }

    #[test]
    fn a_change_affects_only_the_services_that_it_can_reach() {
        let parse = |text: &str| Fleet::parse_lenient(text, "").unwrap();
        let shop = BTreeSet::from(["shop".to_owned()]);
        for (from, to, affected, is_within_shop) in [
            ("owner: shop", "owner: shop, gzip: true", "cart", true),
            ("prefix: /cart", "prefix: /basket", "cart site", true),
            ("http://cart", "http://pay", "cart pay", true),
            ("[r, s]", "[s, r]", "pay", false),
            (
                "pops:",
                "defaults: {gzip: true}\npops:",
                "cart pay site",
                false,
            ),
            ("  cart:", "  basket:", "cart site", true),
            ("  cart:", "#", "", true),
        ] {
            let reach = Reach::of(&parse(FILE), &parse(&FILE.replace(from, to)));
            let names = Vec::from_iter(reach.affected.iter().map(ServiceName::as_str));
            assert_eq!(names.join(" "), affected, "{to}");
            assert_eq!(reach.is_within(&shop), is_within_shop, "{to}");
        }
    }
}
