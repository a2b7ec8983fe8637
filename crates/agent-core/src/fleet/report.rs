//! Collects request outcomes in 20 ms time slots, and converts them to reports for the control
//! plane. [`fleet_rules::reporting`] decides when reports are sent. The code takes the time as an
//! argument instead of reading a clock.

use std::time::Duration;

pub use fleet_rules::reporting::{Pace, ReportSchedule};
use fleet_rules::{
    Counts, OutlierKind, Seen, Timestamp, Window,
    histogram::BUCKETS,
    reporting::{self, Urgency},
    window::{SLOT, slot_start},
};
use rampmeter_api::{
    convert::{duration, histogram},
    v1,
};

use crate::admit::{
    counts::recorder::{Counters, Tally},
    outliers::counts::OutlierTracker,
};

/// The age at which request counts are dropped if they are still unreported, because the control
/// plane does not evaluate older counts.
pub const MAX_AGE: Duration = reporting::MAX_AGE;

/// The maximum size of an encoded report, in bytes. The protocol's limit is 256 KiB, and the
/// remainder is left for framing.
pub const MAX_REPORT_BYTES: usize = 255 * 1024;

/// A cumulative latency histogram, counted since the agent started.
pub type Latencies = [u64; BUCKETS];

/// The request counts that have not been reported to the control plane yet, grouped into 20 ms time
/// slots, oldest first.
#[derive(Debug, Default)]
pub struct Slots(fleet_rules::Buckets<Counters>);

impl Slots {
    /// Adds counts to the time slot that contains `now`.
    pub fn add(&mut self, now: Timestamp, delta: &Counters) {
        let index = now.as_millis() / SLOT.as_millis() as u64;
        self.0.at(index).add(delta);
        self.expire(now);
    }

    /// Returns whether there is nothing to report.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes and returns the unreported request counts, as one entry per time slot together with
    /// the slot's age.
    pub fn take(&mut self, now: Timestamp) -> impl ExactSizeIterator<Item = (Duration, Counters)> {
        self.expire(now);
        let slots = self.0.take();
        slots.map(move |(index, counters)| (now.since(start(index)), counters))
    }

    /// Drops unreported request counts that are older than [`MAX_AGE`], because the control plane
    /// no longer evaluates them.
    fn expire(&mut self, now: Timestamp) {
        self.0.keep_from(
            (now - MAX_AGE)
                .as_millis()
                .div_ceil(SLOT.as_millis() as u64),
        );
    }
}

/// One backend's unreported counts, and the schedule for reporting them.
#[derive(Debug)]
pub struct Pending {
    slots: Slots,
    rhythm: ReportSchedule,
    urgency: Urgency,
    max_retry_after: Duration,
    /// The cumulative latency histogram as of the last report.
    latencies: Option<Box<Latencies>>,
    latencies_sent: Timestamp,
    /// The numbers of rejections with the reasons `throttle` and `limit`, in that order, that are
    /// carried over to the next report. They did not fit into earlier reports, because a report may
    /// not contain more rejections than requests.
    carried: [u64; 2],
}

/// A backend's instantaneous values, such as its number of requests in flight, which each report
/// carries alongside the request counts.
#[derive(Debug, Clone, Copy)]
pub struct Gauges {
    /// The number of requests in flight.
    pub in_flight: u32,
    /// The number of requests in flight that are waiting for response headers.
    pub waiting: u32,
    /// The number of requests queued for a concurrency slot.
    pub queued: u32,
    /// State of the local breaker.
    pub local_state: v1::BreakerState,
}

impl Default for Pending {
    fn default() -> Self {
        Self {
            slots: Slots::default(),
            rhythm: ReportSchedule::default(),
            urgency: Urgency::default(),
            max_retry_after: Duration::ZERO,
            latencies: None,
            carried: [0; 2],
            latencies_sent: Timestamp::default(),
        }
    }
}

impl Pending {
    /// Adds new request counts to the backend's next report, dated `now`. `retry_after` is the
    /// longest Retry-After that the backend sent for those requests.
    pub fn add(&mut self, now: Timestamp, delta: &Counters, retry_after: Duration) {
        self.slots.add(now, delta);
        self.max_retry_after = self.max_retry_after.max(retry_after);
        if self.urgency.note(now, seen(delta).as_slow()) {
            self.rhythm.failed(now);
        }
    }

    /// Ensures that the backend's next periodic report is sent even if no requests were counted,
    /// because there is other news for the control plane.
    pub(super) fn note_news(&mut self, now: Timestamp) {
        if self.slots.is_empty() {
            self.slots.add(now, &Counters::default());
        }
    }

