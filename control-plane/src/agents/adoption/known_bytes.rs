//! Recognises already known decisions by their encoded bytes. After a restart, thousands of agents
//! bring the same decisions, and this avoids decoding them each time.

use std::{
    collections::HashSet,
    hash::{BuildHasher, RandomState},
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;

use super::HELD_KEPT;

/// The hashes of encoded decisions for which the control plane has the same or a newer version.
#[derive(Debug, Default)]
pub struct KnownBytes {
    inner: Mutex<Inner>,
    hasher: RandomState,
}

#[derive(Debug, Default)]
struct Inner {
    /// The configuration revision that the hashes are valid for. A new revision clears them,
    /// because it may remove backends.
    revision: u64,
    hashes: HashSet<u64>,
}

impl KnownBytes {
    /// Returns the encoded decisions in `held` that are not yet known for this configuration
    /// revision.
    pub fn without(&self, revision: u64, mut held: Vec<Bytes>) -> Vec<Bytes> {
        let inner = self.of(revision);
        held.retain(|bytes| !inner.hashes.contains(&self.hasher.hash_one(bytes)));
        held
    }

    /// Records that these encoded decisions are known.
    pub fn add(&self, revision: u64, known: &[Bytes]) {
        if known.is_empty() {
            return;
        }
        let mut inner = self.of(revision);
        for bytes in known {
            // Bound the set, because agents can send anything. A forgotten decision is merely
            // decoded again.
            if inner.hashes.len() >= 4 * HELD_KEPT {
                inner.hashes.clear();
            }
            inner.hashes.insert(self.hasher.hash_one(bytes));
        }
    }

    fn of(&self, revision: u64) -> MutexGuard<'_, Inner> {
        let mut inner = self.inner.lock().unwrap_or_else(PoisonError::into_inner);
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
