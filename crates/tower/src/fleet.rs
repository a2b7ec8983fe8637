//! Starts and stops the connection to the control plane. The connection runs on its own thread, so
//! that a busy application does not delay traffic reports to the control plane.

use std::{
    io,
    net::SocketAddr,
    num::NonZero,
    path::PathBuf,
    sync::{Arc, Mutex, mpsc},
    thread,
    time::Duration,
};

use agent_core::{
    admit::gate::CoreGate,
    config::{
        configuration::ConfigSource,
        persist::{self, StateDir},
    },
    fleet::{
        control::Control,
        credentials::Credentials,
        drive::{self, Shared},
        local::Identity,
        stream::{ControlPlane, Dialer},
    },
};
use fleet_config::Kind;
use fleet_rules::{AgentId, PopId};
use tokio::{sync::watch, time::sleep};

use crate::FleetLayer;

/// The maximum number of shards into which the call counters are split so that threads do not
/// contend. If there are more threads than shards, several threads use the same shard.
const MAX_SHARDS: usize = 16;

/// The interval at which the background thread checks whether health check results from the control
/// plane have expired.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// How long shutdown waits for the `Goodbye` message to be sent to the control plane. Without that
/// message, the control plane reports this process as lost for a while.
const GOODBYE_WITHIN: Duration = Duration::from_millis(250);

/// This process's connection to the control plane, which makes the process an agent of the fleet.
/// The handle is cheap to clone.
///
/// The process disconnects when the last clone and all of its layers and services are dropped. The
/// final drop blocks for up to 250 ms while the control plane is notified.
#[derive(Debug, Clone)]
pub struct Fleet(pub(crate) Arc<Link>);

#[derive(Debug)]
pub(crate) struct Link {
    /// The gates, which decide whether a call may be sent and count its outcome. Each gate has its
    /// own shard of the counters, so that threads rarely contend.
    pub(crate) gates: Vec<CoreGate>,
    /// The configuration and decisions, shared with the background thread that talks to the control
    /// plane. Calls to backends never lock this state.
    control: Shared,
    /// Stops the background thread when dropped.
    _stop: watch::Sender<bool>,
    /// Waits for the background thread to exit when dropped. This field must be declared after
    /// `_stop`, so that the thread is told to stop before the wait begins.
    _ended: Ended,
}

/// A guard that waits for the background thread to exit. Dropping the guard blocks until the thread
/// has closed the channel, or for at most `GOODBYE_WITHIN`.
#[derive(Debug)]
struct Ended(Mutex<mpsc::Receiver<()>>);

impl Drop for Ended {
    fn drop(&mut self) {
        if let Ok(ended) = self.0.get_mut() {
            let _ = ended.recv_timeout(GOODBYE_WITHIN);
        }
    }
}

/// A builder for configuring and starting a [`Fleet`].
#[must_use]
pub struct Builder {
    pop: String,
    name: Option<String>,
    control_planes: Vec<String>,
    token: Option<String>,
    state_dir: Option<PathBuf>,
}

/// The reason why a [`Fleet`] failed to start. An unreachable control plane does not cause this
/// error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is invalid.
    #[error("{0}")]
    Setting(String),
    /// The state directory cannot be used.
    #[error("state directory {}: {error}", path.display())]
    StateDir {
        /// The path of the state directory.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The background thread for the control plane connection cannot be started.
    #[error("cannot start the thread for the control plane connection: {0}")]
    Thread(io::Error),
}

impl Fleet {
    /// Returns a builder for connecting this process to the fleet. `pop` is the point of presence
    /// (POP) in which the process runs, as named in the fleet file.
    pub fn builder(pop: impl Into<String>) -> Builder {
        Builder {
            pop: pop.into(),
            name: None,
            control_planes: Vec::new(),
            token: None,
            state_dir: None,
        }
    }

    /// Returns a tower layer that applies the fleet's circuit breaking and failover to calls to
    /// `service`, which is the name of a service in the fleet file.
    pub fn layer(&self, service: impl Into<String>) -> FleetLayer {
        FleetLayer::new(self.clone(), service.into(), false)
    }

    /// Returns a [layer](Self::layer) that also takes each call's priority from its `baggage` header and
    /// passes it on, if `service` has `priority.trusted_callers`.
    ///
    /// Use this layer only for a service of your own, and only if every request reaches this process
    /// through an agent. Otherwise, a client could choose its own priority.
    pub fn internal_layer(&self, service: impl Into<String>) -> FleetLayer {
        FleetLayer::new(self.clone(), service.into(), true)
    }

