//! Tracks which routes are in use, with sample requests for each, and how many requests match no
//! route. This is used to check a new fleet file against real traffic and to warn operators. It
//! does not affect breakers or failover.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_rules::{Timestamp, rollout::LATENCY_BUCKETS, text::escape};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::v1;

use super::AggregationContext;
use crate::{
    state::{config::ActiveConfig, sessions::Session, shutdown::pause},
    store::ReplicaId,
};

/// The time constant, in seconds, with which each route's request count decays exponentially, so
/// that recent traffic counts most.
const FADES: f64 = 120.0;

/// A route is considered unused, and is forgotten, once its request count has decayed below this
/// value.
const LEAST: f64 = 0.05;

/// The number of recent sample requests kept for each route, and the size limit for each sample in
/// bytes.
const SAMPLES: usize = 32;
const SAMPLE_BYTES: usize = 700;

/// The base interval at which route traffic is shared with other replicas. One second is added for
/// every `BYTES_A_SECOND` bytes of data, to bound the bandwidth.
const SHARED_EVERY: Duration = Duration::from_secs(5);
const BYTES_A_SECOND: usize = 10_000;

/// The longest interval between an agent's traffic reports.
const SELDOM: Duration = Duration::from_secs(65);

#[derive(Debug, Default)]
pub(crate) struct RouteUsage(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    routes: BTreeMap<u64, RouteCounts>,
    /// For each agent session, the requests per second that match no route and the time at which
    /// that rate expires.
    unrouted: BTreeMap<u64, (f64, Timestamp)>,
    example: String,
}

#[derive(Debug)]
struct RouteCounts {
    /// The route's request counts, which decay over time. They were last brought up to date at the
    /// time `at`.
    faded: v1::RouteTraffic,
    at: Timestamp,
    since: Timestamp,
}

/// Returns the fraction of a route's request count that remains after `time` of exponential decay.
fn kept(time: Duration) -> f64 {
    (-time.as_secs_f64() / FADES).exp()
}

/// Adds the request counts and sample requests of `new` to `sum`. The old counts in `sum` are first
/// multiplied by `share`, so that they can decay.
fn add(sum: &mut v1::RouteTraffic, share: f64, new: &v1::RouteTraffic) {
    let sane = |count: f64| if count > 0.0 { count.min(1e12) } else { 0.0 };
    sum.route = new.route;
    sum.requests = share * sum.requests + sane(new.requests);
    sum.latencies.resize(
        new.latencies
            .len()
            .clamp(sum.latencies.len(), LATENCY_BUCKETS),
        0.0,
    );
    for (at, count) in sum.latencies.iter_mut().enumerate() {
        *count = share as f32 * *count
            + new
                .latencies
                .get(at)
                .map_or(0.0, |new| sane((*new).into()) as f32);
    }
    sum.samples.extend(
        new.samples
            .iter()
            .take(SAMPLES)
            .filter(|sample| sample.encoded_len() < SAMPLE_BYTES)
            .cloned(),
    );
}

impl RouteUsage {
    /// Records an agent's report of how many requests matched each route, and how many matched no
    /// route.
    pub(crate) fn record(
        &self,
        live: &ActiveConfig,
        session: &Session,
        report: &v1::TrafficReport,
        now: Timestamp,
    ) {
        let mut state = self.0.lock();
        let covers = Duration::from_millis(report.covers_ms.max(1000).into()).min(SELDOM);
        state.unrouted.remove(&session.number);
        for new in report
            .routes
            .iter()
            .filter(|new| (1.0..1e12).contains(&new.requests))
        {
            if new.route == 0 {
                state.unrouted.insert(
                    session.number,
                    (
                        new.requests / covers.as_secs_f64(),
                        now + covers.mul_f64(1.5),
                    ),
                );
                if let Some(sample) = new.samples.first() {
                    let start = Vec::from_iter(sample.path.split('/').take(3)).join("/");
                    state.example =
                        escape(&format!("{:.80}{start:.80}", sample.host)).replace('`', "");
                }
            } else if live.route_keys.contains(&new.route) {
                let used = state
                    .routes
                    .entry(new.route)
                    .or_insert_with(|| RouteCounts {
                        faded: Default::default(),
                        at: now,
                        since: now - covers,
                    });
                add(
                    &mut used.faded,
                    kept(now.since(std::mem::replace(&mut used.at, now))),
                    new,
                );
                used.faded
                    .samples
                    .drain(..used.faded.samples.len().saturating_sub(SAMPLES));
            }
        }
    }

