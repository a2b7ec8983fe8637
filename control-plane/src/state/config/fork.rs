//! Finds and merges forks: two configuration histories that each have changes which the other
//! lacks. This module does no I/O.
//!
//! Histories fork when both sides of a partition accept changes, or when a store that has lost
//! writes accepts a new change before those writes are restored. The merge starts from the more
//! recent side's file, and reapplies the other side's changes to it. A change that cannot be
//! reapplied is lost, and the result reports that.

use std::{cmp::Reverse, time::Duration};

use fleet_config::three_way::{self, MergeError};
use fleet_rules::Timestamp;

use super::{
    history::{self, CHANGES_KEPT},
    merge::{self, Disks},
};
use crate::{
    state::events::Caller,
    store::{ConfigChange, ConfigRecord},
};

/// The actor and the source that the configuration history records for a change that merges two
/// diverged histories.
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
    /// The changes that operators applied to `earlier` and that `later` lacks, newest first. Never
    /// empty.
    missing: Vec<ConfigChange>,
    /// The digest of the last fleet file that the two copies shared before they diverged, if known.
    base: Option<String>,
}

/// The result of merging two diverged copies of the configuration.
#[derive(Debug)]
pub(super) struct Joined {
    /// The merged configuration, as a new revision whose history has the changes of both copies.
    pub(super) record: ConfigRecord,
    /// A message that describes the changes that could not be merged into `record`, if any.
    pub(super) loss: Option<String>,
}

/// Returns whether a control plane made this change to merge a fork.
pub(super) fn is_merge(change: &ConfigChange) -> bool {
    change.actor == ACTOR && change.source == SOURCE
}

impl Fork {
    /// Checks whether two copies of the configuration have diverged. Returns `None` if the later
    /// copy has every change that an operator applied to the earlier copy. Changes that came from a
    /// replica's disk need no merge, because a replica itself reports when its file is not active.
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
        // If one of the missing changes is itself a merge, search the whole history for more
        // missing changes, because a merge interleaves the changes of its two sides.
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

    /// Returns the combined size, in bytes, of the two fleet files that are to be merged.
    pub(super) fn size(&self) -> usize {
        self.later.yaml.len() + self.earlier.yaml.len()
    }

    /// Returns the revision numbers of the common ancestor, which is the last fleet file that the
    /// two copies shared. The store may hold that file under any of these numbers.
    pub(super) fn base_revisions(&self) -> Vec<u64> {
        let changes = self.later.changes.iter().chain(&self.earlier.changes);
        let same = changes.filter(|change| Some(&change.digest) == self.base.as_ref());
        let mut revisions = Vec::from_iter(same.map(|change| change.revision));
        revisions.sort_unstable();
        revisions.dedup();
        revisions
    }

    /// Returns whether `yaml` is the last fleet file that the two copies shared before they
    /// diverged.
    pub(super) fn is_base(&self, yaml: &str) -> bool {
        self.base == Some(super::digest(yaml))
    }

    /// Merges the two diverged copies of the configuration. `base` is the last fleet file that they
    /// shared. Without `base`, the changes that only the earlier copy has cannot be reapplied and
    /// are lost.
    pub(super) fn join(self, base: Option<&str>, now: Timestamp) -> Joined {
        let changes = named(self.missing.iter().rev().map(describe));
        let base = base.or(Some(self.later.yaml.as_str()).filter(|yaml| self.is_base(yaml)));
        let merged = base.map(|base| three_way::merge(base, &self.later.yaml, &self.earlier.yaml));
        let (yaml, lost) = match merged {
            Some(Ok(merged)) => {
                let lost = (!merged.conflicts.is_empty()).then(|| {
                    let keys = named(merged.conflicts.into_iter());
                    format!(
                        "both copies of the configuration changed {keys}, and the later copy's \
                         version was kept"
                    )
                });
                (merged.text, lost)
            }
            failed => {
                let why = match failed {
                    None => "the two copies' common revision could not be read from the store",
                    Some(Err(MergeError::Forbidden)) => {
                        "the merged changes exceed an owner's permissions"
                    }
                    Some(_) => "the merged changes are not a valid file",
                };
                let lost = format!("only the later copy of the file was kept, because {why}");
                (self.later.yaml.clone(), Some(lost))
            }
        };
        let loss = lost.as_ref().map(|lost| {
            format!(
                "check {changes} and reapply whatever is missing: the configuration was changed on two \
                 sides of a partition or a data loss, which left two different copies; {lost}"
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

    /// Builds the record of the merged configuration. Its history includes the changes of both
    /// diverged copies, so that a copy is not merged a second time if it arrives again.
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

/// Returns whether `later` can replace `earlier` without a merge. That is the case if `later`
/// consists only of new files that replicas found on disk when they started with an empty store.
/// Such files would have replaced `earlier` even if the store had kept its data.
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
/// returns true if `change` is so old that it may have been dropped from the history of `later`.
fn contains(later: &ConfigRecord, earlier: &ConfigRecord, change: &ConfigChange) -> bool {
    let same_file = Vec::from_iter(
        later
            .changes
            .iter()
            .filter(|own| own.digest == change.digest),
    );
    // `later` is considered to include the change if both copies applied the same file
    // independently, for example because each completed the same rollout.
    let is_repeated = same_file.iter().any(|own| !has(earlier, own));
    // `later` is also considered to include the change if it remembers only the change's digest.
    // Renumbering a revision causes this, because it drops changes from the history but keeps their
    // digests.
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
