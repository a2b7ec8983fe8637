//! Keeps each feed in a Redis stream.

use fleet_rules::Timestamp;

use super::{Group, RedisStore};
use crate::store::{
    FEED_KEPT, FeedItem, FeedPosition, FeedReply, FeedRequest, ReplicaId, StoreError,
    feed::{PAGE_BYTES, PAGE_ENTRIES},
};

/// An entry's ID, replica and bytes.
type Entry = (String, String, Vec<u8>);

impl RedisStore {
    pub(super) async fn exchange_feed(
        &self,
        request: FeedRequest,
    ) -> Result<FeedReply, StoreError> {
        let FeedPosition(millis, number) = request.after;
        let mut call = self.scripts.feed.key(Group::FLEET.key("meta"));
        call.key(Group::FLEET.key(&format!("feed:{}", request.feed)));
        call.arg(self.seen.lock().clock.as_millis());
        call.arg(self.replica.as_str());
        call.arg(FEED_KEPT.as_millis() as u64);
        call.arg(format!("{millis}-{number}"));
        call.arg(PAGE_ENTRIES).arg(PAGE_BYTES);
        for entry in &request.add {
            call.arg(&entry[..]);
        }
        let (now, last, is_full, entries): (u64, String, bool, Vec<Entry>) =
            self.invoke(call).await?;
        self.seen.lock().pass(now);
        let items = entries.into_iter().filter_map(|(id, replica, bytes)| {
            Some(FeedItem {
                replica: ReplicaId::new(&replica),
                written: Timestamp::from_millis(position(&id)?.0),
                bytes: bytes.into(),
            })
        });
        Ok(FeedReply {
            now: Timestamp::from_millis(now),
            items: items.collect(),
            position: position(&last).unwrap_or(request.after),
            is_full,
        })
    }
}

fn position(id: &str) -> Option<FeedPosition> {
    let (millis, number) = id.split_once('-')?;
    Some(FeedPosition(millis.parse().ok()?, number.parse().ok()?))
}
