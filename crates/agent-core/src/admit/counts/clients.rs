//! Finds the users that send the most requests while a service is shedding load. A user is
//! identified by the request's load-shedding key (shed key). Each core counts its own requests, and
//! stores the list of the busiest keys in the whole fleet.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use arc_swap::ArcSwapOption;
use fleet_rules::{Priority, heavy_clients::HeavyClients, shed::ShedKey};
use parking_lot::Mutex;

/// The maximum number of shed keys (typically users) whose requests are counted at a time. The
/// counts are approximate (Misra and Gries, 1982): after `n` requests, each count is too low by at
/// most `n / COUNTED`.
const COUNTED: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct BusiestClients {
    is_counting: AtomicBool,
    /// The number of requests from each of the busiest users. Requests use `try_lock`: if the lock
    /// is busy, the request goes uncounted instead of blocking.
    counts: Mutex<ClientCounts>,
    pub(crate) heavy: ArcSwapOption<HeavyClients>,
}

/// The number of requests of each priority, in total and for each of the busiest shed keys
/// (typically users).
#[derive(Debug, Default)]
pub(crate) struct ClientCounts {
    pub(crate) all: [u32; Priority::ALL.len()],
    pub(crate) keys: Vec<((Priority, u64), u32)>,
}

impl BusiestClients {
    pub(crate) fn set_counting(&self, is_on: bool) {
        if self.is_counting.swap(is_on, Relaxed) && !is_on {
            self.heavy.store(None);
            self.take();
        }
    }

    pub(crate) fn count(&self, priority: Priority, key: Option<ShedKey>) {
        if self.is_counting.load(Relaxed)
            && let Some(mut counts) = self.counts.try_lock()
        {
            counts.add(priority, key);
        }
    }

    pub(crate) fn heavy(&self) -> Option<Arc<HeavyClients>> {
        self.is_counting
            .load(Relaxed)
            .then(|| self.heavy.load_full())?
    }

    /// Returns and resets the request counts of the busiest users.
    pub(crate) fn take(&self) -> ClientCounts {
        std::mem::take(&mut self.counts.lock())
    }
}

impl ClientCounts {
    fn add(&mut self, priority: Priority, key: Option<ShedKey>) {
        let all = &mut self.all[priority as usize];
        *all = all.saturating_add(1);
        let Some(key) = key.map(|key| (priority, key.bits())) else {
            return;
        };
        if let Some((_, count)) = self.keys.iter_mut().find(|(known, _)| *known == key) {
            *count = count.saturating_add(1);
        } else if self.keys.len() < COUNTED {
            self.keys.push((key, 1));
        } else {
            self.keys.retain_mut(|(_, count)| {
                *count -= 1;
                *count > 0
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heavy_key_is_found_among_thousands() {
        let callers = BusiestClients::default();
        let heavy = ShedKey::of(b"heavy");
        callers.count(Priority::Low, Some(heavy));
        callers.set_counting(true);
        for n in 0..10_000_u32 {
            let light = ShedKey::of(&n.to_le_bytes());
            callers.count(
                Priority::Normal,
                Some(if n % 5 == 0 { heavy } else { light }),
            );
        }
        let counts = callers.take();
        assert_eq!(counts.all, [0, 0, 10_000, 0]);
        let (key, count) = counts.keys.iter().max_by_key(|(_, count)| *count).unwrap();
        assert_eq!(*key, (Priority::Normal, heavy.bits()));
        assert!((1850..=2000).contains(count), "{count}");
    }
}
