//! The statistics by which an agent balances requests between addresses. All cores share them, so
//! the number of cores does not change where a request goes.
//!
//! A request must write its address's count of requests in flight when it starts and when it ends.
//! The other statistics share that cache line, and nothing else does, so they cost no further
//! transfer between cores. No update waits. If two cores race, one latency sample may be lost.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use fleet_rules::endpoints::{
    Ending,
    cost::{Cost, Misses},
    peak_ewma::PeakEwma,
    resets::Resets,
};

use super::TargetAddress;

/// How long an address stays marked as overloaded after it has repeatedly rejected requests. The
/// mark must expire, because a standby receives only retries, and the mark keeps retries away.
const REFUSALS_COUNT_FOR: Duration = Duration::from_secs(3);

/// What a load balancer tries to spread evenly. An idle tunnel costs an endpoint far less than a
/// running request, so each is compared only with its own kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Ordinary requests.
    Requests,
    /// WebSockets and other upgraded connections.
    Tunnels,
}

/// One address's statistics for load balancing. Times come from
/// [`Addresses::since_start`](super::Addresses::since_start).
#[derive(Debug, Default)]
#[repr(C, align(128))]
pub struct Balance {
    /// The number of requests that have started, which is also the number of the last one.
    begun: AtomicU64,
    ended: AtomicU64,
    latency_seconds: AtomicU64,
    latency_at: Time,
    misses: AtomicU64,
    /// The number of the first request in the current series of errors, or 0 if there is none.
    first_error: AtomicU64,
    /// When the newest of the served requests was sent, and how long it waited for its response.
    served_sent: Time,
    served_after: Time,
    tunnels: AtomicU32,
    // The remaining fields are written only after errors and hangs.
    resets: AtomicU64,
    refused_at: Time,
    /// When the first and the last of the requests that now hang were sent.
    first_hang: Time,
    last_hang: Time,
    pub(super) probed_at: Time,
}

#[derive(Debug, Default)]
pub(super) struct Time(AtomicU64);

impl Time {
    pub(super) fn get(&self) -> Duration {
        Duration::from_nanos(self.0.load(Relaxed))
    }

    pub(super) fn set(&self, time: Duration) {
        self.0.store(time.as_nanos() as u64, Relaxed);
    }
}

impl Balance {
    /// Counts a request as in flight until [`Self::leave`], and returns its sequence number.
    #[inline]
    pub fn enter(&self) -> u64 {
        self.begun.fetch_add(1, Relaxed) + 1
    }

    /// Counts the end of a request.
    #[inline]
    pub fn leave(&self) {
        self.ended.fetch_add(1, Relaxed);
    }

    /// Returns the address's cost for more of `work`.
    #[inline]
    pub fn cost(&self, work: Work) -> Cost {
        let load = match work {
            Work::Requests => {
                let ended = self.ended.load(Relaxed);
                self.begun.load(Relaxed).saturating_sub(ended) as u32
            }
            Work::Tunnels => self.tunnels.load(Relaxed),
        };
        Cost::new(self.latency(), self.misses(), load)
    }

    /// Returns the address's recent unsuccessful requests.
    #[inline]
    pub fn misses(&self) -> Misses {
        Misses::from_bits(self.misses.load(Relaxed))
    }

    /// Records how the request with the sequence number `number` ended. An endpoint that fails new
    /// requests may still finish older ones, so those do not show that it has recovered.
    #[inline]
    pub fn record(&self, number: u64, ending: Ending) {
        let first_error = self.first_error.load(Relaxed);
        match ending {
            Ending::Served(_) if number < first_error => return,
            Ending::Abandoned => {}
            _ if ending.is_error() == (first_error > 0) => {}
            _ if ending.is_error() => self.first_error.store(number, Relaxed),
            _ => self.first_error.store(0, Relaxed),
        }
        update(&self.misses, |bits| {
            Misses::from_bits(bits).with(ending).to_bits()
        });
    }

    /// Clears the misses of an ejected address, so that it returns without a penalty.
    pub(super) fn forget_misses(&self) {
        self.misses.store(Misses::default().to_bits(), Relaxed);
    }

