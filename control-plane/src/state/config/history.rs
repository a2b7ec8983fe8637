//! Keeps the history of configuration changes, and the digests of earlier files. Replicas use it to
//! recognise an out-of-date file on their disk.
//!
//! The files that replicas have applied from their own disks have a separate list, so that a restarted
//! replica never mistakes an old file for a new one.
//!
//! The normal history is not enough, because it forgets a digest after 32 revisions, whereas a file
//! can stay on a disk indefinitely. The whole list is stored as a single entry in the configuration
//! record's `digests`. That field is used because older control planes preserve it, and a single
//! entry because they reject backups with more than 32 entries there.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use fleet_config::model;
use fleet_rules::{BackendName, Timestamp};

use super::ActiveConfig;
use crate::{
    state::events::Caller,
    store::{self, ConfigChange, ConfigRecord, MAX_VERSION},
};

/// The maximum number of entries in a configuration's `digests`, which identify the fleet files
/// that have been active. One entry holds the [`DiskFiles`] list. A file whose digest has been
/// dropped counts as new again, unless that list has the file.
const DIGESTS_KEPT: usize = 32;

/// The number of changes in the active configuration's history. It equals the number of earlier
/// fleet files that the store keeps.
pub(super) const CHANGES_KEPT: usize = store::FILES_KEPT.0;

/// Returns a 128-bit FNV-1a digest that identifies a file. It offers no protection against
/// deliberate collisions.
pub(crate) fn digest(yaml: &str) -> String {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let hash = yaml.bytes().fold(OFFSET, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(PRIME)
    });
    format!("{hash:032x}")
}

/// Returns the `earlier` digests of applied fleet files, with the digest `new` moved or added to
/// the front.
pub(crate) fn digests(new: &str, earlier: &[String]) -> Vec<String> {
    let others = earlier.iter().filter(|digest| *digest != new).cloned();
    let all = Vec::from_iter(std::iter::once(new.to_owned()).chain(others));
    with_disk_files(&all, &DiskFiles::read(earlier))
}

/// Returns `digests` with its list of files applied from disk replaced by `files`. The list becomes
/// the second entry, so that it survives as long as possible when an older control plane drops
/// entries from the end.
pub(crate) fn with_disk_files(digests: &[String], files: &DiskFiles) -> Vec<String> {
    let mut plain = digests.iter().filter(|entry| !is_list(entry)).cloned();
    let first = plain.next().into_iter();
    first
        .chain(files.entry())
        .chain(plain)
        .take(DIGESTS_KEPT)
        .collect()
}

/// Returns whether a control plane could have written `record`, judging by its revision number and
/// the length of its history. A longer history would take too long to compare with another.
pub(crate) fn is_plausible(record: &ConfigRecord) -> bool {
    record.revision <= MAX_VERSION.revision
        && record.digests.len() <= DIGESTS_KEPT
        && record.changes.len() <= CHANGES_KEPT
}

/// Combines two lists of fleet file digests without duplicates. If they do not all fit, the digests
/// in `first` take precedence.
pub(super) fn all_digests(first: &[String], second: &[String]) -> Vec<String> {
    let others = second
        .iter()
        .filter(|entry| !first.contains(entry) && !is_list(entry));
    let all = Vec::from_iter(first.iter().chain(others).take(DIGESTS_KEPT).cloned());
    let mut files = DiskFiles::read(first);
    let known = files.entry();
    files.add_all(&DiskFiles::read(second));
    if files.entry() == known {
        return all;
    }
    with_disk_files(&all, &files)
}

/// Returns the change history with `new` added at the front.
pub(crate) fn changes(new: ConfigChange, earlier: &[ConfigChange]) -> Vec<ConfigChange> {
    let all = std::iter::once(new).chain(earlier.iter().cloned());
    all.take(CHANGES_KEPT).collect()
}

/// Builds the history entry for applying `yaml` as `revision`.
pub(crate) fn change(
    revision: u64,
    yaml: &str,
    source: &str,
    caller: &Caller,
    applied: Timestamp,
    summary: String,
) -> ConfigChange {
    ConfigChange {
        revision,
        applied,
        digest: digest(yaml),
        source: source.to_owned(),
        actor: caller.actor.clone(),
        reason: caller.reason.clone(),
        address: caller.address.clone(),
        summary,
        replica: String::new(),
    }
}

/// The separator between a change's `reason` and the digest of the submitted files, which is
/// appended to the reason. The digest is stored there because changes from disk have no reason of
/// their own, and older control planes preserve that field.
const INPUT: &str = "; input ";

/// Appends `digest`, which identifies the files on disk that caused `change`, to the change's
/// reason. This is only needed if those files were just a part of the resulting fleet file.
pub(crate) fn set_input_digest(change: &mut ConfigChange, digest: &str) {
    if change.digest != digest {
        change.reason.extend([INPUT, digest]);
    }
}

