//! Watches the file that `--bootstrap-config` names, so that a mistake is reported when it is
//! deployed and not when an outage needs the file.

use std::{
    hash::{BuildHasher, RandomState},
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};

use agent_core::{
    config::bootstrap,
    fleet::drive::{Shared, stopped},
};
use tokio::{
    sync::watch,
    task::{JoinError, spawn_blocking},
    time::sleep,
};

use super::local_file::read_text;

/// How often to check the file for changes.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// Fails if `path` names nothing, which is a mistake in the command line. Any other problem with
/// the file is only reported, because the agent can get its configuration from a control plane.
pub(crate) fn check_exists(path: &Path) -> Result<(), String> {
    match bounded_files::modified(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(format!(
            "--bootstrap-config {} cannot be read: {error}",
            path.display()
        )),
        _ => Ok(()),
    }
}

/// Passes each version of the file to `control`, until `stop` is set.
pub(crate) async fn watch(control: Shared, path: PathBuf, mut stop: watch::Receiver<bool>) {
    tokio::select! {
        () = stopped(&mut stop) => {}
        Err(error) = follow(&control, &path) => {
            tracing::error!(%error, "the bootstrap file is no longer checked for changes");
        }
    }
}

async fn follow(control: &Shared, path: &Path) -> Result<(), JoinError> {
    let hasher = RandomState::new();
    let mut seen = None;
    let mut taken = None;
    loop {
        let owned = path.to_owned();
        let text = spawn_blocking(move || read_text(&owned)).await?;
        let hash = hasher.hash_one(&text);
        // Take a change only once two reads match, because a half-written file may lack a rule.
        let is_whole = seen.replace(hash).is_none_or(|before| before == hash);
        if is_whole && taken.replace(hash) != Some(hash) {
            let name = path.display().to_string();
            let parse = move || {
                let text = text.map_err(|why| format!("{name} cannot be read: {why}"))?;
                bootstrap::parse(&name, text)
            };
            let parsed = spawn_blocking(parse).await?;
            let mut control = control.lock();
            let now = control.clock.now();
            control.set_bootstrap(parsed, now);
        }
        sleep(CHECK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use agent_core::fleet::{control::Control, local::Identity};
    use fleet_rules::{AgentId, PopId};

    use super::*;
    use crate::admin::{metrics, state};

    #[tokio::test(start_paused = true)]
    async fn a_file_that_becomes_unusable_is_reported_until_it_is_repaired() {
        let valid = "pops: {p: {region_order: [r]}}\n\
            services: {s: {routes: [{path: /}], backends: {r: {endpoints: ['http://a']}}}}";
        let identity = Identity {
            agent: AgentId::new("a").unwrap(),
            pop: PopId::new("p").unwrap(),
        };
        let control = Shared::new(Control::new(identity, 1));
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("boot.yaml");
        fs::write(&path, valid).unwrap();
        let (_stop, stopping) = watch::channel(false);
        let expect = async |why: &str| {
            sleep(CHECK_EVERY * 3).await;
            let control = control.lock();
            let error = control.bootstrap_error().unwrap_or("none".to_owned());
            assert!(error.contains(why), "{error}");
            let state = state::state(&control);
            assert_eq!(state["bootstrap"]["error"].is_null(), why == "none");
            assert!(!state.to_string().contains("secret"), "{state}");
            let value = u8::from(why != "none");
            let line = format!("rampmeter_agent_bootstrap_config_refused {value}");
            assert!(metrics::page(&control).contains(&line));
        };
        let edits = async {
            expect("none").await;
            fs::write(&path, valid.replace("routes", "rutes")).unwrap();
            expect("rutes").await;
            fs::write(&path, valid.replace("path: /", "path: hooks/secret")).unwrap();
            expect("is not a path").await;
            File::create(&path).unwrap().set_len(700 << 20).unwrap();
            expect("larger than the limit").await;
            fs::write(&path, valid).unwrap();
            expect("none").await;
        };
        tokio::select! {
            () = watch(control.clone(), path.clone(), stopping) => panic!("the task has ended"),
            () = edits => {}
        }
    }
}
