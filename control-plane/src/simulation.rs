//! A whole replica with an in-process store, without sockets. With tokio's clock paused it runs in
//! virtual time, and with `fastrand` seeded a run repeats.

use std::{net::IpAddr, sync::Arc, time::Duration};

use breaker_core::Timestamp;
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream::BoxStream};
use prost::Message;
use rampmeter_api::{AgentMessage, PlaneMessage};
use tokio::task::JoinSet;
use tonic::{Extensions, Status};

use crate::{
    adapters::{Sender, envoy, haproxy::HaProxys},
    agents::{stream, wire::Inbound},
    api::services::fleet::Reader,
    config::{self, Fleet},
    plane::Plane,
    serve,
    store::{EventsKept, ReplicaId, Store, memory::MemoryStore},
};

/// The name of a replica that is the only one.
const NAME: &str = "simulated";

/// An empty store whose clock starts at this Unix time.
pub fn store(unix: Timestamp) -> MemoryStore {
    let since = Duration::from_millis(unix.as_millis());
    MemoryStore::starting_at(since, EventsKept::default(), ReplicaId::new(NAME))
}

/// A running replica. Dropping it ends its tasks.
pub struct Replica {
    plane: Arc<Plane>,
    _tasks: JoinSet<()>,
}

impl Replica {
    /// Starts one with this fleet file, at this Unix time.
    ///
    /// # Errors
    /// The file is invalid.
    pub async fn start(yaml: &str, unix: Timestamp) -> anyhow::Result<Self> {
        Self::on_store(yaml, unix, ReplicaId::new(NAME), Arc::new(store(unix))).await
    }

    /// The same as one of several, with its handle to their [`store`].
    ///
    /// # Errors
    /// The file is invalid, or the store is away.
    pub async fn on_store(
        yaml: &str,
        unix: Timestamp,
        name: ReplicaId,
        store: Arc<dyn Store>,
    ) -> anyhow::Result<Self> {
        let plane = Arc::new(Plane::new(name, store, "memory".to_owned()));
        plane.clock.set(unix, Duration::ZERO);
        config::apply(&plane, yaml, "fleet.yaml", "", 0, false).await?;
        let mut tasks = JoinSet::new();
        serve::spawn(&mut tasks, &plane, None);
        Ok(Self {
            plane,
            _tasks: tasks,
        })
    }

    /// The configuration in force.
    pub fn fleet(&self) -> Option<Arc<Fleet>> {
        self.plane.fleet()
    }

    /// Its `FleetService`.
    pub fn reader(&self) -> Reader {
        Reader::new(self.plane.clone())
    }

    /// Answers an Envoy's stream of load reports, or that for its runtime layer.
    pub fn envoy(
        &self,
        is_runtime: bool,
        up: BoxStream<'static, Bytes>,
    ) -> impl Stream<Item = Result<Bytes, Status>> + use<> {
        let (plane, up) = (self.plane.clone(), up.map(Ok));
        match is_runtime {
            true => envoy::runtime::serve(plane, envoy::Caller::default(), up),
            false => envoy::load_stats::serve(plane, envoy::Caller::default(), up),
        }
    }

    /// Starts to serve these HAProxys.
    pub fn haproxys(&self, senders: Vec<Sender>) -> HaProxyPorts {
        let all = Arc::new(HaProxys::new(self.plane.clone(), senders));
        let ports = HaProxyPorts(all.clone());
        tokio::spawn(async move { all.report().await });
        ports
    }

    /// Answers one `Connect` of an agent. Messages are encoded and decoded as on the wire.
    ///
    /// # Errors
    /// The agent is refused.
    pub async fn connect<Up>(
        &self,
        up: Up,
    ) -> Result<impl Stream<Item = Result<PlaneMessage, Status>> + use<Up>, Status>
    where
        Up: Stream<Item = AgentMessage> + Unpin + Send + 'static,
    {
        let inbound = up.enumerate().map(|(nth, message)| match nth {
            0 => Inbound::first(message.encode_to_vec().into()),
            _ => Inbound::later(&message.encode_to_vec()),
        });
        let down = stream::connect_from(self.plane.clone(), &Extensions::new(), inbound).await?;
        Ok(down.map(|sent| {
            PlaneMessage::decode(sent?).map_err(|error| Status::internal(error.to_string()))
        }))
    }
}

/// A replica's ports for HAProxys.
#[derive(Clone)]
pub struct HaProxyPorts(Arc<HaProxys>);

impl HaProxyPorts {
    /// Takes a log line.
    pub fn log(&self, from: IpAddr, line: &str) {
        self.0.log(from, line.as_bytes());
    }

    /// Answers an agent check, or not.
    pub fn check(&self, from: IpAddr, line: &str) -> Option<String> {
        self.0.answer(from, line.as_bytes())
    }
}
