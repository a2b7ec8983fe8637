//! Implements `--config FILE`, which runs the agent from a local fleet file without a control
//! plane. The file is reloaded when it changes.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use agent_core::{
    config::configuration::cut,
    fleet::drive::{Shared, stopped},
};
use fleet_config::model::Fleet;
use tokio::{
    sync::{Notify, watch},
    time::interval,
};

/// How often to check the fleet file for changes.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// The size of the largest valid fleet file, in UTF-16 with a byte-order mark.
const MAX_BYTES: u64 = 2 * fleet_config::MAX_FILE_BYTES as u64 + 2;

/// Reads a fleet file, and returns its text and the parsed configuration.
///
/// # Errors
///
/// Returns a message for the file's author if the file is unreadable or invalid.
pub(crate) fn read(path: &Path) -> Result<(String, Fleet), String> {
    let named = path.display().to_string();
    let text =
        read_text(path).map_err(|error| format!("--config {named} cannot be read: {error}"))?;
    let file = Fleet::parse(&text, &named).map_err(|errors| errors.to_string())?;
    file.check_hazards(None)
        .map_err(|errors| errors.to_string())?;
    for warning in &file.warnings {
        tracing::warn!("{warning}");
    }
    Ok((text, file))
}

pub(crate) fn read_text(path: &Path) -> Result<String, String> {
    let bytes = bounded_files::read_argument(path, MAX_BYTES).map_err(|error| error.to_string())?;
    fleet_config::decode(&bytes)
}

/// Applies each valid change to the fleet file, until `stop` is set. `text` is the content of the
/// currently active file.
pub async fn watch(
    control: Shared,
    path: PathBuf,
    text: String,
    reload: Arc<Notify>,
    mut stop: watch::Receiver<bool>,
) {
    let mut seen = Ok(text);
    let mut tick = interval(CHECK_EVERY);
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
    let read = read(path);
    let mut control = control.lock();
    let now = control.clock.now();
    let taken = read.and_then(|(text, file)| control.install_local(&text, file, now));
    if let Err(error) = &taken {
        tracing::error!("rejected the changed fleet file, keeping the previous one: {error}");
    }
    control.config_error = taken.err().map(cut);
}
