//! Names the commit that the profile `dist` is built from, for `--version`.
//!
//! Any build names the one in `RAMPMETER_COMMIT`, such as that of a package without `.git`. Other
//! builds name none: each commit would build every program anew.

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

/// `PROFILE` says `release` for it too, but it builds in `dist/build/program-HASH/out`.
fn is_dist() -> bool {
    let out = env::var_os("OUT_DIR").unwrap_or_default();
    let profile = Path::new(&out).ancestors().nth(3);
    profile.is_some_and(|folder| folder.ends_with("dist"))
}

/// The commit of this repository's checkout, and not that of one around it.
fn checked_out() -> Option<String> {
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    // Without the file, cargo would run this each time.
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
