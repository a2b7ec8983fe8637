//! Compresses messages on the agents' stream with Zstandard.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
};

use zstd::stream::{read::Decoder, write::Encoder};

use crate::v1::{Patch, PatchKind};

/// Zstandard's level for most messages. A level above the default costs CPU time, but saves traffic
/// between regions.
pub const LEVEL: i32 = 7;

/// From this size in bytes, a message and its base get Zstandard's default level and its search for distant
/// repetitions.
const LARGE: usize = 512 << 10;

/// The base-2 logarithm of the distance at which a repetition is found. It spans the largest message and
/// its base.
const WINDOW_LOG: u32 = 24;

/// Compresses `bytes`. What they have in common with `base`, which may be empty, takes almost no room.
///
/// # Errors
/// Fails if there is not enough memory.
pub fn compress(bytes: &[u8], base: &[u8]) -> io::Result<Vec<u8>> {
    let is_large = bytes.len() + base.len() >= LARGE;
    let level = if is_large { 0 } else { LEVEL };
    let mut encoder = Encoder::with_ref_prefix(Vec::new(), level, base)?;
    encoder.set_pledged_src_size(Some(bytes.len() as u64))?;
    encoder.window_log(WINDOW_LOG)?;
    encoder.long_distance_matching(is_large && !base.is_empty())?;
    // The checksum reveals a wrong base.
    encoder.include_checksum(true)?;
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Reverses [`compress`], given the same `base`.
fn decompress(compressed: &[u8], base: &[u8], limit: usize) -> io::Result<Vec<u8>> {
    let mut decoder = Decoder::with_ref_prefix(compressed, base)?;
    decoder.window_log_max(WINDOW_LOG)?;
    let mut bytes = Vec::new();
    decoder.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(io::Error::other(format!("it has over {limit} bytes")));
    }
    Ok(bytes)
}

/// The encoded message in the last patch of each kind, at one end of one direction of a stream.
#[derive(Debug, Default)]
pub struct Bases(BTreeMap<PatchKind, Vec<u8>>);

impl Bases {
    /// Turns an encoded message into a patch, which the receiver must get.
    ///
    /// # Errors
    /// Fails if there is not enough memory.
    pub fn pack(&mut self, kind: PatchKind, message: Vec<u8>) -> io::Result<Patch> {
        let data = compress(&message, self.of(kind))?;
        self.keep(kind, message);
        let kind = kind.into();
        Ok(Patch { kind, data })
    }

    /// Returns the message in a patch, with its encoded size.
    ///
    /// # Errors
    /// Fails if the patch is damaged, needs another base, or holds more than `limit` bytes.
    pub fn unpack<M: prost::Message + Default>(
        &mut self,
        patch: &Patch,
        limit: usize,
    ) -> io::Result<(M, usize)> {
        let bytes = decompress(&patch.data, self.of(patch.kind()), limit)?;
        let read = (M::decode(&bytes[..])?, bytes.len());
        self.keep(patch.kind(), bytes);
        Ok(read)
    }

    fn of(&self, kind: PatchKind) -> &[u8] {
        self.0.get(&kind).map_or(&[], Vec::as_slice)
    }

    fn keep(&mut self, kind: PatchKind, mut message: Vec<u8>) {
        if kind != PatchKind::Unspecified {
            message.shrink_to_fit();
            self.0.insert(kind, message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(changed_line: u64) -> Vec<u8> {
        let line = |n: u64| {
            let value = if n == changed_line { 0 } else { n };
            format!("{n}: {:x}\n", value.wrapping_mul(0x9e37_79b9_7f4a_7c15))
        };
        String::from_iter((0..100_000).map(line)).into_bytes()
    }

    #[test]
    fn a_small_change_to_a_large_file_is_small_and_needs_its_base() {
        let (base, next) = (file(0), file(70_000));
        let patch = compress(&next, &base).unwrap();
        assert!(patch.len() < 1000, "{} bytes", patch.len());
        assert!(decompress(&patch, &base, next.len()).unwrap() == next);
        assert!(decompress(&patch, &file(5), next.len()).is_err());
    }

    #[test]
    fn only_a_message_of_a_known_kind_is_a_base_for_the_next() {
        let message = file(0)[..100_000].to_vec();
        let encoded = prost::Message::encode_to_vec(&message);
        let (mut sender, mut receiver) = <(Bases, Bases)>::default();
        let mut is_small = |kind| {
            let patch = sender.pack(kind, encoded.clone()).unwrap();
            let read = receiver.unpack::<Vec<u8>>(&patch, encoded.len()).unwrap();
            assert!(read == (message.clone(), encoded.len()));
            patch.data.len() < 200
        };
        let kinds = [
            PatchKind::Unspecified,
            PatchKind::Report,
            PatchKind::Traffic,
        ];
        assert_eq!(kinds.map(&mut is_small), [false; 3]);
        assert_eq!(kinds.map(&mut is_small), [false, true, true]);
    }

    #[test]
    fn what_exceeds_the_limit_is_refused() {
        let compressed = compress(&[7; 1000], &[]).unwrap();
        assert_eq!(decompress(&compressed, &[], 1000).unwrap(), [7; 1000]);
        assert!(decompress(&compressed, &[], 999).is_err());
    }
}
