//! Holds the journal records of one kind, and tracks which of them still have to be written to or
//! removed from the store.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use fleet_rules::Timestamp;
use prost::Message;
use rampmeter_api::convert::from_timestamp;

use crate::store::{JournalEntry, JournalId, JournalRequest};

/// The maximum number of records of one kind that are written in one sync of the journal with the
/// store. The same limit applies to the obsolete entries that the sync deletes.
const BATCH: usize = 200;

/// The maximum number of entries that the store's journal keeps for one record. A record has
/// several entries if several replicas write it concurrently, one for each replica.
const ENTRIES_KEPT: usize = 8;

/// A kind of record that can be stored in the journal and merged between replicas.
pub(crate) trait Record: Message + Default + Clone + PartialEq {
    /// The name that identifies this kind of record in the store.
    const KIND: &'static str;
    /// Whether these records are decisions, which agents keep a backup of. When such a decision
    /// ends, its record must be marked as ended rather than deleted. Otherwise merging an older
    /// copy would reinstate the decision.
    const IS_DECISION: bool = true;
    /// The maximum number of records of this kind that the journal keeps. Beyond it, the records
    /// with the oldest [`Self::time`] are removed.
    const MOST: usize;
    /// How long the journal keeps a record of this kind, measured from the record's [`Self::time`].
    const KEPT_FOR: Duration;

    /// Returns the key that identifies this record in the journal. Copies of a record on different
    /// replicas have the same key, and are merged.
    fn key(&self) -> String;

    /// Returns the time from which the record's age is measured.
    fn time(&self) -> Timestamp;

    /// Merges another copy of the same record into this one. By default, the newer copy wins. The
    /// result must not depend on the order in which copies are merged, so that all replicas reach
    /// the same record.
    fn merge_copy(&mut self, other: Self) {
        let by_bytes = || other.encode_to_vec().cmp(&self.encode_to_vec());
        if other.time().cmp(&self.time()).then_with(by_bytes).is_gt() {
            *self = other;
        }
    }
}

/// Converts a protobuf timestamp, using the Unix epoch if it is missing or invalid.
pub(crate) fn time(wire: Option<prost_types::Timestamp>) -> Timestamp {
    wire.as_ref().and_then(from_timestamp).unwrap_or_default()
}

/// The journal records of one kind, indexed by key.
#[derive(Debug, Default)]
pub(crate) struct Table<R> {
    rows: BTreeMap<String, Row<R>>,
    /// The keys of the rows that are waiting to be written to the store, oldest first.
    unwritten: VecDeque<String>,
    /// The keys of the records that were sent in the last request to the store. If the store does
    /// not confirm that request, those records are sent again.
    unconfirmed: Vec<String>,
    /// The IDs of the store's journal entries that are waiting to be deleted, because their records
    /// were removed or rewritten.
    obsolete: Vec<JournalId>,
    /// The number of `obsolete` entries that the last request asked the store to delete.
    removing: usize,
    changes: u64,
}

#[derive(Debug, Default)]
struct Row<R> {
    record: R,
    /// The IDs of the store entries that have been merged into this record.
    entries: Vec<JournalId>,
    is_unwritten: bool,
}

impl<R: Record> Table<R> {
    pub(crate) fn get(&self, key: &str) -> Option<&R> {
        self.rows.get(key).map(|row| &row.record)
    }

    /// Returns all records, sorted by key.
    pub(crate) fn all(&self) -> impl DoubleEndedIterator<Item = &R> {
        self.rows.values().map(|row| &row.record)
    }

    /// Returns the records whose keys start with `name` followed by `@`.
    pub(crate) fn of<'a>(
        &'a self,
        name: &str,
    ) -> impl DoubleEndedIterator<Item = &'a R> + use<'a, R> {
        // `A` is the ASCII character after `@`, so this range covers exactly the keys with the
        // prefix.
        self.rows
            .range(format!("{name}@")..format!("{name}A"))
            .map(|(_, row)| &row.record)
    }

    /// Inserts or replaces a record, and queues it to be written to the store for other replicas.
    pub(crate) fn put(&mut self, record: R) {
        let key = record.key();
        self.put_here(record);
        self.queue(key);
    }

    /// Inserts or replaces a record in this replica's memory, without writing it to the store. Use
    /// this for changes that other replicas do not need immediately.
    pub(crate) fn put_here(&mut self, record: R) {
        let row = self.rows.entry(record.key()).or_default();
        row.record = record;
        self.changes += 1;
    }

    /// Merges a copy of a record that came from somewhere other than the store, such as a backup.
    /// If this changes the record, the result is queued to be written to the store.
    pub(crate) fn merge(&mut self, copy: R) {
        if let Some(merged) = self.merged(copy) {
            self.put(merged);
        }
    }

    /// Returns the result of merging `copy` with the current record, or `None` if nothing would
    /// change.
    fn merged(&self, copy: R) -> Option<R> {
        let Some(own) = self.get(&copy.key()) else {
            return Some(copy);
        };
        let mut merged = own.clone();
        merged.merge_copy(copy);
        (merged != *own).then_some(merged)
    }

    /// Removes a record from this replica's memory, and queues its deletion from the store. Other
    /// replicas keep their copies until they remove the record themselves.
    pub(crate) fn remove(&mut self, key: &str) {
        let row = self.rows.remove(key);
        self.obsolete
            .extend(row.into_iter().flat_map(|row| row.entries));
    }

    fn queue(&mut self, key: String) {
        if let Some(row) = self.rows.get_mut(&key)
            && !std::mem::replace(&mut row.is_unwritten, true)
        {
            self.unwritten.push_back(key);
        }
    }
}