    #[inline]
    fn latency(&self) -> PeakEwma {
        let seconds = f64::from_bits(self.latency_seconds.load(Relaxed));
        PeakEwma::from_parts(seconds, self.latency_at.get())
    }

    fn set_latency(&self, latency: PeakEwma) {
        let (seconds, at) = latency.into_parts();
        self.latency_seconds.store(seconds.to_bits(), Relaxed);
        self.latency_at.set(at);
    }

    /// Records that a request has waited for `waited` at the time `at`, and may still fail.
    #[inline]
    pub fn waited_at_least(&self, waited: Duration, at: Duration) {
        let before = self.latency();
        let after = before.at_least(waited, at);
        if after.into_parts() != before.into_parts() {
            self.set_latency(after);
        }
    }

    /// Records a served request, whose response headers arrived at `at` after a wait of `waited`.
    #[inline]
    pub fn served(&self, waited: Duration, at: Duration) {
        self.set_latency(self.latency().with(waited, at));
        let sent = at.saturating_sub(waited);
        if sent > self.served_sent.get() {
            self.served_sent.set(sent);
            self.served_after.set(waited);
        }
    }

    /// Returns the latency of the newest served request, if that request was sent after `time`.
    pub fn served_since(&self, time: Duration) -> Option<Duration> {
        (self.served_sent.get() > time).then(|| self.served_after.get())
    }

    /// Returns when the newest request that was served got its response.
    pub(super) fn served_at(&self) -> Duration {
        self.served_sent.get() + self.served_after.get()
    }

    /// Records that the request that was `sent` at the given time hangs. Each request may call this once.
    pub fn note_hang(&self, sent: Duration) {
        if self.first_hang.get() <= self.served_sent.get() {
            self.first_hang.set(sent);
        }
        self.last_hang.set(sent.max(self.last_hang.get()));
    }

    /// Returns whether two requests hang that were sent at least `apart`, and no newer one than the
    /// first has been served.
    pub fn hangs_twice(&self, apart: Duration) -> bool {
        let first = self.first_hang.get();
        first > self.served_sent.get() && self.last_hang.get() >= first + apart
    }

    /// Records that the address rejected a request as overloaded.
    pub fn note_refusal(&self, now: Duration) {
        self.refused_at.set(now);
    }

    /// Returns whether the address has just rejected its last two requests as overloaded.
    pub fn keeps_refusing(&self, now: Duration) -> bool {
        self.misses().keeps_refusing() && now < self.refused_at.get() + REFUSALS_COUNT_FOR
    }

    /// Returns the address's recently broken connections.
    pub fn resets(&self) -> Resets {
        Resets::from_bits(self.resets.load(Relaxed))
    }

    /// Changes the address's record of broken connections.
    #[inline]
    pub fn update_resets(&self, change: impl Fn(Resets) -> Resets) {
        update(&self.resets, |bits| {
            change(Resets::from_bits(bits)).to_bits()
        });
    }
}

/// Applies `change` to a shared value, without a write if the value stays the same.
#[inline]
fn update(value: &AtomicU64, change: impl Fn(u64) -> u64) {
    let changed = |before| Some(change(before)).filter(|after| *after != before);
    let _ = value.try_update(Relaxed, Relaxed, changed);
}

/// A guard that counts one tunnel to an address until it is dropped.
#[derive(Debug)]
pub struct CountedTunnel(Arc<TargetAddress>);

impl Drop for CountedTunnel {
    fn drop(&mut self) {
        self.0.balance.tunnels.fetch_sub(1, Relaxed);
    }
}

impl TargetAddress {
    /// Returns this address's statistics for load balancing.
    #[inline]
    pub fn balance(&self) -> &Balance {
        &self.balance
    }

    /// Counts a tunnel to this address. Call this before the handshake, so that tunnels which open
    /// at the same time go to different addresses.
    pub fn count_tunnel(self: &Arc<Self>) -> CountedTunnel {
        self.balance.tunnels.fetch_add(1, Relaxed);
        CountedTunnel(self.clone())
    }
}