    /// Returns whether the backend is reported to the control plane at the shorter interval that is
    /// used while it has problems.
    pub fn is_hot(&self, now: Timestamp) -> bool {
        self.rhythm.is_hot(now)
    }

    /// Starts reporting this backend to the control plane at the shorter interval, because its
    /// requests are queueing.
    pub(super) fn heat(&mut self, now: Timestamp) {
        self.rhythm.heat(now);
    }

    /// Asks for this backend's next report to be sent ahead of schedule, so that the control plane
    /// quickly learns of a breaker state change.
    pub fn hurry(&mut self) {
        self.rhythm.hurry();
    }

    /// Postpones the next periodic report by a full interval.
    pub fn put_off(&mut self, now: Timestamp) {
        self.rhythm.put_off(now);
    }

    /// Handles the control plane's request for an immediate report on this backend. The report is
    /// sent within 20 ms, and the next few reports are also sent ahead of schedule.
    pub fn asked(&mut self, now: Timestamp) {
        self.rhythm.asked(now);
    }

    /// Returns whether the control plane's request for immediate reports still applies.
    pub(super) fn is_prompt(&self, now: Timestamp) -> bool {
        self.rhythm.is_prompt(now)
    }

    /// Returns whether this backend should be reported to the control plane now, ahead of the
    /// periodic schedule.
    pub fn is_urgent(&self) -> bool {
        self.rhythm.is_urgent()
    }

    /// Returns whether this backend's periodic report is due. `closed` means that the breaker is
    /// CLOSED and admits all requests. `calm` is the normal report interval, and `hot` is the
    /// shorter one for a backend with problems.
    pub fn is_due(&self, now: Timestamp, closed: bool, calm: Duration, hot: Duration) -> bool {
        if self.slots.is_empty() {
            self.rhythm.empty_due_at(now) == Some(now)
        } else {
            self.rhythm.is_due(now, closed, (calm, hot))
        }
    }

    /// Returns whether there are request counts to report.
    pub fn has_counts(&self) -> bool {
        !self.slots.is_empty()
    }

    /// Returns whether the next report should include a latency histogram.
    pub fn wants_latencies(&self, now: Timestamp, calm: Duration) -> bool {
        now.since(self.latencies_sent) >= calm
    }

    /// Builds one backend's report to the control plane from its unreported request counts, and
    /// resets those counts.
    pub fn take(
        &mut self,
        backend: &str,
        gauges: Gauges,
        latencies: Option<&Latencies>,
        now: Timestamp,
    ) -> v1::BackendReport {
        let mut sum = Counters::default();
        let taken = self.slots.take(now);
        let mut slots = Vec::with_capacity(taken.len());
        for (age, counters) in taken {
            sum.add(&counters);
            slots.extend(slot(age, seen(&counters)));
        }
        self.rhythm.told(now);
        let retry_after = std::mem::take(&mut self.max_retry_after);
        v1::BackendReport {
            backend: backend.to_owned(),
            slots,
            failures: Some(failures(&sum).into()),
            demand: sum.get(Tally::Demand),
            idempotent_demand: sum.get(Tally::IdempotentDemand),
            rejections: Some(self.within_demand(rejections(&sum), sum.get(Tally::Demand))),
            retries: sum.get(Tally::Retry),
            in_flight: gauges.in_flight,
            queue_depth: gauges.queued,
            max_retry_after: (!retry_after.is_zero()).then(|| duration(retry_after)),
            latency: latencies.and_then(|now_at| self.take_latencies(now_at, now)),
            local_state: gauges.local_state.into(),
            client_gone: sum.get(Tally::ClientGone)
                + sum.get(Tally::Evicted)
                + sum.get(Tally::Unfit),
            directed: Some(sum.wanted().into()),
            took_us: sum.get(Tally::TookUs),
            usual_us: sum.get(Tally::UsualUs),
            accused: Vec::new(),
            timed: sum.get(Tally::Timed),
            waiting: gauges.waiting,
        }
    }

    /// Caps the rejections in a report at its number of requests (`demand`), because the control
    /// plane ignores any excess. The excess is carried over to later reports. It arises because a
    /// queued request can be counted in one report and rejected in a later one.
    fn within_demand(&mut self, mut refused: v1::Rejections, demand: u64) -> v1::Rejections {
        let mut room = demand.saturating_sub(refused.ramp);
        for (count, carried) in [&mut refused.throttle, &mut refused.limit]
            .into_iter()
            .zip(&mut self.carried)
        {
            let all = *count + *carried;
            *count = all.min(room);
            *carried = all - *count;
            room -= *count;
        }
        refused
    }

