//! The journal, as a stream.

use super::{Group, RedisStore};
use crate::store::{
    JournalEntry, JournalId, JournalReply, JournalRequest, StoreError,
    journal::{MOST, PAGE},
};

/// An entry's id, kind and body.
type Entry = (String, String, Vec<u8>);

impl RedisStore {
    pub(super) async fn exchange_journal(
        &self,
        request: JournalRequest,
    ) -> Result<JournalReply, StoreError> {
        let text = |JournalId(millis, sequence)| format!("{millis}-{sequence}");
        let mut call = self.scripts.journal.key(Group::FLEET.key("meta"));
        call.key(Group::FLEET.key("journal"));
        call.arg(request.journal).arg(request.fresh);
        call.arg(text(request.after)).arg(PAGE).arg(MOST);
        call.arg(request.remove.len());
        for id in request.remove {
            call.arg(text(id));
        }
        for entry in &request.add {
            call.arg(&entry.kind).arg(&entry.body[..]);
        }
        let (journal, entries): (String, Vec<Entry>) = self.invoke(call).await?;
        let entries = entries.into_iter().filter_map(|(id, kind, body)| {
            let (millis, sequence) = id.split_once('-')?;
            let id = JournalId(millis.parse().ok()?, sequence.parse().ok()?);
            let body = body.into();
            Some((id, JournalEntry { kind, body }))
        });
        Ok(JournalReply {
            journal,
            entries: entries.collect(),
        })
    }
}
