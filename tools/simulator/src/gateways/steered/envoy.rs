//! The Envoy model, extended with load reports and a runtime layer. Each Envoy has a weighted route
//! and one cluster for each region, in which the other regions have lower priorities.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, stream::BoxStream};
use prost::Message;
use prost_types::value::Kind;
use rampmeter_api::envoy::{
    ClusterStats, DiscoveryRequest, DiscoveryResponse, LoadStatsRequest, LoadStatsResponse, Node,
    Resource, Runtime, UpstreamLocalityStats,
};
use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::spawn_local,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use super::{draw, starting_with};
use crate::{
    gateways::{envoy::Envoy, links::Links, rampmeter::start_replica},
    model::{
        backends::Backends,
        callers::{Answer, Gateways},
    },
    scenario::{REGIONS, SERVICE, calls::Call},
};

/// How long Envoy waits for a response on a new stream, and also how long it waits before
/// reconnecting.
const PATIENCE: Duration = Duration::from_secs(5);

pub(in crate::gateways) struct Envoys {
    model: Envoy,
    backends: Rc<Backends>,
    all: Vec<Rc<State>>,
}

#[derive(Default)]
struct State {
    /// The clusters, indexed by their highest-priority region.
    clusters: [Cluster; REGIONS.len()],
    /// The runtime layer's keys and values, and the time at which the layer expires.
    layer: RefCell<(BTreeMap<String, f64>, Option<Instant>)>,
}

#[derive(Default)]
struct Cluster {
    localities: [Locality; REGIONS.len()],
    dropped: Cell<u64>,
}

#[derive(Default)]
struct Locality {
    issued: Cell<u64>,
    successes: Cell<u64>,
    errors: Cell<u64>,
    in_progress: Cell<u64>,
}

/// A guard that counts a request as in progress. Dropping the guard decrements the count, even if
/// the client disconnects.
struct InProgress<'a>(&'a Locality);

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.0.in_progress.update(|count| count - 1);
    }
}

fn cluster_name(region: usize) -> String {
    format!("{SERVICE}-{}", REGIONS[region])
}

impl Envoys {
    pub(in crate::gateways) async fn start(backends: &Rc<Backends>) -> anyhow::Result<Self> {
        let (_, links) = start_replica(backends).await?;
        let scenario = &backends.stage.scenario;
        let all = Vec::from_iter((0..scenario.agents).map(|_| Rc::<State>::default()));
        for (agent, state) in all.iter().enumerate() {
            let node = Node {
                id: format!("agent{agent}"),
                cluster: format!("pop{}", scenario.pop_of(agent)),
                ..Default::default()
            };
            let node = Bytes::from(node.encode_to_vec());
            let client = Rc::new(Client {
                state: state.clone(),
                links: links.clone(),
                agent,
                node,
                regions: scenario.regions,
            });
            let start = Duration::from_secs_f64(fastrand::f64());
            spawn_local(async move {
                sleep(start).await;
                tokio::join!(biased; client.report(), client.obey())
            });
        }
        Ok(Self {
            model: Envoy::new(backends),
            backends: backends.clone(),
            all,
        })
    }
}

impl State {
    fn key(&self, key: &str) -> Option<f64> {
        let (keys, expires) = &*self.layer.borrow();
        keys.get(key)
            .copied()
            .filter(|_| expires.is_none_or(|at| Instant::now() < at))
    }
}

impl Gateways for Envoys {
    async fn ask(&self, call: &Call) -> Answer {
        let state = &self.all[call.agent];
        let order = self.backends.stage.order(call.agent);
        let weight = |(nth, region): (usize, &usize)| {
            let key = format!("rampmeter.{SERVICE}.{}", cluster_name(*region));
            state.key(&key).unwrap_or(f64::from(u8::from(nth == 0)))
        };
        let at = draw(&Vec::from_iter(order.iter().enumerate().map(weight))).unwrap_or_default();
        let cluster = &state.clusters[order[at]];
        let name = cluster_name(order[at]);
        let refused = state
            .key(&format!("upstream.maintenance_mode.{name}"))
            .unwrap_or_default();
        let most = state.key(&format!("circuit_breakers.{name}.default.max_requests"));
        let in_progress: u64 = cluster
            .localities
            .iter()
            .map(|locality| locality.in_progress.get())
            .sum();
        if fastrand::f64() * 100.0 < refused || most.is_some_and(|most| in_progress as f64 >= most)
        {
            cluster.dropped.update(|count| count + 1);
            return Answer::Refused;
        }
        let instance = self.model.pick(call, &starting_with(order, at));
        let locality = &cluster.localities[instance.region];
        locality.issued.update(|count| count + 1);
        locality.in_progress.update(|count| count + 1);
        let _in_progress = InProgress(locality);
        let answer = self.model.send(call, instance).await;
        let is_success = matches!(answer, Answer::From { status: ..500, .. });
        if is_success {
            &locality.successes
        } else {
            &locality.errors
        }
        .update(|count| count + 1);
        answer
    }
}

