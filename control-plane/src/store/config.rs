//! The fleet file as the store keeps it.

use std::collections::BTreeMap;

use breaker_core::Timestamp;

/// How a change of the fleet file ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PutConfig {
    /// It is in force.
    Done,
    /// Another change was first: this is in force.
    Lost(Option<Box<ConfigRecord>>),
}

/// The fleet file in force.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigRecord {
    /// Rises with every change.
    pub revision: u64,
    /// The file.
    pub yaml: String,
    /// When it was put in force.
    pub applied: Timestamp,
    /// Where it came from: a file's name or an operator.
    pub source: String,
    /// Digests of this and earlier files, newest first.
    pub digests: Vec<String>,
    /// Runs beside it, and nothing acts on it.
    pub candidate: Option<Candidate>,
    /// This and earlier changes, newest first.
    pub changes: Vec<ConfigChange>,
    /// Since when each backend is configured, by its name.
    pub backends_since: BTreeMap<String, Timestamp>,
}

/// One change of the fleet file, without the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigChange {
    /// The revision that it led to.
    pub revision: u64,
    /// When.
    pub applied: Timestamp,
    /// Digest of the file.
    pub digest: String,
    /// Where the file came from.
    pub source: String,
    /// The operator; empty for a file on a control plane's disk.
    pub actor: String,
    /// Why.
    pub reason: String,
    /// Where the call came from.
    pub address: String,
    /// What changed, in words.
    pub summary: String,
    /// The replica with the file on its disk; empty for an operator's change.
    pub replica: String,
}

/// A configuration that runs beside the one in force.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Candidate {
    /// The file.
    pub yaml: String,
    /// When it was put beside the other.
    pub applied: Timestamp,
    /// Where it came from.
    pub source: String,
}
