//! Keeps the history of configuration changes, and the digests of earlier files. Replicas use it to
//! recognise an out-of-date file on their disk.

use std::collections::BTreeMap;

use fleet_config::model;
use fleet_rules::{BackendName, Timestamp};

use super::{
    ActiveConfig,
    disk_files::{self, DiskFiles},
};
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
    let mut plain = digests
        .iter()
        .filter(|entry| !disk_files::is_list(entry))
        .cloned();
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
        .filter(|entry| !first.contains(entry) && !disk_files::is_list(entry));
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
