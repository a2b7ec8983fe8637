//! Feeds, which are short-lived logs that every replica appends to and reads. The store does not interpret
//! their entries.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use fleet_rules::Timestamp;

use super::ReplicaId;

/// How long the store keeps a feed's entries.
pub const FEED_KEPT: Duration = Duration::from_secs(8);

/// A reply is full with this many entries or bytes, so that a reader that is behind does not time out.
pub(super) const PAGE_ENTRIES: usize = 512;
pub(super) const PAGE_BYTES: usize = 512 << 10;

/// The place of an entry in a feed: its time in milliseconds on the store's clock, and a rising number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FeedPosition(pub(super) u64, pub(super) u64);

/// The entries to append to a feed, and the position from which to read it.
#[derive(Debug, Clone, Default)]
pub struct FeedRequest {
    /// The name of the feed.
    pub feed: &'static str,
    /// This replica's new entries, oldest first.
    pub add: Vec<Bytes>,
    /// The position from the previous reply.
    pub after: FeedPosition,
}

/// The next part of a feed.
#[derive(Debug, Clone, Default)]
pub struct FeedReply {
    /// The current time on the store's clock.
    pub now: Timestamp,
    /// The entries of the other replicas, oldest first.
    pub items: Vec<FeedItem>,
    /// The position from which to read on.
    pub position: FeedPosition,
    /// Whether more entries may be waiting.
    pub is_full: bool,
}

/// One entry of a feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedItem {
    /// The replica that wrote the entry.
    pub replica: ReplicaId,
    /// The time at which the entry reached the store.
    pub written: Timestamp,
    /// The entry's contents.
    pub bytes: Bytes,
}

/// A feed of the in-memory store.
#[derive(Debug, Clone, Default)]
pub(super) struct MemoryFeed {
    entries: VecDeque<(FeedPosition, FeedItem)>,
    added: u64,
}

impl MemoryFeed {
    pub(super) fn exchange(
        &mut self,
        request: FeedRequest,
        replica: &ReplicaId,
        now: Timestamp,
    ) -> FeedReply {
        for bytes in request.add {
            self.added += 1;
            let item = FeedItem {
                replica: replica.clone(),
                written: now,
                bytes,
            };
            let position = FeedPosition(now.as_millis(), self.added);
            self.entries.push_back((position, item));
        }
        let entries = &mut self.entries;
        entries.drain(..entries.partition_point(|(_, item)| item.written < now - FEED_KEPT));
        let mut reply = FeedReply {
            now,
            position: request.after,
            ..FeedReply::default()
        };
        let first = entries.partition_point(|(position, _)| *position <= request.after);
        let mut bytes = 0;
        for (count, (position, item)) in (1..).zip(entries.range(first..)) {
            reply.position = *position;
            if item.replica != *replica {
                bytes += item.bytes.len();
                reply.items.push(item.clone());
            }
            if count >= PAGE_ENTRIES || bytes >= PAGE_BYTES {
                reply.is_full = true;
                break;
            }
        }
        reply
    }
}
