//! Lists events from Redis by merging the event streams of all key groups.
//!
//! Each group keeps its events in its own hash slot, so that a commit can append them atomically.
//! Listing the whole fleet's events therefore merges 257 streams. The merge is lazy, so a page
//! reads only a little of each stream. The cost is acceptable because only operators list events;
//! agents never do.

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use redis::{ErrorKind, RedisError, RedisResult, Value, from_redis_value};

use super::{Group, RedisStore, connection::Connection, link::Link};
use crate::store::{EventCursor, EventPage, EventQuery, StoreError};

/// The initial and maximum number of events read at once from one key group's Redis stream when
/// listing the whole fleet's events. The number doubles with each read, so that a page filled by
/// one busy group takes only a few round trips, while a page drawn from all groups reads a few MiB
/// at worst.
const FIRST_READ: usize = 16;
const MAX_READ: usize = 256;

/// The number of events read from Redis at once when listing the events of one backend or service.
/// The number is high because the Redis stream also contains the events of other backends and
/// services, which are filtered out.
const AT_ONCE_OF_ONE: usize = 1000;

/// The maximum number of event streams (one per key group) that are read concurrently. The limit is
/// needed because the connection has pub/sub subscriptions, and Redis closes such a connection if
/// tens of MiB are waiting to be sent on it.
const GROUPS_AT_ONCE: usize = 16;

type Entry = (EventCursor, Bytes);

/// Reads the events in one key group's Redis stream that have not been listed yet, newest first.
struct Tail {
    group: Group,
    buffer: VecDeque<Entry>,
    at_once: usize,
    /// The position at which to continue reading, as the `end` argument of `XREVRANGE`.
    end: String,
    /// The time of the oldest events to return, in Unix milliseconds. Older events have expired.
    oldest: u64,
    exhausted: bool,
}

impl RedisStore {
    pub(super) async fn list_events(&self, query: EventQuery) -> Result<EventPage, StoreError> {
        let oldest = self.kept.oldest(self.seen.lock().clock);
        list(&self.link, &query, oldest).await
    }
}

async fn list(link: &Link, query: &EventQuery, oldest: u64) -> Result<EventPage, StoreError> {
    let groups: Vec<_> = match query.about() {
        Some(about) => vec![Group::of(&about)],
        None => Group::all().collect(),
    };
    let at_once = if groups.len() == 1 {
        AT_ONCE_OF_ONE
    } else {
        FIRST_READ
    };
    let read = |group| async move {
        let mut tail = Tail::new(group, query.before, oldest, at_once);
        tail.fill(link, query).await?;
        Ok::<_, StoreError>(tail)
    };
    let reads = stream::iter(groups.into_iter().map(read)).buffered(GROUPS_AT_ONCE);
    let mut tails: Vec<_> = reads.try_collect().await?;
    let mut page: Vec<Entry> = Vec::new();
    loop {
        let newest = tails.iter_mut().max_by_key(|tail| tail.head());
        let Some((entry, tail)) = newest.and_then(|tail| Some((tail.buffer.pop_front()?, tail)))
        else {
            return Ok(self::page(page, false));
        };
        if page.len() == query.page_size() {
            return Ok(self::page(page, true));
        }
        page.push(entry);
        tail.fill(link, query).await?;
    }
}

fn page(entries: Vec<Entry>, more: bool) -> EventPage {
    let last = entries.last().map(|(cursor, _)| *cursor);
    EventPage {
        events: entries.into_iter().map(|(_, bytes)| bytes).collect(),
        next: last.filter(|_| more),
    }
}

impl Tail {
    fn new(group: Group, before: Option<EventCursor>, oldest: u64, at_once: usize) -> Self {
        let end = before.map_or_else(
            || "+".to_owned(),
            |at| {
                // Decide whether to include the event whose stream ID equals that of the page
                // cursor `at`. Events with equal IDs are listed from the highest key group to the
                // lowest. If this group is lower than the cursor's group, its event has not been
                // returned yet and must be included. The prefix "(" excludes the ID.
                let exclusive = if group.0 < at.group { "" } else { "(" };
                format!("{exclusive}{}-{}", at.millis, at.sequence)
            },
        );
        Self {
            group,
            buffer: VecDeque::new(),
            at_once,
            end,
            oldest,
            exhausted: false,
        }
    }

    fn head(&self) -> Option<EventCursor> {
        self.buffer.front().map(|(cursor, _)| *cursor)
    }

    /// Reads until the buffer holds an event or the stream is exhausted. Each read has its own
    /// timeout, because one page can take many round trips.
    async fn fill(&mut self, link: &Link, query: &EventQuery) -> Result<(), StoreError> {
        while self.buffer.is_empty() && !self.exhausted {
            link.run(|connection| self.read(connection, query)).await?;
        }
        Ok(())
    }

    async fn read(&mut self, mut connection: Connection, query: &EventQuery) -> RedisResult<()> {
        let mut read = redis::cmd("XREVRANGE");
        read.arg(self.group.key("events"))
            .arg(&self.end)
            .arg(self.oldest);
        read.arg("COUNT").arg(self.at_once);
        let entries: Vec<Value> = read.query_async(&mut connection).await?;
        self.exhausted = entries.len() < self.at_once;
        self.at_once = (self.at_once * 2).min(MAX_READ.max(self.at_once));
        let mut entries = entries.into_iter();
        entries.try_for_each(|entry| self.take(entry, query))
    }

    fn take(&mut self, entry: Value, query: &EventQuery) -> RedisResult<()> {
        let (id, fields): (String, Vec<Vec<u8>>) = from_redis_value(entry)?;
        let parts = id.split_once('-');
        let parts = parts.and_then(|(ms, seq)| Some((ms.parse().ok()?, seq.parse().ok()?)));
        let (millis, sequence) = parts.ok_or_else(|| {
            let kind = ErrorKind::UnexpectedReturnType;
            RedisError::from((kind, "an event's id", id.clone()))
        })?;
        self.end = format!("({id}");
        // Skip stream entries that do not have the expected fields, because another program must
        // have written them.
        let [_, about, _, bytes] = &fields[..] else {
            return Ok(());
        };
        let cursor = EventCursor {
            millis,
            sequence,
            group: self.group.0,
        };
        let wanted = query.about();
        if wanted.is_none_or(|wanted| wanted.as_str().as_bytes() == about) {
            self.buffer.push_back((cursor, Bytes::from(bytes.clone())));
        }
        Ok(())
    }
}
