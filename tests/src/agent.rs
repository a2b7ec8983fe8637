//! Runs a `gateway-agent` as a child process.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context;
use rampmeter_demo::load::Target;

use crate::{Process, Reply, binary, get};

/// The options for starting an agent.
#[derive(Debug, Clone)]
pub struct AgentStart {
    /// The agent's name in the fleet.
    pub id: String,
    /// The POP that the agent belongs to.
    pub pop: String,
    /// The comma-separated URLs of the control plane, or `None` for a standalone agent.
    pub control_plane: Option<String>,
    /// The fleet file of a standalone agent.
    pub config: Option<PathBuf>,
    /// The agent's state directory.
    pub state_dir: PathBuf,
    /// The handover socket through which the agent takes over from a running agent, if there is
    /// one.
    pub handover: Option<PathBuf>,
    /// The agent's host file, which defines its listeners.
    pub host_config: Option<PathBuf>,
}

/// A running `gateway-agent`.
#[derive(Debug)]
pub struct Agent {
    /// The agent's process.
    pub process: Process,
    /// The options that the agent was started with.
    pub start: AgentStart,
    /// The address of the first listener, which clients connect to.
    pub address: SocketAddr,
    /// The addresses of all listeners, in the order of the host file.
    pub listeners: Vec<SocketAddr>,
    /// The address of the admin port.
    pub admin: SocketAddr,
}

impl AgentStart {
    /// Returns the options for an agent that connects to a control plane.
    pub fn new(id: &str, pop: &str, control_plane: &str, state: &Path) -> Self {
        Self {
            id: id.to_owned(),
            pop: pop.to_owned(),
            control_plane: Some(control_plane.to_owned()),
            config: None,
            state_dir: state.join(id),
            handover: None,
            host_config: None,
        }
    }

    /// Returns the options for a standalone agent, which has no control plane.
    pub fn alone(id: &str, pop: &str, config: &Path, state: &Path) -> Self {
        let config = Some(config.to_owned());
        Self {
            control_plane: None,
            config,
            ..Self::new(id, pop, "", state)
        }
    }

    /// Starts the agent on free ports and waits until it listens.
    ///
    /// # Errors
    /// Fails if the agent is not built or does not start. The error includes the agent's output.
    pub async fn launch(self) -> anyhow::Result<Agent> {
        self.launch_as(Command::new(binary("gateway-agent")?)).await
    }

    /// Like `launch`, but `command` supplies the program and its environment.
    ///
    /// # Errors
    /// Fails if the agent does not start. The error includes the agent's output.
    pub async fn launch_as(self, command: Command) -> anyhow::Result<Agent> {
        self.launch_on(command, "127.0.0.1:0").await
    }

    async fn launch_on(self, mut command: Command, listen: &str) -> anyhow::Result<Agent> {
        std::fs::create_dir_all(&self.state_dir)?;
        command.args([
            "--id",
            &self.id,
            "--pop",
            &self.pop,
            "--admin",
            "127.0.0.1:0",
        ]);
        match &self.host_config {
            Some(path) => command.arg("--host-config").arg(path),
            None => command.args(["--listen", listen]),
        };
        command.arg("--state-dir").arg(&self.state_dir);
        if let Some(url) = &self.control_plane {
            command.args(["--control-plane", url]);
        }
        if let Some(path) = &self.handover {
            command.arg("--handover").arg(path);
        }
        if let Some(config) = &self.config {
            command.arg("--config").arg(config);
        }
        let mut process = Process::start(&self.id, &mut command)?;
        let line = process.line(" listening on ").await?;
        let (_, addresses) = line.split_once(" listening on ").unwrap_or_default();
        let (listeners, admin) = addresses
            .split_once(", admin on ")
            .with_context(|| format!("no addresses in {line:?}"))?;
        let listeners = listeners
            .split(", ")
            .map(|listener| listener.trim().parse());
        let listeners: Vec<SocketAddr> = listeners.collect::<Result<_, _>>()?;
        Ok(Agent {
            address: *listeners.first().context("no listener")?,
            listeners,
            admin: admin.trim().parse()?,
            process,
            start: self,
        })
    }
}

impl Agent {
    /// Kills the agent if it is still running, and starts it again on the same address.
    ///
    /// # Errors
    /// Fails if the agent does not start. The error includes the agent's output.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.process.kill();
        let command = Command::new(binary("gateway-agent")?);
        let listen = self.address.to_string();
        *self = self.start.clone().launch_on(command, &listen).await?;
        Ok(())
    }

    /// Returns the agent as a target for the load generator.
    pub fn target(&self) -> Target {
        Target::new(&self.start.id, self.address)
    }

    /// Sends a GET request for `path` through the agent.
    ///
    /// # Errors
    /// Fails if the agent does not respond.
    pub async fn get(&self, path: &str) -> anyhow::Result<Reply> {
        get(self.address, path).await
    }

    /// Returns whether the agent has a configuration and is serving.
    pub async fn is_ready(&self) -> bool {
        get(self.admin, "/readyz")
            .await
            .is_ok_and(|reply| reply.status == 200)
    }

    /// Returns the epoch and revision of the decision that this agent has applied for `backend`.
    ///
    /// # Errors
    /// Fails if the agent does not respond or has no such backend.
    pub async fn version(&self, backend: &str) -> anyhow::Result<(u64, u64)> {
        applied_version(self.admin, backend).await
    }

    /// Returns whether the agent's stream to the control plane is connected.
    pub async fn is_connected(&self) -> bool {
        let state = self.state().await;
        state.is_ok_and(|state| state["control_plane"]["connected"] == true)
    }

    /// Returns the agent's state from `/state` on its admin port.
    ///
    /// # Errors
    /// Fails if the agent does not respond with JSON.
    pub async fn state(&self) -> anyhow::Result<serde_json::Value> {
        get(self.admin, "/state").await?.json()
    }
}

/// Like [`Agent::version`], but takes the address of the agent's admin port.
///
/// # Errors
/// Fails if the agent does not respond or has no such backend.
pub async fn applied_version(admin: SocketAddr, backend: &str) -> anyhow::Result<(u64, u64)> {
    let state = get(admin, "/state").await?.json()?;
    let backends = state["backends"].as_array().context("no backends")?;
    let found = backends
        .iter()
        .find(|candidate| candidate["name"] == backend);
    let decision = &found.with_context(|| format!("no {backend} in {state}"))?["decision"];
    let number = |key: &str| {
        let value = decision[key].as_u64();
        value.with_context(|| format!("no {key} in {backend}'s decision {decision}"))
    };
    Ok((number("epoch")?, number("revision")?))
}
