//! The journal's records of one kind.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use breaker_core::Timestamp;
use prost::Message;
use rampmeter_api::convert::from_timestamp;

use crate::store::{JournalEntry, JournalId, JournalRequest};

/// Most records of one kind that one exchange writes, and most entries that it removes.
const BATCH: usize = 200;

/// Most entries that the store keeps of one record: one for each replica that writes it at the same time.
const ENTRIES_KEPT: usize = 8;

/// A kind of record.
pub(crate) trait Record: Message + Default + Clone + PartialEq {
    /// Its name in the store.
    const KIND: &'static str;
    /// Agents keep a backup of decisions. The end of one must be a record, too, or an older copy brings it back.
    const IS_DECISION: bool = true;
    /// Most records that are kept: the latest by [`Self::time`].
    const MOST: usize;
    /// How long one is kept after [`Self::time`].
    const KEPT_FOR: Duration;

    /// Equal for all copies of one record.
    fn key(&self) -> String;

    /// The time that its age is counted from.
    fn time(&self) -> Timestamp;

    /// Merges another copy. The result must not depend on the order of copies.
    fn merge_copy(&mut self, other: Self) {
        let by_bytes = || other.encode_to_vec().cmp(&self.encode_to_vec());
        if other.time().cmp(&self.time()).then_with(by_bytes).is_gt() {
            *self = other;
        }
    }
}

/// A message's time; 1970 if it has none.
pub(crate) fn time(wire: Option<prost_types::Timestamp>) -> Timestamp {
    wire.as_ref().and_then(from_timestamp).unwrap_or_default()
}

/// Records by their key.
#[derive(Debug, Default)]
pub(crate) struct Table<R> {
    rows: BTreeMap<String, Row<R>>,
    /// Keys of rows that wait to be written, oldest first.
    unwritten: VecDeque<String>,
    /// Keys that the last request had. They are written again unless it is confirmed.
    unconfirmed: Vec<String>,
    /// Entries of removed or rewritten rows.
    obsolete: Vec<JournalId>,
    /// How many of those the last request had.
    removing: usize,
    changes: u64,
}

#[derive(Debug, Default)]
struct Row<R> {
    record: R,
    /// The store's entries that are merged into it.
    entries: Vec<JournalId>,
    is_unwritten: bool,
}

impl<R: Record> Table<R> {
    pub(crate) fn get(&self, key: &str) -> Option<&R> {
        self.rows.get(key).map(|row| &row.record)
    }

    /// All records, by key.
    pub(crate) fn all(&self) -> impl DoubleEndedIterator<Item = &R> {
        self.rows.values().map(|row| &row.record)
    }

    /// Records whose keys begin with `NAME@`.
    pub(crate) fn of<'a>(
        &'a self,
        name: &str,
    ) -> impl DoubleEndedIterator<Item = &'a R> + use<'a, R> {
        // `A` follows `@`.
        self.rows
            .range(format!("{name}@")..format!("{name}A"))
            .map(|(_, row)| &row.record)
    }

    /// Replaces a record, for all replicas.
    pub(crate) fn put(&mut self, record: R) {
        let key = record.key();
        self.put_here(record);
        self.queue(key);
    }

    /// Replaces a record, for a change that others need not know at once.
    pub(crate) fn put_here(&mut self, record: R) {
        let row = self.rows.entry(record.key()).or_default();
        row.record = record;
        self.changes += 1;
    }

    /// Merges a copy that did not come from the store, for all replicas.
    pub(crate) fn merge(&mut self, copy: R) {
        if let Some(merged) = self.merged(copy) {
            self.put(merged);
        }
    }

    /// What merging a copy would give; `None` if it changes nothing.
    fn merged(&self, copy: R) -> Option<R> {
        let Some(own) = self.get(&copy.key()) else {
            return Some(copy);
        };
        let mut merged = own.clone();
        merged.merge_copy(copy);
        (merged != *own).then_some(merged)
    }

    /// Removes a record here and from the store. Other replicas keep their copies until they remove them.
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

/// What an exchange and a backup need of a table of any kind.
pub(crate) trait AnyTable {
    fn kind(&self) -> &'static str;
    fn has_decisions(&self) -> bool;
    /// Rises when a record is added or changes.
    fn changes(&self) -> u64;
    /// All records, encoded.
    fn save(&self, now: Timestamp) -> Vec<Vec<u8>>;
    /// Whether such records would change anything here.
    fn lacks(&self, records: &[Vec<u8>], now: Timestamp) -> bool;
    /// Merges them.
    fn restore(&mut self, records: &[Vec<u8>], now: Timestamp);
    /// Adds waiting changes to a request.
    fn write(&mut self, request: &mut JournalRequest);
    /// The store has taken the last request.
    fn confirm(&mut self);
    /// The store has another journal, without our entries.
    fn write_all_again(&mut self);
    /// Merges an entry, if it is of this kind and can be read.
    fn read(&mut self, id: JournalId, entry: &JournalEntry);
    fn has_changes(&self) -> bool;
    /// Removes records that are too old, or too many.
    fn sweep(&mut self, now: Timestamp);
}

fn is_kept<R: Record>(record: &R, now: Timestamp) -> bool {
    now.since(record.time()) <= R::KEPT_FOR
}

/// Those that can be read, and are not too old.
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
            (row.entries, row.is_unwritten) = (Vec::new(), true);
        }
    }

    fn read(&mut self, id: JournalId, entry: &JournalEntry) {
        let record = (entry.kind == R::KIND).then(|| R::decode(entry.body.clone()).ok());
        let Some(record) = record.flatten() else {
            return;
        };
        let row = self.rows.entry(record.key()).or_default();
        let before = row.record.clone();
        match before == R::default() {
            true => row.record = record,
            false => row.record.merge_copy(record),
        }
        self.changes += u64::from(row.record != before);
        // A replica that never writes this record would collect the ids of all its versions.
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
