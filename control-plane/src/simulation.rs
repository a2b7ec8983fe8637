//! Runs replicas with an in-process store and no sockets, for simulations. They run in
//! virtual time if tokio's clock is paused, and are reproducible if `fastrand` is seeded.

mod process;
mod whole;

use std::{net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use fleet_rules::Timestamp;
use futures_util::{Stream, StreamExt, stream::BoxStream};
use prost::Message;
use rampmeter_api::v1;
use tokio::task::JoinSet;
use tonic::{Extensions, Status};

use crate::{
    agent_streams::{
        adapters::{
            Sender,
            envoy::{self, load_stats, runtime},
            haproxy::HaProxys,
        },
        grpc::{self, Inbound},
    },
    api::services::fleet::Reader,
    decisions::config_changes,
    plane::Plane,
    serve,
    store::{EventsKept, ReplicaId, Store, memory::MemoryStore},
};

pub use self::whole::WholeReplica;
pub use crate::store::memory::failover::StoreCopy;

/// The replica's name in a simulation that has only one replica.
const NAME: &str = "simulated";

/// Creates an empty in-memory store whose clock starts at the given Unix time.
pub fn store(unix: Timestamp) -> MemoryStore {
    let since = Duration::from_millis(unix.as_millis());
    MemoryStore::starting_at(since, EventsKept::default(), ReplicaId::new(NAME))
}

/// A running simulated replica. Dropping it cancels its tasks.
pub struct Replica {
    plane: Arc<Plane>,
    _tasks: JoinSet<()>,
}

impl Replica {
    /// Starts a replica with the given fleet file at the given Unix time.
    ///
    /// # Errors
    /// Fails if the fleet file is invalid.
    pub async fn start(yaml: &str, unix: Timestamp) -> anyhow::Result<Self> {
        Self::on_store(yaml, unix, ReplicaId::new(NAME), Arc::new(store(unix))).await
    }

    /// Starts one of several replicas, given its handle to the [`store`] that they share.
    ///
    /// # Errors
    /// Fails if the fleet file is invalid or the store is unreachable.
    pub async fn on_store(
        yaml: &str,
        unix: Timestamp,
        name: ReplicaId,
        store: Arc<dyn Store>,
    ) -> anyhow::Result<Self> {
        let plane = Arc::new(Plane::new(name, store, "memory".to_owned()));
        plane.clock.set(unix, Duration::ZERO);
        config_changes::apply(plane.as_ref(), yaml, "fleet.yaml", "", 0, false).await?;
        let mut tasks = JoinSet::new();
        for task in serve::deciding_tasks(&plane, None) {
            tasks.spawn(task);
        }
        Ok(Self {
            plane,
            _tasks: tasks,
        })
    }

    /// Applies a new fleet file.
    ///
    /// # Errors
    /// Fails if the fleet file is invalid.
    pub async fn apply(&self, yaml: &str) -> anyhow::Result<()> {
        config_changes::apply(self.plane.as_ref(), yaml, "fleet.yaml", "", 0, false).await?;
        Ok(())
    }

    /// Returns the revision and the text of the active fleet file.
    pub fn fleet_file(&self) -> Option<(u64, String)> {
        let config = self.plane.config()?;
        Some((config.revision, config.yaml.clone()))
    }

    /// Returns the replica's `FleetService`, the read-only API.
    pub fn reader(&self) -> Reader {
        Reader::new(self.plane.clone())
    }

    /// Serves one stream from a simulated Envoy: the runtime layer stream if `is_runtime` is set,
    /// or else the load report stream. `up` carries the Envoy's messages, and the returned stream
    /// carries the replica's responses.
    pub fn envoy(
        &self,
        is_runtime: bool,
        up: BoxStream<'static, Bytes>,
    ) -> impl Stream<Item = Result<Bytes, Status>> + use<> {
        let plane = self.plane.clone();
        let up = up.map(Ok);
        if is_runtime {
            runtime::serve(Arc::clone(&plane), envoy::Caller::default(), up)
        } else {
            load_stats::serve(Arc::clone(&plane), envoy::Caller::default(), up)
        }
    }

    /// Starts treating the given HAProxy instances as agents, and returns the simulated ports
    /// through which they send log lines and agent checks.
    pub fn haproxys(&self, senders: Vec<Sender>) -> HaProxyPorts {
        let all = Arc::new(HaProxys::new(Arc::clone(&self.plane), senders));
        let ports = HaProxyPorts(all.clone());
        tokio::spawn(async move { all.report().await });
        ports
    }

    /// Serves one `Connect` call from an agent. Messages are encoded and decoded as they would be
    /// on the network.
    ///
    /// # Errors
    /// Fails if the replica rejects the agent.
    pub async fn connect<Up>(
        &self,
        up: Up,
    ) -> Result<impl Stream<Item = Result<v1::ConnectResponse, Status>> + use<Up>, Status>
    where
        Up: Stream<Item = v1::ConnectRequest> + Unpin + Send + 'static,
    {
        connect(self.plane.clone(), up).await
    }
}

async fn connect<Up>(
    plane: Arc<Plane>,
    up: Up,
) -> Result<impl Stream<Item = Result<v1::ConnectResponse, Status>> + use<Up>, Status>
where
    Up: Stream<Item = v1::ConnectRequest> + Unpin + Send + 'static,
{
    let inbound = up.enumerate().map(|(nth, message)| match nth {
        0 => Inbound::first(message.encode_to_vec().into()),
        _ => Inbound::later(&message.encode_to_vec(), &mut Default::default()),
    });
    let down = grpc::start(Arc::clone(&plane), &Extensions::new(), inbound).await?;
    Ok(down.map(|sent| {
        v1::ConnectResponse::decode(sent?).map_err(|error| Status::internal(error.to_string()))
    }))
}

/// The simulated log and agent-check ports that a replica offers to HAProxy.
#[derive(Clone)]
pub struct HaProxyPorts(Arc<HaProxys>);

impl HaProxyPorts {
    /// Delivers one HAProxy log line to the replica.
    pub fn log(&self, from: IpAddr, line: &str) {
        self.0.log(from, line.as_bytes());
    }

    /// Delivers an HAProxy agent check, and returns the replica's response if it sends one.
    pub fn check(&self, from: IpAddr, line: &str) -> Option<String> {
        self.0.answer(from, line.as_bytes())
    }
}
