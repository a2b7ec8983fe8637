//! Runs one replica. The caller provides sockets, store and shutdown, so tests and the demo use
//! the same entry as `main`.

use std::{sync::Arc, time::Duration};

use anyhow::Context;
use program::collector::{Collector, Sender};
use tokio::{net::TcpListener, task::JoinSet};
use tonic::transport::Server;
use tonic_health::{pb::health_server::HealthServer, server::HealthReporter};

use crate::{
    access::{self, Access, Guard, LearnKeys},
    adapters::{AdapterOptions, envoy::EnvoyServer, haproxy},
    agents::{accept, wire::AgentServer},
    api::{
        dashboard::Link,
        families,
        health::{self, Health},
        http, services,
    },
    backup, config,
    decide::{coordinator::Coordinator, probes, settle},
    graphs, journal, orders, outages, peers,
    plane::{Plane, until_set},
    quota,
    store::{ReplicaId, Store},
    what_if,
};

/// HTTP/2 pings on a quiet connection, and how long the answer may take.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// See [`KEEPALIVE`].
const KEEPALIVE_WITHIN: Duration = Duration::from_secs(10);

/// Calls at a time on one connection: every watcher that a replica takes may be on it, and
/// a hundred calls beside them. A client waits in silence for a place.
const STREAMS: u32 = 256 + 100;

/// Largest header list: errors of a configuration travel in it.
const HEADERS: u32 = 16 << 10;

/// How long streams may take to end.
const DRAIN: Duration = Duration::from_secs(5);

/// What a replica needs.
pub struct Options {
    /// Its name, unique for each start of a process.
    pub name: ReplicaId,
    /// The fleet file; `None` waits for `ApplyConfig`.
    pub config: Option<config::ConfigFile>,
    /// The store that replicas share.
    pub store: Arc<dyn Store>,
    /// The store's address for people, without credentials.
    pub store_name: String,
}

/// Bound sockets.
#[derive(Debug)]
pub struct Listeners {
    /// For agents, readers and operators.
    pub grpc: TcpListener,
    /// For browsers, Prometheus and probes.
    pub http: TcpListener,
}

/// Serves until `shutdown`, then sends the agents away and waits for them. Believes everybody.
///
/// # Errors
/// The reflection service cannot be built, or the server fails.
pub async fn serve(
    options: Options,
    listeners: Listeners,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    serve_with(options, Access::default(), listeners, shutdown).await
}

/// [`serve`], to those that `access` lets in.
///
/// # Errors
/// The reflection service cannot be built, or the server fails.
pub async fn serve_with(
    options: Options,
    access: Access,
    listeners: Listeners,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    serve_beside(options, access, Beside::default(), listeners, shutdown).await
}

/// Other tools of the team.
#[derive(Debug, Default)]
pub struct Beside {
    /// Links from the dashboard to them.
    pub links: Vec<Link>,
    /// Gets the metrics.
    pub collector: Option<Collector>,
}

/// [`serve_with`], beside other tools.
///
/// # Errors
/// The reflection service cannot be built, or the server fails.
pub async fn serve_beside(
    options: Options,
    access: Access,
    beside: Beside,
    listeners: Listeners,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    serve_adapters(
        options,
        (access, beside, AdapterOptions::default()),
        listeners,
        shutdown,
    )
    .await
}

