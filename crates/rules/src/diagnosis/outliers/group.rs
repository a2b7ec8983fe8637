//! Groups of URLs that fail together: all requests with one method, or under one path prefix.
//!
//! A group is stored like a URL, with a marker in its hash. Agents report it without a kind, so that
//! an older control plane ignores it.

use super::{OutlierCandidate, SMALL_PART};

/// The number of ways to group requests. Level 0 is the method, and each further level is the path
/// prefix with that many segments. The groups of one level do not overlap.
pub const LEVELS: usize = 4;

/// The maximum number of groups that are kept for one backend, across all agents.
pub const KEPT: usize = 2 * LEVELS;

const MARK: u64 = u32::from_be_bytes(*b"grup") as u64;

/// Returns the hash of the group with this `level` and `key`.
pub const fn hash(level: usize, key: u16) -> u64 {
    (MARK << 32) | ((level as u64) << 16) | key as u64
}

/// Returns the level of the group with this hash, or `None` if the hash is not that of a group.
pub fn level(hash: u64) -> Option<usize> {
    (hash >> 32 == MARK).then_some(usize::from((hash >> 16) as u16))
}

impl OutlierCandidate {
    pub(crate) fn level(&self) -> Option<usize> {
        level(self.hash)
    }

    /// Returns whether this is a path prefix that only retries or new requests can make into most
    /// of the traffic. A larger one must be able to open the breaker, which alone can move it.
    pub(super) fn is_small_prefix(&self) -> bool {
        self.level() > Some(0) && self.known_share().is_some_and(|share| share <= SMALL_PART)
    }
}
