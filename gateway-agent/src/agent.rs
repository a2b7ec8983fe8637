//! Starts and stops an agent. An agent has one thread per core for serving requests, and one
//! control thread that does all other work so that requests are not delayed by it.

use std::{
    io,
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    sync::Arc,
    thread,
};

use agent_core::{
    config::persist::{self, StateDir},
    fleet::{
        control::Control,
        credentials::Credentials,
        drive::{self, Shared, stopped},
        local::Identity,
        stream::{ControlPlane, Dialer},
    },
};
use fleet_config::HostLimits;
use fleet_rules::{AgentId, PopId};
use metrics_export::collector::{Collector, Sender};
use tokio::{
    runtime::{Builder, LocalOptions},
    sync::{Notify, oneshot, watch},
    task::JoinSet,
    time::sleep,
};

pub use crate::sockets::{Handover, Sockets};
use crate::{
    admin::{
        access::AdminAccess,
        port::{self, ActiveHost},
    },
    attached::{Proxy, Serving},
    backend::discovery,
    config::{
        bootstrap,
        host::{self, HostFile},
        local_file,
    },
    core::Edge,
    probe::prober,
    request::proxy_detector::ProxyDetector,
    serve::{
        capacity::{self, Memory},
        handover::{Copies, Successor, Waiting},
        server::Server,
    },
    telemetry::{
        outputs::{self, Outputs},
        setup::Telemetry,
    },
};

/// The settings that an agent starts with.
#[derive(Debug)]
pub struct Settings {
    /// The agent's name. If `None`, the name saved in the state directory is used, or a new one is
    /// generated.
    pub id: Option<AgentId>,
    /// The point of presence (POP), or site, that the agent runs in.
    pub pop: PopId,
    /// The number of threads that serve requests, at least 1.
    pub cores: usize,
    /// Where the agent gets its configuration and breaker decisions: from a control plane or from a
    /// local file.
    pub source: Source,
    /// The directory in which the agent saves its state. If `None`, nothing is saved.
    pub state_dir: Option<PathBuf>,
    /// The host file, which holds this machine's listeners and limits.
    pub host: HostFile,
    /// Who may read the admin port without a credential.
    pub admin_access: AdminAccess,
    /// The fleet file to serve with if the agent has no saved configuration and no control plane.
    pub bootstrap: Option<PathBuf>,
    /// The OpenTelemetry collector to which the metrics are exported.
    pub collector: Option<Collector>,
}

/// Where an agent's configuration and breaker decisions come from.
#[derive(Debug)]
pub enum Source {
    /// The agent connects to a control plane, using the first address in this list that responds.
    ControlPlane(Vec<ControlPlane>),
    /// A local fleet file. The agent runs without a control plane and uses only its local breakers.
    File(PathBuf),
}

/// Why an agent cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid or missing.
    #[error("{0}")]
    Config(String),
    /// The state directory cannot be created or written.
    #[error("--state-dir {path} cannot be created or written: {error}", path = path.display())]
    StateDir {
        /// The path given with `--state-dir`.
        path: PathBuf,
        /// The error from the operating system.
        error: io::Error,
    },
    /// A socket or thread could not be set up.
    #[error("cannot start the agent: {0}")]
    System(#[from] io::Error),
}

/// A running agent. Dropping it stops it.
#[derive(Debug)]
pub struct Agent {
    /// The agent's name.
    pub id: AgentId,
    /// The address of the first socket on which the agent accepts client connections.
    pub listen: SocketAddr,
    /// The addresses of all sockets on which the agent accepts client connections, in the order of
    /// the host file.
    pub listeners: Vec<SocketAddr>,
    /// The admin port's address.
    pub admin: SocketAddr,
    stop: watch::Sender<bool>,
    reload: Reload,
    telemetry: Telemetry,
    ended: oneshot::Receiver<End>,
}

/// The reason why an agent stopped running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The agent was stopped by [`Agent::stop`].
    Stopped,
    /// A new agent process took over the listening sockets.
    Succeeded,
    /// The agent stopped because of an error.
    Failed,
}

