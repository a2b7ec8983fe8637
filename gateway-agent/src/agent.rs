//! One agent as a whole: the data plane's cores, and one thread beside them for
//! everything that is not a request.

use std::{
    io,
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    sync::Arc,
    thread,
};

use breaker_core::{AgentId, PopId};
use fleet_client::{
    config::{configuration::ConfigSource, persist, state_dir::StateDir},
    fleet::{
        control::Control,
        credentials::Credentials,
        drive,
        drive::{Shared, stopped},
        local::Identity,
        stream::{ControlPlane, Dialer},
    },
};
use fleet_config::HostLimits;
use program::collector::{Collector, Sender};
use tokio::{
    runtime::{Builder, LocalOptions},
    sync::{Notify, oneshot, watch},
    task::JoinSet,
    time::sleep,
};

pub use crate::sockets::{Handover, Sockets};
use crate::{
    admin::{port, port::HostInForce},
    attached::{Proxy, Serving},
    backend::discovery,
    config::{host, host::HostFile, local_file},
    core::Edge,
    probe::prober,
    serve::{
        capacity,
        capacity::Memory,
        handover::{Copies, Successor, Waiting},
        server::Server,
    },
    telemetry::{outputs, outputs::Outputs, setup::Telemetry},
};

/// An agent's settings at its start.
#[derive(Debug)]
pub struct Settings {
    /// Its name; `None`: the one in the state directory, or a new one.
    pub id: Option<AgentId>,
    /// Its POP.
    pub pop: PopId,
    /// Threads that serve requests, 1 and up.
    pub cores: usize,
    /// Source of its configuration and decisions.
    pub source: Source,
    /// Its state directory; `None`: nothing is kept.
    pub state_dir: Option<PathBuf>,
    /// The host file.
    pub host: HostFile,
}

/// Where an agent's configuration and decisions come from.
#[derive(Debug)]
pub enum Source {
    /// The control plane, at the first of these that answers.
    ControlPlane(Vec<ControlPlane>),
    /// This fleet file, with local breakers only.
    File(PathBuf),
}

/// Why an agent cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The fleet file.
    #[error("{0}")]
    Config(String),
    /// The state directory.
    #[error("--state-dir {path} cannot be created or written: {error}", path = path.display())]
    StateDir {
        /// The path as given.
        path: PathBuf,
        /// The system's error.
        error: io::Error,
    },
    /// Sockets or threads.
    #[error("cannot run: {0}")]
    System(#[from] io::Error),
}

/// A running agent. Dropping it stops it.
#[derive(Debug)]
pub struct Agent {
    /// Its name.
    pub id: AgentId,
    /// The first listener's address.
    pub listen: SocketAddr,
    /// All listeners' addresses, in the order of the host file.
    pub listeners: Vec<SocketAddr>,
    /// The admin port's address.
    pub admin: SocketAddr,
    stop: watch::Sender<bool>,
    reload: Reload,
    telemetry: Telemetry,
    ended: oneshot::Receiver<End>,
}

/// How an agent ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// By [`Agent::stop`].
    Stopped,
    /// Another agent took over its sockets.
    Succeeded,
    /// By an error.
    Failed,
}

impl Agent {
    /// Starts one; it serves when this returns.
    ///
    /// # Errors If a setting is invalid.
    pub fn start(settings: Settings, sockets: Sockets) -> Result<Self, StartError> {
        Self::start_with(settings, sockets, None)
    }

