//! Determines the commit that `--version` shows.
//!
//! The commit comes from `RAMPMETER_COMMIT` if that is set, for example for a package built without
//! `.git`. Without the variable, only builds with the `dist` profile show the checked-out commit.
//! Other builds show no commit, because each new commit would force a rebuild of every program.

use std::{env, path::Path, process::Command};

const GIT: &str = "../.git";

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=RAMPMETER_COMMIT");
    let given = env::var("RAMPMETER_COMMIT").ok();
    let given = given.filter(|commit| !commit.trim().is_empty());
    let commit = given.or_else(|| if is_dist() { checked_out() } else { None });
    let version = env!("CARGO_PKG_VERSION");
    let version = match commit {
        Some(commit) => format!("{version} ({})", commit.trim()),
        None => version.to_owned(),
    };
    println!("cargo:rustc-env=RAMPMETER_VERSION={version}");
}

/// Returns whether this build uses the `dist` profile. Cargo sets `PROFILE` to `release` for that
/// profile, so this function instead checks whether `OUT_DIR` ends in
/// `dist/build/program-HASH/out`.
fn is_dist() -> bool {
    let out = env::var_os("OUT_DIR").unwrap_or_default();
    let profile = Path::new(&out).ancestors().nth(3);
    profile.is_some_and(|folder| folder.ends_with("dist"))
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
