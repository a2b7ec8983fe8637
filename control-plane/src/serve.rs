//! Runs one replica. The calling code provides the sockets, the store and the shutdown signal, so
//! tests and the demo use the same entry point as `main`.

use std::{sync::Arc, time::Duration};

use anyhow::Context;
use fleet_rules::ids::RegionName;
use futures_util::{FutureExt, future::BoxFuture};
use metrics_export::collector::{Collector, Sender};
use tokio::{net::TcpListener, task::JoinSet};
use tonic::transport::Server;
use tonic_health::{pb::health_server::HealthServer, server::HealthReporter};

use crate::{
    agent_streams::adapters::Adapters,
    agent_streams::adapters::{AdapterOptions, envoy::EnvoyServer, haproxy},
    aggregation::route_usage,
    api::{
        agent_service::AgentServer,
        families,
        guard::{Guard, LearnKeys},
        health::{self, Health},
        listener, services,
    },
    auth::{self, Access},
    decisions::{
        autoscaling::needed, concurrency_limits, config_changes, coordinator, ejections,
        health_checks, kinds, learned, quotas, records, rollouts, shared_resources, standbys,
    },
    housekeeping,
    plane::{Plane, Settings},
    recovery::{approvals, backup, empty_store, isolation, overrides, revoked_commands, startup},
    reporting::{graphs, incidents, links::Link, outages, what_if},
    state::{known_replicas, replica_status, sessions::stalls, shutdown::until_set},
    store::{ReplicaId, Store},
};

/// The interval between HTTP/2 keepalive pings on an idle connection.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// The time allowed for the reply to an HTTP/2 keepalive ping before the connection is closed.
/// Pings are sent every [`KEEPALIVE`].
const KEEPALIVE_WITHIN: Duration = Duration::from_secs(10);

/// The maximum number of concurrent calls on one connection. This allows for all the watch streams
/// that a replica accepts, plus 100 other calls. The limit is generous because a client that
/// reaches it blocks silently instead of getting an error.
const STREAMS: u32 = 256 + 100;

/// The maximum size of an HTTP/2 header list, in bytes. It must leave room for configuration
/// errors, which are returned in headers.
const HEADERS: u32 = 16 << 10;

/// The time allowed for streams to close during shutdown.
const DRAIN: Duration = Duration::from_secs(5);

/// The settings needed to run a replica.
pub struct Options {
    /// The replica's name, which must be unique for each start of a process.
    pub name: ReplicaId,
    /// The fleet file. If this is `None`, the replica waits for an `ApplyConfig` call.
    pub config: Option<config_changes::ConfigFile>,
    /// The store that replicas share.
    pub store: Arc<dyn Store>,
    /// The store's address without credentials, for use in logs and status output.
    pub store_name: String,
    /// The rules by which clients are authenticated and authorised.
    pub access: Access,
    /// The region that the replica runs in.
    pub region: Option<RegionName>,
    /// Links to external tools that the dashboard shows.
    pub links: Vec<Link>,
    /// The OTLP collector that metrics are exported to.
    pub collector: Option<Collector>,
    /// The settings for the Envoy and HAProxy instances that act as agents.
    pub adapters: AdapterOptions,
}

impl Options {
    /// Returns the settings of a replica that trusts every client, as in the demo and in tests.
    pub fn insecure(name: ReplicaId, store: Arc<dyn Store>) -> Self {
        Self {
            name,
            config: None,
            store,
            store_name: "memory".to_owned(),
            access: Access::default(),
            region: None,
            links: Vec::new(),
            collector: None,
            adapters: AdapterOptions::default(),
        }
    }
}

/// The bound sockets that a replica listens on.
#[derive(Debug)]
pub struct Listeners {
    /// The gRPC listener, for agents and API clients such as `rampctl`.
    pub grpc: TcpListener,
    /// The HTTP listener, for the dashboard, Prometheus, and liveness and readiness checks.
    pub http: TcpListener,
}

