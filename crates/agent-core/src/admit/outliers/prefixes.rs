//! Hashes the first folders of a request's path, which often name a bucket or a tenant.

use fleet_rules::outliers::group::LEVELS;

use crate::admit::latency::request_class::SPREAD;

/// The hashes of a path's prefixes, shortest first, with 0 for those that the path lacks. Unlike a
/// URL's hash, they include identifiers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Prefixes(pub(crate) [u16; LEVELS - 1]);

impl Prefixes {
    /// Hashes the prefixes of `path`. The last segment belongs to none of them.
    #[inline]
    pub fn of(path: &str) -> Self {
        let mut prefixes = [0; LEVELS - 1];
        let mut hash = 0_u64;
        let mut depth = 0;
        for byte in path.bytes().skip(1) {
            hash = (hash.rotate_left(5) ^ u64::from(byte)).wrapping_mul(SPREAD);
            if byte == b'/' {
                prefixes[depth] = ((hash >> 48) as u16).max(1);
                depth += 1;
                if depth == prefixes.len() {
                    break;
                }
            }
        }
        Self(prefixes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_share_the_prefixes_of_their_common_folders() {
        let of = |path| Prefixes::of(path).0;
        assert_eq!(of("/photos"), [0; 3]);
        assert_eq!(of("/photos/a"), of("/photos/b"));
        assert_eq!(of("/a/b/c/d/e"), of("/a/b/c/f"));
        let [one, other] = ["/tenants/1234/a", "/tenants/5678/a"].map(of);
        assert!(one[0] == other[0] && one[1] != other[1] && one[2] == 0);
    }
}
