//! Combines short vectored writes into a single buffer. hyper passes the headers and the body as
//! separate slices, and copying less than a page is cheaper than a vectored write.

use std::{cell::RefCell, io::IoSlice};

/// The largest vectored write, in bytes, whose slices are copied into one buffer. Copying so little
/// is cheaper than writing the slices separately.
const SHORT: usize = 2048;

thread_local! {
    static SPACE: RefCell<[u8; SHORT]> = const { RefCell::new([0; SHORT]) };
}

/// Writes `slices` to `to`. If their total size is small, they are copied into one buffer and
/// passed to `whole`, because that is cheaper than a vectored write. Larger writes are passed to
/// `each` unchanged.
pub(crate) fn write<W, T>(
    to: W,
    slices: &[IoSlice<'_>],
    whole: impl FnOnce(W, &[u8]) -> T,
    each: impl FnOnce(W, &[IoSlice<'_>]) -> T,
) -> T {
    if let [only] = slices {
        return whole(to, only);
    }
    SPACE.with_borrow_mut(|space| {
        let mut end = 0;
        for slice in slices {
            let Some(cell) = space.get_mut(end..end + slice.len()) else {
                return each(to, slices);
            };
            cell.copy_from_slice(slice);
            end += slice.len();
        }
        whole(to, &space[..end])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes written and the number of slices that they were written in.
    fn written(parts: &[&[u8]]) -> (Vec<u8>, usize) {
        let slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let whole = |(), bytes: &[u8]| (bytes.to_vec(), 1);
        let each = |(), slices: &[IoSlice<'_>]| {
            let bytes = slices.iter().flat_map(|slice| slice.to_vec()).collect();
            (bytes, slices.len())
        };
        write((), &slices, whole, each)
    }

    #[test]
    fn short_slices_go_as_one_and_nothing_is_lost() {
        let long = vec![b'x'; SHORT - 3];
        for (parts, pieces) in [
            (&[][..], 1),
            (&[&b"head"[..]], 1),
            (&[b"head", b"", b"body"], 1),
            (&[b"abc", &long], 1),
            (&[b"abcd", &long], 2),
        ] {
            assert_eq!(written(parts), (parts.concat(), pieces));
        }
        let only = vec![b'x'; 2 * SHORT];
        assert_eq!(written(&[&only]), (only, 1));
    }
}
