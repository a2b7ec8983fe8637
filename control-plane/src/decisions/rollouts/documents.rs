//! Keeps the fleet files that were parsed last, because all running rollouts need the same ones.

use std::{collections::VecDeque, sync::Arc};

use fleet_config::three_way::Document;
use parking_lot::Mutex;

/// The number of parsed files that are kept: the active file, its predecessor, the file of a new
/// rollout and the file that is being committed.
const KEPT: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Documents {
    /// Each file with its text, most recently used first.
    recent: Mutex<VecDeque<(String, Arc<Document>)>>,
    #[cfg(test)]
    pub(super) parses: Mutex<usize>,
}

impl Documents {
    /// Returns the parsed form of a fleet file, or `None` if the file is invalid. Parsing is slow,
    /// so call this off the async runtime.
    pub(super) fn parse(&self, text: &str) -> Option<Arc<Document>> {
        let known = {
            let mut recent = self.recent.lock();
            let at = recent.iter().position(|(known, _)| known == text);
            at.and_then(|at| recent.remove(at))
        };
        let (text, document) = known.or_else(|| {
            #[cfg(test)]
            {
                *self.parses.lock() += 1;
            }
            Some((text.to_owned(), Arc::new(Document::parse(text)?)))
        })?;
        let mut recent = self.recent.lock();
        recent.truncate(KEPT - 1);
        recent.push_front((text, document.clone()));
        Some(document)
    }

    pub(super) fn clear(&self) {
        self.recent.lock().clear();
    }
}
