//! The store's side of the journal: a list of entries that every replica appends to, reads in order
//! and removes from. The store treats the entries as opaque bytes.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;

/// The maximum number of journal entries in one reply.
pub(super) const PAGE: usize = 500;

/// The maximum number of journal entries in Redis, beyond which the oldest are dropped. This is
/// only a safeguard, because replicas normally remove entries long before the limit is reached.
pub(super) const MOST: usize = 200_000;

/// The position of an entry in the journal. Later entries have higher IDs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct JournalId(pub(super) u64, pub(super) u64);

/// One entry of the journal, the shared list through which replicas exchange records such as
/// outages and rollouts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalEntry {
    /// The kind of record in `body`. Replicas ignore kinds that they do not know.
    pub kind: String,
    /// The encoded record, which the store treats as opaque bytes.
    pub body: Bytes,
}

/// A replica's changes to the journal, and the position from which it wants to continue reading.
#[derive(Debug, Clone, Default)]
pub struct JournalRequest {
    /// The name of the journal that `remove` and `after` refer to. If the store's journal has a
    /// different name, nothing is removed or added and reading starts from the beginning.
    pub journal: String,
    /// The name to give the store's journal if it does not have one yet.
    pub fresh: String,
    /// The IDs of the entries to remove from the journal.
    pub remove: Vec<JournalId>,
    /// The entries to append to the journal.
    pub add: Vec<JournalEntry>,
    /// The ID of the last entry that the replica has read.
    pub after: JournalId,
}

/// The store's reply to a journal request, with the next unread entries.
#[derive(Debug, Clone, Default)]
pub struct JournalReply {
    /// The journal's name. The name changes when the store has lost any of its data, which lets
    /// replicas detect the loss.
    pub journal: String,
    /// The entries, oldest first, including those that this request added.
    pub entries: Vec<(JournalId, JournalEntry)>,
}

impl JournalReply {
    /// Returns whether the reply is a full page, so that more entries may follow.
    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= PAGE
    }
}

/// The journal of the in-memory store. It must behave like `scripts/journal.lua`.
#[derive(Debug, Clone, Default)]
pub(super) struct MemoryJournal {
    name: Option<String>,
    entries: BTreeMap<JournalId, JournalEntry>,
    added: u64,
}

impl MemoryJournal {
    /// Makes this older copy take the place of the `lost` journal, under a new name.
    pub(super) fn succeed(&mut self, lost: &Self) {
        (self.name, self.added) = (None, lost.added);
    }

    pub(super) fn exchange(&mut self, request: JournalRequest) -> JournalReply {
        let journal = self.name.get_or_insert(request.fresh).clone();
        let mut after = JournalId::default();
        if journal == request.journal {
            after = request.after;
            for id in &request.remove {
                self.entries.remove(id);
            }
            for entry in request.add {
                self.added += 1;
                self.entries.insert(JournalId(self.added, 0), entry);
            }
        }
        let rest = self
            .entries
            .range((Bound::Excluded(after), Bound::Unbounded));
        let entries = rest.take(PAGE).map(|(id, entry)| (*id, entry.clone()));
        JournalReply {
            journal,
            entries: entries.collect(),
        }
    }
}