    /// [`Self::start`], with a collector that gets what `/metrics` has.
    ///
    /// # Errors If a setting is invalid.
    pub fn start_with(
        settings: Settings,
        sockets: Sockets,
        collector: Option<Collector>,
    ) -> Result<Self, StartError> {
        let state_dir = settings.state_dir.as_deref().map(|path| {
            StateDir::open(path).map_err(|error| StartError::StateDir {
                path: path.to_owned(),
                error,
            })
        });
        let state_dir = state_dir.transpose()?;
        let named = Identity::named(settings.id, settings.pop, state_dir.as_ref());
        let (identity, fresh) = named.map_err(|error| StartError::Config(error.to_string()))?;
        let id = identity.agent.clone();
        let mut control = Control::new(identity, settings.cores);
        control.extend(&Proxy);
        control.unsaved.name = fresh;
        control.keep_answers(settings.host.host().load().config.cache_bytes);
        let link = prepare(&mut control, settings.source, state_dir.as_ref())?;
        let handover = sockets.handover;
        let takes_over = handover.as_ref().is_some_and(|h| h.predecessor.is_some());
        if takes_over && !control.is_ready() {
            let why = "cannot take over from another agent: there is no configuration yet";
            return Err(StartError::Config(why.to_owned()));
        }
        let copies = handover
            .as_ref()
            .map(|_| Copies::of(&sockets.listen, &sockets.admin));
        let copies = copies.transpose()?;

        let (stop, stopping) = watch::channel(false);
        let (drain, draining) = watch::channel(false);
        let (ended_tx, ended) = oneshot::channel();
        let reload = Reload::default();
        let agent = Self {
            id,
            listen: sockets.listen.address(),
            listeners: sockets.listen.addresses(),
            admin: sockets.admin.local_addr()?,
            stop,
            reload: reload.clone(),
            telemetry: Serving::of(&control).telemetry.clone(),
            ended,
        };
        let gates = control.gates();
        let connections = capacity(&settings.host, gates.len(), agent.listeners.len());
        let edge = Edge {
            host: settings.host.host().clone(),
            agent: Some(agent.id.clone()),
            connections: Some(connections),
            places: Serving::of(&control).places.clone(),
            telemetry: Serving::of(&control).telemetry.clone(),
            renew: reload.upstream.clone(),
        };
        let mut outputs = Outputs::new(&Serving::of(&control).telemetry, agent.id.as_str());
        outputs.follow(&settings.host.host().load().config);
        let server = Server::start(sockets.listen, gates, &edge, &draining)?;
        let beside = ControlParts {
            control: Shared::new(control),
            link,
            collector,
            state_dir,
            host: settings.host,
            outputs,
            admin: sockets.admin,
            address: agent.listen,
            reload,
            stopping,
            drain,
            handover: handover.zip(copies),
        };
        thread::Builder::new()
            .name("control".to_owned())
            .spawn(move || {
                let local = LocalOptions::default();
                match Builder::new_current_thread()
                    .enable_all()
                    .build_local(local)
                {
                    // The receiver may be gone.
                    Ok(runtime) => drop(ended_tx.send(runtime.block_on(beside.run(server)))),
                    Err(error) => tracing::error!(%error, "the control thread cannot run"),
                }
            })?;
        Ok(agent)
    }

    /// Reads the host file and its certificates again (SIGHUP), and without a
    /// control plane the fleet file; backends' TLS files and names; opens the access
    /// log anew.
    pub fn reload(&self) {
        self.reload.fleet.notify_one();
        self.reload.host.notify_one();
        self.reload.upstream.notify_one();
        self.telemetry.reopen();
    }

    /// Drains, says goodbye, and returns when all is done.
    pub async fn stop(self) {
        self.stop.send_replace(true);
        // A control thread that panicked has ended, too.
        let _ = self.ended.await;
    }

    /// Waits until it ends without [`Self::stop`].
    pub async fn ended(&mut self) -> End {
        (&mut self.ended).await.unwrap_or(End::Failed)
    }
}

/// Number of clients' connections that this host has descriptors for. Logs the agent's limits.
fn capacity(host: &HostFile, cores: usize, listeners: usize) -> usize {
    let descriptors = program::raise_open_files();
    let connections = capacity::connections(descriptors, cores, listeners);
    let host = host.host().load();
    let allowed = host.limits.max_connections as usize;
    if connections < allowed {
        let text = format!(
            "{connections} clients can be connected, not the {allowed} of limits.max_connections, \
             as this process may open so many files only (ulimit -Hn, LimitNOFILE)"
        );
        match allowed == HostLimits::default().max_connections as usize {
            true => tracing::info!("{text}"),
            false => tracing::warn!("{text}"),
        }
    }
    let memory = Memory::of(&host, connections);
    tracing::info!(
        "memory if all clients do their worst, as limits.max_connections of --host-config \
         allows: {memory}"
    );
    connections
}

/// Wakes the tasks that read files again.
#[derive(Debug, Clone, Default)]
struct Reload {
    fleet: Arc<Notify>,
    host: Arc<Notify>,
    upstream: Arc<Notify>,
}

/// How an agent gets its configuration while it runs.
#[derive(Debug)]
enum ConfigFeed {
    Stream(Vec<ControlPlane>),
    File { path: PathBuf, text: String },
}

impl ConfigFeed {
    /// This agent's certificate, if it has joined a fleet.
    fn credentials(&self) -> Option<Arc<Credentials>> {
        match self {
            Self::Stream(planes) => planes.iter().find_map(ControlPlane::credentials).cloned(),
            Self::File { .. } => None,
        }
    }
}

