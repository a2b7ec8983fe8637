//! The configuration in force: one file for the fleet, kept in the store, changed
//! whole by compare-and-swap, or refused whole.

mod candidate;
mod file;
mod history;
mod in_force;
mod leaving;
mod merge;
pub(crate) mod requires;
mod steering;
mod sync;
mod warnings;

use std::{borrow::Cow, collections::BTreeMap};

use breaker_core::{Timestamp, shed::ShedKey};
use bytes::Bytes;
use fleet_config::{ConfigErrors, FleetConfig, FleetFile};
use prost::Message;
use rampmeter_api::v1;

pub use candidate::{drop_candidate, set_candidate};
pub use file::{ConfigFile, watch};
pub(crate) use history::is_plausible;
pub(crate) use in_force::InForce;
pub use leaving::InUse;
pub use steering::settings;
pub use sync::refresh;
pub(crate) use sync::{is_same_fleet, lacks, restore};

use crate::{
    backup::losses,
    events::{self, Caller},
    plane::Plane,
    store::{self, ConfigChange, ConfigRecord, PutConfig, StoreError},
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
    /// Digests of this and earlier files, newest first.
    pub digests: Vec<String>,
    /// Runs beside it, and nothing acts on it.
    pub candidate: Option<Candidate>,
    /// This and earlier changes, newest first.
    pub changes: Vec<ConfigChange>,
    /// Since when each backend is configured, by its name. Empty if an earlier version applied it.
    pub backends_since: BTreeMap<String, Timestamp>,
}

/// A file to apply.
struct Submission<'a> {
    yaml: &'a str,
    /// Where it comes from, for people.
    source: &'a str,
    /// Without an actor for a file on a control plane's disk.
    caller: Caller,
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

