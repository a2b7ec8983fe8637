//! `--config FILE`: runs without a control plane, by a local fleet file, which is read again
//! when it changes.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use fleet_client::{
    config::configuration::{ConfigSource, cut},
    fleet::drive::{Shared, stopped},
};
use fleet_config::{FleetConfig, FleetFile};
use tokio::{
    sync::{Notify, watch},
    time::interval,
};

/// Interval of checks for a changed file.
const LOOK: Duration = Duration::from_secs(1);

/// Reads a fleet file: its text, and what it says.
///
/// # Errors
/// What is wrong, in sentences for the file's author.
pub fn read(path: &Path) -> Result<(String, FleetConfig), String> {
    read_file(path).map(|(text, file)| (text, file.config))
}

/// As [`read`], with the options.
pub(crate) fn read_file(path: &Path) -> Result<(String, FleetFile), String> {
    let named = path.display().to_string();
    let text =
        read_text(path).map_err(|error| format!("--config {named} cannot be read: {error}"))?;
    let file = FleetFile::parse(&text, &named).map_err(|errors| errors.to_string())?;
    for warning in &file.config.warnings {
        tracing::warn!("{warning}");
    }
    Ok((text, file))
}

fn read_text(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    fleet_config::decode(bytes)
}

/// Puts every good change of the file into force, until stopped. `text` is what
/// is in force now.
pub async fn watch(
    control: Shared,
    path: PathBuf,
    text: String,
    reload: Arc<Notify>,
    mut stop: watch::Receiver<bool>,
) {
    let mut seen = Ok(text);
    let mut tick = interval(LOOK);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = reload.notified() => {}
            () = stopped(&mut stop) => return,
        }
        let there = path.clone();
        let now_there = tokio::task::spawn_blocking(move || read_text(&there)).await;
        let now_there = now_there.unwrap_or_else(|panic| Err(panic.to_string()));
        if now_there != seen {
            seen = now_there;
            take(&control, &path);
        }
    }
}

fn take(control: &Shared, path: &Path) {
    let read = read_file(path);
    let mut control = control.lock();
    let now = control.clock.now();
    let taken = read.and_then(|(_, file)| control.install_file(ConfigSource::File, 0, file, now));
    if let Err(error) = &taken {
        tracing::error!(
            "the changed fleet file is refused, the one before stays in force: {error}"
        );
    }
    control.config_error = taken.err().map(cut);
}
