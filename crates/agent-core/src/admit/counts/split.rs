//! The state of one traffic split, which sends part of a service's requests to another service (the
//! target), such as a canary. All cores share this state. It records whether the split is rolled
//! back, and counts the requests, failures and slow calls of both services.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
};

use fleet_rules::{ids::ServiceName, shed::ShedKey, split::USER_GROUPS};

/// The state of all traffic splits, each of which sends part of a service's requests to a target
/// service, such as a canary. The key is the original service and the target.
pub type SplitStates = BTreeMap<(ServiceName, ServiceName), Arc<SplitState>>;

#[derive(Debug, Clone, Copy)]
pub enum Version {
    /// The original service of a traffic split. It is named by the route, and gets all requests
    /// that the split does not send to its target.
    Own,
    Target,
}

#[derive(Debug, Clone, Copy)]
pub enum Count {
    Request,
    Failed,
    Slow,
}

/// A traffic split's counts of requests, failures and slow calls, indexed by [`Version`] (original
/// or target service) and then by [`Count`].
pub(crate) type SplitCounts = [[u64; 3]; 2];

/// The counts of requests, failures and slow calls at a traffic split's target service, indexed by
/// [`UserGroup`] and then by [`Count`].
pub(crate) type GroupCounts = [[u64; 3]; USER_GROUPS + 1];

/// The group that a user belongs to, so that failures at a traffic split's target can be counted
/// per group of users. Users are hashed into [`USER_GROUPS`] groups, and an extra group holds the
/// requests without a known user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserGroup(u32);

impl UserGroup {
    const UNKNOWN: Self = Self(USER_GROUPS as u32);

    /// Returns the group that `user` is hashed into for counting a traffic split's failures. Every
    /// agent computes the same group.
    pub fn of(user: Option<ShedKey>) -> Self {
        user.map_or(Self::UNKNOWN, |user| {
            Self((user.position(ShedKey::of(b"group"), 0) * USER_GROUPS as f64) as u32)
        })
    }
}

#[derive(Debug)]
pub struct SplitState {
    rolled_back: AtomicBool,
    /// The groups of users whose requests are failing at the split's target service, with one bit
    /// per [`UserGroup`]. All bits are cleared when the target responds successfully or the split
    /// is resumed.
    failing: AtomicU32,
    cores: Box<[OfCore]>,
}

/// One core's request counters for a traffic split. They get their own cache lines, because only
/// that core writes them.
#[derive(Debug, Default)]
#[repr(align(128))]
struct OfCore {
    own: [AtomicU64; 3],
    target: [[AtomicU64; 3]; USER_GROUPS + 1],
}

impl SplitState {
    pub(crate) fn new(cores: usize) -> Self {
        Self {
            rolled_back: AtomicBool::new(false),
            failing: AtomicU32::new(0),
            cores: (0..cores).map(|_| OfCore::default()).collect(),
        }
    }

    pub fn is_rolled_back(&self) -> bool {
        self.rolled_back.load(Relaxed)
    }

    /// Sets whether the traffic split is rolled back, which stops it from sending requests to its
    /// target service. Returns whether the value changed.
    pub(crate) fn set_rolled_back(&self, rolled_back: bool) -> bool {
        let has_changed = self.rolled_back.swap(rolled_back, Relaxed) != rolled_back;
        if has_changed {
            self.set_fails(false);
        }
        has_changed
    }

    /// Returns whether the latest response from the split's target service was a failure.
    pub fn fails(&self) -> bool {
        self.failing.load(Relaxed) != 0
    }

    /// Records whether the latest response from the split's target service failed. This is
    /// [`answered`](Self::answered) for a request whose user is unknown.
    pub fn set_fails(&self, fails: bool) {
        self.answered(UserGroup::UNKNOWN, fails);
    }

    /// Records whether the latest response from the split's target service failed, and for which
    /// group of users. The value is written only if it changes, because all cores read it.
    pub fn answered(&self, user: UserGroup, has_failed: bool) {
        let before = self.failing.load(Relaxed);
        let failing = if has_failed { before | 1 << user.0 } else { 0 };
        if failing != before {
            self.failing.store(failing, Relaxed);
        }
    }

    /// Records that the breaker of the split's target service rejected a request.
    ///
    /// The breaker may open before enough requests have failed to roll the split back. No further
    /// requests reach the target then, so the rollback would never happen. To prevent that, the
    /// rejection counts as a failure for one of the user groups whose requests have failed after
    /// the target's last success. If there is no such group, the rejection is not counted.
    pub fn count_refusal(&self, core: usize, user: UserGroup) {
        let failing = self.failing.load(Relaxed);
        if failing != 0 {
            let next =
                UserGroup((user.0 + failing.rotate_right(user.0).trailing_zeros()) % u32::BITS);
            self.count_at_target(core, next, Count::Request);
            self.count_at_target(core, next, Count::Failed);
        }
    }

    pub fn count(&self, core: usize, version: Version, count: Count) {
        match version {
            Version::Own => increment(&self.cores[core].own[count as usize]),
            Version::Target => self.count_at_target(core, UserGroup::UNKNOWN, count),
        }
    }

    pub fn count_at_target(&self, core: usize, user: UserGroup, count: Count) {
        increment(&self.cores[core].target[user.0 as usize][count as usize]);
    }

    /// Returns the total numbers of requests, failures and slow calls since the agent started,
    /// first for the split's original service and then for its target.
    pub fn counts(&self) -> SplitCounts {
        let groups = self.target_counts();
        [
            self.own_counts(),
            [0, 1, 2].map(|count| groups.iter().map(|group| group[count]).sum()),
        ]
    }

    pub(crate) fn own_counts(&self) -> [u64; 3] {
        self.sum(|core| &core.own)
    }

    pub(crate) fn target_counts(&self) -> GroupCounts {
        std::array::from_fn(|group| self.sum(|core| &core.target[group]))
    }

    fn sum(&self, counters: impl Fn(&OfCore) -> &[AtomicU64; 3]) -> [u64; 3] {
        [0, 1, 2].map(|count| {
            self.cores
                .iter()
                .map(|core| counters(core)[count].load(Relaxed))
                .sum()
        })
    }
}

fn increment(counter: &AtomicU64) {
    counter.store(counter.load(Relaxed) + 1, Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_count_against_the_users_whose_failures_opened_the_breaker() {
        for failed in [&[][..], &[3], &[3, 9], &[16]] {
            let state = SplitState::new(1);
            state.answered(UserGroup(1), true);
            state.answered(UserGroup(2), false);
            failed
                .iter()
                .for_each(|group| state.answered(UserGroup(*group), true));
            (0..=16).for_each(|group| state.count_refusal(0, UserGroup(group)));
            let counted = (0..=16).filter(|group| state.target_counts()[*group as usize][1] > 0);
            assert_eq!(Vec::from_iter(counted), failed);
        }
    }
}
