//! Learns which kinds of streamed response are work for a backend, and how long that work takes.
//!
//! A stalled model server and an idle subscription look alike: both send headers and then nothing.
//! Only their history differs. A backend soon finishes a stream that is work, while a
//! subscription stays open until its client leaves.
//!
//! All cores share one table per backend, without a lock. An update that is lost in a race only
//! delays learning, and an entry is written only when it changes.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use fleet_rules::shed::ShedKey;
use http::{HeaderMap, header::CONTENT_TYPE};

use crate::admit::{
    latency::{bodies::Bodies, overdue::NOTICED},
    permit::Permit,
};

/// The size of the table, which works like a set-associative cache and takes 2 KiB.
const SETS: usize = 64;
const ENTRIES: usize = 4;

/// A kind of stream gains a point when the backend finishes one, and loses a point when one stays
/// silent. The kind is work from `WORK_FROM` points, so that a stray finished subscription does not
/// count. `MAX_POINTS` lets a kind change its nature after a few streams.
const WORK_FROM: u8 = 3;
const MAX_POINTS: u8 = 16;

/// The resolution of durations. It is coarse so that quick responses never change their entry.
const TICK: Duration = Duration::from_millis(250);

/// Identifies a kind of stream by its request's method and path, and its response's media type.
/// The media type tells apart queries and subscriptions that share a URL, as they do in GraphQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamKind {
    url: u32,
    media_type: u16,
}

impl Permit {
    /// Returns the kind of stream that this request's response, with `headers`, belongs to.
    pub fn stream_kind(&self, headers: &HeaderMap) -> StreamKind {
        let value = headers.get(CONTENT_TYPE);
        let media_type = value.and_then(|value| value.as_bytes().split(|b| *b == b';').next());
        StreamKind {
            url: shortened(self.info.kind.url),
            media_type: ShedKey::of(media_type.unwrap_or_default()).bits() as u16,
        }
    }
}

/// Returns the high bits of a URL's hash, which are better mixed.
fn shortened(url: u64) -> u32 {
    (url >> 32) as u32
}

#[derive(Clone, Copy, PartialEq)]
struct Entry {
    kind: StreamKind,
    points: u8,
    /// The smoothed time that the backend takes from the first body byte to the last.
    ticks: u8,
}

impl Entry {
    fn load(cell: &AtomicU64) -> Self {
        let bits = cell.load(Relaxed);
        Self {
            kind: StreamKind {
                url: (bits >> 32) as u32,
                media_type: (bits >> 16) as u16,
            },
            points: (bits >> 8) as u8,
            ticks: bits as u8,
        }
    }

    fn store(self, cell: &AtomicU64) {
        let kind = u64::from(self.kind.url) << 32 | u64::from(self.kind.media_type) << 16;
        if Self::load(cell) != self {
            cell.store(
                kind | u64::from(self.points) << 8 | u64::from(self.ticks),
                Relaxed,
            );
        }
    }

    fn long_work(self) -> Option<Duration> {
        Some(TICK * self.ticks.into()).filter(|time| self.points >= WORK_FROM && *time >= NOTICED)
    }
}

/// What one backend's streamed responses have shown. The table is allocated on first use.
#[derive(Debug, Default)]
pub struct Streams(OnceLock<Box<[[AtomicU64; ENTRIES]]>>, Bodies);

impl Streams {
    /// Returns what is known about how quickly the backend's response bodies end.
    pub fn bodies(&self) -> &Bodies {
        &self.1
    }

    /// Returns whether the backend normally finishes streams of this kind.
    pub fn is_work(&self, kind: StreamKind) -> bool {
        self.find(kind)
            .is_some_and(|(_, entry)| entry.points >= WORK_FROM)
    }

    /// Returns whether the backend normally keeps working on streams of this kind for at least a
    /// second after their first byte.
    pub fn is_long_work(&self, kind: StreamKind) -> bool {
        self.find(kind)
            .is_some_and(|(_, entry)| entry.long_work().is_some())
    }

    /// Returns how long the backend keeps working after the first byte of a response for `url`, if
    /// that is at least a second.
    pub(crate) fn long_work(&self, url: u64) -> Option<Duration> {
        let url = shortened(url);
        let entries = self.set(url).iter().map(Entry::load);
        entries
            .filter(|entry| entry.kind.url == url)
            .find_map(Entry::long_work)
    }

    /// Records that the backend finished a stream, for which it took `time` after the first byte.
    /// A quick stream of a new kind gets an entry only if `times_first_byte`.
    pub fn finished(&self, kind: StreamKind, time: Duration, times_first_byte: bool) {
        let ticks = time.div_duration_f32(TICK) as u8;
        if let Some((cell, mut entry)) = self.find(kind) {
            entry.points = MAX_POINTS.min(entry.points + 1);
            // Move a quarter of the way, so that one short stream does not outweigh the others.
            let step = entry.ticks.abs_diff(ticks).div_ceil(4);
            if ticks > entry.ticks {
                entry.ticks += step;
            } else {
                entry.ticks -= step;
            }
            entry.store(cell);
        } else if times_first_byte || time >= NOTICED {
            self.0
                .get_or_init(|| (0..SETS).map(|_| Default::default()).collect());
            let cells = self.set(kind.url).iter();
            if let Some(cell) = cells.min_by_key(|cell| Entry::load(cell).points) {
                Entry {
                    kind,
                    points: 1,
                    ticks,
                }
                .store(cell);
            }
        }
    }

    /// Records that a stream stayed silent like a subscription.
    pub fn stayed_silent(&self, kind: StreamKind) {
        if let Some((cell, mut entry)) = self.find(kind) {
            entry.points = entry.points.saturating_sub(1);
            entry.store(cell);
        }
    }

    fn set(&self, url: u32) -> &[AtomicU64] {
        self.0.get().map_or(&[], |sets| &sets[url as usize % SETS])
    }

    fn find(&self, kind: StreamKind) -> Option<(&AtomicU64, Entry)> {
        let cells = self.set(kind.url).iter();
        cells
            .map(|cell| (cell, Entry::load(cell)))
            .find(|(_, entry)| entry.kind == kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: StreamKind = StreamKind {
        url: 7,
        media_type: 1,
    };

    #[test]
    fn a_kind_is_work_while_more_of_its_streams_finish_than_stay_silent() {
        let streams = Streams::default();
        for finished in 0..100 {
            assert_eq!(streams.is_work(KIND), finished >= WORK_FROM);
            streams.finished(KIND, Duration::ZERO, true);
        }
        for url in 8..10_000 {
            streams.finished(StreamKind { url, ..KIND }, Duration::ZERO, true);
        }
        assert!(streams.is_work(KIND), "rare URLs do not displace it");
        (0..MAX_POINTS).for_each(|_| streams.stayed_silent(KIND));
        assert!(!streams.is_work(KIND));
    }

    #[test]
    fn quick_pages_need_no_table_and_durations_follow_the_backend() {
        let streams = Streams::default();
        let finish = |time| (0..MAX_POINTS).for_each(|_| streams.finished(KIND, time, false));
        finish(Duration::ZERO);
        assert!(streams.0.get().is_none());
        finish(4 * NOTICED);
        assert_eq!(streams.long_work(7 << 32), Some(4 * NOTICED));
        finish(Duration::ZERO);
        assert!(!streams.is_long_work(KIND));
    }
}
