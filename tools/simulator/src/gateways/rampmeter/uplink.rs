//! The simulated network between one agent, and the backends and the control plane.

use std::{io, rc::Rc};

use fleet_config::Endpoint;
use futures_util::{
    FutureExt,
    future::{BoxFuture, LocalBoxFuture},
    stream::BoxStream,
};
use gateway_agent::simulation::{Disk, Network};
use rampmeter_api::v1;
use tokio::{
    io::DuplexStream,
    sync::mpsc::{UnboundedSender, unbounded_channel},
    task::spawn_local,
};
use tonic::Status;

use super::{CONNECTION_BYTES, Plane, unix_ms};
use crate::{
    invariants::writes::Sent,
    model::{backends::Backends, http},
    scenario::{calls::Call, mishaps::Process},
};

pub(super) struct Uplink {
    agent: usize,
    backends: Rc<Backends>,
    plane: Plane,
    disk: Option<Disk>,
    /// Takes the backends' side of the connections, if the agent will be frozen or killed. That side
    /// otherwise runs among the agent's own tasks.
    outside: Option<UnboundedSender<LocalBoxFuture<'static, ()>>>,
}

impl Uplink {
    pub(super) fn new(
        agent: usize,
        backends: Rc<Backends>,
        plane: Plane,
        disk: Option<Disk>,
    ) -> Self {
        let interruptions = backends.stage.scenario.interruptions(Process::Agent, agent);
        let outside = (!interruptions.is_empty()).then(|| {
            let (sender, mut tasks) = unbounded_channel();
            spawn_local(async move {
                while let Some(task) = tasks.recv().await {
                    spawn_local(task);
                }
            });
            sender
        });
        Self {
            agent,
            backends,
            plane,
            disk,
            outside,
        }
    }

    /// Returns a function that tells the invariants about a request which this agent sends to `region`.
    fn observer(&self, region: usize) -> impl Fn(&Call) + use<> {
        let (agent, clock) = (self.agent, self.backends.clock.get());
        let invariants = match &self.plane {
            Plane::Lone(_) => None,
            Plane::Cluster(cluster) => Some(cluster.invariants.clone()),
        };
        move |call| {
            if let Some(invariants) = &invariants {
                invariants.writes.lock().sent.push(Sent {
                    at: clock.now(),
                    agent,
                    region,
                    is_write: !call.kind.method.is_safe(),
                });
            }
        }
    }
}

impl Network for Uplink {
    fn connect(&self, endpoint: &Endpoint) -> LocalBoxFuture<'_, io::Result<DuplexStream>> {
        let instance = self.backends.stage.scenario.instance_at(endpoint.port);
        let connect = async move {
            let instance = instance.ok_or(io::ErrorKind::ConnectionRefused)?;
            self.backends.connect(self.agent, instance.region).await;
            if self.backends.is_down(instance) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let (ours, theirs) = tokio::io::duplex(CONNECTION_BYTES);
            let observe = self.observer(instance.region);
            let serve = http::serve(self.backends.clone(), instance, theirs, observe).map(drop);
            match &self.outside {
                Some(outside) => drop(outside.send(serve.boxed_local())),
                None => drop(spawn_local(serve)),
            }
            Ok(ours)
        };
        connect.boxed_local()
    }

    fn call(
        &self,
        up: BoxStream<'static, v1::ConnectRequest>,
    ) -> BoxStream<'static, Result<v1::ConnectResponse, Status>> {
        self.call_replica(&self.replicas()[0], up)
    }

    fn replicas(&self) -> Vec<String> {
        match &self.plane {
            Plane::Lone(_) => vec!["http://control-plane.invalid:7700".to_owned()],
            Plane::Cluster(cluster) => cluster.urls(self.agent),
        }
    }

    fn call_replica(
        &self,
        url: &str,
        up: BoxStream<'static, v1::ConnectRequest>,
    ) -> BoxStream<'static, Result<v1::ConnectResponse, Status>> {
        match &self.plane {
            Plane::Lone(links) => links.call(self.agent, up),
            Plane::Cluster(cluster) => cluster.call(self.agent, url, up),
        }
    }

    fn survey(
        &self,
        url: &str,
        request: v1::SurveyRequest,
    ) -> BoxFuture<'static, Option<v1::SurveyResponse>> {
        let survey = match &self.plane {
            Plane::Lone(_) => None,
            Plane::Cluster(cluster) => cluster.survey(self.agent, url, request),
        };
        async { survey?.await }.boxed()
    }

    fn disk(&self) -> Option<Disk> {
        self.disk.clone()
    }

    fn unix_ms(&self) -> u64 {
        unix_ms(self.backends.now())
    }
}