    fn take_latencies(&mut self, latencies: &Latencies, now: Timestamp) -> Option<v1::Histogram> {
        let held = self.latencies.get_or_insert_with(|| Box::new([0; BUCKETS]));
        let before = held.iter();
        let grown = latencies
            .iter()
            .zip(before)
            .enumerate()
            .filter_map(|(i, (now, then))| {
                let count = now.wrapping_sub(*then);
                (count > 0).then_some((i as u32, count))
            });
        let grown: histogram::Buckets = grown.collect();
        held.copy_from_slice(latencies);
        self.latencies_sent = now;
        let (index_deltas, counts) = histogram::sparse(&grown);
        (!counts.is_empty()).then_some(v1::Histogram {
            index_deltas,
            counts,
        })
    }
}

/// Returns the report entries for the URLs and clients that have failed since the last report,
/// worst first. Their failures are then marked as reported.
pub fn accused(blame: &mut OutlierTracker, now: Timestamp) -> Vec<v1::Accused> {
    let slots = |outcomes: &Window| {
        let slots = outcomes.seen();
        let slots = slots.filter_map(|(index, seen)| slot(now.since(slot_start(index)), seen));
        slots.collect()
    };
    let worst = blame.take_worst().into_iter();
    let named = worst.map(|accused| v1::Accused {
        kind: match accused.kind {
            _ if fleet_rules::outliers::group::level(accused.hash).is_some() => {
                v1::AccusedKind::Unspecified
            }
            OutlierKind::Url => v1::AccusedKind::Url,
            OutlierKind::Caller => v1::AccusedKind::Caller,
        }
        .into(),
        hash: accused.hash,
        slots: slots(&accused.window),
        share: accused.share,
        share_of: Some(u32::try_from(accused.share_of).unwrap_or(u32::MAX)),
    });
    named.collect()
}

/// Extracts from a backend's counters the request outcomes that the breaker evaluates, including
/// overdue and late responses.
pub fn seen(counters: &Counters) -> Seen {
    Seen {
        counts: outcomes(counters),
        overdue: counters.get(Tally::Overdue),
        late: counters.get(Tally::Late),
    }
}

/// Returns the outcome counts of completed requests.
pub fn outcomes(counters: &Counters) -> Counts {
    Counts {
        requests: counters.completed(),
        failures: counters.failed(),
        overloads: counters.get(Tally::Overload),
        slow: counters.get(Tally::Slow) + counters.get(Tally::Late),
    }
}

fn start(index: u64) -> Timestamp {
    Timestamp::from_millis(index * SLOT.as_millis() as u64)
}

/// Converts one time slot's counts to the wire format, or returns `None` if the slot is empty.
fn slot(age: Duration, seen: Seen) -> Option<v1::Slot> {
    let short = |count| u32::try_from(count).unwrap_or(u32::MAX);
    let counts = seen.counts;
    (counts.requests + seen.overdue > 0).then(|| v1::Slot {
        age_ms: age.min(MAX_AGE).as_millis() as u32,
        requests: short(counts.requests),
        failures: short(counts.failures),
        overloads: short(counts.overloads),
        slow_calls: short(counts.slow),
        overdue: short(seen.overdue),
        late: short(seen.late),
    })
}

/// Returns the counts of failures by kind.
pub(super) fn failures(sum: &Counters) -> fleet_rules::outcome::FailureCounts {
    fleet_rules::outcome::FailureCounts {
        connect: sum.get(Tally::Connect),
        timeout: sum.get(Tally::Timeout),
        reset: sum.get(Tally::Reset),
        http_5xx: sum.get(Tally::Http5xx),
        grpc: sum.get(Tally::Grpc),
        abandoned: sum.get(Tally::Abandoned),
    }
}

fn rejections(sum: &Counters) -> v1::Rejections {
    v1::Rejections {
        open: sum.get(Tally::RefusedOpen) + sum.get(Tally::RefusedHalfOpen),
        ramp: sum.get(Tally::RefusedRamp),
        local: sum.get(Tally::RefusedLocal),
        limit: sum.get(Tally::RefusedLimit),
        r#override: sum.get(Tally::RefusedOverride),
        throttle: sum.get(Tally::RefusedThrottle),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_beyond_a_reports_demand_go_with_the_next_ones() {
        let mut pending = Pending::default();
        let said = [(5, 2), (0, 0), (1, 9), (0, 9)].map(|(throttle, demand)| {
            pending
                .within_demand(
                    v1::Rejections {
                        throttle,
                        ..Default::default()
                    },
                    demand,
                )
                .throttle
        });
        assert_eq!(said, [2, 0, 4, 0]);
    }
}