/// One Envoy's streams to the control plane.
struct Client {
    state: Rc<State>,
    links: Links,
    agent: usize,
    node: Bytes,
    regions: usize,
}

impl Client {
    fn call(
        &self,
        is_runtime: bool,
        first: &impl Message,
    ) -> (
        UnboundedSender<Bytes>,
        BoxStream<'static, Result<Bytes, Status>>,
    ) {
        let (up, messages) = unbounded_channel();
        // Sending cannot fail, because the receiver is still in scope.
        let _ = up.send(first.encode_to_vec().into());
        (
            up,
            self.links.call_as_envoy(
                self.agent,
                is_runtime,
                UnboundedReceiverStream::new(messages).boxed(),
            ),
        )
    }

    async fn report(&self) {
        let first = LoadStatsRequest {
            node: self.node.clone(),
            ..Default::default()
        };
        loop {
            let (up, mut down) = self.call(false, &first);
            let mut interval = None;
            let mut due = Instant::now() + PATIENCE;
            let mut since = Instant::now();
            loop {
                tokio::select! {
                    biased;
                    message = down.next() => {
                        let Some(Ok(Ok(response))) = message.map(|bytes| bytes.map(LoadStatsResponse::decode)) else { break };
                        if interval.is_none() {
                            self.take_counts(&mut since);
                        }
                        interval = response.load_reporting_interval.and_then(|time| Duration::try_from(time).ok());
                    }
                    () = sleep_until(due) => {
                        if interval.is_none() || up.send(self.take_counts(&mut since).encode_to_vec().into()).is_err() {
                            break;
                        }
                    }
                }
                due = Instant::now() + interval.unwrap_or(PATIENCE);
            }
            drop((up, down));
            sleep(PATIENCE).await;
        }
    }

    fn take_counts(&self, since: &mut Instant) -> LoadStatsRequest {
        let covered = std::mem::replace(since, Instant::now()).elapsed();
        let mut request = LoadStatsRequest::default();
        for (first, cluster) in self.state.clusters.iter().enumerate().take(self.regions) {
            let mut stats = ClusterStats {
                cluster_name: cluster_name(first),
                total_dropped_requests: cluster.dropped.take(),
                load_report_interval: covered.try_into().ok(),
                ..Default::default()
            };
            for (region, locality) in cluster.localities.iter().enumerate() {
                let mut counts = UpstreamLocalityStats::default();
                (
                    counts.total_issued_requests,
                    counts.total_requests_in_progress,
                ) = (locality.issued.take(), locality.in_progress.get());
                (
                    counts.total_successful_requests,
                    counts.total_error_requests,
                ) = (locality.successes.take(), locality.errors.take());
                if counts != UpstreamLocalityStats::default() {
                    counts.priority = u32::from(region != first);
                    REGIONS[region].clone_into(&mut counts.locality.get_or_insert_default().region);
                    stats.upstream_locality_stats.push(counts);
                }
            }
            request.cluster_stats.push(stats);
        }
        request
    }

    async fn obey(&self) {
        let first = DiscoveryRequest {
            node: self.node.clone(),
            resource_names: vec!["rampmeter".to_owned()],
            ..Default::default()
        };
        loop {
            let (_up, mut down) = self.call(true, &first);
            let mut next = timeout(PATIENCE, down.next()).await.ok().flatten();
            while let Some(layer) = next.and_then(|bytes| layer(bytes.ok()?)) {
                self.state.layer.replace(layer);
                next = down.next().await;
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
}

fn layer(response: Bytes) -> Option<(BTreeMap<String, f64>, Option<Instant>)> {
    let resource = Resource::decode(
        &DiscoveryResponse::decode(response)
            .ok()?
            .resources
            .first()?
            .value[..],
    )
    .ok()?;
    let fields = Runtime::decode(&resource.resource?.value[..])
        .ok()?
        .layer?
        .fields;
    let keys = fields
        .into_iter()
        .filter_map(|(key, value)| match value.kind {
            Some(Kind::NumberValue(number)) => Some((key, number)),
            _ => None,
        });
    let ttl = resource.ttl.and_then(|ttl| Duration::try_from(ttl).ok());
    Some((keys.collect(), ttl.map(|ttl| Instant::now() + ttl)))
}
