//! Keeps the last good addresses of replicas and endpoints in the state directory, so that an agent
//! can restart while DNS is down.

use std::time::{Duration, UNIX_EPOCH};

use network::last_good;

use super::persist::StateDir;

const FILE: &str = "addresses";

pub(super) fn restore(dir: &StateDir) {
    if let Some(saved) = dir.load::<String>(FILE) {
        let written = UNIX_EPOCH + Duration::from_millis(saved.unix_ms);
        last_good::import(&saved.message, written);
    }
}

/// Remembers what was last written to the file.
#[derive(Default)]
pub(super) struct Writer {
    text: Option<String>,
}

impl Writer {
    /// Writes the file if it is out of date. After a failure, the next call tries again.
    pub(super) async fn save(&mut self, dir: StateDir) {
        let text = last_good::export();
        if self.text.as_ref() == Some(&text) {
            return;
        }
        let is_first = self.text.is_none();
        let written = tokio::task::spawn_blocking(move || {
            // An empty list needs no file, but must replace the list of an earlier run.
            if is_first && text.is_empty() && dir.load::<String>(FILE).is_none() {
                return Ok(text);
            }
            dir.save(FILE, &text).map(|()| text)
        });
        if let Ok(Ok(text)) = written.await {
            self.text = Some(text);
        }
    }
}
