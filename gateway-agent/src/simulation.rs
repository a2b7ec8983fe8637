//! Runs a complete agent, apart from its listeners, on a simulated network that the calling code
//! provides. With tokio's clock paused, the agent runs in virtual time. With `fastrand` seeded, a
//! simulation is reproducible.

use std::{io, net::IpAddr, num::NonZeroUsize, rc::Rc};

pub use agent_core::simulation::{Disk, Network};
use agent_core::{
    config::configuration::{ConfigSource, FleetText},
    fleet::{
        control::Control,
        drive,
        drive::Shared,
        local::Identity,
        stream::{ControlPlane, Dialer},
    },
    simulation::NETWORK,
};
use futures_util::FutureExt;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use rampmeter_api::v1;
use tokio::{
    io::DuplexStream,
    sync::watch,
    task::{JoinHandle, LocalSet},
};

use crate::{
    core::{Core, Edge},
    probe::prober,
    request::{client_request::ClientRequest, proxy},
    serve::{client_body::ClientBody, opening, server},
};

/// A simulated agent. Each of its cores has its own state, but all of them run on the calling
/// thread. The agent does nothing until [`run`](Self::run) is polled.
pub struct Agent {
    network: Rc<dyn Network>,
    tasks: LocalSet,
    cores: Vec<Rc<Core>>,
    control: Shared,
    /// Dropping this sender also stops the agent's tasks.
    stop: watch::Sender<bool>,
}

impl Agent {
    /// Creates an agent with one core that starts from a saved fleet file (the fleet-wide
    /// configuration), given as a revision and YAML text. The agent connects to the control plane
    /// over `network`.
    ///
    /// # Errors
    ///
    /// Fails if the fleet file is invalid or does not contain the agent's point of presence (POP).
    pub fn new(
        identity: Identity,
        file: (u64, String),
        network: Rc<dyn Network>,
    ) -> Result<Self, String> {
        Self::with_cores(identity, file, network, NonZeroUsize::MIN)
    }

    /// Like [`Self::new`], but with the given number of cores.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::new`].
    pub fn with_cores(
        identity: Identity,
        (revision, yaml): (u64, String),
        network: Rc<dyn Network>,
        cores: NonZeroUsize,
    ) -> Result<Self, String> {
        let count = cores.get();
        let edge = Edge {
            agent: Some(identity.agent.clone()),
            ..Edge::default()
        };
        let mut control = NETWORK.sync_scope(network.clone(), || Control::new(identity, count));
        let now = control.clock.now();
        let disk = network.disk();
        disk.iter().for_each(|disk| disk.restore(&mut control));
        control.install_text(ConfigSource::Disk, FleetText::read(revision, yaml), now)?;
        let gates = control.gates().into_iter();
        let cores = Vec::from_iter(gates.map(|gate| Core::new(gate, count, edge.clone())));
        let control = Shared::new(control);
        let planes = network.replicas();
        let planes = planes.iter().map(|url| ControlPlane::new(url));
        let planes = planes.collect::<Result<_, _>>()?;
        let dialer = Dialer::new(control.clone(), planes, ([127, 0, 0, 1], 0).into());
        let (stop, stopped) = watch::channel(false);
        let tasks = LocalSet::new();
        tasks.spawn_local(drive::run(control.clone(), stopped.clone()));
        tasks.spawn_local(prober::run(control.clone(), edge.host, stopped.clone()));
        tasks.spawn_local(dialer.run(stopped));
        if let Some(disk) = disk {
            tasks.spawn_local(disk.keep(control.clone()));
        }
        for core in &cores {
            tasks.spawn_local(server::sweep(core.clone()));
        }
        Ok(Self {
            network,
            tasks,
            cores,
            control,
            stop,
        })
    }

    /// Runs the agent's tasks. Never returns.
    pub async fn run(&self) {
        let tasks = self.tasks.run_until(std::future::pending::<()>());
        NETWORK.scope(self.network.clone(), tasks).await;
    }

    /// Makes the agent leave the control plane, as it does on `SIGTERM`. It goes on serving requests.
    pub fn leave(&self) {
        self.stop.send_replace(true);
    }

    /// Returns the decisions about backends that the agent holds.
    pub fn decisions(&self) -> Vec<v1::Decision> {
        let control = self.control.lock();
        control.decisions.to_wire(control.clock.now())
    }

    /// Spawns a task that handles a client's request and reads the whole response body. Aborting
    /// the task simulates a client that disconnects. The task fails if the response body is
    /// truncated.
    pub fn serve(
        &self,
        client: IpAddr,
        request: Request<()>,
    ) -> JoinHandle<io::Result<Response<()>>> {
        self.serve_on(0, client, request)
    }

    /// Like [`Self::serve`], but on the core with this number, modulo the number of cores.
    pub fn serve_on(
        &self,
        core: usize,
        client: IpAddr,
        request: Request<()>,
    ) -> JoinHandle<io::Result<Response<()>>> {
        let core = self.cores[core % self.cores.len()].clone();
        self.tasks.spawn_local(async move {
            let client = opening::client(client, "http", core.edge.host.load_full())?;
            let asked = ClientRequest::of_parts(
                request.into_parts().0,
                ClientBody::whole(bytes::Bytes::new()),
            );
            let (head, mut body) = proxy::serve(core, Rc::new(client), asked)
                .await
                .into_parts();
            while let Some(frame) = body.frame().await {
                frame.map_err(|broken| io::Error::other(broken.to_string()))?;
            }
            Ok(Response::from_parts(head, ()))
        })
    }

    /// Spawns a task that serves a client's HTTP/1.1 connection on the given core. Unlike with
    /// [`Self::serve_on`], requests can have a body that arrives slowly.
    pub fn serve_connection(
        &self,
        core: usize,
        client: IpAddr,
        stream: DuplexStream,
    ) -> JoinHandle<io::Result<()>> {
        let core = self.cores[core % self.cores.len()].clone();
        self.tasks.spawn_local(async move {
            let client = Rc::new(opening::client(client, "http", core.edge.host.load_full())?);
            let service = service_fn(|request: Request<Incoming>| {
                let (parts, body) = request.into_parts();
                let body = ClientBody::new(body, parts.version);
                let asked = ClientRequest::of_parts(parts, body);
                proxy::serve(core.clone(), client.clone(), asked)
                    .map(|response| io::Result::Ok(*response))
            });
            let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            connection.await.map_err(io::Error::other)
        })
    }
}
