//! Starts and stops the link to the control plane. It runs on a thread of its own, so a busy service delays no report.

use std::{
    io,
    net::SocketAddr,
    num::NonZero,
    path::PathBuf,
    sync::{Arc, Mutex, mpsc},
    thread,
    time::Duration,
};

use breaker_core::{AgentId, PopId};
use fleet_client::{
    admit::gate::CoreGate,
    config::{configuration::ConfigSource, persist, state_dir::StateDir},
    fleet::{
        control::Control,
        credentials::Credentials,
        drive::{self, Shared},
        local::Identity,
        stream::{ControlPlane, Dialer},
    },
};
use fleet_config::Kind;
use tokio::{sync::watch, time::sleep};

use crate::FleetLayer;

/// Most shards of counters. More threads share them.
const MAX_SHARDS: usize = 16;

/// Interval of checks for what time alone changes.
const LOOK: Duration = Duration::from_millis(100);

/// Longest wait for the goodbye. Without one, the fleet counts this process as lost for a while.
const GOODBYE_WITHIN: Duration = Duration::from_millis(250);

/// This process as an agent of the fleet. Clones are cheap. It says goodbye when the last clone and the last of its
/// layers and services are dropped; that drop blocks for up to 250 ms.
#[derive(Debug, Clone)]
pub struct Fleet(pub(crate) Arc<Link>);

#[derive(Debug)]
pub(crate) struct Link {
    /// One for each shard.
    pub(crate) gates: Vec<CoreGate>,
    /// Calls never take its lock.
    control: Shared,
    /// The thread ends when this is dropped.
    _stop: watch::Sender<bool>,
    /// Dropped after `_stop`.
    _ended: Ended,
}

/// Waits, when it is dropped, until the thread has dropped the sender.
#[derive(Debug)]
struct Ended(Mutex<mpsc::Receiver<()>>);

impl Drop for Ended {
    fn drop(&mut self) {
        if let Ok(ended) = self.0.get_mut() {
            let _ = ended.recv_timeout(GOODBYE_WITHIN);
        }
    }
}

/// The settings of a [`Fleet`].
#[must_use]
pub struct Builder {
    pop: String,
    name: Option<String>,
    control_planes: Vec<String>,
    token: Option<String>,
    state_dir: Option<PathBuf>,
}

/// Why a [`Fleet`] does not start. A control plane that is away is no such reason.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is wrong.
    #[error("{0}")]
    Setting(String),
    /// The state directory cannot be used.
    #[error("state directory {}: {error}", path.display())]
    StateDir {
        /// The directory.
        path: PathBuf,
        /// Why.
        error: io::Error,
    },
    /// The link's thread cannot be started.
    #[error("no thread for the link to the control plane: {0}")]
    Thread(io::Error),
}

impl Fleet {
    /// For a process at this POP of the fleet file.
    pub fn builder(pop: impl Into<String>) -> Builder {
        Builder {
            pop: pop.into(),
            name: None,
            control_planes: Vec::new(),
            token: None,
            state_dir: None,
        }
    }

    /// For calls to this service of the fleet file.
    pub fn layer(&self, service: impl Into<String>) -> FleetLayer {
        FleetLayer::new(self.clone(), service.into())
    }

    /// Whether it has the fleet file and the decisions from the control plane, or has started from its state directory.
    pub fn is_ready(&self) -> bool {
        let control = self.0.control.lock();
        control.source == ConfigSource::Disk
            || (control.is_ready() && !control.decisions.is_empty())
    }

    /// Waits until it [is ready](Self::is_ready), which may be for ever: use a time-out.
    pub async fn ready(&self) {
        while !self.is_ready() {
            sleep(LOOK / 10).await;
        }
    }

    /// With a control side that the caller drives. For this repository's tests and benchmarks.
    #[doc(hidden)]
    pub fn of(control: &Shared) -> Self {
        Self::stopping(control, watch::Sender::new(false), mpsc::sync_channel(0).1)
    }

    fn stopping(control: &Shared, stop: watch::Sender<bool>, ended: mpsc::Receiver<()>) -> Self {
        Self(Arc::new(Link {
            gates: control.lock().gates(),
            control: control.clone(),
            _stop: stop,
            _ended: Ended(Mutex::new(ended)),
        }))
    }
}

impl Builder {
    /// Adds a control plane: `http://HOST:PORT`, or `https://HOST:PORT` with [`join`](Self::join).
    pub fn control_plane(mut self, url: impl Into<String>) -> Self {
        self.control_planes.push(url.into());
        self
    }

