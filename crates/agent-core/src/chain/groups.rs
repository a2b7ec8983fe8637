//! Turns shed keys into the groups that stand for them in `baggage`, which services also send to third
//! parties.
//!
//! A group is 16 bits of a keyed hash of the shed key and the hour. The key keeps a third party from
//! trying all user IDs, and the hour keeps it from following a user. Only the first agent of a chain
//! computes the group, so agents that disagree about the key or the hour merely give a user two groups.
//!
//! The key comes from the first of these that an agent has:
//!
//! 1. The fleet's ID. It is random, replicas share it, agents save it, and the API gives it only to agents.
//! 2. The text of the fleet file, if the agent runs without a control plane.
//! 3. A random value, until a new agent has reached a control plane.

use std::{
    fmt,
    hash::Hasher,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use fleet_rules::shed::ShedKey;

/// Stands for a shed key. Its 16 bits are enough to shed evenly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Group(pub(super) u16);

impl Group {
    pub(crate) fn key(self) -> ShedKey {
        ShedKey::of(&self.0.to_be_bytes())
    }
}

/// The key of the hash. A request that reads it during a change may get one old half, which is harmless.
pub(crate) struct GroupSecret([AtomicU64; 2]);

impl GroupSecret {
    pub(crate) fn random() -> Self {
        let halves: [u64; 2] = uuid::Uuid::new_v4().as_u64_pair().into();
        Self(halves.map(AtomicU64::new))
    }

    /// Replaces the key with one that every agent derives from `shared`, unless that is empty.
    pub(crate) fn derive_from(&self, shared: &str) {
        if !shared.is_empty() {
            for (index, half) in (0..).zip(&self.0) {
                half.store(sip_hash([index, 0], shared.as_bytes()), Relaxed);
            }
        }
    }

    /// Returns the group of `key` during `hour`.
    pub(crate) fn group(&self, key: ShedKey, hour: u64) -> Group {
        let secret = self.0.each_ref().map(|half| half.load(Relaxed));
        let message = [key.bits(), hour].map(u64::to_le_bytes);
        Group(sip_hash(secret, message.as_flattened()) as u16)
    }
}

impl fmt::Debug for GroupSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupSecret").finish_non_exhaustive()
    }
}

/// Returns the SipHash-2-4 of `message`.
#[expect(
    deprecated,
    reason = "the replacement takes no key, and may differ between versions of Rust"
)]
fn sip_hash([first, second]: [u64; 2], message: &[u8]) -> u64 {
    let mut hasher = std::hash::SipHasher::new_with_keys(first, second);
    hasher.write(message);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(secret: &GroupSecret, hour: u64) -> Vec<Group> {
        let users = (1..=1000).map(|user| ShedKey::of(user.to_string().as_bytes()));
        users.map(|user| secret.group(user, hour)).collect()
    }

    fn derived(shared: &str) -> GroupSecret {
        let secret = GroupSecret::random();
        secret.derive_from(shared);
        secret
    }

    #[test]
    fn groups_agree_only_for_the_same_secret_and_hour() {
        let own = groups(&derived("fleet"), 7);
        let same = |other: Vec<Group>| own.iter().zip(&other).filter(|(a, b)| a == b).count();
        assert_eq!(same(groups(&derived("fleet"), 7)), own.len());
        assert!(same(groups(&derived("fleet"), 8)) < 3);
        assert!(same(groups(&derived("other"), 7)) < 3);
    }

    #[test]
    fn an_agent_that_shares_nothing_has_its_own_secret() {
        assert_ne!(groups(&derived(""), 7), groups(&derived(""), 7));
    }

    /// Agents of different versions must agree, so the hash is compared with its authors' test vector.
    #[test]
    fn the_hash_is_sip_hash() {
        let key = [0x0706_0504_0302_0100, 0x0f0e_0d0c_0b0a_0908];
        assert_eq!(sip_hash(key, &Vec::from_iter(0..15)), 0xa129_ca61_49be_45e5);
    }
}
