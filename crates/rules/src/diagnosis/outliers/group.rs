//! Groups of URLs that fail together: all requests with one method, those under one path prefix, or those
//! that are unlike any which the service has served.
//!
//! A group is stored like a URL, with a marker in its hash. Agents report it without a kind, so that
//! an older control plane ignores it.

use super::{OutlierCandidate, SMALL_PART};

/// The number of ways to group requests. Level 0 is the method, and each further level is the path
/// prefix with that many segments. The groups of one level do not overlap.
pub const LEVELS: usize = 4;

/// The maximum number of groups that are kept for one backend, across all agents.
pub const KEPT: usize = 2 * LEVELS + 1;

/// The hash of the group of unfamiliar requests, which has a level of its own.
pub const UNFAMILIAR: u64 = hash(LEVELS, 1);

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

    /// Returns whether this group's failures may keep a breaker closed. A path prefix must have had little
    /// of the traffic, because only the breaker can move a larger one.
    pub(super) fn may_be_blamed(&self) -> bool {
        let is_small = self.known_share().is_some_and(|share| share <= SMALL_PART);
        self.hash == UNFAMILIAR || (self.level() > Some(0) && is_small)
    }
}
