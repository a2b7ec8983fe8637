//! Runs the real grpcurl, as an operator would.

use std::{env, net::SocketAddr, path::PathBuf, process::Output};

use anyhow::Context;

/// Runs `grpcurl -plaintext FLAGS… ADDRESS ARGUMENTS…`.
///
/// # Errors
/// Fails if grpcurl is not installed.
pub async fn grpcurl(
    address: SocketAddr,
    flags: &[&str],
    arguments: &[&str],
) -> anyhow::Result<Output> {
    let mut command = tokio::process::Command::new(program());
    command
        .args(["-plaintext", "-max-time", "20"])
        .args(flags)
        .arg(address.to_string())
        .args(arguments);
    command
        .output()
        .await
        .context("grpcurl is missing; tests/run.sh installs it")
}

/// Returns the grpcurl that `tests/run.sh` installed and named in `GRPCURL`, or else the one on
/// `PATH`.
fn program() -> PathBuf {
    env::var_os("GRPCURL").map_or_else(|| "grpcurl".into(), Into::into)
}