/// The operations that journal exchanges and backups need from a table, independent of its record
/// type.
pub(crate) trait AnyTable {
    fn kind(&self) -> &'static str;
    fn has_decisions(&self) -> bool;
    /// Returns a counter that increases whenever a record is added or changed.
    fn changes(&self) -> u64;
    /// Returns all unexpired records, encoded for a backup.
    fn save(&self, now: Timestamp) -> Vec<Vec<u8>>;
    /// Returns whether the encoded `records` from a backup contain anything that this table lacks,
    /// so that merging them would change the table.
    fn lacks(&self, records: &[Vec<u8>], now: Timestamp) -> bool;
    /// Merges encoded records from a backup into this table.
    fn restore(&mut self, records: &[Vec<u8>], now: Timestamp);
    /// Adds the pending writes and removals to a request for the store.
    fn write(&mut self, request: &mut JournalRequest);
    /// Marks the writes and removals in the last request to the store as done, so that they are not
    /// sent again.
    fn confirm(&mut self);
    /// Queues every record to be written again, because the store has started a new journal without
    /// this replica's entries.
    fn write_all_again(&mut self);
    /// Merges an entry from the store's journal into this table. Entries of other record kinds, and
    /// entries that cannot be decoded, are ignored.
    fn read(&mut self, id: JournalId, entry: &JournalEntry);
    fn has_changes(&self) -> bool;
    /// Removes expired records, and the oldest ones if the table is over its size limit.
    fn sweep(&mut self, now: Timestamp);
}

fn is_kept<R: Record>(record: &R, now: Timestamp) -> bool {
    now.since(record.time()) <= R::KEPT_FOR
}

/// Decodes records from a backup, skipping any that are invalid or expired.
fn decode<R: Record>(records: &[Vec<u8>], now: Timestamp) -> impl Iterator<Item = R> {
    let records = records.iter().take(R::MOST);
    let records = records.filter_map(|bytes| R::decode(&bytes[..]).ok());
    records.filter(move |record| is_kept(record, now))
}

impl<R: Record> AnyTable for Table<R> {
    fn kind(&self) -> &'static str {
        R::KIND
    }

    fn has_decisions(&self) -> bool {
        R::IS_DECISION
    }

    fn changes(&self) -> u64 {
        self.changes
    }

    fn save(&self, now: Timestamp) -> Vec<Vec<u8>> {
        let kept = self.all().filter(|record| is_kept(*record, now));
        kept.map(Message::encode_to_vec).collect()
    }

    fn lacks(&self, records: &[Vec<u8>], now: Timestamp) -> bool {
        decode(records, now).any(|copy| self.merged(copy).is_some())
    }

    fn restore(&mut self, records: &[Vec<u8>], now: Timestamp) {
        decode(records, now).for_each(|copy| self.merge(copy));
    }

    fn write(&mut self, request: &mut JournalRequest) {
        for key in std::mem::take(&mut self.unconfirmed) {
            self.queue(key);
        }
        let batch = self.unwritten.len().min(BATCH);
        self.unconfirmed = self.unwritten.drain(..batch).collect();
        for key in &self.unconfirmed {
            if let Some(row) = self.rows.get_mut(key) {
                row.is_unwritten = false;
                request.remove.extend(&row.entries);
                request.add.push(JournalEntry {
                    kind: R::KIND.to_owned(),
                    body: row.record.encode_to_vec().into(),
                });
            }
        }
        self.removing = self.obsolete.len().min(BATCH);
        request.remove.extend(&self.obsolete[..self.removing]);
    }

    fn confirm(&mut self) {
        for key in std::mem::take(&mut self.unconfirmed) {
            if let Some(row) = self.rows.get_mut(&key) {
                row.entries.clear();
            }
        }
        self.obsolete.drain(..std::mem::take(&mut self.removing));
    }

    fn write_all_again(&mut self) {
        (self.unconfirmed, self.obsolete, self.removing) = Default::default();
        self.unwritten = self.rows.keys().cloned().collect();
        for row in self.rows.values_mut() {
            row.entries = Vec::new();
            row.is_unwritten = true;
        }
    }

    fn read(&mut self, id: JournalId, entry: &JournalEntry) {
        let record = (entry.kind == R::KIND).then(|| R::decode(entry.body.clone()).ok());
        let Some(record) = record.flatten() else {
            return;
        };
        let row = self.rows.entry(record.key()).or_default();
        let before = row.record.clone();
        if before == R::default() {
            row.record = record;
        } else {
            row.record.merge_copy(record);
        }
        self.changes += u64::from(row.record != before);
        // Keep only the newest IDs of this record's store entries, and queue the oldest entry for
        // deletion. The ID list is cleared only when this replica writes the record, so it would
        // grow without limit on a replica that only reads.
        if row.entries.len() >= ENTRIES_KEPT {
            self.obsolete.push(row.entries.remove(0));
        }
        row.entries.push(id);
    }

    fn has_changes(&self) -> bool {
        !self.unwritten.is_empty() || self.obsolete.len() >= BATCH
    }

    fn sweep(&mut self, now: Timestamp) {
        let rows = self.rows.iter();
        let mut ages: Vec<_> = rows.map(|(key, row)| (row.record.time(), key)).collect();
        ages.sort_unstable();
        let too_old = ages.partition_point(|(time, _)| now.since(*time) > R::KEPT_FOR);
        let surplus = too_old.max(ages.len().saturating_sub(R::MOST));
        let keys: Vec<_> = ages[..surplus]
            .iter()
            .map(|(_, key)| (*key).clone())
            .collect();
        for key in keys {
            self.remove(&key);
        }
    }
}
