//! Keeps the last good addresses of replicas and endpoints in the state directory, so that an agent
//! can restart while DNS is down.

use std::time::Duration;

use network::last_good;

use super::state_dir::StateDir;
use crate::clock::unix_ms;

const FILE: &str = "addresses";
/// The age at which the file is ignored, because its addresses may have been reassigned.
const VALID_FOR: Duration = Duration::from_hours(24);
/// The interval at which a running agent rewrites an unchanged file, to keep it valid.
const REWRITE_EVERY: Duration = Duration::from_hours(1);

fn age(written_ms: u64) -> Duration {
    Duration::from_millis(unix_ms().saturating_sub(written_ms))
}

pub(super) fn restore(dir: &StateDir) {
    if let Some(saved) = dir
        .load::<String>(FILE)
        .filter(|saved| age(saved.unix_ms) < VALID_FOR)
    {
        last_good::import(&saved.message);
    }
}

/// Remembers what was last written to the file.
#[derive(Default)]
pub(super) struct Writer {
    text: String,
    written_ms: u64,
}

impl Writer {
    /// Writes the file if it is out of date. After a failure, the next call tries again.
    pub(super) async fn save(&mut self, dir: StateDir) {
        let text = last_good::export();
        if text == self.text && (text.is_empty() || age(self.written_ms) < REWRITE_EVERY) {
            return;
        }
        let written = tokio::task::spawn_blocking(move || dir.save(FILE, &text).map(|()| text));
        if let Ok(Ok(text)) = written.await {
            self.text = text;
            self.written_ms = unix_ms();
        }
    }
}
