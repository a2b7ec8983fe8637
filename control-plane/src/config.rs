//! The configuration in force: one file for the fleet, kept in the store, changed
//! whole by compare-and-swap, or refused whole.

mod candidate;
mod change;
mod commit;
mod disk_files;
mod file;
mod fork;
mod history;
mod impact;
mod in_force;
mod leaving;
mod merge;
pub(crate) mod requires;
mod steering;
mod sync;
mod warnings;

use std::{collections::BTreeMap, sync::Mutex};

use breaker_core::{Timestamp, ids::ServiceName, shed::ShedKey};
use fleet_config::{ConfigErrors, FleetConfig, files::File};

pub(crate) use candidate::not_judged;
pub use candidate::{drop_candidate, set_candidate};
pub(crate) use change::{Change, ChangeError};
pub(crate) use commit::Revision;
pub use file::{ConfigFile, watch};
pub(crate) use history::{digest, is_plausible};
pub(crate) use in_force::InForce;
pub use leaving::InUse;
pub use steering::settings;
pub use sync::refresh;
pub(crate) use sync::{is_same_fleet, lacks, last_change, restore};

use crate::{
    events::Caller,
    plane::Plane,
    store::{self, ConfigChange, ConfigRecord, StoreError},
};

/// A configuration in force.
#[derive(Debug, Clone)]
pub struct Fleet {
    /// Rises with every change.
    pub revision: u64,
    /// As it was applied, in the spelling that agents of every version read.
    pub yaml: String,
    /// Of `yaml`, as agents send it with their hello.
    pub yaml_hash: u64,
    /// What it means.
    pub config: FleetConfig,
    /// When it was applied.
    pub applied: Timestamp,
    /// Where it came from.
    pub source: String,
    /// Digests of this and earlier files, newest first. One further entry lists the files on replicas' disks.
    pub digests: Vec<String>,
    /// Runs beside it, and nothing acts on it.
    pub candidate: Option<Candidate>,
    /// This and earlier changes, newest first.
    pub changes: Vec<ConfigChange>,
    /// Since when each backend is configured, by its name. Empty if an earlier version applied it.
    pub backends_since: BTreeMap<String, Timestamp>,
}

/// Files of more bytes are read on a thread of their own.
const LARGE: usize = 8 << 10;

/// A replica's work on configurations.
#[derive(Debug, Default)]
pub(crate) struct Work {
    /// Held during a change, and during a dry run.
    changes: [tokio::sync::Mutex<()>; 2],
    /// Held while a stored file is read, so that only one task does that.
    reading: tokio::sync::Mutex<()>,
    /// Held while the configuration in force is compared and replaced. It has the last revision that affected each service.
    replacing: Mutex<BTreeMap<ServiceName, (u64, Timestamp)>>,
}

/// Does work on so many bytes of files where it delays no heartbeat.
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
        // The runtime ends.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// A configuration that runs beside the one in force.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// As it was handed in.
    pub yaml: String,
    /// What it means.
    pub config: FleetConfig,
    /// When it was put beside the other.
    pub applied: Timestamp,
    /// Where it came from.
    pub source: String,
}

/// Why a configuration was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// It is wrong.
    #[error(transparent)]
    Invalid(#[from] ConfigErrors),
    /// The fleet runs another revision than the caller thinks.
    #[error("the fleet runs revision {current}, not {expected}")]
    Conflict {
        /// In force.
        current: u64,
        /// What the caller thinks.
        expected: u64,
    },
    /// There is nothing beside which a candidate could run.
    #[error("the fleet has no configuration yet")]
    NothingLive,
    /// A candidate must have the backends of the configuration in force.
    #[error("it must have the backends of the configuration in force, but {0}")]
    OtherBackends(String),
    /// There is none to drop.
    #[error("there is no candidate")]
    NoCandidate,
    /// It drops services that callers use, without an operator's confirmation.
    #[error("callers use {0}, which the file does not have")]
    InUse(InUse),
    /// The store did not take it.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// What applying did.
#[derive(Debug, Clone, PartialEq)]
pub struct Applied {
    /// The revision in force.
    pub revision: u64,
    /// One line for each change.
    pub changes: Vec<String>,
    /// Something was applied.
    pub applied: bool,
    /// Identifies the file as it was handed in.
    pub digest: String,
    /// Likely mistakes in the file.
    pub warnings: Vec<String>,
    /// Services that the file drops, and that stay because callers use them.
    pub kept: InUse,
}

impl Fleet {
    /// Without its candidate.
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

/// Puts a file in force, or begins its rollout. `expected` 0 means whatever runs now; the caller is empty for a
/// file on a control plane's disk.
pub async fn apply(
    plane: &Plane,
    yaml: &str,
    source: &str,
    caller: impl Into<Caller>,
    expected: u64,
    validate_only: bool,
) -> Result<Applied, ApplyError> {
    let caller = caller.into();
    let name = if caller.actor.is_empty() {
        source
    } else {
        "the file"
    };
    let change = Change {
        files: vec![File::new(name, yaml)],
        source: source.to_owned(),
        caller,
        expected,
        is_dry_run: validate_only,
        ..Change::default()
    };
    let mut changed = change.make(plane).await.map_err(|error| match error {
        ChangeError::Apply(error) => error,
        other => ConfigErrors::of(name, other.to_string()).into(),
    })?;
    let note = |rollout: rampmeter_api::v1::Rollout| {
        format!(
            "rollout {} has begun, and applies it in stages: `rampctl rollout` of a newer version shows it",
            rollout.id
        )
    };
    changed.applied.warnings.extend(changed.rollout.map(note));
    Ok(changed.applied)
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
        0 => "nothing that has an effect changed".to_owned(),
        n if n > NAMED => format!("{named}; and {} more", n - NAMED),
        _ => named,
    }
}
