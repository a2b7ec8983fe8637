//! Keeps the recent request outcomes that Envoys and HAProxys have reported.

use std::collections::BTreeMap;

use fleet_rules::{BackendName, Timestamp, weights::Recent};
use parking_lot::Mutex;

/// The recent request outcomes of each backend, summed over all Envoys and HAProxys connected to
/// this replica. They show whether the backend is saturated.
#[derive(Debug, Default)]
pub(crate) struct RecentProxyOutcomes {
    pub(crate) recent: Mutex<BTreeMap<BackendName, Recent>>,
}

impl RecentProxyOutcomes {
    /// Returns whether recent outcomes from Envoys and HAProxys show that the backend is saturated.
    pub(crate) fn is_full(&self, name: &BackendName, now: Timestamp) -> bool {
        self.recent
            .lock()
            .get(name)
            .is_some_and(|recent| recent.is_full(now))
    }
}