    /// Joins over TLS with `TOKEN@HOST:PORT`, as `rampctl join create` prints it. It needs a
    /// [`state_dir`](Self::state_dir) for the certificate.
    pub fn join(mut self, token_at_hosts: &str) -> Self {
        let given = token_at_hosts.trim();
        let (token, hosts) = given.split_once('@').unwrap_or((given, ""));
        let hosts = hosts.split(',').filter(|host| !host.is_empty());
        self.control_planes
            .extend(hosts.map(|host| format!("https://{host}")));
        self.token = Some(token.to_owned());
        self
    }

    /// Its name, unique in the fleet. By default the POP's with a random end, which the state directory keeps.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Keeps the fleet file and the decisions there, for a start while the control plane is away.
    pub fn state_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.state_dir = Some(path.into());
        self
    }

    /// Starts the link. It does not wait for the control plane.
    ///
    /// # Errors
    /// A setting is wrong, or the state directory cannot be used.
    pub fn start(self) -> Result<Fleet, StartError> {
        let pop = PopId::new(&self.pop).map_err(setting)?;
        let dir = self.state_dir.as_ref().map(|path| {
            StateDir::open(path).map_err(|error| StartError::StateDir {
                path: path.clone(),
                error,
            })
        });
        let dir = dir.transpose()?;
        let (planes, certified) = self.planes(&pop)?;
        let given = self
            .name
            .as_deref()
            .map(AgentId::new)
            .transpose()
            .map_err(setting)?;
        let (identity, is_unsaved) =
            Identity::named(given.or(certified), pop, dir.as_ref()).map_err(setting)?;

        let threads = thread::available_parallelism().map_or(1, NonZero::get);
        let mut control = Control::new(identity, threads.min(MAX_SHARDS));
        control.kind = Kind::Tower;
        control.unsaved.name = is_unsaved;
        if let Some(dir) = &dir {
            persist::restore(&mut control, dir);
        }
        let (stop, stopping) = watch::channel(false);
        let control = Shared::new(control);
        let (running, ended) = mpsc::sync_channel(0);
        let fleet = Fleet::stopping(&control, stop, ended);
        let link = move || {
            let _running = running;
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            match runtime {
                Ok(runtime) => runtime.block_on(run(control, planes, dir, stopping)),
                Err(error) => tracing::error!("no link to the control plane: {error}"),
            }
        };
        let thread = thread::Builder::new().name("rampmeter".to_owned());
        thread.spawn(link).map_err(StartError::Thread)?;
        Ok(fleet)
    }

    /// The control planes, and the name in the certificate for them.
    fn planes(&self, pop: &PopId) -> Result<(Vec<ControlPlane>, Option<AgentId>), StartError> {
        let planes = self.control_planes.iter().map(|url| ControlPlane::new(url));
        let planes: Vec<_> = planes.collect::<Result<_, _>>().map_err(setting)?;
        if planes.is_empty() {
            return Err(setting(
                "no control plane is named: call control_plane(URL) or join(TOKEN@HOST:PORT)",
            ));
        }
        if !planes.iter().any(ControlPlane::is_tls) {
            return Ok((planes, None));
        }
        let Some(dir) = &self.state_dir else {
            return Err(setting(
                "https:// control planes need a state_dir, where the certificate is kept",
            ));
        };
        let credentials = Credentials::open(dir, self.token.as_deref(), false);
        let credentials =
            Arc::new(credentials.map_err(|why| setting(why.replace("--join", "join")))?);
        if let Some(other) = credentials.pop().filter(|other| other != pop) {
            return Err(setting(format!(
                "POP {pop}: the token or the certificate is for {other}"
            )));
        }
        let planes = planes
            .into_iter()
            .map(|plane| plane.with_credentials(credentials.clone()));
        Ok((planes.collect(), credentials.agent()))
    }
}

fn setting(why: impl ToString) -> StartError {
    StartError::Setting(why.to_string())
}

async fn run(
    control: Shared,
    planes: Vec<ControlPlane>,
    dir: Option<StateDir>,
    stop: watch::Receiver<bool>,
) {
    // It listens nowhere.
    let dialer = Dialer::new(control.clone(), planes, SocketAddr::from(([0, 0, 0, 0], 0)));
    let keep = async {
        if let Some(dir) = dir {
            persist::keep(control.clone(), dir, stop.clone()).await;
        }
    };
    let tasks = async {
        tokio::join!(
            drive::run(control.clone(), stop.clone()),
            dialer.run(stop.clone()),
            keep
        )
    };
    tokio::select! {
        _ = tasks => {}
        () = expire_findings(&control) => {}
    }
}

/// The findings of the fleet's health checks end when the control plane is away. This process makes none.
async fn expire_findings(control: &Shared) {
    loop {
        sleep(LOOK).await;
        let mut control = control.lock();
        let now = control.clock.now();
        control.look_at_probes(now);
    }
}