impl Submission<'_> {
    /// It is a file on a control plane's disk.
    fn is_on_disk(&self) -> bool {
        self.caller.actor.is_empty()
    }

    /// A control plane has found it there as it started.
    fn is_at_start(&self) -> bool {
        self.is_on_disk() && self.caller.reason == merge::AT_START
    }

    /// Reads it. Messages name a file on a disk; a file from an operator is named by the caller.
    fn parse(&self) -> Result<(FleetFile, Cow<'_, str>), ConfigErrors> {
        let name = match self.is_on_disk() {
            true => self.source,
            false => "the file",
        };
        FleetFile::parse_respelled(self.yaml, name)
    }

    /// Its actor or its source, as it follows "was applied".
    fn by(&self, plane: &Plane) -> String {
        let Caller { actor, reason, .. } = &self.caller;
        match (actor.as_str(), reason.as_str()) {
            ("", _) => format!("from {} on {}", self.source, plane.name),
            (actor, "") => format!("by {actor}"),
            (actor, reason) => format!("by {actor} ({reason})"),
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

/// Puts a file in force. `expected` 0 means whatever runs now; the caller is empty for a
/// file on a control plane's disk.
pub async fn apply(
    plane: &Plane,
    yaml: &str,
    source: &str,
    caller: impl Into<Caller>,
    expected: u64,
    validate_only: bool,
) -> Result<Applied, ApplyError> {
    let submission = Submission {
        yaml,
        source,
        caller: caller.into(),
    };
    let (mut file, text) = submission.parse()?;
    refresh(plane).await?;
    let in_force = plane.in_force();
    let current = in_force.as_deref();
    let revision = current.map_or(0, |f| f.revision);
    if expected != 0 && expected != revision {
        return Err(ApplyError::Conflict {
            current: revision,
            expected,
        });
    }
    requires::check(plane, in_force.as_ref(), &file)?;
    let mut text = text.into_owned();
    let digest = history::digest(&text);
    // The store got its history back after the replica had looked at it.
    if submission.is_at_start()
        && current.is_some_and(|f| f.yaml != text && f.digests.contains(&digest))
    {
        return Err(ApplyError::Conflict {
            current: revision,
            expected,
        });
    }
    let mut warnings = warnings::all(plane, current, &file);
    let mut kept = InUse::default();
    if let Some(live) = current {
        let in_use = InUse::dropped(plane, &live.config, &file.config);
        let agreed = in_use.is_empty() || submission.caller.broke_glass;
        match (agreed, submission.is_on_disk(), validate_only) {
            (true, ..) => {}
            (_, true, _) => match in_use.kept_in((&file, &text), live) {
                Some(with_them) => ((file, text), kept) = (with_them, in_use),
                None => return Err(ApplyError::InUse(in_use)),
            },
            (.., true) => {
                let why = ApplyError::InUse(in_use);
                warnings.push(format!(
                    "{why}: applying it needs break_glass (rampctl: --break-glass)"
                ));
            }
            (.., false) => return Err(ApplyError::InUse(in_use)),
        }
    }
    let changes = changes(in_force.as_ref(), &file);
    let done = |revision, applied| Applied {
        revision,
        changes: changes.clone(),
        applied,
        digest,
        warnings: warnings.clone(),
        kept,
    };
    if validate_only || current.is_some_and(|f| f.yaml == text) {
        return Ok(done(revision, false));
    }
    let summed_up = in_words(&changes);
    let next = record(plane, current, &submission, &file.config, text, summed_up);
    let mut summary = summary(plane, current, &next, &submission, &changes);
    // Whoever saves a file gets no answer.
    if submission.is_on_disk() && !warnings.is_empty() {
        let warnings = in_words(&warnings);
        tracing::warn!(source, "{warnings}");
        summary = format!("{summary}. Warning: {warnings}");
    }
    let mut event = events::of_config(plane, v1::EventKind::ConfigApplied, summary, source);
    if !submission.is_at_start() {
        submission.caller.sign(&mut event);
    }
    let news = vec![Bytes::from(event.encode_to_vec())];
    let put = plane.store.put_config(revision, next.clone(), news);
    match plane.ask("put_config", put).await? {
        PutConfig::Done => {
            if current.is_none() {
                losses::note_beginning(plane, next.applied);
            }
            let revision = next.revision;
            sync::stored(plane, in_force.as_ref(), InForce::of(next, file)).await;
            Ok(done(revision, true))
        }
        PutConfig::Lost(other) => Err(ApplyError::Conflict {
            current: other.map_or(0, |o| o.revision),
            expected: revision,
        }),
    }
}

/// One line about a change: revision, actor, and the change by hand that it undoes.
fn summary(
    plane: &Plane,
    current: Option<&Fleet>,
    next: &ConfigRecord,
    submission: &Submission<'_>,
    changes: &[String],
) -> String {
    let digest = next.digests.first().map(String::as_str);
    let before = current.zip(digest);
    let again = match before.and_then(|(live, digest)| live.had(digest)) {
        Some(earlier) => format!(", which is revision {earlier} again,"),
        None => String::new(),
    };
    let by_hand = current.and_then(|live| live.changes.first());
    let by_hand = by_hand.filter(|last| submission.is_on_disk() && !last.actor.is_empty());
    let undone = match by_hand {
        Some(last) => format!(
            " (in place of revision {}, which {} applied by hand)",
            last.revision, last.actor
        ),
        None => String::new(),
    };
    format!(
        "revision {}{again} was applied {}{undone}: {}",
        next.revision,
        submission.by(plane),
        in_words(changes)
    )
}

/// The text as the next revision.
fn record(
    plane: &Plane,
    current: Option<&Fleet>,
    submission: &Submission<'_>,
    config: &FleetConfig,
    text: String,
    summary: String,
) -> ConfigRecord {
    let Submission { source, caller, .. } = submission;
    let (revision, applied) = (current.map_or(0, |f| f.revision) + 1, plane.clock.now());
    let replica = match submission.is_on_disk() {
        true => plane.name.as_str().to_owned(),
        false => String::new(),
    };
    let change = ConfigChange {
        replica,
        ..history::change(revision, &text, source, caller, applied, summary)
    };
    let digests = current.map(|f| f.digests.as_slice()).unwrap_or_default();
    let changes = current.map(|f| f.changes.as_slice()).unwrap_or_default();
    let beside = current.and_then(|fleet| ConfigRecord::from(fleet).candidate);
    ConfigRecord {
        revision,
        applied,
        source: (*source).to_owned(),
        digests: history::digests(&change.digest, digests),
        // A candidate that is in force now is no candidate any more.
        candidate: beside.filter(|candidate| candidate.yaml != text),
        changes: history::changes(change, changes),
        backends_since: history::backends_since(current, config, applied),
        yaml: text,
    }
}

fn changes(current: Option<&InForce>, next: &FleetFile) -> Vec<String> {
    match current {
        Some(fleet) => fleet.changes_by(next),
        None => next
            .config
            .backends()
            .map(|(name, ..)| format!("+ {name}"))
            .collect(),
    }
}

fn in_words(changes: &[String]) -> String {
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
