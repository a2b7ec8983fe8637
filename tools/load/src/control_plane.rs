//! Starts, kills and monitors the control plane processes under test.

use std::{
    fs::File,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::{Child, Command},
    time::{Instant, sleep},
};

use crate::chance::Chance;

/// The range from which ports are chosen. The range is below the kernel's ephemeral ports, so that
/// a restarted control plane finds its ports still free.
const PORTS: std::ops::Range<u64> = 20_000..32_000;

/// The maximum time that a control plane may take to become ready.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// One control plane replica. Dropping this value kills the process.
#[derive(Debug)]
pub(crate) struct ControlPlane {
    program: PathBuf,
    arguments: Vec<String>,
    log: Option<PathBuf>,
    /// The address that agents connect to.
    pub(crate) address: SocketAddr,
    http: SocketAddr,
    child: Option<Child>,
}

impl ControlPlane {
    /// Prepares a control plane without starting it. `log` is the log filter and the file to log
    /// to.
    ///
    /// # Errors
    /// Fails if there is no free port.
    pub(crate) fn new(
        program: &Path,
        fleet_file: &Path,
        store: &str,
        log: Option<(&str, PathBuf)>,
        chance: &mut Chance,
    ) -> Result<Self, String> {
        let address = free_port(chance)?;
        let http = free_port(chance)?;
        let filter = log.as_ref().map_or("error", |(filter, _)| filter);
        let arguments = [
            ["--config", &fleet_file.to_string_lossy()],
            ["--store", store],
            ["--listen", &address.to_string()],
            ["--http", &http.to_string()],
            ["--log", filter],
        ];
        Ok(Self {
            program: program.to_owned(),
            arguments: arguments
                .as_flattened()
                .iter()
                .map(|a| (*a).to_owned())
                .collect(),
            log: log.map(|(_, file)| file),
            address,
            http,
            child: None,
        })
    }

    /// Starts the control plane and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the process cannot be started or is not ready in time.
    pub(crate) async fn start(&mut self) -> Result<(), String> {
        let begin = Instant::now();
        let mut command = Command::new(&self.program);
        command
            .args(&self.arguments)
            // The control plane listens only on 127.0.0.1, but agents connect from 127.0.1.x, which
            // it does not treat as local. So it must allow insecure connections.
            .env("RAMPMETER_INSECURE", "true")
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        if let Some(path) = &self.log {
            let file = File::options().create(true).append(true).open(path);
            let file = file.map_err(|error| format!("{}: {error}", path.display()))?;
            command.stderr(file);
        }
        let child = command.kill_on_drop(true).spawn();
        let child = child.map_err(|error| format!("{}: {error}", self.program.display()))?;
        let child = self.child.insert(child);
        loop {
            if let Ok(Some(status)) = child.try_wait() {
                return Err(format!("the control plane ended at its start: {status}"));
            }
            if is_ready(self.http).await {
                return Ok(());
            }
            if begin.elapsed() > READY_WITHIN {
                return Err(format!(
                    "the control plane is not ready after {READY_WITHIN:?}"
                ));
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Kills the process without a graceful shutdown, to simulate a crash.
    pub(crate) async fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // `kill` fails only if the process has already exited.
            let _ = child.kill().await;
        }
    }

    /// Returns the process ID, or 0 if the control plane is not running.
    pub(crate) fn pid(&self) -> u32 {
        self.child.as_ref().and_then(Child::id).unwrap_or_default()
    }
}

fn free_port(chance: &mut Chance) -> Result<SocketAddr, String> {
    for _ in 0..100 {
        let port = PORTS.start + chance.number() % (PORTS.end - PORTS.start);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port as u16));
        if TcpListener::bind(address).is_ok() {
            return Ok(address);
        }
    }
    Err(format!(
        "no free port between {} and {}",
        PORTS.start, PORTS.end
    ))
}

async fn is_ready(http: SocketAddr) -> bool {
    let answer = async {
        let mut stream = TcpStream::connect(http).await?;
        let request = b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        stream.write_all(request).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        std::io::Result::Ok(answer)
    };
    answer
        .await
        .is_ok_and(|answer| answer.starts_with(b"HTTP/1.1 200"))
}
