//! Prepares the machine for benchmarks. The gateway runs on one CPU core, and the backend and load
//! generator on another.

use std::{
    env,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{self, Command},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use e2e::Process;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{net::TcpStream, time::Instant};

/// The CPU core that the measured gateway runs on.
const GATEWAY_CORE: &str = "0";

/// The CPU core that the backend, the load generator and this program run on.
const LOAD_CORE: &str = "1";

/// The maximum time to wait for a gateway to listen. Envoy takes a second on a busy machine.
const START: Duration = Duration::from_secs(20);

/// Pins this program and its future child processes to the load generator's core.
///
/// # Errors
/// Fails if `taskset` is missing or the machine has no second core.
pub fn leave_the_gateways_core() -> anyhow::Result<()> {
    let mut command = Command::new(program("taskset", "util-linux")?);
    command.args(["--cpu-list", "--pid", LOAD_CORE]);
    let output = command.arg(process::id().to_string()).output()?;
    ensure!(
        output.status.success(),
        "cannot use core {LOAD_CORE}, and two are needed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

/// Returns a command that runs `program` on the gateways' core. `taskset` replaces itself with
/// `program`, so the process ID stays the same.
pub fn on_the_gateways_core(program: &Path) -> Command {
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", GATEWAY_CORE]).arg(program);
    command
}

/// Sets the file descriptor limit of this program and its children to `wanted`.
///
/// # Errors
/// Fails if the hard limit is lower than `wanted`.
pub fn raise_descriptors(wanted: u64) -> anyhow::Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Some(allowed) = maximum.filter(|allowed| *allowed < wanted) {
        bail!("{wanted} descriptors are needed and {allowed} allowed: raise `ulimit -Hn`");
    }
    // Some programs allocate memory in proportion to the limit, so set it no higher than needed.
    let current = Some(wanted);
    setrlimit(Resource::Nofile, Rlimit { current, maximum }).context("cannot raise `ulimit -n`")
}

/// Finds an executable on `PATH` or in `/usr/sbin`, which is not on every user's `PATH`.
///
/// # Errors
/// Fails if the executable is missing. The error names its Debian package.
pub fn program(name: &str, package: &str) -> anyhow::Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain([PathBuf::from("/usr/sbin")])
        .map(|dir| dir.join(name))
        .find(|path| path.is_file())
        .with_context(|| format!("{name} is missing: apt-get install {package}"))
}

/// Returns a loopback address whose port is currently free. The port is not reserved, which is safe
/// because nothing else in the benchmark binds a fixed port.
///
/// # Errors
/// Fails if no port is free.
pub fn free_address() -> anyhow::Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

/// Waits until a server listens at `address`.
///
/// # Errors
/// Fails if the process exits or does not listen within 20 s. The error includes the process's
/// output.
pub async fn listens(process: &mut Process, address: SocketAddr) -> anyhow::Result<()> {
    let deadline = Instant::now() + START;
    while TcpStream::connect(address).await.is_err() {
        if !process.is_running() {
            bail!("it ended at once:\n{}", process.last_words());
        }
        if Instant::now() > deadline {
            bail!("nothing listens at {address}:\n{}", process.output());
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}
