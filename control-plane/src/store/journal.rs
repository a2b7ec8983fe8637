//! The journal: a list of entries that every replica appends to, reads in order, and removes from. The store
//! does not look into them.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;

/// Most entries in one reply.
pub(super) const PAGE: usize = 500;

/// Beyond so many, Redis drops the oldest. Replicas remove entries long before.
pub(super) const MOST: usize = 200_000;

/// An entry's place. Later entries have higher ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct JournalId(pub(super) u64, pub(super) u64);

/// One entry.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JournalEntry {
    /// What `body` is. Replicas ignore kinds that they do not know.
    pub kind: String,
    /// An encoded record.
    pub body: Bytes,
}

/// What a replica changes, and where it reads on.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct JournalRequest {
    /// The journal that `remove` and `after` are about. Any other removes and adds nothing, and is read from
    /// its start.
    pub journal: String,
    /// The name for a journal that has none yet.
    pub fresh: String,
    /// Entries to remove.
    pub remove: Vec<JournalId>,
    /// Entries to append.
    pub add: Vec<JournalEntry>,
    /// The last entry that was read.
    pub after: JournalId,
}

/// The next entries.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct JournalReply {
    /// The journal's name. It changes when the store has lost any of its data.
    pub journal: String,
    /// Oldest first, those just added included.
    pub entries: Vec<(JournalId, JournalEntry)>,
}

impl JournalReply {
    /// Whether more entries may follow.
    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= PAGE
    }
}

/// The journal of the store in memory: the same as `scripts/journal.lua`.
#[derive(Debug, Default)]
pub(super) struct MemoryJournal {
    name: Option<String>,
    entries: BTreeMap<JournalId, JournalEntry>,
    added: u64,
}

impl MemoryJournal {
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
