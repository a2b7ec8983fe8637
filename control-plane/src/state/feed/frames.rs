//! Numbers and compresses one replica's updates.
//!
//! Most of an update repeats earlier ones, so the updates of a few seconds form one Zstandard frame, in which
//! a repetition takes a few bytes. A reader that has missed an update goes on at the next frame.

use std::{
    hash::{BuildHasher, RandomState},
    io::{self, Write},
    time::Duration,
};

use bytes::Bytes;
use prost::Message;
use rampmeter_api::{compression::LEVEL, store::FeedEntry};
use zstd::stream::{
    raw::{CParameter, Decoder, Operation},
    write::Encoder,
};

use crate::store::{FEED_KEPT, REPLICA_TTL};

/// How long an update is repeated while the store does not confirm it.
pub(crate) const REPEATED_FOR: Duration = REPLICA_TTL;

/// The age at which a frame ends. The store then has the start of every frame with a valid update, so a
/// replica that has just started can read them all.
const FRAME: Duration = FEED_KEPT
    .saturating_sub(REPLICA_TTL)
    .saturating_sub(Duration::from_secs(1));

/// The largest update, in bytes before compression.
const MAX_BYTES: usize = 64 << 20;

pub(super) struct Writer {
    instance: u64,
    sequence: u64,
    /// The open frame, with the time at which it began.
    frame: Option<(Duration, Encoder<'static, Vec<u8>>)>,
    /// The encoded entries that the store has not confirmed, each with the time at which it was made.
    unconfirmed: Vec<(Duration, Bytes)>,
}

impl Default for Writer {
    fn default() -> Self {
        Self {
            instance: RandomState::new().hash_one(()),
            sequence: 0,
            frame: None,
            unconfirmed: Vec::new(),
        }
    }
}

impl Writer {
    /// Adds an update, unless it is empty. `now` is on a clock that does not jump.
    pub(super) fn push(&mut self, update: &[u8], now: Duration) -> io::Result<()> {
        self.unconfirmed
            .retain(|(made, _)| now < *made + REPEATED_FOR);
        if update.is_empty() {
            return Ok(());
        }
        if update.len() > MAX_BYTES {
            return Err(too_large(update.len()));
        }
        let open = self.frame.take().filter(|(began, _)| now < *began + FRAME);
        let begins_frame = open.is_none();
        let (began, mut encoder) = match open {
            Some(frame) => frame,
            None => (now, encoder()?),
        };
        encoder.write_all(update)?;
        encoder.flush()?;
        let entry = FeedEntry {
            instance: self.instance,
            sequence: self.sequence,
            begins_frame,
            size: update.len() as u32,
            data: std::mem::take(encoder.get_mut()),
        };
        self.sequence += 1;
        self.frame = Some((began, encoder));
        self.unconfirmed.push((now, entry.encode_to_vec().into()));
        Ok(())
    }

    pub(super) fn unconfirmed(&self) -> Vec<Bytes> {
        let entries = self.unconfirmed.iter();
        entries.map(|(_, entry)| entry.clone()).collect()
    }

    pub(super) fn confirm(&mut self) {
        self.unconfirmed.clear();
    }

    /// Makes the next update begin a frame, because the store may have lost earlier ones.
    pub(super) fn end_frame(&mut self) {
        self.frame = None;
    }
}

fn encoder() -> io::Result<Encoder<'static, Vec<u8>>> {
    let mut encoder = Encoder::new(Vec::new(), LEVEL)?;
    // The level's own table is meant for larger inputs, and each frame would have to clear it.
    encoder.set_parameter(CParameter::HashLog(17))?;
    Ok(encoder)
}

/// Reads the updates of one other replica.
#[derive(Default)]
pub(super) struct Reader {
    instance: u64,
    /// The number of the next update.
    next: u64,
    /// The open frame, unless a part of it is missing.
    frame: Option<Decoder<'static>>,
}

impl Reader {
    /// Returns the update in an entry, or `None` if it is a repetition or follows a gap in its frame.
    pub(super) fn read(&mut self, entry: Bytes) -> io::Result<Option<Vec<u8>>> {
        let entry = FeedEntry::decode(entry)?;
        let is_same = entry.instance == self.instance;
        if is_same && entry.sequence < self.next {
            return Ok(None);
        }
        let is_next = is_same && entry.sequence == self.next;
        (self.instance, self.next) = (entry.instance, entry.sequence.saturating_add(1));
        let mut decoder = match self.frame.take() {
            _ if entry.begins_frame => Decoder::new()?,
            Some(decoder) if is_next => decoder,
            _ => return Ok(None),
        };
        let size = entry.size as usize;
        if size > MAX_BYTES {
            return Err(too_large(size));
        }
        let mut update = vec![0; size + 1];
        let done = decoder.run_on_buffers(&entry.data, &mut update)?;
        if (done.bytes_read, done.bytes_written) != (entry.data.len(), size) {
            return Err(io::Error::other("the update does not have its stated size"));
        }
        update.truncate(size);
        self.frame = Some(decoder);
        Ok(Some(update))
    }
}

fn too_large(size: usize) -> io::Error {
    io::Error::other(format!(
        "the update has {size} bytes, but the limit is {MAX_BYTES}"
    ))
}

#[cfg(test)]
mod tests;