    /// Returns the routes in use at this replica's agents, with their rates in requests per second.
    fn routes(&self, now: Timestamp) -> Vec<v1::RouteTraffic> {
        let routes = &mut self.0.lock().routes;
        let left = |used: &RouteCounts| used.faded.requests * kept(now.since(used.at));
        routes.retain(|_, used| left(used) >= LEAST);
        let rates = routes.values().map(|used| {
            let mut route = used.faded.clone();
            route.requests = left(used) / (FADES * (1.0 - kept(now.since(used.since)))).max(1.0);
            route
        });
        rates.collect()
    }

    /// Returns the rate of requests that match no route at this replica's agents, with the host and
    /// path of one such request as an example.
    pub(crate) fn unrouted(&self, now: Timestamp) -> v1::Unrouted {
        let mut state = self.0.lock();
        let mut own = v1::Unrouted::default();
        state.unrouted.retain(|_, (_, until)| now < *until);
        if !state.unrouted.is_empty() {
            own.requests_per_second = state.unrouted.values().map(|(rate, _)| rate).sum();
            own.example = state.example.clone();
        }
        own
    }
}

/// Returns the traffic of every route in use across all replicas, keyed by route. If agents are too
/// old to report traffic per route, a service's demand is divided evenly among its routes.
pub(crate) fn by_route(
    ctx: &AggregationContext,
    live: &ActiveConfig,
    others: &[ReplicaId],
) -> BTreeMap<u64, v1::RouteTraffic> {
    let mut all = BTreeMap::from_iter(
        ctx.route_usage
            .routes(ctx.clock.now())
            .into_iter()
            .map(|route| (route.route, route)),
    );

    for replica in others {
        for route in ctx
            .journal
            .lock()
            .traffic
            .get(replica.as_str())
            .iter()
            .flat_map(|theirs| &theirs.routes)
        {
            add(all.entry(route.route).or_default(), 1.0, route);
        }
    }
    for (name, seen) in ctx.snapshots.services.all() {
        let routes = &live.file.service(name.as_str()).routes;
        let demand = seen.figures.demand().total();
        if demand > 0.0 && routes.iter().all(|route| !all.contains_key(&route.key())) {
            for route in routes {
                all.entry(route.key()).or_default().requests = demand / routes.len() as f64;
            }
        }
    }
    all
}

/// Periodically shares this replica's route traffic with the other replicas, until the process
/// exits.
pub(crate) async fn run(ctx: Arc<AggregationContext>) {
    let mut size = 0;
    while pause(
        ctx.as_ref(),
        SHARED_EVERY + Duration::from_secs((size / BYTES_A_SECOND).min(240) as u64),
    )
    .await
    {
        let mut own = v1::ReplicaTraffic::default();
        let now = ctx.clock.now();
        own.replica = ctx.name.to_string();
        own.time_ms = now.as_millis();
        own.routes = ctx.route_usage.routes(now);
        // Keep fewer sample requests per route when there are many routes, to bound the size of the
        // data that is shared with other replicas.
        let each = (200 * SAMPLES / own.routes.len().max(1)).max(1);
        own.routes
            .iter_mut()
            .for_each(|route| route.samples.truncate(each));
        size = own.encoded_len();
        if !own.routes.is_empty() && ctx.peers.has_others(&ctx.name) {
            ctx.journal.lock().traffic.put(own);
        }
    }
}
