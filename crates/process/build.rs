//! Determines the commit that `--version` shows, and that an agent reports.
//!
//! The commit comes from `RAMPMETER_COMMIT` if that is set, for example for a package built without
//! `.git`. Without the variable, builds with the `release` or `dist` profile use the checked-out
//! commit. Development and test builds have none, because each commit would rebuild every program.

use std::{env, path::Path, process::Command};

const GIT: &str = "../../.git";

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=RAMPMETER_COMMIT");
    let given = env::var("RAMPMETER_COMMIT").ok();
    let given = given.filter(|commit| !commit.trim().is_empty());
    // Cargo also sets `PROFILE` to `release` for the profiles that inherit from it.
    let is_release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = given.or_else(|| if is_release { checked_out() } else { None });
    let commit = commit.as_deref().unwrap_or_default().trim();
    let version = env!("CARGO_PKG_VERSION");
    let version = match commit {
        "" => version.to_owned(),
        _ => format!("{version} ({commit})"),
    };
    println!("cargo:rustc-env=RAMPMETER_BUILT_FROM={commit}");
    println!("cargo:rustc-env=RAMPMETER_VERSION={version}");
}

/// Returns the checked-out commit of this repository, ignoring any enclosing repository.
fn checked_out() -> Option<String> {
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    // Rerun this build script when git's log of HEAD changes, so that the commit stays current.
    // Watch the log only if it exists, because a missing file makes cargo rerun the script on every
    // build.
    if Path::new(&log).exists() {
        println!("cargo:rerun-if-changed={log}");
    }
    git(&["rev-parse", "--short=10", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let answer = git.args(["--git-dir", GIT]).args(arguments).output();
    let answer = answer.ok()?;
    let text = String::from_utf8(answer.stdout).ok()?;
    answer.status.success().then(|| text.trim().to_owned())
}
