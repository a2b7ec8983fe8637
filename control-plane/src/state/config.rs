//! Manages the active configuration. The fleet has one file, which is kept in the store and
//! replaced by compare-and-swap. A change is applied completely or rejected completely, so all
//! agents see a consistent file.

mod active;
pub(crate) mod disk_files;
pub(crate) mod envoy_clusters;
mod failover;
mod fork;
pub(crate) mod history;
pub(crate) mod merge;
pub(crate) mod sync;

use std::collections::BTreeMap;

use breaker_core::{Timestamp, ids::ServiceName, shed::ShedKey};
use fleet_config::{ConfigErrors, FleetConfig, files::File};
use parking_lot::Mutex;

use super::events::Caller;
use crate::{
    plane::Plane,
    store::{self, ConfigChange, ConfigRecord, StoreError},
};

pub(crate) use self::active::InForce;
pub(crate) use self::history::{digest, is_plausible};

pub use self::failover::settings;
pub use self::sync::refresh;
pub(crate) use self::sync::{is_same_fleet, lacks, last_change, restore};

/// One revision of the fleet's configuration.
#[derive(Debug, Clone)]
pub struct Fleet {
    /// The revision number, which increases with every change.
    pub revision: u64,
    /// The text of the applied fleet file, in a form that agents of every version can read.
    pub yaml: String,
    /// The hash of the fleet file's text (`yaml`). An agent sends the same kind of hash in its
    /// `Hello` message to say which file it has.
    pub yaml_hash: u64,
    /// The parsed configuration.
    pub config: FleetConfig,
    /// When this revision was applied.
    pub applied: Timestamp,
    /// Where this revision came from: a file path, or an operator and address.
    pub source: String,
    /// The digests of this fleet file and of earlier ones, newest first. One entry is not a single
    /// digest, but an encoded list of the digests of all files that replicas have applied from
    /// their own disks.
    pub digests: Vec<String>,
    /// The candidate configuration, which is evaluated alongside this one but never enforced.
    pub candidate: Option<Candidate>,
    /// The history of changes up to this revision, newest first.
    pub changes: Vec<ConfigChange>,
    /// When each backend was added to the configuration, by name. Empty if an older control plane
    /// applied this revision.
    pub backends_since: BTreeMap<String, Timestamp>,
}

/// Files of at least this many bytes are parsed on a blocking thread, so that they do not stall the
/// async runtime.
const LARGE: usize = 8 << 10;

/// The locks that keep a replica from parsing or changing the configuration in several tasks at
/// once.
#[derive(Debug, Default)]
pub(crate) struct ConfigLocks {
    /// The locks that make configuration changes run one at a time. Real changes use one lock and
    /// dry runs the other, so that they do not wait for each other.
    pub(crate) changes: [tokio::sync::Mutex<()>; 2],
    /// The lock held while a stored file is parsed, so that only one task parses it.
    reading: tokio::sync::Mutex<()>,
    /// The lock held while the active configuration is compared and replaced. The map inside holds,
    /// for each service, the last revision that affected it and the time of that revision.
    replacing: Mutex<BTreeMap<ServiceName, (u64, Timestamp)>>,
    /// When this replica wrote the first configuration to an empty store, if it did. The time is
    /// used to detect that the store has lost its data.
    pub(crate) history_began: Mutex<Option<Timestamp>>,
}

/// Runs `work`, which processes configuration files whose total size is `bytes`. If the files are
/// large, `work` runs on a blocking thread so that it does not delay heartbeats.
pub(crate) async fn off_runtime<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if bytes < LARGE {
        return work();
    }
    match tokio::task::spawn_blocking(work)
        .await
        .map_err(tokio::task::JoinError::try_into_panic)
    {
        Ok(done) => done,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The blocking task was cancelled because the runtime is shutting down. There is no result
        // to return, so wait until this task is dropped too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// A configuration that is evaluated alongside the active one, without being enforced.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// The text of the candidate file.
    pub yaml: String,
    /// The parsed candidate configuration.
    pub config: FleetConfig,
    /// When the candidate was set.
    pub applied: Timestamp,
    /// Where the candidate came from, such as an operator and address.
    pub source: String,
}

impl Fleet {
    /// Builds a `Fleet` from a stored record, leaving out the record's candidate.
    fn of(record: ConfigRecord, config: FleetConfig) -> Self {
        Self {
            candidate: None,
            revision: record.revision,
            yaml_hash: ShedKey::of(record.yaml.as_bytes()).bits(),
            yaml: record.yaml,
            config,
            applied: record.applied,
            source: record.source,
            digests: record.digests,
            changes: record.changes,
            backends_since: record.backends_since,
        }
    }
}

impl Candidate {
    fn of(record: store::Candidate, config: FleetConfig) -> Self {
        Self {
            yaml: record.yaml,
            config,
            applied: record.applied,
            source: record.source,
        }
    }

    fn is(&self, record: &store::Candidate) -> bool {
        self.applied == record.applied && self.source == record.source && self.yaml == record.yaml
    }
}

impl From<&Fleet> for ConfigRecord {
    fn from(fleet: &Fleet) -> Self {
        let candidate = fleet.candidate.as_ref().map(|candidate| store::Candidate {
            yaml: candidate.yaml.clone(),
            applied: candidate.applied,
            source: candidate.source.clone(),
        });
        Self {
            revision: fleet.revision,
            yaml: fleet.yaml.clone(),
            applied: fleet.applied,
            source: fleet.source.clone(),
            digests: fleet.digests.clone(),
            candidate,
            changes: fleet.changes.clone(),
            backends_since: fleet.backends_since.clone(),
        }
    }
}

pub(crate) fn in_words(changes: &[String]) -> String {
    const NAMED: usize = 5;
    let named = changes
        .iter()
        .take(NAMED)
        .cloned()
        .collect::<Vec<_>>()
        .join("; ");
    match changes.len() {
        0 => "no effective changes".to_owned(),
        n if n > NAMED => format!("{named}; and {} more", n - NAMED),
        _ => named,
    }
}
