//! Starts child processes, captures their output, sends them signals, and kills them when the test
//! finishes.

use std::{
    env,
    io::{BufRead, BufReader, Read},
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context, bail};
use parking_lot::Mutex;
use test_support::SOON;
use tokio::time::Instant;

/// The maximum number of output lines kept for each process. Older lines are dropped, because the
/// last ones matter most when a test fails.
const MAX_LINES: usize = 2000;

/// The number of output lines printed for each process when a test fails.
const SHOWN_LINES: usize = 15;

/// A running child process. Dropping this value kills the process, and prints its last output lines
/// if the test is failing.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    lines: Arc<Mutex<Vec<String>>>,
    readers: Vec<thread::JoinHandle<()>>,
}

/// Returns the path of one of the workspace's executables. The `AGENT` environment variable
/// overrides the path of gateway-agent, for example with the one that `tools/bench/pgo.sh` builds.
///
/// # Errors
/// Fails if the executable has not been built.
pub fn binary(name: &str) -> anyhow::Result<PathBuf> {
    if let Some(path) = env::var_os("AGENT").filter(|_| name == "gateway-agent") {
        return Ok(path.into());
    }
    let this = env::current_exe().context("where is this executable?")?;
    // Programs are in `PROFILE`, and test executables are in `PROFILE/build/PACKAGE/HASH/out`.
    this.ancestors()
        .skip(1)
        .take(5)
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
        .with_context(|| format!("{name} is not built: run the tests with tests/run.sh"))
}

impl Process {
    /// Starts `command` and collects its output.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub fn start(name: &str, command: &mut Command) -> anyhow::Result<Self> {
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot start {command:?}"))?;
        let lines = Arc::new(Mutex::new(Vec::new()));
        let stdout = collect(child.stdout.take(), lines.clone());
        let stderr = collect(child.stderr.take(), lines.clone());
        Ok(Self {
            name: name.to_owned(),
            child,
            lines,
            readers: [stdout, stderr].into_iter().flatten().collect(),
        })
    }

    /// Waits for the first output line that contains `part`, and returns that line.
    ///
    /// # Errors
    /// Fails if the process exits first, or prints no such line within [`SOON`].
    pub async fn line(&mut self, part: &str) -> anyhow::Result<String> {
        let deadline = Instant::now() + SOON;
        loop {
            let ended = self.child.try_wait()?;
            // The last lines may still be in the pipes after the process has exited.
            let all_read = self.readers.iter().all(thread::JoinHandle::is_finished);
            let said = self
                .lines
                .lock()
                .iter()
                .find(|line| line.contains(part))
                .cloned();
            match (said, ended.filter(|_| all_read)) {
                (Some(line), _) => return Ok(line),
                (None, Some(status)) => {
                    bail!("{} ended with {status}:\n{}", self.name, self.output())
                }
                (None, None) if Instant::now() > deadline => {
                    bail!("{} never said {part:?}:\n{}", self.name, self.output())
                }
                (None, None) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    }

    /// Waits for the process to exit, and returns its exit status.
    ///
    /// # Errors
    /// Fails if the process is still running after `within` or [`SOON`], whichever is longer.
    pub async fn exit(&mut self, within: Duration) -> anyhow::Result<ExitStatus> {
        let within = within.max(SOON);
        let deadline = Instant::now() + within;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if Instant::now() > deadline {
                bail!(
                    "{} still runs after {within:?}:\n{}",
                    self.name,
                    self.output()
                );
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Returns the process's output so far, from both stdout and stderr.
    pub fn output(&self) -> String {
        self.lines.lock().join("\n")
    }

    /// Returns the complete output of a process that has exited.
    pub fn last_words(&mut self) -> String {
        for reader in self.readers.drain(..) {
            // Ignore a reader thread's panic, because the lines that it read are already stored.
            let _ = reader.join();
        }
        self.output()
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Kills the process with SIGKILL, so that it cannot shut down gracefully.
    pub fn kill(&mut self) {
        // Ignore errors, because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends a signal by name, such as `STOP`, `CONT` or `TERM`.
    ///
    /// # Errors
    /// Fails if the `kill` command is missing or the process does not exist.
    pub fn signal(&self, name: &str) -> anyhow::Result<()> {
        let pid = self.child.id().to_string();
        let status = Command::new("kill")
            .args(["-s", name, &pid])
            .status()
            .context("cannot run kill")?;
        if !status.success() {
            bail!("kill -s {name} {pid} ({}) ended with {status}", self.name);
        }
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            let lines = self.lines.lock();
            let shown = &lines[lines.len().saturating_sub(SHOWN_LINES)..];
            eprintln!("--- last of {}:\n{}", self.name, shown.join("\n"));
        }
    }
}

/// Starts a thread that collects lines from `pipe` until the pipe closes.
fn collect(
    pipe: Option<impl Read + Send + 'static>,
    lines: Arc<Mutex<Vec<String>>>,
) -> Option<thread::JoinHandle<()>> {
    let pipe = pipe?;
    Some(thread::spawn(move || {
        for line in BufReader::new(pipe).lines() {
            let Ok(line) = line else { return };
            let mut lines = lines.lock();
            if lines.len() == MAX_LINES {
                lines.drain(..MAX_LINES / 2);
            }
            lines.push(line);
        }
    }))
}
