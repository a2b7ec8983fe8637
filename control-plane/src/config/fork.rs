//! Finds and merges forks: two configuration histories that each have changes which the other
//! lacks. This module does no I/O.
//!
//! Histories fork when both sides of a partition accept changes, or when a store that has lost
//! writes accepts a new change before those writes are restored. The merge starts from the more
//! recent side's file, and reapplies the other side's changes to it. A change that cannot be
//! reapplied is lost, and the result reports that.

use std::{cmp::Reverse, time::Duration};

use breaker_core::Timestamp;
use fleet_config::three_way::{self, MergeError};

use super::{
    history::{self, CHANGES_KEPT},
    merge::{self, Disks},
};
use crate::{
    events::Caller,
    store::{ConfigChange, ConfigRecord},
};

/// The actor and the source of the change that merges a fork.
const ACTOR: &str = "control-plane";
const SOURCE: &str = "merge";

/// The maximum number of changes or keys that one message lists.
const NAMED: usize = 5;

/// Two copies of the configuration that have diverged. The later copy lacks changes that an
/// operator applied to the earlier one.
#[derive(Debug, Clone)]
pub(super) struct Fork {
    later: ConfigRecord,
    earlier: ConfigRecord,
    /// The applied changes that `later` lacks, newest first. There is at least one.
    missing: Vec<ConfigChange>,
    /// The digest of the file from which both copies descend, if that is known.
    base: Option<String>,
}

/// The result of merging a fork.
#[derive(Debug)]
pub(super) struct Joined {
    /// A new revision with both histories.
    pub(super) record: ConfigRecord,
    /// A message that describes the changes that could not be merged into `record`, if any.
    pub(super) loss: Option<String>,
}

/// Returns whether a control plane made this change to merge a fork.
pub(super) fn is_merge(change: &ConfigChange) -> bool {
    change.actor == ACTOR && change.source == SOURCE
}

impl Fork {
    /// Compares two copies of the configuration, and returns `None` if the later copy has every
    /// change that an operator applied to the earlier one. Changes that came from a replica's disk
    /// need no merge, because that replica reports it if its file is not active.
    pub(super) fn find(first: &ConfigRecord, second: &ConfigRecord, disks: Disks) -> Option<Self> {
        let (later, earlier) = merge::later_first(first, second, disks);
        if later.yaml == earlier.yaml || replaces_everything(later, earlier) {
            return None;
        }
        let is_missing = |change: &ConfigChange| !contains(later, earlier, change);
        let changes = &earlier.changes;
        let mut end = changes
            .iter()
            .take_while(|change| is_missing(change))
            .count();
        // Search the whole history, because the changes from the two sides of an earlier merge are
        // interleaved.
        if changes[..end].iter().any(is_merge) {
            end = changes.iter().rposition(is_missing)? + 1;
        }
        let applied = changes[..end]
            .iter()
            .filter(|change| is_missing(change) && !change.actor.is_empty() && !is_merge(change));
        let missing = Vec::from_iter(applied.cloned());
        (!missing.is_empty()).then(|| Self {
            later: later.clone(),
            earlier: earlier.clone(),
            missing,
            base: changes.get(end).map(|change| change.digest.clone()),
        })
    }

    /// Returns a key that identifies the fork, so that its lost changes are reported only once.
    pub(super) fn key(&self) -> String {
        format!("config-{}", self.missing[0].applied.as_millis())
    }

    /// Returns the combined size of both files, in bytes.
    pub(super) fn size(&self) -> usize {
        self.later.yaml.len() + self.earlier.yaml.len()
    }

    /// Returns the revisions under which the store may hold the file from which both copies
    /// descend.
    pub(super) fn base_revisions(&self) -> Vec<u64> {
        let changes = self.later.changes.iter().chain(&self.earlier.changes);
        let same = changes.filter(|change| Some(&change.digest) == self.base.as_ref());
        let mut revisions = Vec::from_iter(same.map(|change| change.revision));
        revisions.sort_unstable();
        revisions.dedup();
        revisions
    }

    /// Returns whether `yaml` is the file from which both copies descend.
    pub(super) fn is_base(&self, yaml: &str) -> bool {
        self.base == Some(history::digest(yaml))
    }

