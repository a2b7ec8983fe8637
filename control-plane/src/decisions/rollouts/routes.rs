//! Reads from the two fleet files what a change can do to the requests of each route. This module
//! does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use fleet_config::{
    Timeouts,
    model::{Fleet, RouteEntry},
    reach::{Reach, may_overlap},
};
use fleet_rules::rollout::{Effect, RouteChange};

/// The maximum number of added routes that are searched for a shorter timeout.
const MAX_ADDED: usize = 100;

/// Returns what the change from `old` to `new` does to each route of the affected services, by the
/// route's key in `old`.
pub(super) fn changes(old: &Fleet, new: &Fleet, reach: &Reach) -> BTreeMap<u64, RouteChange> {
    let old_keys = BTreeSet::from_iter(old.routes().map(|entry| entry.route.key()));
    let mut kept = BTreeMap::new();
    let mut added = Vec::new();
    for entry in new.routes() {
        let key = entry.route.key();
        if old_keys.contains(&key) {
            kept.entry(key).or_insert(entry);
        } else {
            added.push(entry);
        }
    }
    added.sort_by_key(|entry| timeout(*entry));
    added.truncate(MAX_ADDED);
    let mut changes = BTreeMap::new();
    for entry in old.routes() {
        if !reach.affected.contains(entry.name) {
            continue;
        }
        let key = entry.route.key();
        let is_shorter = |other: &&RouteEntry<'_>| timeout(**other) < timeout(entry);
        let mut takers = added.iter().filter(is_shorter);
        let taker = takers.find(|other| may_overlap(other.route, entry.route));
        let shorter = kept.get(&key).filter(is_shorter).into_iter().chain(taker);
        let change = RouteChange {
            name: entry.title(),
            impossible_before: impossible(old, entry),
            shorter_timeout: shorter.map(|other| timeout(*other)).min(),
        };
        changes.entry(key).or_insert(change);
    }
    changes
}

/// Returns the responses that the agent cannot send for a route that forwards its requests.
fn impossible(fleet: &Fleet, entry: RouteEntry<'_>) -> Vec<Effect> {
    let route = entry.route;
    if route.redirect.is_some() || route.respond.is_some() {
        return vec![Effect::Unrouted];
    }
    let mut services = entry.services().map(|name| fleet.service(name.as_str()));
    let is_possible = [
        (Effect::Unrouted, false),
        (Effect::Respond, false),
        (Effect::Redirect, route.filters.https_redirect.is_some()),
        (Effect::Deny, route.filters.access.is_some()),
        (Effect::TooLarge, route.max_request_bytes.is_some()),
        (Effect::Quota, services.any(|of| of.quota.is_some())),
    ];
    let impossible = is_possible.into_iter().filter(|(_, is)| !is);
    impossible.map(|(effect, _)| effect).collect()
}

/// Returns the longest time that a route's requests may wait for their response headers.
fn timeout(entry: RouteEntry<'_>) -> Duration {
    let Timeouts {
        response_headers,
        per_try,
        total,
        ..
    } = entry.route.timeouts.unwrap_or(entry.service.timeouts);
    response_headers.min(per_try.unwrap_or(total)).min(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fleet(settings: &str) -> Fleet {
        let backends = "backends: {east: {endpoints: ['http://10.0.0.1']}}";
        let yaml = format!(
            "pops: {{fra: {{region_order: [east]}}}}\nservices: {{pay: {{{settings}, {backends}}}}}"
        );
        Fleet::parse_lenient(&yaml, "test").expect("a good file")
    }

    fn change(old: &str, new: &str) -> RouteChange {
        let [old, new] = [old, new].map(fleet);
        let mut all = changes(&old, &new, &Reach::of(&old, &new));
        all.pop_first().expect("a route").1
    }

    #[test]
    fn a_shorter_timeout_counts_only_on_a_route_that_can_take_the_requests() {
        let old = "routes: [{path_prefix: /pay}]";
        for (routes, seconds) in [
            ("{path_prefix: /pay, timeouts: {total: 2s}}", Some(2)),
            (
                "{path_prefix: /pay}, {path: /pay/export, timeouts: {total: 1s}}",
                Some(1),
            ),
            (
                "{path_prefix: /pay}, {path: /other, timeouts: {total: 1s}}",
                None,
            ),
        ] {
            let found = change(old, &format!("routes: [{routes}]")).shorter_timeout;
            assert_eq!(found, seconds.map(Duration::from_secs), "{routes}");
        }
    }

    #[test]
    fn a_response_that_the_old_file_could_send_is_not_certain_to_come_from_the_change() {
        let old = "routes: [{path_prefix: /}], access: {deny: [10.0.0.0/8]}";
        let impossible = change(old, "routes: [{path_prefix: /}]").impossible_before;
        assert!(impossible.contains(&Effect::Redirect) && !impossible.contains(&Effect::Deny));
    }
}
