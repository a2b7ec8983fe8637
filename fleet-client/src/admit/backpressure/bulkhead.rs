//! Tracks whose requests occupy a backend, and enforces the [cap](Cap) on one client or route.
//!
//! A request is tracked only if it is capped or has waited for a second, so quick requests take no lock.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
};

use breaker_core::{
    Priority, Timestamp,
    backpressure::{Cap, Held, Holders},
};
use parking_lot::Mutex;

use crate::admit::{
    backend::{Backend, Shard},
    service::{RequestInfo, Service},
};

/// The cap that applies at one backend.
#[derive(Debug, Default)]
pub(crate) struct CurrentCap {
    /// The key of the capped client or route, or 0.
    key: AtomicU64,
    /// The bits of [`Cap::admitted`].
    admitted: AtomicU64,
    /// The capped requests that have arrived since the background task last took the count.
    pub(crate) arrivals: AtomicU32,
    /// A description of one capped request, for `rampctl explain`.
    pub(crate) example: Mutex<String>,
}

fn keys(info: &RequestInfo) -> [u64; 3] {
    let [url, group] = info.kind.kinds();
    [info.client, url, group]
}

impl CurrentCap {
    pub(crate) fn set(&self, cap: Option<Cap>) {
        let cap = cap.unwrap_or_default();
        self.admitted.store(cap.admitted.to_bits(), Relaxed);
        if self.key.swap(cap.key, Relaxed) != cap.key {
            self.example.lock().clear();
        }
    }

    /// Returns the share of such requests that is admitted, if the request is capped.
    #[inline]
    pub(crate) fn share_for(&self, info: &RequestInfo) -> Option<f64> {
        let key = self.key.load(Relaxed);
        (key != 0 && keys(info).contains(&key)).then(|| f64::from_bits(self.admitted.load(Relaxed)))
    }
}

/// One core's tracked requests, by a number that is unique among them.
#[derive(Debug, Default)]
pub(crate) struct TrackedRequests(Mutex<BTreeMap<u64, Request>>);

#[derive(Debug)]
struct Request {
    keys: [u64; 3],
    priority: Priority,
    sent: Timestamp,
}

/// Tracks one request until it is dropped.
#[derive(Debug)]
pub(crate) struct Tracked(Arc<Shard>, u64);

impl Tracked {
    pub(crate) fn new(shard: &Arc<Shard>, info: &RequestInfo, sent: Timestamp) -> Self {
        let mut requests = shard.tracked.0.lock();
        let number = requests.last_key_value().map_or(0, |(last, _)| last + 1);
        let (keys, priority) = (keys(info), info.priority);
        requests.insert(
            number,
            Request {
                keys,
                priority,
                sent,
            },
        );
        Self(shard.clone(), number)
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.0.tracked.0.lock().remove(&self.1);
    }
}

impl Backend {
    /// Sums up the tracked requests, and stops counting the capped ones against the learned limit. They
    /// could otherwise fill a limit that was lowered because of them.
    pub(crate) fn holders(&self, now: Timestamp) -> Holders {
        let capped = self.shared.cap.key.load(Relaxed);
        let mut holders = Holders::default();
        let mut exempt = [0; Priority::ALL.len()];
        for shard in &self.shards {
            for Request {
                keys,
                priority,
                sent,
            } in shard.tracked.0.lock().values()
            {
                let held = Held::new(1.0, now.since(*sent).as_secs_f64());
                holders.all += held;
                for key in keys.iter().filter(|key| **key != 0) {
                    *holders.by_key.entry(*key).or_default() += held;
                }
                exempt[*priority as usize] += u32::from(capped != 0 && keys.contains(&capped));
            }
        }
        self.shared.learned_slots.set_exempt(exempt);
        holders
    }
}

impl Service {
    /// Describes a request that was rejected or moved, in case a backend has capped its client or route.
    #[doc(hidden)]
    pub fn describe_if_capped(&self, info: &RequestInfo, describe: impl Fn() -> String) {
        for cap in self.regions.iter().map(|region| &region.shared.cap) {
            if cap.share_for(info).is_some()
                && let Some(mut example) = cap.example.try_lock()
                && example.is_empty()
            {
                *example = describe();
            }
        }
    }
}
