//! Feeds each route's responses to the [rules](fleet_rules::incident), and names the routes that
//! fail or have been moved to another region.

use std::collections::{BTreeMap, BTreeSet};

use fleet_config::model::Service;
use fleet_rules::{
    BackendName, Mode, Timestamp,
    ids::ServiceName,
    incident::{Responses, RouteFailures, StatusMix},
    kinds::group_of,
    text::some_of,
    traffic::{Entry, Method, Subject, Table},
};
use rampmeter_api::v1::DiversionReason;

use super::causes::{Cause, Effect, percent};
use crate::{
    aggregation::traffic::Total, decisions::DecisionContext, state::config::ActiveConfig,
    store::DiversionView,
};

/// A route's key, and a method.
pub(super) type Key = (u64, Method);

/// What is known about the responses of one service.
#[derive(Debug, Default)]
pub(super) struct Routes {
    /// The status codes of the whole service, which may change although no single route has enough
    /// traffic to show it.
    pub(super) statuses: StatusMix,
    pub(super) routes: BTreeMap<Key, Route>,
}

#[derive(Debug, Default)]
pub(super) struct Route {
    pub(super) statuses: StatusMix,
    failures: RouteFailures,
    /// The totals at the last update.
    read: Total,
}

impl Routes {
    /// Takes in the running totals of the service's routes.
    pub(super) fn update(&mut self, totals: BTreeMap<Key, Total>, now: Timestamp) {
        let mut all = Responses::default();
        for (key, total) in totals {
            let route = self.routes.entry(key).or_default();
            if total != route.read {
                let news = difference(&total, &route.read);
                route.statuses.add(&news, now);
                route.failures.add(&news, now);
                route.read = total;
                all.merge(&news);
            }
        }
        if !all.statuses.is_empty() {
            self.statuses.add(&all, now);
        }
        self.statuses.expire(now);
        let routes = self.routes.values_mut();
        routes.for_each(|route| route.statuses.expire(now));
    }

    /// Returns the routes that fail or have been moved, the worst first.
    pub(super) fn causes(
        &self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        (name, service): (&ServiceName, &Service),
    ) -> Vec<Cause> {
        let all = self
            .routes
            .iter()
            .map(|(key, route)| (*key, route.failures));
        let failing = BTreeMap::from_iter(RouteFailures::failing(all, ctx.clock.now()));
        let mut moved = BTreeMap::<u32, Moved<'_>>::new();
        for backend in service.backends.values() {
            for one in ctx.moved_kinds.of(&backend.name) {
                let group = moved.entry(one.group).or_default();
                group.from.insert(&backend.name);
                group.is_whole |= one.kind == u64::from(one.group);
            }
        }
        let found = self.routes.keys().filter_map(|key| {
            let fault = Fault {
                share: failing.get(key).copied(),
                moved: moved.remove(&group_of(key.0, key.1)),
                is_one_client: failing.contains_key(key) && is_one_client(ctx, name, *key),
            };
            (fault.share.is_some() || fault.moved.is_some()).then_some((*key, fault))
        });
        let mut found = Vec::from_iter(found);
        found.sort_by(|(_, a), (_, b)| b.share.unwrap_or(0.0).total_cmp(&a.share.unwrap_or(0.0)));
        let causes = found.into_iter();
        let causes = causes.map(|(key, fault)| fault.describe(fleet, (name, service), key));
        let by_agents = service
            .backends
            .values()
            .filter_map(|backend| moved_by_agents(ctx, &backend.name));
        causes.chain(by_agents).collect()
    }
}

/// Names a backend from which agents keep failing requests away, although the fleet has moved none. The
/// agents' own moves hide the failures, so the fleet may never see enough of them.
fn moved_by_agents(ctx: &DecisionContext, name: &BackendName) -> Option<Cause> {
    let diversions = ctx.statistics.diversions.of(name, ctx.clock.now());
    let is_moving =
        |one: &DiversionView| one.reason == DiversionReason::FailingUrl && one.moved_milli > 0;
    if !diversions.iter().any(is_moving) || !ctx.moved_kinds.of(name).is_empty() {
        return None;
    }
    let mut cause = Cause {
        headline: format!("some requests have failed at {name}"),
        mitigation: format!("Agents have moved those URLs away from {name} on their own."),
        advice: format!("Check the logs of {name} for failed requests"),
        ..Cause::default()
    };
    (cause.named.summary, cause.named.backend) = (cause.headline.clone(), name.to_string());
    Some(cause)
}