impl Agent {
    /// Starts an agent. The agent is serving requests when this function returns.
    ///
    /// # Errors
    ///
    /// Returns an error if a setting is invalid.
    pub fn start(settings: Settings, sockets: Sockets) -> Result<Self, StartError> {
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
        control.commit = process_setup::COMMIT;
        control.unsaved.name = fresh;
        control.keep_answers(settings.host.host().load().config.cache_bytes);
        let link = prepare(&mut control, settings.source, state_dir.as_ref())?;
        if let Some(path) = settings.bootstrap.as_ref().filter(|_| !control.is_ready()) {
            bootstrap::check_exists(path).map_err(StartError::Config)?;
        }
        let handover = sockets.handover;
        let takes_over = handover.as_ref().is_some_and(|h| h.predecessor.is_some());
        if takes_over && !control.is_ready() {
            let why =
                "cannot take over from the running agent: this agent has no configuration yet";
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
            client_slots: Serving::of(&control).client_slots.clone(),
            telemetry: Serving::of(&control).telemetry.clone(),
            proxy_detector: Arc::default(),
            renew: reload.upstream.clone(),
        };
        let mut outputs = Outputs::new(&Serving::of(&control).telemetry, agent.id.as_str());
        outputs.follow(&settings.host.host().load().config);
        let server = Server::start(sockets.listen, gates, &edge, &draining, || {})?;
        let beside = ControlParts {
            control: Shared::new(control),
            link,
            bootstrap: settings.bootstrap,
            collector: settings.collector,
            state_dir,
            host: settings.host,
            outputs,
            proxy_detector: edge.proxy_detector.clone(),
            admin: sockets.admin,
            admin_access: settings.admin_access,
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
                    // Run the control thread's tasks, then tell the `Agent` handle why they ended.
                    // A failure to send is ignored, because the handle may already have been
                    // dropped.
                    Ok(runtime) => drop(ended_tx.send(runtime.block_on(beside.run(server)))),
                    Err(error) => tracing::error!(%error, "cannot start the control thread"),
                }
            })?;
        Ok(agent)
    }

    /// Handles SIGHUP. Reloads the host file and its certificates, the TLS files of backends and,
    /// when running without a control plane, the fleet file. Also resolves DNS names again and
    /// reopens the access log.
    pub fn reload(&self) {
        self.reload.fleet.notify_one();
        self.reload.host.notify_one();
        self.reload.upstream.notify_one();
        self.telemetry.reopen();
    }

    /// Drains connections, notifies the control plane, and returns when the agent has stopped.
    pub async fn stop(self) {
        self.stop.send_replace(true);
        // Wait for the control thread to end. An error is ignored, because it means that the thread
        // panicked and has therefore also stopped.
        let _ = self.ended.await;
    }

    /// Waits until the agent stops for a reason other than [`Self::stop`].
    pub async fn ended(&mut self) -> End {
        (&mut self.ended).await.unwrap_or(End::Failed)
    }
}

/// Returns how many client connections the file descriptor limit allows, and logs the agent's
/// connection and memory limits.
fn capacity(host: &HostFile, cores: usize, listeners: usize) -> usize {
    let descriptors = process_setup::raise_open_files();
    let connections = capacity::connections(descriptors, cores, listeners);
    let host = host.host().load();
    let allowed = host.limits.max_connections as usize;
    if connections < allowed {
        let text = format!(
            "the open file limit allows only {connections} client connections, although \
             limits.max_connections is {allowed}; raise the open file limit with ulimit -Hn or \
             LimitNOFILE"
        );
        if allowed == HostLimits::default().max_connections as usize {
            tracing::info!("{text}");
        } else {
            tracing::warn!("{text}");
        }
    }
    let memory = Memory::of(&host, connections);
    tracing::info!(
        "worst-case memory use at the connection limit (limits.max_connections in \
         --host-config): {memory}"
    );
    connections
}

/// Notifications that wake the tasks that reload files.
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
    /// Returns this agent's TLS credentials, if it has joined a fleet.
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
            let (text, file) = local_file::read(&path).map_err(StartError::Config)?;
            let installed = control.install_local(&text, file, now);
            installed.map_err(StartError::Config)?;
            // Fail at startup if the fleet file refers to a file that cannot be read. A local fleet
            // file is written for this very host, so every file that it refers to should exist
            // here.
            if let Some(problem) = control.problems().first() {
                return Err(StartError::Config(format!("{}: {problem}", path.display())));
            }
            Ok(ConfigFeed::File { path, text })
        }
        Source::ControlPlane(addresses) => {
            if addresses.is_empty() {
                return Err(StartError::Config(
                    "no control plane address was given".to_owned(),
                ));
            }
            match state_dir {
                Some(dir) => persist::restore(control, dir),
                None => tracing::info!(
                    "--state-dir is not set: after a restart, this agent cannot serve requests \
                     until it reaches the control plane"
                ),
            }
            Ok(ConfigFeed::Stream(addresses))
        }
    }
}

