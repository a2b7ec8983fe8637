//! Decides which of two copies of the configuration wins. This module does no I/O.
//!
//! Revision numbers cannot decide this, because a store that lost its data restarts them. Instead,
//! the copy with the more recent deliberate change wins. A file that a replica applied at start-up
//! does not count as deliberate if the other copy shows that the file had been active before. If
//! the losing copy has changes of its own, `fork.rs` merges them.

use std::time::Duration;

use fleet_rules::Timestamp;

use super::history::{self, DiskFiles, input_digest};
use crate::store::{ConfigChange, ConfigRecord};

/// Marks a configuration change that a replica made by applying its fleet file at start-up. The
/// marker is stored as the change's reason, because older control planes preserve that field.
pub(crate) const AT_START: &str = "found at the start";

/// The marker for the first file written to an empty store, if that file has a `rollout` or
/// `owners` section. Such a file is provisional: any earlier configuration that is restored
/// replaces it. The file is then applied again as a normal change, so that it is rolled out in
/// stages and keeps the services that teams added.
pub(crate) const PROVISIONAL: &str = "found at the start, provisional";

/// How long a store that lost its data accepts a backup with a different fleet identity as its own
/// fleet's. The period starts when the emptied store gets its first fleet file.
const RECOGNISED_WITHIN: Duration = Duration::from_mins(10);

/// Whether one replica or several may have a fleet file on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disks {
    /// There is only one replica, because the store is in memory. It cannot have missed a change,
    /// so if its file differs from the one that it last applied, someone changed the file
    /// deliberately.
    One,
    Several,
}

/// Orders two copies of the configuration, and returns the one that should be active followed by
/// the one that it replaces. `first` wins if the copies differ only in their candidate
/// configuration.
pub(super) fn later_first<'r>(
    first: &'r ConfigRecord,
    second: &'r ConfigRecord,
    disks: Disks,
) -> (&'r ConfigRecord, &'r ConfigRecord) {
    let rank = |one: &ConfigRecord, other| {
        (
            follows(one, other),
            decided(one, other, disks).filter(|_| !gives_way(one, other)),
            one.revision,
        )
    };
    if rank(second, first) > rank(first, second) {
        (second, first)
    } else {
        (first, second)
    }
}

/// Returns whichever of two copies of the configuration should be active, with the file digests of
/// the losing copy added. If necessary, the result is renumbered to a higher revision than the copy
/// it replaces. `first` wins if the copies differ only in their candidate configuration.
pub(super) fn merge(first: &ConfigRecord, second: &ConfigRecord, disks: Disks) -> ConfigRecord {
    let (later, replaced) = later_first(first, second, disks);
    let mut merged = later.clone();
    merged.digests = history::all_digests(&merged.digests, &replaced.digests);
    if merged.revision <= replaced.revision
        && (merged.revision, &merged.yaml) != (replaced.revision, &replaced.yaml)
    {
        merged.revision = replaced.revision + 1;
        if let Some(last) = merged.changes.first().cloned() {
            let revision = merged.revision;
            merged.changes = history::changes(ConfigChange { revision, ..last }, &replaced.changes);
        }
    }
    merged
}

/// Returns whether two copies of the configuration belong to the same fleet even though their
/// stores have different fleet identities. The identities can differ after a data loss, because the
/// emptied store gets a new identity if the first agent to connect does not know the old identity.
pub(super) fn is_same_fleet(own: &ConfigRecord, other: &ConfigRecord, now: Timestamp) -> bool {
    let began_anew = decided(own, other, Disks::Several).is_none()
        && other.applied < own.applied
        && now.since(own.applied) < RECOGNISED_WITHIN;
    began_anew || follows(own, other) || follows(other, own)
}

/// Returns whether the history of `one` includes the last change of `other`.
fn follows(one: &ConfigRecord, other: &ConfigRecord) -> bool {
    let is_it = |change: &ConfigChange| {
        change.applied == other.applied && Some(&change.digest) == other.digests.first()
    };
    one.changes.iter().any(is_it)
}

/// Returns whether `one` is only a file that filled an empty store, and must be applied again on top of
/// `other`. That also holds if `other` ends with an operator's change, which the file could undo.
fn gives_way(one: &ConfigRecord, other: &ConfigRecord) -> bool {
    let is_manual = other
        .changes
        .first()
        .is_some_and(|last| !last.actor.is_empty());
    let yields = |own| is_provisional(own) || (is_first_file(own) && is_manual);
    one.changes.first().is_some_and(yields) && other.applied < one.applied
}

/// Returns whether a replica made `change` by writing its file to an empty store.
pub(crate) fn is_first_file(change: &ConfigChange) -> bool {
    change.actor.is_empty() && change.revision == 1
}

fn is_provisional(change: &ConfigChange) -> bool {
    change.actor.is_empty() && change.reason.starts_with(PROVISIONAL)
}

