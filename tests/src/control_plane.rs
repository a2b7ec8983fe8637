//! Runs a control plane replica as a child process.

use std::{ffi::OsStr, net::SocketAddr, path::Path, process::Command};

use anyhow::Context;
use test_support::soon;

use crate::{Api, Process, binary, get};

/// A running `control-plane`.
#[derive(Debug)]
pub struct ControlPlane {
    /// The replica's name, as shown in events and lists.
    pub name: String,
    /// The replica's process.
    pub process: Process,
    /// The address of the gRPC port.
    pub address: SocketAddr,
    /// The address of the HTTP port.
    pub http: SocketAddr,
    start: Command,
}

impl ControlPlane {
    /// Starts a replica on free ports and waits until it listens. With the in-memory store, which is
    /// always reachable, it also waits until the replica has activated its fleet file.
    ///
    /// # Errors
    /// Fails if the control plane is not built or does not start. The error includes its output.
    pub async fn start(config: &Path, store: &str) -> anyhow::Result<Self> {
        Self::start_with(config, store, []).await
    }

    /// Starts a replica like `start`, with additional command-line flags.
    ///
    /// # Errors
    /// Fails if the control plane is not built or does not start. The error includes its output.
    pub async fn start_with<const N: usize>(
        config: &Path,
        store: &str,
        flags: [&OsStr; N],
    ) -> anyhow::Result<Self> {
        let mut start = Command::new(binary("control-plane")?);
        start.arg("--config").arg(config).args(["--store", store]);
        start.args(flags);
        let replica = Self::start_as(start).await?;
        if store == "memory" {
            soon("the control plane has a configuration", async || {
                let reply = get(replica.http, "/readyz").await.ok()?;
                reply.body.contains("config: ok").then_some(())
            })
            .await;
        }
        Ok(replica)
    }

    /// Starts a replica on free ports and waits until it listens. `start` supplies the program, its
    /// environment and all other flags.
    ///
    /// # Errors
    /// Fails if the replica does not start. The error includes its output.
    pub async fn start_as(start: Command) -> anyhow::Result<Self> {
        // Reserve the ports, so that no other test takes them while this replica is killed and
        // restarted.
        let [listen, http] = [(); 2].map(|()| format!("127.0.0.1:{}", test_support::free_port()));
        let running = launch(&start, &listen, &http).await?;
        Ok(Self {
            name: running.name,
            process: running.process,
            address: running.address,
            http: running.http,
            start,
        })
    }

    /// Kills the replica if it is still running, and starts it again on the same ports.
    ///
    /// # Errors
    /// Fails if the replica does not start. The error includes its output.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.process.kill();
        let listen = self.address.to_string();
        let http = self.http.to_string();
        let running = launch(&self.start, &listen, &http).await?;
        self.name = running.name;
        self.process = running.process;
        Ok(())
    }

    /// Restarts the replica like `restart`, but as another program with the same flags.
    ///
    /// # Errors
    /// Fails if the replica does not start. The error includes its output.
    pub async fn restart_as(&mut self, program: &Path) -> anyhow::Result<()> {
        self.start = copy_of(&self.start, program.as_os_str());
        self.restart().await
    }

    /// Returns the URL that agents connect to: `http://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Connects to the replica's gRPC services.
    ///
    /// # Errors
    /// Fails if the replica does not accept connections.
    pub async fn api(&self) -> anyhow::Result<Api> {
        Api::connect(self.address).await
    }
}

struct Launched {
    name: String,
    process: Process,
    address: SocketAddr,
    http: SocketAddr,
}

/// Returns a command that runs `program` with the arguments and variables of `start`.
fn copy_of(start: &Command, program: &OsStr) -> Command {
    let mut command = Command::new(program);
    let variables = start.get_envs();
    command.envs(variables.filter_map(|(name, value)| Some((name, value?))));
    command.args(start.get_args());
    command
}

async fn launch(start: &Command, listen: &str, http: &str) -> anyhow::Result<Launched> {
    let mut command = copy_of(start, start.get_program());
    command.args(["--listen", listen, "--http", http]);
    let mut process = Process::start("control-plane", &mut command)?;
    let line = process.line(" listening on ").await?;
    let (program, addresses) = line.split_once(" listening on ").unwrap_or_default();
    let (address, http) = addresses
        .split_once(", http on ")
        .with_context(|| format!("no addresses in {line:?}"))?;
    Ok(Launched {
        name: program.rsplit(' ').next().unwrap_or_default().to_owned(),
        address: address.trim().parse()?,
        http: http.trim().parse()?,
        process,
    })
}