/// [`serve_beside`], with settings for Envoys and HAProxys.
///
/// # Errors
/// The reflection service cannot be built, or the server fails.
pub async fn serve_adapters(
    options: Options,
    (access, beside, adapters): (Access, Beside, AdapterOptions),
    listeners: Listeners,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let plane = Plane::new(options.name, options.store, options.store_name);
    let mut plane = plane.with(access);
    plane.links = beside.links;
    plane.adapters.envoys.report_interval = adapters.envoy_report_interval;
    let plane = Arc::new(plane);
    let mut tasks = JoinSet::new();
    spawn(&mut tasks, &plane, options.config);
    // A simulated replica has no operators, and needs none of these.
    tasks.spawn(journal::run(plane.clone()));
    tasks.spawn(crate::rollouts::run(plane.clone()));
    tasks.spawn(crate::traffic::run(plane.clone()));
    tasks.spawn(orders::run(plane.clone()));
    tasks.spawn(backup::run(plane.clone()));
    tasks.spawn(backup::losses::run(plane.clone()));
    tasks.spawn(outages::run(plane.clone()));
    tasks.spawn(graphs::run(plane.clone()));
    tasks.spawn(what_if::run(plane.clone()));
    tasks.spawn(http::serve(plane.clone(), listeners.http));
    tasks.spawn(haproxy::run(plane.clone(), adapters.haproxy));
    let mut exports = JoinSet::new();
    if let Some(collector) = beside.collector {
        let sender = Sender {
            program: "control-plane",
            instance: plane.name.as_str().to_owned(),
        };
        let shared = plane.clone();
        exports.spawn(async move {
            collector
                .send_until(sender, || families::all(&shared), until_set(&shared.ending))
                .await;
        });
    }
    let server = grpc(plane.clone(), listeners.grpc)?;
    tokio::pin!(server);
    tokio::select! {
        ended = &mut server => return ended.context("the gRPC server ended"),
        () = shutdown => plane.ending.send_replace(true),
    };
    tracing::info!(
        agents = plane.agents.connected().len(),
        "sending the agents away"
    );
    match tokio::time::timeout(DRAIN, server).await {
        Ok(ended) => ended.context("the gRPC server ended")?,
        Err(_) => tracing::warn!(
            seconds = DRAIN.as_secs(),
            "some streams did not end in time"
        ),
    }
    // Otherwise the other replicas would wait for this one's slots to expire.
    let _ = tokio::time::timeout(DRAIN, until_set(&plane.usage.has_left)).await;
    exports.join_next().await;
    tasks.shutdown().await;
    Ok(())
}

/// Starts all tasks of a replica that need no socket.
pub(crate) fn spawn(tasks: &mut JoinSet<()>, plane: &Arc<Plane>, file: Option<config::ConfigFile>) {
    tasks.spawn(Coordinator::new(plane.clone()).run());
    let of = |plane: &Arc<Plane>| plane.clone();
    let shared = of(plane);
    tasks.spawn(async move {
        tokio::select! {
            () = shared.hellos.follow_load() => {}
            () = until_set(&shared.ending) => {}
        }
    });
    let shared = of(plane);
    tasks.spawn(async move { peers::run(&shared).await });
    let shared = of(plane);
    tasks.spawn(async move { config::watch(&shared, file).await });
    let shared = of(plane);
    tasks.spawn(async move { settle::run(&shared).await });
    let shared = of(plane);
    tasks.spawn(async move { probes::run(&shared).await });
    let shared = of(plane);
    tasks.spawn(async move { access::run(&shared).await });
    tasks.spawn(quota::run(of(plane)));
    tasks.spawn(crate::usage::run(of(plane)));
    tasks.spawn(crate::usage::limits::run(of(plane)));
}

fn grpc(
    plane: Arc<Plane>,
    listener: TcpListener,
) -> anyhow::Result<impl Future<Output = Result<(), tonic::transport::Error>>> {
    let descriptors = rampmeter_api::DESCRIPTOR_SET;
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(descriptors)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    let reporter = HealthReporter::new();
    let health_service = Health::new(plane.clone(), reporter.clone());
    tokio::spawn(health::run(plane.clone(), reporter));
    let router = Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE_WITHIN))
        .http2_max_header_list_size(HEADERS)
        .max_concurrent_streams(STREAMS)
        .layer(tower::layer::layer_fn(LearnKeys))
        .layer(Guard(plane.clone()))
        .add_routes(services::all(&plane))
        .add_service(HealthServer::new(health_service))
        .add_service(reflection().build_v1()?)
        .add_service(reflection().build_v1alpha()?)
        .add_service(AgentServer(plane.clone()))
        .add_service(EnvoyServer::<false>(plane.clone()))
        .add_service(EnvoyServer::<true>(plane.clone()));
    let incoming = accept::accept(plane.clone(), listener);
    Ok(
        router
            .serve_with_incoming_shutdown(incoming, async move { until_set(&plane.ending).await }),
    )
}
