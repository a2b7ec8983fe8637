//! Implements the journal as a Redis stream.

use super::{Group, RedisStore};
use crate::store::{
    JournalEntry, JournalId, JournalReply, JournalRequest, StoreError,
    journal::{MOST, PAGE},
};

/// The lifetime, in seconds, of the Redis counter of a replica's journal exchanges, measured from
/// the last exchange. The counter is used to detect lost writes. If a replica is disconnected for
/// longer, the counter expires and all journal records are written again.
const COUNT_TTL: u64 = 600;

/// A journal entry as Redis returns it: ID, kind and body.
type Entry = (String, String, Vec<u8>);

impl RedisStore {
    pub(super) async fn exchange_journal(
        &self,
        request: JournalRequest,
    ) -> Result<JournalReply, StoreError> {
        let text = |JournalId(millis, sequence)| format!("{millis}-{sequence}");
        let mut call = self.scripts.journal.key(Group::FLEET.key("meta"));
        call.key(Group::FLEET.key("journal"));
        call.key(Group::FLEET.key(&format!("exchanges:{}", self.replica)));
        call.arg(request.journal).arg(request.fresh);
        call.arg(text(request.after)).arg(PAGE).arg(MOST);
        call.arg(self.seen.lock().exchanges).arg(COUNT_TTL);
        call.arg(request.remove.len());
        for id in request.remove {
            call.arg(text(id));
        }
        for entry in &request.add {
            call.arg(&entry.kind).arg(&entry.body[..]);
        }
        let (journal, count, entries): (String, u64, Vec<Entry>) = self.invoke(call).await?;
        self.seen.lock().exchanges = count;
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