/// Runs a replica until `shutdown` completes, then disconnects the agents and
/// waits for their streams to close.
///
/// # Errors
/// Fails if the gRPC reflection service cannot be built or the server fails.
pub async fn serve(
    options: Options,
    listeners: Listeners,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let adapters = options.adapters;
    let mut settings = Settings {
        access: options.access,
        adapters: Adapters::default(),
        links: options.links,
        region: options
            .region
            .map(|name| name.to_string())
            .unwrap_or_default(),
    };
    settings.adapters.envoys.report_interval = adapters.envoy_report_interval;
    let plane = Plane::configured(options.name, options.store, options.store_name, settings);
    let plane = Arc::new(plane);
    let mut tasks = JoinSet::new();
    for task in all_tasks(&plane, options.config) {
        tasks.spawn(task);
    }
    tasks.spawn(crate::api::http::serve(plane.clone(), listeners.http));
    tasks.spawn(haproxy::run(Arc::clone(&plane), adapters.haproxy));
    let mut exports = JoinSet::new();
    if let Some(collector) = options.collector {
        let sender = Sender {
            program: "control-plane",
            instance: plane.name.as_str().to_owned(),
        };
        let shared = plane.clone();
        exports.spawn(async move {
            collector
                .send_until(
                    sender,
                    || families::all(&shared),
                    until_set(&shared.shutting_down),
                )
                .await;
        });
    }
    let server = grpc(plane.clone(), listeners.grpc)?;
    tokio::pin!(server);
    tokio::select! {
        ended = &mut server => return ended.context("the gRPC server stopped"),
        () = shutdown => plane.shutting_down.send_replace(true),
    };
    tracing::info!(
        agents = plane.sessions.connected().len(),
        "shutting down: disconnecting agents"
    );
    match tokio::time::timeout(DRAIN, server).await {
        Ok(ended) => ended.context("the gRPC server stopped")?,
        Err(_) => tracing::warn!(
            seconds = DRAIN.as_secs(),
            "some streams did not close before the shutdown timeout"
        ),
    }
    until_released(&plane).await;
    exports.join_next().await;
    tasks.shutdown().await;
    known_replicas::leave(plane.as_ref()).await;
    Ok(())
}

/// Waits until a replica that is shutting down has released its share of the fleet-wide concurrency limits,
/// so that the other replicas need not wait for that share to expire.
pub(crate) async fn until_released(plane: &Plane) {
    let _ = tokio::time::timeout(DRAIN, until_set(&plane.shared_resources.has_left)).await;
}

/// Returns all background tasks that need no socket.
pub(crate) fn all_tasks(
    plane: &Arc<Plane>,
    file: Option<config_changes::ConfigFile>,
) -> Vec<BoxFuture<'static, ()>> {
    let mut tasks = deciding_tasks(plane, file);
    tasks.extend([
        housekeeping::run_journal(Arc::clone(plane)).boxed(),
        learned::run(Arc::clone(plane)).boxed(),
        rollouts::run(Arc::clone(plane)).boxed(),
        route_usage::run(Arc::clone(plane)).boxed(),
        overrides::run(Arc::clone(plane)).boxed(),
        approvals::run(Arc::clone(plane)).boxed(),
        revoked_commands::run(Arc::clone(plane)).boxed(),
        isolation::run(Arc::clone(plane)).boxed(),
        replica_status::run(Arc::clone(plane)).boxed(),
        backup::run(Arc::clone(plane)).boxed(),
        empty_store::run(plane.auth.clone()).boxed(),
        outages::run(plane.reporting.clone()).boxed(),
        incidents::run(plane.reporting.clone()).boxed(),
        graphs::run(plane.reporting.clone()).boxed(),
        what_if::run(plane.reporting.clone()).boxed(),
        needed::run(Arc::clone(plane)).boxed(),
    ]);
    tasks
}

/// Returns the background tasks that suffice for a lone replica without operators, as most simulations have.
pub(crate) fn deciding_tasks(
    plane: &Arc<Plane>,
    file: Option<config_changes::ConfigFile>,
) -> Vec<BoxFuture<'static, ()>> {
    let [load, beats, files, start, checks, access] = std::array::from_fn(|_| plane.clone());
    let follow_load = async move {
        tokio::select! {
            biased;
            () = until_set(&load.shutting_down) => {}
            () = load.hello_limit.follow_load() => {}
            () = stalls::watch(load.as_ref()) => {}
        }
    };
    vec![
        coordinator::run(Arc::clone(plane)).boxed(),
        records::run(Arc::clone(plane)).boxed(),
        follow_load.boxed(),
        async move { housekeeping::run_heartbeats(beats.as_ref()).await }.boxed(),
        async move { config_changes::watch(files.as_ref(), file).await }.boxed(),
        async move { startup::run(start.as_ref()).await }.boxed(),
        async move { health_checks::run(checks.as_ref()).await }.boxed(),
        async move { auth::run(&access.auth).await }.boxed(),
        quotas::run(Arc::clone(plane)).boxed(),
        shared_resources::run(Arc::clone(plane)).boxed(),
        kinds::run(Arc::clone(plane)).boxed(),
        concurrency_limits::run(Arc::clone(plane)).boxed(),
        ejections::run(Arc::clone(plane)).boxed(),
        standbys::run(Arc::clone(plane)).boxed(),
        crate::decisions::write_regions::run(Arc::clone(plane)).boxed(),
    ]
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
        .add_service(EnvoyServer::<false>(Arc::clone(&plane)))
        .add_service(EnvoyServer::<true>(Arc::clone(&plane)));
    let incoming = listener::accept(plane.clone(), listener);
    Ok(router.serve_with_incoming_shutdown(incoming, async move {
        until_set(&plane.shutting_down).await;
    }))
}