/// Returns the responses between two readings of a route's totals.
fn difference(total: &Total, read: &Total) -> Responses {
    let mut news = Responses::default();
    for (status, count) in &total.statuses {
        let new = count.saturating_sub(read.statuses.get(status).copied().unwrap_or_default());
        news.statuses.extend((new > 0).then_some((*status, new)));
    }
    // A request over its quota has not failed.
    let limited = news.statuses.get(&429).copied().unwrap_or_default();
    news.failures = total.failures.saturating_sub(read.failures + limited);
    // gRPC reports a client's error, such as UNAUTHENTICATED, in a response with status 200.
    let with_4xx = news.statuses.iter();
    let with_4xx = with_4xx.filter(|(status, _)| matches!(status, 4 | 400..=428 | 430..=499));
    let with_4xx: u64 = with_4xx.map(|(_, count)| count).sum();
    let in_grpc = (total.client_errors).saturating_sub(read.client_errors + with_4xx);
    if let Some(ok) = news.statuses.get_mut(&200).filter(|_| in_grpc > 0) {
        *ok = ok.saturating_sub(in_grpc);
        *news.statuses.entry(4).or_default() += in_grpc;
    }
    news
}

/// Returns whether all of a route's latest failures are known to come from the same client.
fn is_one_client(ctx: &DecisionContext, service: &ServiceName, (route, method): Key) -> bool {
    let clients = |table: &Table| {
        let entry = table.get(Subject::Route(route, method));
        let records = entry.into_iter().flat_map(Entry::pops);
        let faults = records.flat_map(|(_, record)| record.faults());
        BTreeSet::from_iter(faults.map(|fault| fault.client)).len()
    };
    ctx.traffic.read_service(service.as_str(), clients) == Some(1)
}

/// Names a route and method in `cause`, and returns words such as "GET requests on the route …".
pub(super) fn name_route(cause: &mut Cause, fleet: &ActiveConfig, (route, method): Key) -> String {
    let (route, method) = (fleet.route_name(route).unwrap_or_default(), method.as_str());
    (cause.named.route, cause.named.method) = (route.to_owned(), method.to_owned());
    match route {
        "" => format!("{method} requests"),
        _ => format!("{method} requests on the route \"{route}\""),
    }
}

/// The backends that a route's requests avoid.
#[derive(Debug, Default)]
struct Moved<'a> {
    from: BTreeSet<&'a BackendName>,
    /// Whether all of the route's URLs have moved.
    is_whole: bool,
}

/// What is wrong with one route and method.
#[derive(Debug)]
struct Fault<'a> {
    /// The share of requests that fail, if the route is failing.
    share: Option<f64>,
    moved: Option<Moved<'a>>,
    is_one_client: bool,
}

impl Fault<'_> {
    fn describe(
        self,
        fleet: &ActiveConfig,
        (name, service): (&ServiceName, &Service),
        key: Key,
    ) -> Cause {
        let mut cause = Cause::default();
        let requests = name_route(&mut cause, fleet, key);
        cause.mitigation = self.mitigation(service);
        if let Some(share) = self.share {
            cause.headline = format!("{} of {requests} fail", percent(share));
            let (effect, detail) = if self.is_one_client {
                (Effect::Slight, ", all from one client")
            } else {
                (Effect::Severe, ", far more than on other routes")
            };
            (cause.effect, cause.named.summary) = (effect, cause.headline.clone() + detail);
            cause.advice = format!(
                "Check the code and the dependencies behind this route; `rampctl routes {name}` shows its status codes"
            );
        } else if let Some(moved) = &self.moved {
            let some = if moved.is_whole { "" } else { "some " };
            let from = some_of(&moved.from);
            cause.headline = format!("{some}{requests} fail at {from}");
            cause.named.summary = cause.headline.clone();
            cause.advice = format!("Check the logs of {from} for these requests");
            if moved.from.len() == 1 {
                cause.named.backend = from;
            }
        }
        cause
    }

    fn mitigation(&self, service: &Service) -> String {
        let reason = match &self.moved {
            Some(moved) if moved.from.len() < service.backends.len() => {
                let from = some_of(&moved.from);
                return format!(
                    "Rampmeter keeps the failing requests away from {from}, until a trial request succeeds there."
                );
            }
            Some(_) => "they fail in every region",
            None if service.backends.len() < 2 => "the service has no other region",
            None if service.interchangeable.reads_follow_writes() => {
                "they must stay in the write region while it is up"
            }
            None if service.breaker.mode != Mode::Enforce => "the breaker is not in ENFORCE mode",
            None => {
                "that requires most of them to fail in one region, for several agents and clients"
            }
        };
        format!("Rampmeter does not move these requests for the fleet, because {reason}.")
    }
}