fn prepare(
    control: &mut Control,
    source: Source,
    state_dir: Option<&StateDir>,
) -> Result<ConfigFeed, StartError> {
    let now = control.clock.now();
    match source {
        Source::File(path) => {
            let (text, file) = local_file::read_file(&path).map_err(StartError::Config)?;
            let installed = control.install_file(ConfigSource::File, 0, file, now);
            installed.map_err(StartError::Config)?;
            // The file is this host's own, so what it names must be here.
            if let Some(problem) = control.problems().first() {
                return Err(StartError::Config(format!("{}: {problem}", path.display())));
            }
            Ok(ConfigFeed::File { path, text })
        }
        Source::ControlPlane(addresses) => {
            if addresses.is_empty() {
                return Err(StartError::Config("no control plane is named".to_owned()));
            }
            match state_dir {
                Some(dir) => persist::restore(control, dir),
                None => tracing::info!(
                    "without --state-dir: after a restart, this agent waits for the control plane"
                ),
            }
            Ok(ConfigFeed::Stream(addresses))
        }
    }
}

/// The control thread's parts.
struct ControlParts {
    control: Shared,
    link: ConfigFeed,
    collector: Option<Collector>,
    state_dir: Option<StateDir>,
    admin: TcpListener,
    address: SocketAddr,
    host: HostFile,
    outputs: Outputs,
    reload: Reload,
    stopping: watch::Receiver<bool>,
    /// Notifies the cores to drain.
    drain: watch::Sender<bool>,
    handover: Option<(Handover, Copies)>,
}

impl ControlParts {
    /// Until stopped or succeeded, and then until the last request, report and
    /// goodbye.
    async fn run(self, server: Server) -> End {
        let control = self.control;
        let (finish, finishing) = watch::channel(false);
        let mut tasks = JoinSet::new();
        tasks.spawn_local(drive::run(control.clone(), finishing.clone()));
        let host = self.host.host().clone();
        tasks.spawn_local(discovery::run(
            control.clone(),
            host.clone(),
            finishing.clone(),
        ));
        tasks.spawn_local(prober::run(control.clone(), host, finishing.clone()));
        let waiting = match self.handover {
            Some((handover, copies)) => handover.wait(copies).await,
            None => None,
        };
        // Tasks that stop when a successor takes over.
        let (leave, leaving) = watch::channel(false);
        let mut alone = JoinSet::new();
        let host = HostInForce {
            host: self.host.host().clone(),
            listen: self.address,
        };
        alone.spawn_local(port::serve_with(
            self.admin,
            control.clone(),
            Some(host),
            self.link.credentials(),
            self.stopping.clone(),
            leaving.clone(),
        ));
        if let Some(collector) = self.collector {
            let sender = Sender {
                program: "gateway-agent",
                instance: control.lock().identity.agent.as_str().to_owned(),
            };
            let (control, credentials) = (control.clone(), self.link.credentials());
            let host = self.host.host().clone();
            let page = move || port::families(&control, Some(&host), credentials.as_deref());
            let mut left = leaving.clone();
            alone.spawn_local(async move {
                collector.send_until(sender, page, stopped(&mut left)).await;
            });
        }
        if let Some(dir) = self.state_dir {
            alone.spawn_local(persist::keep(control.clone(), dir, leaving.clone()));
        }
        let host = self.host.host().clone();
        tasks.spawn_local(outputs::run(self.outputs, host, finishing.clone()));
        let limits = self.host.host().clone();
        let reload = self.reload;
        tasks.spawn_local(host::watch(
            control.clone(),
            self.host,
            reload.host,
            finishing.clone(),
        ));
        match self.link {
            ConfigFeed::Stream(addresses) => {
                let dialer = Dialer::new(control.clone(), addresses, self.address);
                alone.spawn_local(dialer.run(leaving));
            }
            ConfigFeed::File { path, text } => {
                tasks.spawn_local(local_file::watch(
                    control.clone(),
                    path,
                    text,
                    reload.fleet,
                    finishing,
                ));
            }
        }
        let mut stopping = self.stopping;
        let leaving = async {
            stopped(&mut stopping).await;
            // Load balancers must notice first that this agent is not ready.
            let delay = limits.load().limits.drain_delay;
            tracing::info!(?delay, "not ready any more");
            sleep(delay).await;
        };
        let successor = tokio::select! {
            () = leaving => None,
            successor = next(waiting.as_ref()) => Some(successor),
        };
        // Close copies of sockets first: connections that wait in the queue of the last one
        // would be reset.
        drop(waiting);
        let end = match successor {
            None => End::Stopped,
            Some(successor) => {
                leave.send_replace(true);
                while alone.join_next().await.is_some() {}
                successor.leave().await;
                End::Succeeded
            }
        };
        tracing::info!("draining");
        self.drain.send_replace(true);
        server.ended().await;
        leave.send_replace(true);
        finish.send_replace(true);
        while alone.join_next().await.is_some() {}
        while tasks.join_next().await.is_some() {}
        tracing::info!("stopped");
        end
    }
}

/// The successor, if one is awaited.
async fn next(waiting: Option<&Waiting>) -> Successor {
    match waiting {
        Some(waiting) => waiting.successor().await,
        None => std::future::pending().await,
    }
}
