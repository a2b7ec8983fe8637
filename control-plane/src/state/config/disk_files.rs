//! Records the fleet files that replicas have applied from their own disks, so that a restarted
//! replica never mistakes an old file for a new one.
//!
//! The normal history is not enough, because it forgets a digest after 32 revisions, whereas a file
//! can stay on a disk indefinitely. The whole list is stored as a single entry in the configuration
//! record's `digests`. That field is used because older control planes preserve it, and a single
//! entry because they reject backups with more than 32 entries there.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use fleet_rules::Timestamp;

use super::history::input_digest;
use crate::store::ConfigChange;

/// The prefix that marks the list of files applied from disk among a configuration record's
/// `digests`. The list follows the prefix in the form `DIGEST@MILLISECONDS,…`.
const PREFIX: &str = "on-disk:";

/// The prefix of the one item in the list that is a fingerprint of settings, and not a file's digest.
const AGREED: &str = "agreed-";

/// The maximum number of fleet files that are remembered as applied from disk. If a running
/// replica's file is dropped from the list, the replica adds the file again.
const KEPT: usize = 256;

/// The digests of the fleet files that replicas have applied from their disks, each with the time
/// when that file first became active.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DiskFiles(BTreeMap<String, Timestamp>);

/// Returns whether an entry of `digests` is a list of files on disks, rather than a single digest.
pub(crate) fn is_list(entry: &str) -> bool {
    entry.starts_with(PREFIX)
}

impl DiskFiles {
    /// Parses the list of files applied from disk out of a configuration record's `digests`. An
    /// older control plane may have left several such lists, which are then combined.
    pub(crate) fn read(digests: &[String]) -> Self {
        let mut files = Self::default();
        let lists = digests
            .iter()
            .filter_map(|entry| entry.strip_prefix(PREFIX));
        for item in lists.flat_map(|list| list.split(',').take(KEPT)) {
            if let Some((digest, millis)) = item.split_once('@')
                && let Ok(millis) = millis.parse()
            {
                files.add(digest, Timestamp::from_millis(millis));
            }
        }
        files
    }

    /// Returns when the file with this digest was first applied from a replica's disk.
    pub(super) fn first_run(&self, digest: &str) -> Option<Timestamp> {
        self.0.get(digest).copied()
    }

    /// Returns when the active settings last agreed with a file on disk, if they had this fingerprint then.
    pub(crate) fn agreed_at(&self, fingerprint: &str) -> Option<Timestamp> {
        self.first_run(&format!("{AGREED}{fingerprint}"))
    }

    /// Records that the active settings, which have this fingerprint, agree with a file on disk.
    pub(crate) fn set_agreed(&mut self, fingerprint: &str, now: Timestamp) {
        let after = self
            .last_agreement()
            .map_or(now, |(at, _)| now.max(at + Duration::from_millis(1)));
        self.add(&format!("{AGREED}{fingerprint}"), after);
    }

    fn last_agreement(&self) -> Option<(Timestamp, &str)> {
        let (key, at) = self.0.iter().find(|(key, _)| key.starts_with(AGREED))?;
        Some((*at, key))
    }

    /// Adds a file, or an agreement. Only a file's first run is kept, and only the last agreement.
    pub(crate) fn add(&mut self, digest: &str, at: Timestamp) {
        if digest.starts_with(AGREED) {
            if self.last_agreement() >= Some((at, digest)) {
                return;
            }
            self.0.retain(|key, _| !key.starts_with(AGREED));
        }
        let first = self.0.entry(digest.to_owned()).or_insert(at);
        *first = at.min(*first);
    }

    pub(super) fn add_all(&mut self, other: &Self) {
        for (digest, at) in &other.0 {
            self.add(digest, *at);
        }
    }

    /// Adds the fleet file of each change that a replica applied from its own disk. Such changes
    /// have no actor.
    pub(crate) fn add_changes(&mut self, changes: &[ConfigChange]) {
        for change in changes.iter().filter(|change| change.actor.is_empty()) {
            self.add(input_digest(change), change.applied);
        }
    }

    /// Encodes the most recently applied files as one entry for a configuration record's `digests`.
    /// Returns `None` if there are no files.
    pub(super) fn entry(&self) -> Option<String> {
        let mut files = Vec::from_iter(&self.0);
        files.sort_by_key(|(_, at)| Reverse(**at));
        let latest = files.iter().take(KEPT);
        let items =
            Vec::from_iter(latest.map(|(digest, at)| format!("{digest}@{}", at.as_millis())));
        (!items.is_empty()).then(|| format!("{PREFIX}{}", items.join(",")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::config::history::{all_digests, with_disk_files};

    fn digests(files: impl IntoIterator<Item = u64>) -> Vec<String> {
        let mut all = DiskFiles::default();
        for file in files {
            all.add(&file.to_string(), Timestamp::from_millis(file));
        }
        with_disk_files(&["current".to_owned()], &all)
    }

    #[test]
    fn only_the_latest_files_are_kept() {
        let files = DiskFiles::read(&digests(0..=KEPT as u64));
        assert_eq!((files.first_run("0"), files.0.len()), (None, KEPT));
    }

    #[test]
    fn lists_merge_to_their_union() {
        assert_eq!(
            all_digests(&digests([1, 2]), &digests([2, 3])),
            digests(1..=3)
        );
    }

    /// If the list were changed, old and new control planes would keep overwriting each other's
    /// record.
    #[test]
    fn a_list_that_an_older_control_plane_has_appended_is_left_alone() {
        let own = digests([1, 2]);
        let mut stored = own.clone();
        stored.extend(digests([1]).pop());
        assert_eq!(all_digests(&stored, &own), stored);
    }
}
