//! Passes each of a replica's updates to the other replicas once, through one of the store's feeds.
//!
//! An exchange takes one round trip, in which the replica appends its update and reads what is new. It repeats
//! an update only if the store has not confirmed it.

mod frames;

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::Timestamp;

pub(crate) use self::frames::REPEATED_FOR;
use self::frames::{Reader, Writer};
use super::{StateContext, store_calls};
use crate::store::{FEED_KEPT, FeedPosition, FeedRequest, REPLICA_TTL, ReplicaId, StoreError};

/// The most round trips of one exchange. A reader that is further behind goes on in its next exchange.
const PAGES: usize = 8;

/// This replica's end of one feed.
pub(crate) struct Feed {
    name: &'static str,
    writer: Writer,
    /// The reader of each other replica's updates, with the time of that replica's last entry.
    readers: BTreeMap<ReplicaId, (Timestamp, Reader)>,
    position: FeedPosition,
}

/// An update from another replica.
#[derive(Debug)]
pub(crate) struct Update {
    pub(crate) replica: ReplicaId,
    /// How long ago the update reached the store. It is at most [`REPLICA_TTL`].
    pub(crate) age: Duration,
    pub(crate) bytes: Vec<u8>,
}

impl Feed {
    pub(crate) fn new(name: &'static str) -> Self {
        Self {
            name,
            writer: Writer::default(),
            readers: BTreeMap::new(),
            position: FeedPosition::default(),
        }
    }

    /// Sends `own` unless it is empty, and returns the other replicas' new updates, oldest first.
    pub(crate) async fn exchange(
        &mut self,
        ctx: &StateContext,
        own: &[u8],
    ) -> Result<Vec<Update>, StoreError> {
        if let Err(error) = self.writer.push(own, ctx.clock.uptime()) {
            tracing::error!(feed = self.name, %error, "cannot send an update to the other replicas");
        }
        let mut updates = Vec::new();
        for page in 0..PAGES {
            match self.exchange_page(ctx, &mut updates).await {
                Ok(true) => {}
                Err(error) if page == 0 => return Err(error),
                Ok(false) | Err(_) => break,
            }
        }
        Ok(updates)
    }

    /// Makes one call to the store, and returns whether more entries may be waiting.
    async fn exchange_page(
        &mut self,
        ctx: &StateContext,
        updates: &mut Vec<Update>,
    ) -> Result<bool, StoreError> {
        let request = FeedRequest {
            feed: self.name,
            add: self.writer.unconfirmed(),
            after: self.position,
        };
        let reply = store_calls::write(ctx, self.name, ctx.store.feed(request)).await;
        let reply = reply.inspect_err(|_| self.writer.end_frame())?;
        self.writer.confirm();
        self.position = reply.position;
        for item in reply.items {
            let (heard, reader) = self.readers.entry(item.replica.clone()).or_default();
            *heard = item.written;
            let age = reply.now.since(item.written);
            match reader.read(item.bytes) {
                Ok(Some(bytes)) if age <= REPLICA_TTL => updates.push(Update {
                    replica: item.replica,
                    age,
                    bytes,
                }),
                Ok(_) => {}
                Err(error) => {
                    let key = format!("feed {} of replica {}", self.name, item.replica);
                    store_calls::report_unreadable(ctx, key, &error);
                }
            }
        }
        self.readers
            .retain(|_, (heard, _)| reply.now.since(*heard) <= FEED_KEPT);
        Ok(reply.is_full)
    }
}
