//! Runs a complete agent, apart from its listeners, on a simulated network that the calling code
//! provides. With tokio's clock paused, the agent runs in virtual time. With `fastrand` seeded, a
//! simulation is reproducible.

use std::{io, net::IpAddr, rc::Rc};

pub use fleet_client::simulation::Network;
use fleet_client::{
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
use http::{Request, Response};
use http_body_util::BodyExt;
use tokio::{
    sync::watch,
    task::{JoinHandle, LocalSet},
};

use crate::{
    core::{Core, Edge},
    probe::prober,
    request::{client_request::ClientRequest, proxy},
    serve::{client_body::ClientBody, opening, server},
};

/// A simulated agent with one core. The agent does nothing until [`run`](Self::run) is polled.
pub struct Agent {
    network: Rc<dyn Network>,
    tasks: LocalSet,
    core: Rc<Core>,
    /// Dropping this sender stops the agent's tasks.
    _stop: watch::Sender<bool>,
}

impl Agent {
    /// Creates an agent that starts from a saved fleet file (the fleet-wide configuration), given
    /// as a revision and YAML text. The agent connects to the control plane over `network`.
    ///
    /// # Errors
    ///
    /// Fails if the fleet file is invalid or does not contain the agent's point of presence (POP).
    pub fn new(
        identity: Identity,
        (revision, yaml): (u64, String),
        network: Rc<dyn Network>,
    ) -> Result<Self, String> {
        let edge = Edge {
            agent: Some(identity.agent.clone()),
            ..Edge::default()
        };
        let mut control = NETWORK.sync_scope(network.clone(), || Control::new(identity, 1));
        let now = control.clock.now();
        control.install_text(ConfigSource::Disk, FleetText::read(revision, yaml), now)?;
        let core = Core::new(control.gates().remove(0), 1, edge);
        let control = Shared::new(control);
        let planes = vec![ControlPlane::new("http://control-plane.invalid:7700")?];
        let dialer = Dialer::new(control.clone(), planes, ([127, 0, 0, 1], 0).into());
        let (stop, stopped) = watch::channel(false);
        let tasks = LocalSet::new();
        tasks.spawn_local(drive::run(control.clone(), stopped.clone()));
        tasks.spawn_local(prober::run(
            control,
            core.edge.host.clone(),
            stopped.clone(),
        ));
        tasks.spawn_local(dialer.run(stopped));
        tasks.spawn_local(server::sweep(core.clone()));
        Ok(Self {
            network,
            tasks,
            core,
            _stop: stop,
        })
    }

    /// Runs the agent's tasks. Never returns.
    pub async fn run(&self) {
        let tasks = self.tasks.run_until(std::future::pending::<()>());
        NETWORK.scope(self.network.clone(), tasks).await;
    }

    /// Spawns a task that handles a client's request and reads the whole response body. Aborting
    /// the task simulates a client that disconnects. The task fails if the response body is
    /// truncated.
    pub fn serve(
        &self,
        client: IpAddr,
        request: Request<()>,
    ) -> JoinHandle<io::Result<Response<()>>> {
        let core = self.core.clone();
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
}