/// Returns when the configuration `one` was last changed deliberately. A file that a replica
/// applied at start-up is not a deliberate change if the history of `other` shows that the file had
/// been active before.
fn decided(one: &ConfigRecord, other: &ConfigRecord, disks: Disks) -> Option<Timestamp> {
    // Records written by Rampmeter's first release have no change history, so use the time when the
    // record was applied.
    if one.changes.is_empty() {
        return Some(one.applied);
    }
    let is_decision =
        |change: &&ConfigChange| !(is_at_start(change) && ran_before(other, change, disks));
    one.changes
        .iter()
        .find(is_decision)
        .map(|change| change.applied)
}

/// Returns whether a replica made `change` by applying its fleet file at start-up. Older control
/// planes do not mark such changes, so revision 1 is also assumed to be one.
pub(super) fn is_at_start(change: &ConfigChange) -> bool {
    change.actor.is_empty() && (change.reason.starts_with(AT_START) || change.revision == 1)
}

pub(crate) fn ran_before(record: &ConfigRecord, change: &ConfigChange, disks: Disks) -> bool {
    let mut changes = record.changes.iter();
    let run = match disks {
        Disks::One => changes.find(|run| run.actor.is_empty()),
        Disks::Several => changes.rfind(|run| input_digest(run) == input_digest(change)),
    };
    match run {
        Some(run) => input_digest(run) == input_digest(change) && run.applied < change.applied,
        None => {
            let digest = input_digest(change);
            let first_run = DiskFiles::read(&record.digests).first_run(digest);
            first_run.is_some_and(|at| at < change.applied)
                || record.digests.iter().any(|known| known == digest)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{config::history, events::Caller};

    /// Builds a record from changes, oldest first. Each has the file's letter, its kind (`s`
    /// start-up, `p` provisional, `d` later on disk, `h` by hand), and the minute.
    fn record(changes: &str) -> ConfigRecord {
        changes
            .split(' ')
            .fold(ConfigRecord::default(), |before, change| {
                let yaml = change[..1].to_owned();
                let mut caller = Caller::default();
                match &change[1..2] {
                    "s" => caller.reason = AT_START.to_owned(),
                    "p" => caller.reason = PROVISIONAL.to_owned(),
                    "h" => caller.actor = "ana".to_owned(),
                    _ => {}
                }
                let revision = before.revision + 1;
                let applied = minute(change[2..].parse().unwrap());
                let change = history::change(revision, &yaml, "", &caller, applied, String::new());
                ConfigRecord {
                    revision,
                    yaml,
                    applied,
                    digests: history::digests(&change.digest, &before.digests),
                    changes: history::changes(change, &before.changes),
                    ..before
                }
            })
    }

    fn minute(minute: u64) -> Timestamp {
        Timestamp::from_millis(minute * 60_000)
    }

    #[test]
    fn the_later_decision_stands_in_any_order_and_merging_again_changes_nothing() {
        use super::Disks::{One, Several};
        for (what, one, other, disks, expected) in [
            ("a provisional file", "Ap1 Bh2", "Cp3", One, "B2"),
            ("two of them", "Ap1", "Cp3", Several, "A2"),
            ("an older dump", "As1 Bh2", "As1", Several, "B2"),
            ("a clock that went back", "As5 Bh2", "As5", Several, "B2"),
            (
                "an old file on an empty store",
                "As1 Bd2 Ch3",
                "Bs4",
                Several,
                "C3",
            ),
            (
                "the same file on an empty store",
                "As1 Bd2",
                "Bs4",
                Several,
                "B2",
            ),
            (
                "an old file on an older dump",
                "As1 Bd2 Ch3",
                "As1 Bs4",
                Several,
                "C3",
            ),
            ("two old files", "As1 Bd2", "Bs3 As4", Several, "B3"),
            (
                "a new file on an empty store",
                "As1 Bd2",
                "Cs3",
                Several,
                "C3",
            ),
            (
                "a new file that could undo a manual change",
                "As1 Bh2",
                "Cs3",
                Several,
                "B2",
            ),
            (
                "a change since the loss",
                "As1 Bh2 Ch3",
                "As4 Bh5",
                Several,
                "B4",
            ),
            (
                "a file put back since the loss",
                "As1 Bd2",
                "Bs3 Ad4",
                Several,
                "A3",
            ),
            ("the only disk is as it was", "As1 Bh2", "As3", One, "B2"),
            ("the only disk has a file back", "As1 Bd2", "As3", One, "A3"),
        ] {
            let one = record(one);
            let other = record(other);
            let merged = merge(&one, &other, disks);
            assert_eq!(
                format!("{}{}", merged.yaml, merged.revision),
                expected,
                "{what}"
            );
            assert_eq!(merge(&other, &one, disks), merged, "{what}");
            for copy in [&one, &other] {
                assert_eq!(merge(copy, &merged, disks), merged, "{what}");
            }
        }
    }

    #[test]
    fn only_a_store_that_has_just_begun_with_a_fleets_file_is_that_fleets() {
        for (own, now, expected) in [
            ("As5", 6, true),
            ("As1 Bh3 Ch4", 99, true),
            ("As5", 99, false),
            ("Cs5", 6, false),
            ("As5 Ch6", 7, false),
            ("As2", 6, false),
        ] {
            assert_eq!(
                is_same_fleet(&record(own), &record("As1 Bh3"), minute(now)),
                expected,
                "{own} at {now}"
            );
        }
    }
}