    /// Merges the two copies. `base` is the file from which both descend. If it is `None`, the
    /// changes that only the earlier copy has cannot be reapplied and are lost.
    pub(super) fn join(self, base: Option<&str>, now: Timestamp) -> Joined {
        let changes = named(self.missing.iter().rev().map(describe));
        let base = base.or(Some(self.later.yaml.as_str()).filter(|yaml| self.is_base(yaml)));
        let merged = base.map(|base| three_way::merge(base, &self.later.yaml, &self.earlier.yaml));
        let (yaml, lost) = match merged {
            Some(Ok(merged)) => {
                let lost = (!merged.conflicts.is_empty()).then(|| {
                    let keys = named(merged.conflicts.into_iter());
                    format!("both sides changed {keys}, and the later side's version was kept")
                });
                (merged.text, lost)
            }
            failed => {
                let why = match failed {
                    None => "their common revision could not be read from the store",
                    Some(Err(MergeError::Forbidden)) => {
                        "together they exceed an owner's permissions"
                    }
                    Some(_) => "together they are not a valid file",
                };
                let lost = format!("only the later side's file was kept, because {why}");
                (self.later.yaml.clone(), Some(lost))
            }
        };
        let loss = lost.as_ref().map(|lost| {
            format!(
                "check {changes} and reapply whatever is missing: the configuration was changed on two \
                 sides of a partition or a data loss; {lost}"
            )
        });
        let summary = match lost {
            None => format!("merged {changes} with changes made elsewhere"),
            Some(lost) => format!("could not fully merge {changes}: {lost}"),
        };
        Joined {
            record: self.into_record(yaml, summary, now),
            loss,
        }
    }

    /// Builds the merged revision. Its history includes the changes of both copies, so that neither
    /// counts as a fork if it arrives again.
    fn into_record(self, yaml: String, summary: String, now: Timestamp) -> ConfigRecord {
        let Self { later, earlier, .. } = self;
        let revision = later.revision.max(earlier.revision) + 1;
        let applied = now.max(later.applied.max(earlier.applied) + Duration::from_millis(1));
        let caller = Caller {
            actor: ACTOR.to_owned(),
            reason: "the configuration history had diverged".to_owned(),
            ..Caller::default()
        };
        let change = history::change(revision, &yaml, SOURCE, &caller, applied, summary);
        let mut both = later.changes.clone();
        let others = earlier.changes.iter();
        both.extend(others.filter(|change| !has(&later, change)).cloned());
        both.sort_by_key(|change| Reverse(change.applied));
        let digests = history::all_digests(&later.digests, &earlier.digests);
        let mut backends_since = earlier.backends_since;
        backends_since.extend(later.backends_since);
        ConfigRecord {
            revision,
            yaml,
            applied,
            source: SOURCE.to_owned(),
            digests: history::digests(&change.digest, &digests),
            candidate: later.candidate,
            changes: history::changes(change, &both),
            backends_since,
        }
    }
}

/// Returns whether every change in `later` is a file that a replica found on its disk when it
/// started with an empty store. No merge is needed then, because such a file is new and would have
/// replaced the earlier configuration even without the data loss.
fn replaces_everything(later: &ConfigRecord, earlier: &ConfigRecord) -> bool {
    let mut changes = later.changes.iter();
    changes.all(|change| merge::is_at_start(change) && !has(earlier, change))
}

/// Returns whether a record's history contains exactly this change.
fn has(record: &ConfigRecord, change: &ConfigChange) -> bool {
    let mut changes = record.changes.iter();
    changes.any(|own| own.applied == change.applied && own.digest == change.digest)
}

/// Returns whether the history of `later` includes `change`, which comes from `earlier`. Also
/// returns true if that history has been truncated and may once have included it.
fn contains(later: &ConfigRecord, earlier: &ConfigRecord, change: &ConfigChange) -> bool {
    let same_file = Vec::from_iter(
        later
            .changes
            .iter()
            .filter(|own| own.digest == change.digest),
    );
    // The change counts as included if both sides applied the same file separately, for example
    // because each completed the same rollout.
    let is_repeated = same_file.iter().any(|own| !has(earlier, own));
    // The change also counts as included if only its digest remains. That happens when a revision
    // is renumbered, which drops changes from the history but keeps their digests.
    let was_dropped = same_file.is_empty() && later.digests.contains(&change.digest);
    let is_before =
        |own: &ConfigChange| change.applied < own.applied && change.revision < own.revision;
    let is_too_old = later.changes.len() >= CHANGES_KEPT && later.changes.iter().all(is_before);
    has(later, change) || is_repeated || was_dropped || is_too_old
}

/// Formats a change for messages, for example `revision 4 by ana (more instances)`.
fn describe(change: &ConfigChange) -> String {
    let text = format!("revision {} by {}", change.revision, change.actor);
    if change.reason.is_empty() {
        return text;
    }
    format!("{text} ({:.80})", change.reason)
}

fn named(all: impl ExactSizeIterator<Item = String>) -> String {
    let more = all.len().saturating_sub(NAMED);
    let names = Vec::from_iter(all.take(NAMED)).join(", ");
    match more {
        0 => names,
        _ => format!("{names} and {more} more"),
    }
}

#[cfg(test)]
mod tests;
