//! Collects a backend's counters from all cores, and attributes failures to individual URLs and
//! clients.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use fleet_rules::{ByPriority, Timestamp, window::SLOT};

use super::BackendState;
use crate::{
    admit::{
        backend::Backend,
        counts::recorder::{Counters, Tally},
        outliers::counts::OutlierTracker,
    },
    fleet::{
        queue::LocalQueue,
        report::{failures, seen},
    },
};

/// The time span over which this agent measures each priority's share of its own requests. The
/// control plane uses the same span for the fleet-wide shares.
const MIX_LASTS: Duration = Duration::from_secs(10);

impl BackendState {
    /// Collects the backend's new request counts from all CPU cores, and updates the queue estimate
    /// and concurrency limit. Returns whether any count had changed.
    pub fn drain(&mut self, now: Timestamp) -> bool {
        let news = self.count(now) | self.drain_samples(now);
        let waiting = self.waiting();
        if let Some(queue) = &mut self.queue {
            queue.follow(&self.backend, waiting, now);
            if queue.state().is_full {
                self.pending.heat(now);
            }
        }
        let patience = self.queue().patience;
        if let Some(limit) = &mut self.limit {
            if limit.follow(&self.backend, self.limit_settings, patience, now) {
                self.pending.note_news(now);
            }
            if limit.is_hot() {
                self.pending.heat(now);
            }
        }
        let shared = &self.backend.shared;
        if shared.failing.load(Relaxed) {
            self.blame(now);
        } else if self.pending.is_hot(now) {
            shared.failing.store(true, Relaxed);
        }
        news
    }

    /// Counts the successes that were waiting for the backend's turn in the previous slot, so that they
    /// do not dilute the failure that followed them.
    pub(in crate::fleet) fn count_earlier_successes(&mut self, now: Timestamp) {
        let mut read = self.read.get();
        let earlier = total(&self.backend).since(&read).quick_successes();
        read.add(&earlier);
        self.read.set(read);
        self.record(&earlier, Duration::ZERO, now - SLOT);
    }

    fn count(&mut self, now: Timestamp) -> bool {
        let read = total(&self.backend);
        let delta = read.since(&self.read.get());
        if delta.is_zero() {
            return false;
        }
        self.read.set(read);
        let shards = self.backend.shards.iter();
        let wanted = shards.map(|shard| shard.recorder.take_retry_after()).max();
        let wanted = wanted.unwrap_or_default();
        let counts_still = now.since(self.retry_after_at) < self.local.configured.window;
        if !wanted.is_zero() || !counts_still {
            self.retry_after = wanted;
            self.retry_after_at = now;
        }
        if delta.get(Tally::IdempotentDemand) > 0 {
            self.read_at = Some(now);
        }
        self.want(&delta, now);
        let queue = self.queue.get_or_insert_with(|| LocalQueue::new(now));
        let requests = delta.wanted().total() as u32;
        queue.want(requests.into());
        self.limit.get_or_insert_default().want(delta.wanted());
        self.record(&delta, wanted, now);
        true
    }

    fn record(&mut self, delta: &Counters, retry_after: Duration, at: Timestamp) {
        self.pending.add(at, delta, retry_after);
        self.local.record(at, seen(delta));
        self.local
            .breaker
            .record_failures(seen(delta), failures(delta));
    }

    /// Expires the outcomes per URL and client, and the diversions of URLs that get no requests.
    fn blame(&mut self, now: Timestamp) {
        let shared = &self.backend.shared;
        self.blame.expire(now, self.local.breaker.reach(now));
        if shared.moved.sweep(now) == 0 && !self.pending.is_hot(now) {
            shared.failing.store(false, Relaxed);
            // Discard the per-URL and per-client failure counts only if the breaker no longer needs
            // them. With little traffic, the breaker looks further back than its configured window
            // and still uses them.
            if self.local.breaker.reach(now) <= self.local.configured.window {
                self.blame = OutlierTracker::default();
            }
        }
    }

    fn want(&mut self, delta: &Counters, now: Timestamp) {
        let fades = now.since(self.wanted_at).as_secs_f64() / MIX_LASTS.as_secs_f64();
        let left = ByPriority(self.wanted.0.map(|rate| rate * (-fades).exp()));
        self.wanted = left + delta.wanted();
        // Demand also counts the requests that only looked for a trial lease.
        let reads = delta.get(Tally::IdempotentDemand) as f64;
        let share = reads / delta.get(Tally::Demand).max(1) as f64;
        self.wanted_reads = self.wanted_reads * (-fades).exp() + share * delta.wanted().total();
        self.wanted_at = now;
    }

    /// Tells requests which share of the demand is reads, because a throttle moves those first.
    pub(super) fn publish_read_share(&self) {
        let bits = (self.read_share() as f32).to_bits();
        self.backend.shared.read_share.store(bits, Relaxed);
    }

    pub(super) fn read_share(&self) -> f64 {
        (self.wanted_reads / self.wanted.total().max(f64::MIN_POSITIVE)).min(1.0)
    }

    /// Returns the number of requests that are waiting for response headers.
    pub(super) fn waiting(&self) -> u32 {
        let waited = self.read.get().get(Tally::Waited);
        let waits = self.read.get().get(Tally::Waits).wrapping_sub(waited);
        u32::try_from(waits).unwrap_or_default()
    }
}

pub(super) fn total(backend: &Backend) -> Counters {
    let mut sum = Counters::default();
    for shard in &backend.shards {
        sum.add(&shard.recorder.read());
    }
    sum
}
