//! The types with which the store keeps the active fleet file, its change history and the candidate
//! configuration.

use std::collections::BTreeMap;

use fleet_rules::Timestamp;

/// The result of trying to write a new configuration to the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PutConfig {
    /// The new configuration was stored and is active.
    Done,
    /// The new configuration was not stored, because another change was stored first. Contains the
    /// configuration that is active instead.
    Lost(Option<Box<ConfigRecord>>),
}

/// The active fleet file, with its history, as kept in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigRecord {
    /// The revision number, which increases with every change.
    pub revision: u64,
    /// The text of the fleet file.
    pub yaml: String,
    /// The time at which this revision became active.
    pub applied: Timestamp,
    /// The source of this revision: a file name or an operator.
    pub source: String,
    /// The digests of this and earlier fleet files, newest first.
    pub digests: Vec<String>,
    /// The candidate configuration, which is evaluated alongside the active one but does not affect
    /// traffic.
    pub candidate: Option<Candidate>,
    /// The history of changes up to and including this revision, newest first.
    pub changes: Vec<ConfigChange>,
    /// The time at which each backend was added to the configuration, keyed by backend name.
    pub backends_since: BTreeMap<String, Timestamp>,
}

/// The metadata of one change to the fleet file. The file's text is not included.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigChange {
    /// The revision that the change created.
    pub revision: u64,
    /// The time at which the change was applied.
    pub applied: Timestamp,
    /// The digest of the new fleet file.
    pub digest: String,
    /// The source of the new fleet file: a file name or an operator.
    pub source: String,
    /// The operator who made the change, or an empty string if the file came from a replica's disk.
    pub actor: String,
    /// The reason that the operator gave for the change.
    pub reason: String,
    /// The network address that the operator's request came from.
    pub address: String,
    /// A human-readable summary of what changed.
    pub summary: String,
    /// The replica that read the file from its disk, or an empty string if an operator made the
    /// change.
    pub replica: String,
}

/// A candidate configuration, which is evaluated alongside the active one without affecting
/// traffic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Candidate {
    /// The text of the candidate fleet file.
    pub yaml: String,
    /// The time at which the candidate was set.
    pub applied: Timestamp,
    /// The source of the candidate fleet file: a file name or an operator.
    pub source: String,
}
