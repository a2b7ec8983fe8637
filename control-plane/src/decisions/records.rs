//! Keeps this replica's copy of the committed records, on which the coordinator bases its decisions.
//!
//! A record is read only when the store announces a change, and in a slow rotation, because announcements can
//! be lost. An outdated copy does no harm, because a commit that is based on it fails.

mod follow;

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use fleet_rules::{BackendName, ids::ServiceName};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

pub(crate) use self::follow::{read, run, take_hint};
use super::commit::{BackendRecord, ServiceRecord};
use crate::{state::config::ActiveConfig, store::About};

#[derive(Debug, Default)]
pub(crate) struct Records {
    backends: Mutex<HashMap<BackendName, BackendRecord>>,
    services: Mutex<HashMap<ServiceName, ServiceRecord>>,
    unread: Mutex<Unread>,
    requested: Notify,
}

/// The records that may have changed.
#[derive(Debug, Default)]
struct Unread {
    names: BTreeSet<About>,
    /// When the first of `names` was added.
    since: Option<Instant>,
}

impl Records {
    /// Returns a backend's record, or `None` if it has not been read or only a later version can read it.
    pub(super) fn backend(&self, name: &BackendName) -> Option<BackendRecord> {
        self.backends.lock().get(name).cloned()
    }

    /// Returns a service's record, like [`backend`](Self::backend).
    pub(super) fn service(&self, name: &ServiceName) -> Option<ServiceRecord> {
        self.services.lock().get(name).cloned()
    }

    pub(super) fn has_backend(&self, name: &BackendName) -> bool {
        self.backends.lock().contains_key(name)
    }

    /// Keeps a backend's record if it is newer than the copy, and returns whether it is.
    pub(super) fn keep_backend(&self, record: &BackendRecord) -> bool {
        let mut backends = self.backends.lock();
        let is_newer = backends.get(&record.name).map(BackendRecord::age) < Some(record.age());
        if is_newer {
            backends.insert(record.name.clone(), record.clone());
        }
        is_newer
    }

    /// Keeps a service's record, like [`keep_backend`](Self::keep_backend).
    pub(super) fn keep_service(&self, record: &ServiceRecord) -> bool {
        let mut services = self.services.lock();
        let is_newer = services.get(&record.name).map(ServiceRecord::age) < Some(record.age());
        if is_newer {
            services.insert(record.name.clone(), record.clone());
        }
        is_newer
    }

    pub(super) fn forget(&self, about: &About) {
        match about {
            About::Backend(name) => drop(self.backends.lock().remove(name)),
            About::Service(name) => drop(self.services.lock().remove(name)),
            About::Fleet => {}
        }
    }

    pub(super) fn retain(&self, fleet: &ActiveConfig) {
        let backends = &mut self.backends.lock();
        backends.retain(|name, _| fleet.backend(name).is_some());
        let services = &mut self.services.lock();
        services.retain(|name, _| fleet.file.services.contains_key(name));
    }

    /// Has these records read from the store, sent to agents and evaluated.
    pub(super) fn request(&self, names: impl IntoIterator<Item = About>) {
        let mut unread = self.unread.lock();
        unread.names.extend(names);
        if !unread.names.is_empty() {
            unread.since.get_or_insert_with(Instant::now);
            self.requested.notify_one();
        }
    }

    /// Returns how long the oldest request to read a record has been waiting.
    pub(crate) fn behind(&self) -> Duration {
        let since = self.unread.lock().since;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}
