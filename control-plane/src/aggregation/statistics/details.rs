//! Tracks details of the requests to one backend: why they failed, how long they took, and which
//! URLs and clients the failures have in common.

use std::time::Duration;

use fleet_rules::{
    Buckets, FailureCounts, OutlierCandidate, OutlierKind, Timestamp, Window,
    outliers::{self, ACCUSED_KEPT, LEAST_SHARED, group},
};
use rampmeter_api::v1;

use super::{
    Noted, SPAN, TOOK_SPAN,
    backend::AgentStatistics,
    first_second,
    intake::{AGE_LIMIT_MS, COUNT_LIMIT, seen},
    seconds,
};

/// The maximum number of time slots of request outcomes that a report may contain for one URL or
/// client. It equals the limit for a whole backend.
const SLOTS_LIMIT: usize = 501;

/// The largest sample size, in requests, that an agent may claim for its estimate of a URL's or
/// client's share of traffic. It equals the number of requests that an agent with 16 cores
/// remembers.
const SHARED_LIMIT: u64 = 1024;

/// The maximum total latency accepted in one report, in microseconds: a million requests of one
/// minute each.
const TOOK_LIMIT_US: u64 = 60_000_000 * 1_000_000;

/// Failure causes and latency totals for each second of the last [`SPAN`], oldest first.
#[derive(Debug, Default)]
pub(super) struct RequestDetails(Buckets<Second>);

#[derive(Debug, Clone, Copy, Default)]
struct Second {
    failures: FailureCounts,
    /// Three totals for the requests in this second: their actual latency, their normal (baseline)
    /// latency, and the number of requests. Latencies are in microseconds.
    took: [u64; 3],
}

impl RequestDetails {
    pub(super) fn record(&mut self, wire: &v1::BackendReport, now: Timestamp) {
        let said = wire.failures.unwrap_or_default();
        let kept = |count: u64| count.min(COUNT_LIMIT);
        let failures = FailureCounts {
            connect: kept(said.connect),
            timeout: kept(said.timeout),
            reset: kept(said.reset),
            http_5xx: kept(said.http_5xx),
            grpc: kept(said.grpc),
            abandoned: kept(said.abandoned),
        };
        let took = [wire.took_us, wire.usual_us, wire.timed].map(|said| said.min(TOOK_LIMIT_US));
        let sum = self.0.at(self.0.newest().max(seconds(now)));
        sum.failures += failures;
        sum.took = added(sum.took, took);
    }

    pub(super) fn forget(&mut self, now: Timestamp) {
        self.0.keep_from(first_second(SPAN, now));
    }

    pub(super) fn failures(&self) -> FailureCounts {
        let mut sum = FailureCounts::default();
        self.0.since(0).for_each(|second| sum += second.failures);
        sum
    }

    /// Returns three totals for recent requests: their actual latency, their normal (baseline)
    /// latency, and the number of requests. Latencies are in microseconds.
    pub(super) fn took(&self, now: Timestamp) -> [u64; 3] {
        let recent = self.0.since(first_second(TOOK_SPAN, now));
        recent.fold([0; 3], |sum, second| added(sum, second.took))
    }
}

pub(super) fn added(one: [u64; 3], other: [u64; 3]) -> [u64; 3] {
    std::array::from_fn(|i| one[i].saturating_add(other[i]))
}

impl AgentStatistics {
    /// Records the URLs and clients that an agent blames for failures, which lets the breaker
    /// discount those failures. The counts are capped at the agent's own outcomes, so that it can
    /// only discount failures that it reported itself. Call this after recording the same report's
    /// outcomes.
    pub(super) fn record_accused(
        &mut self,
        wire: &v1::BackendReport,
        now: Timestamp,
        cut: &mut Noted,
    ) {
        for sent in wire.accused.iter().take(ACCUSED_KEPT + group::KEPT) {
            let kind = match sent.kind() {
                v1::AccusedKind::Url => OutlierKind::Url,
                v1::AccusedKind::Caller => OutlierKind::Caller,
                v1::AccusedKind::Unspecified if group::level(sent.hash).is_some() => {
                    OutlierKind::Url
                }
                v1::AccusedKind::Unspecified => continue,
            };
            let mut window = Window::default();
            for slot in sent.slots.iter().rev().take(SLOTS_LIMIT) {
                if slot.age_ms <= AGE_LIMIT_MS {
                    let at = now - self.flight - Duration::from_millis(u64::from(slot.age_ms));
                    window.add(at, seen(&wire.backend, slot, u32::MAX, cut));
                }
            }
            let share = if sent.share.is_finite() {
                sent.share.clamp(0.0, 1.0)
            } else {
                0.0
            };
            let accused = OutlierCandidate {
                kind,
                hash: sent.hash,
                window: window.within(&self.window),
                share,
                share_of: sent
                    .share_of
                    .map_or(LEAST_SHARED, u64::from)
                    .min(SHARED_LIMIT),
            };
            // If the agent has reported this URL or client before, set the earlier sample size to
            // 0, so that only the latest estimate of its share of traffic is used.
            let same = |a: &&mut OutlierCandidate| (a.kind, a.hash) == (kind, sent.hash);
            if let Some(known) = self.accused.iter_mut().find(same) {
                known.share_of = 0;
            }
            outliers::merge(&mut self.accused, &[accused]);
        }
    }

    pub(super) fn forget_accused(&mut self, window: Duration, now: Timestamp) {
        for accused in &mut self.accused {
            accused.window.compact(now, window);
        }
        self.accused.retain(|accused| !accused.window.is_empty());
    }
}