    /// Returns whether this process has the fleet file and the breaker decisions that it needs to
    /// route calls. They come from the control plane or are loaded from the state directory.
    pub fn is_ready(&self) -> bool {
        let control = self.0.control.lock();
        control.source == ConfigSource::Disk
            || (control.is_ready() && !control.decisions.is_empty())
    }

    /// Waits until this process [is ready](Self::is_ready) to route calls. Use a timeout, because
    /// the wait may never end if the control plane is unreachable.
    pub async fn ready(&self) {
        while !self.is_ready() {
            sleep(CHECK_EVERY / 10).await;
        }
    }

    /// Creates a `Fleet` that has no background thread, so the calling code must update `control`
    /// itself. Intended only for this repository's tests and benchmarks.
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
    /// Adds the URL of a control plane: `http://HOST:PORT`, or `https://HOST:PORT` when used with
    /// [`join`](Self::join).
    pub fn control_plane(mut self, url: impl Into<String>) -> Self {
        self.control_planes.push(url.into());
        self
    }

    /// Joins the fleet over TLS, using the `TOKEN@HOST:PORT` value that `rampctl join create`
    /// prints. Requires a [`state_dir`](Self::state_dir), in which the certificate is stored.
    pub fn join(mut self, token_at_hosts: &str) -> Self {
        let given = token_at_hosts.trim();
        let (token, hosts) = given.split_once('@').unwrap_or((given, ""));
        let hosts = hosts.split(',').filter(|host| !host.is_empty());
        self.control_planes
            .extend(hosts.map(|host| format!("https://{host}")));
        self.token = Some(token.to_owned());
        self
    }

    /// Sets the name under which this process appears as an agent. The name must be unique in the
    /// fleet. By default, a name is generated from the POP's name and a random suffix, and saved in
    /// the state directory.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the directory in which the fleet file and decisions are saved, so that the process can
    /// start while the control plane is unreachable.
    pub fn state_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.state_dir = Some(path.into());
        self
    }

    /// Starts connecting to the control plane in the background, and returns without waiting.
    ///
    /// # Errors
    ///
    /// Fails if a setting is invalid, the state directory cannot be used, or the background thread
    /// cannot be started.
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
                Err(error) => {
                    tracing::error!("cannot start the connection to the control plane: {error}");
                }
            }
        };
        let thread = thread::Builder::new().name("rampmeter".to_owned());
        thread.spawn(link).map_err(StartError::Thread)?;
        Ok(fleet)
    }

    /// Returns two values: the configured control planes, and the agent name from this process's
    /// certificate, which is `None` if there is no certificate.
    fn planes(&self, pop: &PopId) -> Result<(Vec<ControlPlane>, Option<AgentId>), StartError> {
        let planes = self.control_planes.iter().map(|url| ControlPlane::new(url));
        let planes: Vec<_> = planes.collect::<Result<_, _>>().map_err(setting)?;
        if planes.is_empty() {
            return Err(setting(
                "no control plane is configured: call control_plane(URL) or join(TOKEN@HOST:PORT)",
            ));
        }
        if !planes.iter().any(ControlPlane::is_tls) {
            return Ok((planes, None));
        }
        let Some(dir) = &self.state_dir else {
            return Err(setting(
                "https:// control planes need a state_dir, where the certificate is stored",
            ));
        };
        let credentials = Credentials::open(dir, self.token.as_deref());
        let credentials =
            Arc::new(credentials.map_err(|why| setting(why.replace("--join", "join")))?);
        if let Some(other) = credentials.pop().filter(|other| other != pop) {
            return Err(setting(format!(
                "the POP is set to {pop}, but the token or certificate is for POP {other}"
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
    // Announce the placeholder address `0.0.0.0:0` to the control plane, because this process has
    // no listener, unlike a proxy agent.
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

/// Discards health check results that came from the control plane once they are too old, which
/// happens while the control plane is unreachable. Stale results would otherwise stay in effect,
/// because this process runs no health checks of its own.
async fn expire_findings(control: &Shared) {
    loop {
        sleep(CHECK_EVERY).await;
        let mut control = control.lock();
        let now = control.clock.now();
        control.check_probes(now);
    }
}
