//! Tells an address that hangs from a request that is expensive.
//!
//! One request that waits long proves nothing, and the load balancer sends its address no other. The
//! next read therefore goes there as a probe. The address hangs if that read gets no response either.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use fleet_rules::rules::Mechanism;

use super::{Addresses, TargetAddress, balance::Time};
use crate::admit::latency::overdue::NOTICED;

/// How long a late response shows that the backend has expensive requests.
const LATE_COUNTS_FOR: Duration = Duration::from_secs(10);

/// What one backend's long waits have shown. Times come from [`Addresses::since_start`].
#[derive(Debug, Default)]
pub(super) struct Hangs {
    /// The hash of the address that the next read should probe, or 0.
    probe: AtomicU64,
    probed_at: Time,
    /// When an overdue request was last served, and how long it took.
    late_at: Time,
    late_after: Time,
}

impl Addresses {
    /// Asks for a probe of `target`, at which a request has hung since `sent`. Probes are rare, because
    /// each may make a client wait, and would lengthen the queue of an address that is only slow.
    pub fn ask_for_probe(&self, target: &TargetAddress, sent: Duration, now: Duration) {
        let (own, any) = (&target.balance.probed_at, &self.hangs.probed_at);
        let is_silent = target.balance.served_at() <= sent.max(now.saturating_sub(NOTICED));
        if is_silent
            && own.get() <= sent
            && now >= any.get() + NOTICED / 2
            && Mechanism::Probe.decides()
        {
            own.set(now);
            any.set(now);
            self.hangs.probe.store(target.salt().bits(), Relaxed);
        }
    }

    /// Returns the hash of the address that the calling request should probe, if there is one.
    pub fn take_probe(&self) -> Option<u64> {
        let probe = &self.hangs.probe;
        (probe.load(Relaxed) != 0).then(|| probe.swap(0, Relaxed))
    }

    /// Records that an overdue request was served after `waited`.
    pub(super) fn note_late_response(&self, waited: Duration, now: Duration) {
        self.hangs.late_at.set(now);
        self.hangs.late_after.set(waited);
    }

    /// Returns whether the backend has just served a request that waited about as long as `waited`.
    pub fn may_serve_after(&self, waited: Duration, now: Duration) -> bool {
        now < self.hangs.late_at.get() + LATE_COUNTS_FOR && waited < 2 * self.hangs.late_after.get()
    }
}
