//! Runs a control plane and agents inside the demo's process, so that nothing has to be installed.
//! They communicate over real sockets, as in production.

use std::{
    net::{SocketAddr, TcpListener},
    sync::Arc,
    time::{Duration, SystemTime},
};

use agent_core::fleet::stream::ControlPlane;
use anyhow::Context;
use control_plane::{
    ConfigFile, Listeners as ControlPlaneListeners, Options, serve,
    store::{ReplicaId, memory::MemoryStore},
};
use fleet_rules::{AgentId, PopId};
use gateway_agent::{
    agent::{Agent, Settings, Sockets, Source},
    config::host::HostFile,
    serve::listener::Listeners,
};
use tempfile::TempDir;

use crate::{http, patience::Wait, scene};

/// A loopback address with port 0, which binds to any free port.
const ANY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// The number of worker threads per agent. One is enough, because six agents share the machine with
/// the backends and clients.
const CORES: usize = 1;

/// The interval between two reads of the agents' `/state` pages.
const STATE_INTERVAL: Duration = Duration::from_millis(200);

/// A running control plane and its agents.
#[derive(Debug)]
pub struct Fleet {
    /// The control plane's gRPC address.
    pub control_plane: SocketAddr,
    /// The control plane's HTTP address, which serves the dashboard and metrics.
    pub http: SocketAddr,
    /// The agents that are connected to the control plane.
    pub agents: Agents,
    /// The temporary directory with the fleet file, which the control plane watches.
    _dir: TempDir,
}

impl Fleet {
    /// Starts the control plane and the agents, and waits until every agent is ready.
    ///
    /// # Errors
    ///
    /// Fails if the control plane or an agent does not start.
    pub async fn start(fleet_file: &str) -> anyhow::Result<Self> {
        let (control_plane, http, dir) = start_control_plane(fleet_file).await?;
        let agents = Agents::of(control_plane)?;
        agents.ready().await?;
        Ok(Self {
            control_plane,
            http,
            agents,
            _dir: dir,
        })
    }
}

/// Starts a control plane. Returns its gRPC address, its HTTP address, and the directory that holds
/// its fleet file.
pub(crate) async fn start_control_plane(
    fleet_file: &str,
) -> anyhow::Result<(SocketAddr, SocketAddr, TempDir)> {
    let dir = TempDir::with_prefix("rampmeter-demo-")?;
    let path = dir.path().join("fleet.yaml");
    std::fs::write(&path, fleet_file)?;
    let name = ReplicaId::new("demo");
    let listeners = ControlPlaneListeners {
        grpc: tokio::net::TcpListener::bind(ANY).await?,
        http: tokio::net::TcpListener::bind(ANY).await?,
    };
    let control_plane = listeners.grpc.local_addr()?;
    let http = listeners.http.local_addr()?;
    let options = Options {
        config: Some(ConfigFile::read(&path).map_err(anyhow::Error::msg)?),
        ..Options::insecure(name.clone(), Arc::new(MemoryStore::new(name)))
    };
    tokio::spawn(async move {
        if let Err(error) = serve(options, listeners, std::future::pending()).await {
            tracing::error!("the control plane stopped: {error:#}");
        }
    });
    Ok((control_plane, http, dir))
}

/// The demo's agents, which stop when this value is dropped.
#[derive(Debug)]
pub struct Agents {
    agents: Vec<Agent>,
    /// The temporary directory with the fleet file, for agents that run without a control plane.
    _dir: Option<TempDir>,
}

impl Agents {
    /// Starts agents that connect to the given control plane.
    ///
    /// # Errors
    ///
    /// Fails if an agent does not start.
    pub fn of(control_plane: SocketAddr) -> anyhow::Result<Self> {
        let url = format!("http://{control_plane}");
        let source = || {
            Ok(Source::ControlPlane(vec![
                ControlPlane::new(&url).map_err(anyhow::Error::msg)?,
            ]))
        };
        Ok(Self {
            agents: start(source)?,
            _dir: None,
        })
    }

    /// Starts agents without a control plane, so that they use only their local breakers.
    ///
    /// # Errors
    ///
    /// Fails if an agent does not start.
    pub fn alone(fleet_file: &str) -> anyhow::Result<Self> {
        let dir = TempDir::with_prefix("rampmeter-demo-")?;
        let path = dir.path().join("fleet.yaml");
        std::fs::write(&path, fleet_file)?;
        Ok(Self {
            agents: start(|| Ok(Source::File(path.clone())))?,
            _dir: Some(dir),
        })
    }

    /// Waits until every agent has its configuration.
    async fn ready(&self) -> anyhow::Result<()> {
        let mut wait = Wait::default();
        for agent in self.iter() {
            while !http::get(agent.admin, "/readyz")
                .await
                .is_ok_and(|reply| reply.status == 200)
            {
                let what = format!("agent {} to receive its configuration", agent.id);
                wait.poll(&what).await?;
            }
        }
        Ok(())
    }

    /// Returns an iterator over the agents.
    pub fn iter(&self) -> impl Iterator<Item = &Agent> {
        self.agents.iter()
    }

    /// Returns each agent's name and listening address.
    pub fn addresses(&self) -> Vec<(String, SocketAddr)> {
        self.iter()
            .map(|agent| (agent.id.to_string(), agent.listen))
            .collect()
    }

    /// Waits until every agent has opened its breaker for `backend`, and returns the result of
    /// [`all_open_after`](Self::all_open_after).
    pub(crate) async fn until_all_open(
        &self,
        backend: &str,
        since: SystemTime,
    ) -> anyhow::Result<Duration> {
        let mut wait = Wait::default();
        loop {
            match self.all_open_after(backend, since).await {
                Err(_) if !wait.is_overdue() => wait.pause(STATE_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Returns the time from `since` until the last agent first opened its breaker for `backend`,
    /// according to the agents' `/state` pages.
    ///
    /// # Errors
    ///
    /// Fails if an agent does not respond, or never opened the breaker.
    pub async fn all_open_after(
        &self,
        backend: &str,
        since: SystemTime,
    ) -> anyhow::Result<Duration> {
        let since_ms = since.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as u64;
        let mut last = 0;
        for agent in self.iter() {
            let state = http::get(agent.admin, "/state").await?.json()?;
            let backends = state["backends"].as_array().into_iter().flatten();
            let changes = backends
                .filter(|b| b["name"] == backend)
                .flat_map(|b| b["changes"].as_array())
                .flatten();
            let opened = changes
                .filter(|change| change["to"] == "OPEN")
                .filter_map(|change| change["unix_ms"].as_u64());
            let opened = opened.filter(|at| *at >= since_ms).min();
            last = last.max(opened.with_context(|| {
                format!(
                    "agent {} never stopped sending to the failed backend",
                    agent.id
                )
            })?);
        }
        Ok(Duration::from_millis(last - since_ms))
    }
}

fn start(source: impl Fn() -> anyhow::Result<Source>) -> anyhow::Result<Vec<Agent>> {
    let agent = |(name, pop): (String, &str)| {
        let settings = Settings {
            admin_access: Default::default(),
            bootstrap: None,
            collector: None,
            id: Some(AgentId::new(&name)?),
            pop: PopId::new(pop)?,
            cores: CORES,
            source: source()?,
            state_dir: None,
            host: HostFile::default(),
        };
        let sockets = Sockets {
            listen: Listeners::bind(ANY, CORES)?,
            admin: TcpListener::bind(ANY)?,
            handover: None,
        };
        Agent::start(settings, sockets).with_context(|| format!("cannot start agent {name}"))
    };
    scene::agents().map(agent).collect()
}