/// Returns the digest of the files that were submitted for a change.
pub(crate) fn input_digest(change: &ConfigChange) -> &str {
    let noted = change
        .reason
        .split_once(INPUT)
        .filter(|_| change.actor.is_empty());
    noted.map_or(&change.digest, |(_, digest)| digest)
}

/// Returns when each backend of `next` was first configured. New backends get the time `now`.
pub(crate) fn backends_since(
    current: Option<&ActiveConfig>,
    next: &model::Fleet,
    now: Timestamp,
) -> BTreeMap<String, Timestamp> {
    let since = |name| {
        let known = current.filter(|fleet| fleet.backend(name).is_some());
        known.map_or(now, |fleet| fleet.since(name))
    };
    let names = next.backends().map(|backend| &backend.name);
    names
        .map(|name| (name.as_str().to_owned(), since(name)))
        .collect()
}

impl ActiveConfig {
    /// Returns when a backend was added to the configuration.
    pub(crate) fn since(&self, backend: &BackendName) -> Timestamp {
        let since = self.backends_since.get(backend.as_str());
        since.copied().unwrap_or(self.applied)
    }

    /// Returns whether `record` reuses a revision number that this fleet's history knows only for
    /// other files. That happens when a store has restarted its revision numbers. Every history
    /// entry with that number is checked, because one number can be given to two files during a
    /// partition.
    pub(crate) fn contradicts(&self, record: &ConfigRecord) -> bool {
        let digest = digest(&record.yaml);
        let all = self.changes.iter();
        let mut same = all
            .filter(|change| change.revision == record.revision)
            .peekable();
        same.peek().is_some() && same.all(|change| change.digest != digest)
    }

    pub(crate) fn has_run(&self, digest: &String) -> bool {
        self.digests.contains(digest)
            || self.had(digest).is_some()
            || self.has_run_from_disk(digest)
    }

    pub(crate) fn has_run_from_disk(&self, digest: &str) -> bool {
        DiskFiles::read(&self.digests).first_run(digest).is_some()
    }

    /// Returns the most recent revision that had the file with this digest.
    pub(crate) fn had(&self, digest: &str) -> Option<u64> {
        let same = self
            .changes
            .iter()
            .find(|change| change.digest == digest || input_digest(change) == digest);
        same.map(|change| change.revision)
    }
}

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
    use std::sync::Arc;

    use super::*;
    use crate::{
        plane::Plane,
        state::config::refresh,
        store::{PutConfig, ReplicaId, Store, memory::MemoryStore},
    };

    fn record(revision: u64, earlier: &[ConfigChange]) -> ConfigRecord {
        let services = "services: {s: {routes: [{path_prefix: /}], backends: {r: {endpoints: ['http://h:1']}}}}";
        let yaml = format!("pops: {{p{revision}: {{region_order: [r]}}}}\n{services}\n");
        let applied = Timestamp::default();
        let change = change(
            revision,
            &yaml,
            "",
            &Caller::default(),
            applied,
            String::new(),
        );
        ConfigRecord {
            revision,
            applied,
            source: String::new(),
            digests: vec![change.digest.clone()],
            candidate: None,
            backends_since: BTreeMap::new(),
            changes: changes(change, earlier),
            yaml,
        }
    }

    #[tokio::test]
    async fn a_store_that_lost_the_newest_file_has_it_back() {
        let name = ReplicaId::new("one");
        let store = Arc::new(MemoryStore::new(name.clone()));
        let plane = Plane::new(name, store.clone(), "memory".to_owned());
        let first = record(1, &[]);
        let second = record(2, &first.changes);
        for (before, next) in [(0, &first), (1, &second), (2, &first)] {
            let put = store.put_config(before, next.clone(), Vec::new()).await;
            assert_eq!(put, Ok(PutConfig::Done));
            refresh(&plane).await.expect("the store is up");
            let known = plane.config().expect("a configuration").revision;
            assert_eq!(known, next.revision.max(before));
        }
        let kept = store.config().await.expect("it is up").expect("a file");
        assert_eq!((kept.revision, kept.yaml), (2, second.yaml));

        // Store an unrelated history, as after the store was emptied.
        let other = ConfigRecord {
            yaml: first.yaml.replace("p1", "other"),
            revision: 1,
            applied: Timestamp::from_millis(1),
            ..ConfigRecord::default()
        };
        let put = store.put_config(2, other.clone(), Vec::new()).await;
        assert_eq!(put, Ok(PutConfig::Done));
        refresh(&plane).await.expect("the store is up");
        let fleet = plane.config().expect("a configuration");
        assert_eq!((fleet.revision, &fleet.yaml), (3, &other.yaml));
    }
}
#[cfg(test)]
mod disk_files_tests {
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
