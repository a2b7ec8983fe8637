//! Recognises decisions that the control plane already has by their encoded bytes. After a restart,
//! thousands of reconnecting agents send the same decisions, and this avoids decoding every copy.

use std::{
    collections::HashSet,
    hash::{BuildHasher, RandomState},
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::HELD_KEPT;

/// The hashes of encoded decisions that agents have sent and that the control plane already has in
/// the same or a newer version. Such decisions need not be decoded again.
#[derive(Debug, Default)]
pub(crate) struct KnownBytes {
    inner: Mutex<Inner>,
    hasher: RandomState,
}

#[derive(Debug, Default)]
struct Inner {
    /// The configuration revision for which the hashes of known decisions are valid. The hashes are
    /// cleared when the revision changes, because a new configuration may remove backends.
    revision: u64,
    hashes: HashSet<u64>,
}

impl KnownBytes {
    /// Filters the encoded decisions that an agent sent (`held`), and returns only those that are
    /// not yet known under the configuration `revision`.
    pub(crate) fn without(&self, revision: u64, mut held: Vec<Bytes>) -> Vec<Bytes> {
        let inner = self.of(revision);
        held.retain(|bytes| !inner.hashes.contains(&self.hasher.hash_one(bytes)));
        held
    }

    /// Remembers that the control plane already has these encoded decisions, so that they are
    /// skipped when another agent sends them.
    pub(crate) fn add(&self, revision: u64, known: &[Bytes]) {
        if known.is_empty() {
            return;
        }
        let mut inner = self.of(revision);
        for bytes in known {
            // Clear the set of hashes when it is full, because agents can send any number of
            // different decisions. This is harmless: a forgotten decision is merely decoded again.
            if inner.hashes.len() >= 4 * HELD_KEPT {
                inner.hashes.clear();
            }
            inner.hashes.insert(self.hasher.hash_one(bytes));
        }
    }

    fn of(&self, revision: u64) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock();
        if inner.revision != revision {
            inner.revision = revision;
            inner.hashes.clear();
        }
        inner
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decisions_are_known_until_the_configuration_changes() {
        let known = KnownBytes::default();
        let held = ["pay/east is open", "pay/west is open"].map(Bytes::from);
        known.add(1, &held[..1]);
        assert_eq!(known.without(1, held.to_vec()), held[1..]);
        assert_eq!(known.without(2, held.to_vec()), held);
        assert_eq!(known.without(1, held.to_vec()), held);
    }

    #[test]
    fn those_that_somebody_makes_up_take_no_more_than_their_room() {
        let known = KnownBytes::default();
        let made_up = (0..5 * HELD_KEPT).map(|number| Bytes::from(number.to_string()));
        known.add(1, &made_up.collect::<Vec<_>>());
        assert!(known.of(1).hashes.len() <= 4 * HELD_KEPT);
    }
}
