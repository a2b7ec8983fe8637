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

use fleet_rules::{
    Priority, Timestamp,
    backpressure::{Cap, Held, Holders},
};
use parking_lot::Mutex;
use rampmeter_api::v1;

use crate::admit::{
    backend::{Backend, Shard},
    service::RequestInfo,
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
}

fn keys(info: &RequestInfo) -> [u64; 3] {
    let [url, group] = info.kind.kinds();
    [info.client, url, group]
}

impl CurrentCap {
    pub(crate) fn set(&self, cap: Option<Cap>) {
        let cap = cap.unwrap_or_default();
        self.admitted.store(cap.admitted.to_bits(), Relaxed);
        self.key.store(cap.key, Relaxed);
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
    has_slot: bool,
}

/// Tracks one request until it is dropped.
#[derive(Debug)]
pub(crate) struct Tracked(Arc<Shard>, u64);

impl Tracked {
    pub(crate) fn new(
        shard: &Arc<Shard>,
        info: &RequestInfo,
        sent: Timestamp,
        has_slot: bool,
    ) -> Self {
        let mut requests = shard.tracked.0.lock();
        let number = requests.last_key_value().map_or(0, |(last, _)| last + 1);
        let (keys, priority) = (keys(info), info.priority);
        requests.insert(
            number,
            Request {
                keys,
                priority,
                sent,
                has_slot,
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
                has_slot,
            } in shard.tracked.0.lock().values()
            {
                let held = Held::new(1.0, now.since(*sent).as_secs_f64());
                holders.all += held;
                holders
                    .clients
                    .extend(Some(keys[0]).filter(|client| *client != 0));
                for key in keys.iter().filter(|key| **key != 0) {
                    *holders.by_key.entry(*key).or_default() += held;
                }
                let is_capped = capped != 0 && keys.contains(&capped);
                exempt[*priority as usize] += u32::from(*has_slot && is_capped);
            }
        }
        self.shared.learned_slots.set_exempt(exempt);
        holders
    }

    /// Describes the oldest capped request in flight, so that the control plane can name its route.
    pub(crate) fn capped_request(&self) -> Option<v1::CappedRequest> {
        let key = Some(self.shared.cap.key.load(Relaxed)).filter(|key| *key != 0)?;
        let of_shards = self.shards.iter().filter_map(|shard| {
            let requests = shard.tracked.0.lock();
            let capped = requests.values().filter(|one| one.keys.contains(&key));
            capped.map(|one| (one.sent, one.keys)).min()
        });
        let (_, [client, _, group]) = of_shards.min()?;
        let mut capped = v1::CappedRequest::default();
        (capped.key, capped.is_client, capped.group) = (key, client == key, group as u32);
        Some(capped)
    }
}

#[cfg(test)]
mod tests {
    use fleet_rules::{BackendName, traffic::Method};

    use super::*;
    use crate::admit::{backend::BackendIndex, latency::request_class::RequestClass};

    #[test]
    fn a_cap_is_described_by_the_route_of_its_oldest_request() {
        let name = BackendName::parse("pay/r").expect("a name");
        let backend = Backend::new(name, BackendIndex(0), 2, Arc::default(), Default::default());
        let request = |client, path, route| RequestInfo {
            client,
            kind: RequestClass::of("GET", path, Some(0)).on_route(route, Method::Get),
            ..RequestInfo::default()
        };
        let requests = [
            request(1, "/a", 7),
            request(2, "/b", 8),
            request(2, "/c", 9),
        ];
        let _tracked = Vec::from_iter((0..).zip(&requests).map(|(nth, info)| {
            let sent = Timestamp::from_millis(nth);
            Tracked::new(&backend.shards[nth as usize % 2], info, sent, true)
        }));
        let described = |key| {
            let cap = Cap {
                key,
                ..Default::default()
            };
            backend.shared.cap.set(Some(cap));
            let capped = backend.capped_request()?;
            Some((capped.is_client, capped.group))
        };
        let [_, older, newer] = requests.map(|info| info.kind);
        assert_eq!(described(2), Some((true, older.group())));
        assert_eq!(described(newer.url), Some((false, newer.group())));
        assert_eq!([described(0), described(3)], [None, None]);
    }
}
