//! Remembers the records and the clock that this replica has read from Redis, so that it can detect
//! a loss of data and restore the records.

use std::{collections::BTreeMap, sync::Arc};

use fleet_rules::{Timestamp, Version};
use redis::ScriptInvocation;

use super::Group;
use crate::store::{About, REPAIR_GRACE};

/// The newest records, epochs (leading parts of versions) and clock time that this replica has read
/// from Redis, kept to detect and repair a loss of data. Entries are never removed, so the
/// structure grows with every backend and service that the fleet file has ever named.
#[derive(Debug, Default)]
pub(super) struct SeenRecords {
    /// The latest time read from the store's clock.
    pub(super) clock: Timestamp,
    /// The number of times that this replica has exchanged journal entries with Redis, as last
    /// confirmed by Redis. Used to detect lost writes.
    pub(super) exchanges: u64,
    epochs: BTreeMap<Group, u64>,
    records: BTreeMap<About, Arc<SeenRecord>>,
}

/// A backend's or service's record as last seen in Redis, kept so that it can be written back if
/// Redis loses it. Only records that decode successfully are kept.
#[derive(Debug)]
pub(super) struct SeenRecord {
    pub(super) version: Version,
    pub(super) body: Vec<u8>,
}

impl SeenRecords {
    /// Adds the four leading arguments that a Lua script needs to check whether Redis has lost
    /// data: the last clock time seen, the notification channel, the repair grace period, and the
    /// last epoch seen for the key group.
    pub(super) fn header(&self, group: Group, channel: String, call: &mut ScriptInvocation<'_>) {
        call.arg(self.clock.as_millis()).arg(channel);
        call.arg(REPAIR_GRACE.as_millis() as u64);
        call.arg(self.epochs.get(&group).copied().unwrap_or(0));
    }

    pub(super) fn pass(&mut self, now: u64) {
        self.clock = self.clock.max(Timestamp::from_millis(now));
    }

    pub(super) fn enter(&mut self, group: Group, epoch: u64) {
        let seen = self.epochs.entry(group).or_default();
        *seen = epoch.max(*seen);
    }

    /// Remembers a record seen in Redis, so that it can be restored after a loss of data. Does
    /// nothing to the remembered record if that one is at least as new.
    pub(super) fn learn(&mut self, about: &About, version: Version, body: Vec<u8>) {
        self.enter(Group::of(about), version.epoch);
        if Some(version) > self.version(about) {
            let known = Arc::new(SeenRecord { version, body });
            self.records.insert(about.clone(), known);
        }
    }

    pub(super) fn known(&self, about: &About) -> Option<&Arc<SeenRecord>> {
        self.records.get(about)
    }

    pub(super) fn version(&self, about: &About) -> Option<Version> {
        self.known(about).map(|known| known.version)
    }
}
