//! Buffers the quota leases that are waiting to be sent to one agent. Only the newest lease for
//! each quota is kept, so a slow agent cannot make the buffer grow.

use std::collections::BTreeMap;

use fleet_rules::{Timestamp, ids::ServiceName};
use parking_lot::Mutex;
use rampmeter_api::{convert::duration, v1};
use tokio::sync::Notify;

/// Identifies a quota by its service and the hash of its key. The hash is 0 if the quota has no
/// key.
pub(crate) type QuotaName = (ServiceName, u64);

/// One agent's share of a quota, valid for a limited time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Lease {
    /// The rate that the agent may admit, in requests per second.
    pub rate: f64,
    /// The fallback rate that the agent may admit after the lease expires, in requests per second.
    pub alone: f64,
    /// The time at which the lease expires, on the store's clock.
    pub expires: Timestamp,
}

/// The quota leases that are waiting to be written to one agent's stream.
#[derive(Debug, Default)]
pub(crate) struct QuotaOutbox {
    waiting: Mutex<BTreeMap<QuotaName, Lease>>,
    filled: Notify,
}

impl QuotaOutbox {
    /// Queues quota leases for sending to the agent. Each new lease replaces any unsent lease for
    /// the same quota.
    pub(crate) fn put(&self, leases: impl IntoIterator<Item = (QuotaName, Lease)>) {
        self.waiting.lock().extend(leases);
        self.filled.notify_one();
    }

    /// Waits until quota leases have been queued for sending to the agent. This method is cancel
    /// safe.
    pub(crate) async fn filled(&self) {
        self.filled.notified().await;
    }

    /// Removes the queued quota leases and returns them as a message to send to the agent at `now`,
    /// or `None` if nothing is queued. Expired leases are included, because they still tell the
    /// agent its fallback rate (the rate to admit after expiry).
    pub(crate) fn take(&self, now: Timestamp) -> Option<v1::QuotaGrant> {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let quota = |((service, key_hash), lease): (QuotaName, Lease)| v1::Quota {
            service: service.as_str().to_owned(),
            key_hash,
            rate: lease.rate,
            expires_in: Some(duration(now.until(lease.expires))),
            rate_alone: lease.alone,
        };
        let quotas: Vec<_> = waiting.into_iter().map(quota).collect();
        (!quotas.is_empty()).then_some(v1::QuotaGrant { quotas })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_slow_reader_finds_the_newest_grant_of_each_quota_only() {
        let pay = ServiceName::new("pay").expect("a valid name");
        let slot = QuotaOutbox::default();
        for millis in 0..1_000 {
            let lease = Lease {
                rate: millis as f64,
                alone: 1.0,
                expires: Timestamp::from_millis(millis) + Duration::from_secs(2),
            };
            slot.put([0, 7].map(|key| ((pay.clone(), key), lease)));
        }
        let taken = slot.take(Timestamp::from_millis(1_999)).expect("something");
        let rates: Vec<_> = taken.quotas.iter().map(|q| (q.key_hash, q.rate)).collect();
        assert_eq!(rates, [(0, 999.0), (7, 999.0)]);
        let left = taken.quotas[0].expires_in.expect("set");
        assert_eq!(left, duration(Duration::from_secs(1)));
        assert_eq!(slot.take(Timestamp::from_millis(1_999)), None);
    }
}
