//! Runs `rampctl` as a child process.

use std::path::PathBuf;

use anyhow::ensure;
use serde_json::Value;
use tokio::process::Command;

use crate::{ControlPlane, binary};

/// A `rampctl` and the replica that it talks to.
#[derive(Debug, Clone)]
pub struct Rampctl {
    /// The path of the executable.
    pub program: PathBuf,
    /// The URL of the replica.
    pub control_plane: String,
}

impl Rampctl {
    /// Returns this version's `rampctl` for `replica`.
    ///
    /// # Panics
    /// Panics if `rampctl` is not built.
    pub fn of(replica: &ControlPlane) -> Self {
        Self {
            program: binary("rampctl").expect("rampctl is built"),
            control_plane: replica.url(),
        }
    }

    /// Runs a command, and returns its standard output.
    ///
    /// # Errors
    /// Fails if the command fails. The error includes its output.
    pub async fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.program);
        command.args(["--control-plane", &self.control_plane]);
        let output = command.args(arguments).kill_on_drop(true).output().await?;
        let stdout = String::from_utf8(output.stdout)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "rampctl {arguments:?} ended with {}:\n{stdout}{stderr}",
            output.status
        );
        Ok(stdout)
    }

    /// Runs a command with `--output json`, and returns its parsed output.
    ///
    /// # Errors
    /// Fails if the command fails or does not print JSON.
    pub async fn json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let arguments = [arguments, &["--output", "json"]].concat();
        Ok(serde_json::from_str(&self.run(&arguments).await?)?)
    }
}
