//! Compresses messages on the agents' stream with Zstandard.

use std::io::{self, Read, Write};

use zstd::stream::{read::Decoder, write::Encoder};

/// The base-2 logarithm of the distance at which a repetition is found. It spans the largest message and
/// its base.
const WINDOW_LOG: u32 = 24;

/// Compresses `bytes`. What they have in common with `base`, which may be empty, takes almost no room.
///
/// # Errors
/// Fails if there is not enough memory.
pub fn compress(bytes: &[u8], base: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = Encoder::with_ref_prefix(Vec::new(), 0, base)?;
    encoder.set_pledged_src_size(Some(bytes.len() as u64))?;
    encoder.window_log(WINDOW_LOG)?;
    encoder.long_distance_matching(!base.is_empty())?;
    // The checksum reveals a wrong base.
    encoder.include_checksum(true)?;
    encoder.write_all(bytes)?;
    encoder.finish()
}

/// Reverses [`compress`], given the same `base`.
///
/// # Errors
/// Fails if `compressed` is damaged, needs another base, or holds more than `limit` bytes.
pub fn decompress(compressed: &[u8], base: &[u8], limit: usize) -> io::Result<Vec<u8>> {
    let mut decoder = Decoder::with_ref_prefix(compressed, base)?;
    decoder.window_log_max(WINDOW_LOG)?;
    let mut bytes = Vec::new();
    decoder.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > limit {
        return Err(io::Error::other(format!("it has over {limit} bytes")));
    }
    Ok(bytes)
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
    fn what_exceeds_the_limit_is_refused() {
        let compressed = compress(&[7; 1000], &[]).unwrap();
        assert_eq!(decompress(&compressed, &[], 1000).unwrap(), [7; 1000]);
        assert!(decompress(&compressed, &[], 999).is_err());
    }
}