/// The state and resources that the control thread owns.
struct ControlParts {
    control: Shared,
    link: ConfigFeed,
    bootstrap: Option<PathBuf>,
    collector: Option<Collector>,
    state_dir: Option<StateDir>,
    admin: TcpListener,
    admin_access: AdminAccess,
    address: SocketAddr,
    host: HostFile,
    outputs: Outputs,
    proxy_detector: Arc<ProxyDetector>,
    reload: Reload,
    stopping: watch::Receiver<bool>,
    /// Tells the threads that serve requests to stop accepting connections and finish their
    /// remaining requests.
    drain: watch::Sender<bool>,
    handover: Option<(Handover, Copies)>,
}

impl ControlParts {
    /// Runs the control thread's tasks until the agent is stopped or replaced by a new process.
    /// Before returning, waits until the remaining requests have finished and the agent has sent
    /// its final report to the control plane and disconnected.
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
        let (waiting, predecessor) = match self.handover {
            Some((handover, copies)) => handover.wait(copies).await,
            None => (None, None),
        };
        if let Some(predecessor) = predecessor {
            let control = control.clone();
            control.lock().note_predecessor(true);
            tokio::task::spawn_local(async move {
                predecessor.drained().await;
                control.lock().note_predecessor(false);
            });
        }
        // The task set `alone` holds the tasks that only one agent process may run at a time, such
        // as serving the admin port. `leave` tells these tasks to stop as soon as a new process
        // takes over.
        let (leave, leaving) = watch::channel(false);
        let mut alone = JoinSet::new();
        let host = ActiveHost {
            host: self.host.host().clone(),
            listen: self.address,
        };
        alone.spawn_local(port::serve(
            self.admin,
            control.clone(),
            host,
            self.admin_access,
            self.link.credentials(),
            self.stopping.clone(),
            leaving.clone(),
        ));
        if let Some(collector) = self.collector {
            let sender = Sender {
                program: "gateway-agent",
                instance: control.lock().identity.agent.as_str().to_owned(),
            };
            let control = control.clone();
            let credentials = self.link.credentials();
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
        tasks.spawn_local(self.proxy_detector.run(control.clone(), finishing.clone()));
        let limits = self.host.host().clone();
        let reload = self.reload;
        tasks.spawn_local(host::watch(
            control.clone(),
            self.host,
            reload.host,
            finishing.clone(),
        ));
        if let Some(path) = self.bootstrap {
            tasks.spawn_local(bootstrap::watch(control.clone(), path, finishing.clone()));
        }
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
            // Keep serving for `drain_delay`, so that load balancers can notice that this agent is
            // not ready.
            let delay = limits.load().limits.drain_delay;
            tracing::info!(
                ?delay,
                "shutting down: reporting to load balancers that this agent is not ready"
            );
            sleep(delay).await;
        };
        let mut successor = tokio::select! {
            () = leaving => None,
            successor = next(waiting.as_ref()) => Some(successor),
        };
        // Before draining, close the duplicates of the listening sockets that were kept for a
        // handover to a new process. If left open, the duplicates would let new connections queue
        // up after the agent stops accepting them, and those connections would eventually be reset.
        drop(waiting);
        let end = match &mut successor {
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
        drop(successor);
        leave.send_replace(true);
        finish.send_replace(true);
        while alone.join_next().await.is_some() {}
        while tasks.join_next().await.is_some() {}
        tracing::info!("stopped");
        end
    }
}

/// Waits for a new agent process to take over the listening sockets. Never completes if such
/// handovers are not enabled.
async fn next(waiting: Option<&Waiting>) -> Successor {
    match waiting {
        Some(waiting) => waiting.successor().await,
        None => std::future::pending().await,
    }
}
