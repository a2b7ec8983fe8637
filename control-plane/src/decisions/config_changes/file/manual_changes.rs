//! Decides whether a file on disk would undo a change that was made through the API. This module does no
//! I/O.
//!
//! A running replica knows the file's previous content, so it can tell which changes are manual, and
//! whether the new content has them. A starting replica does not. It relies on a stored fingerprint of
//! the settings from the last time that they agreed with a file on disk.

use std::collections::BTreeSet;

use fleet_config::{
    files::{File, Files},
    model::Fleet,
};
use fleet_rules::{Timestamp, ids::ServiceName};

use crate::{
    decisions::config_changes::undo::rolled_back_by,
    state::config::{ActiveConfig, digest, history::DiskFiles, in_words},
    store::ConfigChange,
};

/// Returns when a file on disk was last applied, as far as the history shows.
pub(super) fn last_from_disk(live: &ActiveConfig) -> Timestamp {
    let mut changes = live.changes.iter();
    changes
        .find(|change| change.actor.is_empty())
        .map_or_default(|change| change.applied)
}

/// Returns the last change after `since` that came neither from a file on disk nor from a rollback.
pub(super) fn last(live: &ActiveConfig, since: Timestamp) -> Option<&ConfigChange> {
    let mut later = live.changes.iter().filter(|change| change.applied >= since);
    later.find(|change| !change.actor.is_empty() && rolled_back_by(live, change.revision).is_none())
}

/// Returns whether the settings with this fingerprint agreed with a file on disk, and no other file has
/// been applied since.
pub(super) fn is_agreed(live: &ActiveConfig, fingerprint: &str) -> bool {
    let at = DiskFiles::read(&live.digests).agreed_at(fingerprint);
    at.is_some_and(|at| at >= last_from_disk(live))
}

/// Returns the fingerprint of the settings in `files`, if applying them would change nothing.
pub(super) fn agreement(live: &ActiveConfig, files: &[File]) -> Option<String> {
    let (next, absent) = assemble(live, files)?;
    is_same(live, &next).then(|| fingerprint(&live.file, &absent))
}

/// Checks that `files` undo no manual change that was made after `since`. `base` is their previous content, and `kept` lists the
/// services that stay although `base` has removed them.
pub(super) fn check(
    live: &ActiveConfig,
    files: &[File],
    (base, since): (Option<&[File]>, Timestamp),
    kept: &[ServiceName],
) -> Result<(), String> {
    let Some(last) = last(live, since) else {
        return Ok(());
    };
    // Applying an invalid file reports its errors.
    let Some((next, absent)) = assemble(live, files) else {
        return Ok(());
    };
    let base = base.and_then(|base| assemble(live, base));
    if is_same(live, &next)
        || (base.is_none() && is_agreed(live, &fingerprint(&live.file, &absent)))
    {
        return Ok(());
    }
    let remedy = "To replace the manual changes, apply the file with `rampctl apply`";
    let Some((base, _)) = base else {
        return Err(format!(
            "the file could undo manual changes, such as revision {} by {}: first make it match \
             `rampctl config`. {remedy}",
            last.revision, last.actor
        ));
    };
    match &live
        .file
        .undone_by(&base, &next, |name| !kept.contains(name))[..]
    {
        [] => Ok(()),
        keys => Err(format!(
            "the file would undo manual changes of {}: copy them from `rampctl config` into the \
             file. {remedy}",
            in_words(keys)
        )),
    }
}

/// Returns the configuration that `files` would give, and the teams whose services they leave alone.
fn assemble(live: &ActiveConfig, files: &[File]) -> Option<(Fleet, BTreeSet<String>)> {
    let files = Files::parse(files).ok()?;
    let absent = files.absent_owners();
    Some((files.assemble(Some(&live.yaml)).ok()?.0, absent))
}

fn is_same(live: &ActiveConfig, next: &Fleet) -> bool {
    live.file.canonical(|_| true) == next.canonical(|_| true)
}

/// Identifies all settings except the services of the `absent` teams.
fn fingerprint(fleet: &Fleet, absent: &BTreeSet<String>) -> String {
    let is_absent = |name: &ServiceName| {
        fleet.services[name]
            .owner
            .as_ref()
            .is_some_and(|owner| absent.contains(owner))
    };
    digest(&fleet.canonical(|name| !is_absent(name)))
}
