//! Manages the active configuration. The fleet has one file, which is kept in the store and
//! replaced by compare-and-swap. A change is applied completely or rejected completely, so all
//! agents see a consistent file.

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

use std::collections::BTreeMap;

use breaker_core::{Timestamp, ids::ServiceName, shed::ShedKey};
use fleet_config::{ConfigErrors, FleetConfig, files::File};
use parking_lot::Mutex;

use crate::{
    events::Caller,
    plane::Plane,
    store::{self, ConfigChange, ConfigRecord, StoreError},
};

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
pub(crate) struct Work {
    /// The locks that make configuration changes run one at a time. Real changes use one lock and
    /// dry runs the other, so that they do not wait for each other.
    changes: [tokio::sync::Mutex<()>; 2],
    /// The lock held while a stored file is parsed, so that only one task parses it.
    reading: tokio::sync::Mutex<()>,
    /// The lock held while the active configuration is compared and replaced. The map inside holds,
    /// for each service, the last revision that affected it and the time of that revision.
    replacing: Mutex<BTreeMap<ServiceName, (u64, Timestamp)>>,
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

/// The reason why a configuration was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The file is invalid.
    #[error(transparent)]
    Invalid(#[from] ConfigErrors),
    /// The active revision is not the one that the client expected.
    #[error("the active revision is {current}, not {expected}")]
    Conflict {
        /// The active revision.
        current: u64,
        /// The revision that the client expected.
        expected: u64,
    },
    /// The fleet has no configuration yet. A candidate or a team's partial file can only be applied
    /// on top of an existing one.
    #[error("the fleet has no configuration yet")]
    NothingLive,
    /// The candidate does not have the same backends as the active configuration.
    #[error(
        "a candidate must have the same backends as the active configuration, but this one {0}"
    )]
    OtherBackends(String),
    /// There is no candidate configuration to drop.
    #[error("there is no candidate configuration")]
    NoCandidate,
    /// The file removes services that still have traffic, and no operator has confirmed that.
    #[error("the file removes {0}, which clients still use")]
    InUse(InUse),
    /// The store failed to save the configuration.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The result of applying a fleet file.
#[derive(Debug, Clone, PartialEq)]
pub struct Applied {
    /// The active revision after the call.
    pub revision: u64,
    /// The differences from the previous configuration, each described in one line of text.
    pub changes: Vec<String>,
    /// Whether the configuration was stored. This is false for a dry run.
    pub applied: bool,
    /// The digest of the file as it was submitted.
    pub digest: String,
    /// Warnings about likely mistakes in the file.
    pub warnings: Vec<String>,
    /// The services that the file would have removed, but that stay in the configuration because
    /// they still have traffic.
    pub kept: InUse,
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

/// Applies a fleet file, or starts a staged rollout of it. The change fails unless revision
/// `expected` is active; pass 0 to skip that check. `caller` says who makes the change, and is
/// empty for a file from a control plane's disk.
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
            "rollout {} has started and applies the file in stages: use `rampctl rollout` from a \
             newer version to follow it",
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
        0 => "no effective changes".to_owned(),
        n if n > NAMED => format!("{named}; and {} more", n - NAMED),
        _ => named,
    }
}
