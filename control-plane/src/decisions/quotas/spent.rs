//! Passes the token buckets between the granting loop and the [journal](crate::decisions::learned), so that a
//! restart gives no client a fresh quota.
//!
//! A bucket is saved as the time at which it will be full, which changes only when its client sends requests.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use fleet_rules::{Timestamp, ids::ServiceName};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::store::{SavedBuckets, SavedQuotas};

use crate::state::config::ActiveConfig;

/// A bucket that fills up within this time is not saved, because a restart takes about as long.
const SAVED_FROM: Duration = Duration::from_secs(15);

/// The maximum number of buckets that are saved, at 13 bytes each. The emptiest ones are preferred.
const MOST_SAVED: usize = 50_000;

#[derive(Debug, Default)]
pub(crate) struct Spent(Mutex<BTreeMap<ServiceName, Buckets>>);

/// The buckets of one service, each with the hash of its key.
#[derive(Debug, Default)]
struct Buckets {
    /// The Unix second in which each bucket will be full.
    own: Vec<(u64, u64)>,
    /// The tokens that are spent according to the journal, until the granting loop takes them.
    restored: Vec<(u64, f64)>,
}

impl Spent {
    /// Records the tokens that each bucket of a quota with this `rate` lacks.
    pub(super) fn show(
        &self,
        service: &ServiceName,
        rate: f64,
        spent: impl Iterator<Item = (u64, f64)>,
        now: Timestamp,
    ) {
        let slow = spent.filter(|(_, tokens)| tokens / rate >= SAVED_FROM.as_secs_f64());
        let full_at = |tokens: f64| (now.as_millis() as f64 / 1e3 + tokens / rate) as u64;
        let own = slow.map(|(key, tokens)| (key, full_at(tokens))).collect();
        self.0.lock().entry(service.clone()).or_default().own = own;
    }

    pub(super) fn take_restored(&self, service: &ServiceName) -> Vec<(u64, f64)> {
        let all = &mut *self.0.lock();
        all.get_mut(service)
            .map(|buckets| std::mem::take(&mut buckets.restored))
            .unwrap_or_default()
    }

    pub(super) fn retain(&self, keep: impl Fn(&ServiceName) -> bool) {
        self.0.lock().retain(|name, _| keep(name));
    }

    pub(in crate::decisions) fn save(&self, fleet: &ActiveConfig) -> Vec<u8> {
        let all = self.0.lock();
        let total: usize = all.values().map(|buckets| buckets.own.len()).sum();
        let mut saved = SavedQuotas::default();
        for (name, buckets) in all.iter().filter(|(_, buckets)| !buckets.own.is_empty()) {
            let Some(quota) = fleet
                .file
                .services
                .get(name)
                .and_then(|service| service.quota.as_ref())
            else {
                continue;
            };
            let mut own = buckets.own.clone();
            own.sort_by_key(|(_, full_at)| Reverse(*full_at));
            own.truncate((own.len() * MOST_SAVED).div_ceil(total));
            let mut wire = SavedBuckets::default();
            (wire.service, wire.rate) = (name.to_string(), quota.rate);
            (wire.keys, wire.full_at_seconds) = own.into_iter().unzip();
            saved.services.push(wire);
        }
        saved.encode_to_vec()
    }

    pub(in crate::decisions) fn restore(&self, fleet: &ActiveConfig, body: &[u8], now: Timestamp) {
        for wire in SavedQuotas::decode(body).unwrap_or_default().services {
            let Some((name, _)) = fleet.file.services.get_key_value(wire.service.as_str()) else {
                continue;
            };
            let tokens =
                |full_at: &u64| (*full_at as f64 - now.as_millis() as f64 / 1e3) * wire.rate;
            let spent = wire
                .keys
                .iter()
                .copied()
                .zip(wire.full_at_seconds.iter().map(tokens));
            let restored = spent.filter(|(_, tokens)| *tokens > 0.0).collect();
            self.0.lock().entry(name.clone()).or_default().restored = restored;
        }
    }
}
