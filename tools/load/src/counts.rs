//! The statistics that a simulated agent collects about one backend between two reports.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use fleet_rules::{
    FailureKind, Timestamp,
    admission::{Limits, RejectionReason},
    histogram::bucket,
    latency::{Keys, Response},
    reporting::{self, ReportSchedule},
    shed::ShedKey,
    traffic::{Attempt, End, Method, Subject, Unreported},
};
use rampmeter_api::{
    convert::{attempts, histogram},
    v1,
};

use crate::{
    schedule::TICK,
    time::{MS, Micros, NEVER, SECOND, timestamp},
    traffic::Answer,
};

/// The maximum age of a request outcome that is still reported.
const MAX_AGE: Micros = reporting::MAX_AGE.as_micros() as Micros;

/// One agent's statistics and admission limits for one backend.
#[derive(Debug)]
pub(crate) struct Counts {
    /// The active admission limits, or `None` if nothing is limited. Most backends are not limited,
    /// so boxing the limits keeps an agent small.
    limits: Option<Box<Limits>>,
    pub(crate) rhythm: ReportSchedule,
    /// The time of the oldest event that has not been reported, or [`NEVER`] if there is none.
    first: Micros,
    slots: Vec<Slot>,
    demand: u64,
    /// The number of requests in `demand` that the failover plan sent to another region.
    elsewhere: u64,
    refused: v1::Rejections,
    latencies: histogram::Buckets,
    latencies_told: Micros,
    took: Micros,
    timed: u64,
    /// The number of endpoints that the requests are spread over.
    pub(crate) endpoints: u16,
    unreported: Unreported,
    /// The responses for the next report about normal latency.
    responses: Vec<Response>,
    /// The version of the fleet's baselines that the agent has.
    pub(crate) baselines: u32,
}

/// The request outcomes within one reporting tick.
#[derive(Debug)]
struct Slot {
    start: Micros,
    requests: u32,
    failures: u32,
    overloads: u32,
}

impl Default for Counts {
    fn default() -> Self {
        Self {
            limits: None,
            rhythm: ReportSchedule::default(),
            first: NEVER,
            slots: Vec::new(),
            demand: 0,
            elsewhere: 0,
            refused: v1::Rejections::default(),
            latencies: histogram::Buckets::new(),
            latencies_told: 0,
            took: 0,
            timed: 0,
            endpoints: 1,
            unreported: Unreported::default(),
            responses: Vec::new(),
            baselines: 0,
        }
    }
}

impl Counts {
    /// Returns the time of the oldest event that has not been reported.
    pub(crate) fn first(&self) -> Micros {
        self.first
    }

    /// Returns whether `limits` are already the active limits.
    pub(crate) fn obeys(&self, limits: &Limits) -> bool {
        *limits == *self.limits.as_deref().unwrap_or(&Limits::default())
    }

    /// Applies new admission limits. A change of breaker state postpones the next report.
    pub(crate) fn obey(&mut self, limits: Limits, now: Timestamp) {
        let before = self.shut_for();
        self.limits = (limits != Limits::default()).then(|| Box::new(limits));
        if self.shut_for() != before {
            self.rhythm.put_off(now);
        }
    }

    /// Returns whether the backend admits only trial requests.
    pub(crate) fn is_shut(&self) -> bool {
        self.shut_for().is_some()
    }

    fn shut_for(&self) -> Option<RejectionReason> {
        let limits = self.limits.as_ref().filter(|limits| !limits.shadow)?;
        limits.shut.map(|shut| shut.reason)
    }

    /// See [`Limits::binding`].
    pub(crate) fn binding(&self, at: Micros, planned: bool) -> Option<(f64, RejectionReason)> {
        self.limits.as_ref()?.binding(timestamp(at), planned)
    }

    /// Returns whether the backend admits less than all of its traffic.
    pub(crate) fn is_limited(&self, at: Micros) -> bool {
        self.binding(at, false).is_some()
    }

    /// Counts a request as demand for this backend.
    pub(crate) fn wanted(&mut self, at: Micros) {
        self.demand += 1;
        self.first = self.first.min(at);
    }

    /// Counts a request that the failover plan sent to another region.
    pub(crate) fn sent_elsewhere(&mut self) {
        self.elsewhere += 1;
    }

    /// Counts a request that was rejected because of the control plane's decision.
    pub(crate) fn refuse(&mut self, reason: RejectionReason) {
        let refused = &mut self.refused;
        *match reason {
            RejectionReason::Open | RejectionReason::HalfOpen => &mut refused.open,
            RejectionReason::Ramp => &mut refused.ramp,
            RejectionReason::Local => &mut refused.local,
            RejectionReason::Limit
            | RejectionReason::QueueTimeout
            | RejectionReason::WriteRegion => &mut refused.limit,
            RejectionReason::Override => &mut refused.r#override,
            RejectionReason::Throttle => &mut refused.throttle,
        } += 1;
    }

    /// Records a response. `failed` is the kind of error, if the request failed.
    pub(crate) fn answered(&mut self, at: Micros, failed: Option<Answer>, took: Micros) {
        self.attempted(at, failed, took);
        let start = at / TICK * TICK;
        if self.slots.last().is_none_or(|slot| slot.start < start) {
            self.slots.push(Slot {
                start,
                requests: 0,
                failures: 0,
                overloads: 0,
            });
        }
        if let Some(slot) = self.slots.last_mut() {
            slot.requests += 1;
            match failed {
                None => {}
                Some(Answer::Error) => slot.failures += 1,
                Some(Answer::Overload) => slot.overloads += 1,
            }
        }
        *self.latencies.entry(bucket(took) as u32).or_default() += 1;
        self.first = self.first.min(at);
        if failed.is_some() {
            self.rhythm.failed(timestamp(at));
        } else {
            self.took += took;
            self.timed += 1;
        }
    }

    /// Counts a response for its endpoint, whose number is derived from the time.
    fn attempted(&mut self, at: Micros, failed: Option<Answer>, took: Micros) {
        let (status, end) = match failed {
            None => (200, End::Served),
            Some(Answer::Error) => (500, End::Failed(FailureKind::Http5xx)),
            Some(Answer::Overload) => (503, End::Refused),
        };
        let attempt = Attempt {
            endpoint: at % u64::from(self.endpoints),
            route: 0,
            method: Method::Get,
            status,
            end,
            began: timestamp(at.saturating_sub(took)),
            at: timestamp(at),
            latency: Some(Duration::from_micros(took)),
            slow: false,
            was_overdue: false,
            url: at % 7,
            client: at,
        };
        self.unreported.add(&attempt, 1);
        if failed.is_none() && self.responses.len() < v1::LatencyReport::MAX_RESPONSES {
            let hash = |number: u64| ShedKey::of(&number.to_le_bytes()).bits();
            let [kind, parent, last, route] = [attempt.url, 100, 200 + attempt.url, 300].map(hash);
            let keys = Keys::new(kind, parent, last, route);
            self.responses
                .push(Response::new(keys, Duration::from_micros(took), false));
        }
    }

    /// Builds the report from which the fleet learns normal latency, if there were responses.
    pub(crate) fn report_latency(&mut self, backend: &str) -> Option<v1::LatencyReport> {
        self.responses.first()?;
        let mut report = v1::LatencyReport {
            backend: backend.to_owned(),
            version: self.baselines,
            ..Default::default()
        };
        for response in std::mem::take(&mut self.responses) {
            report.push(response);
        }
        Some(report)
    }

    /// Builds the report of the due rows by endpoint and route, to go with `beside`.
    pub(crate) fn report_attempts(
        &mut self,
        beside: &v1::BackendReport,
        hot: Duration,
        now: Timestamp,
    ) -> Option<v1::AttemptsReport> {
        if self.rhythm.is_prompt(now) {
            self.unreported.asked(now);
        }
        let urgent = self.unreported.is_urgent(now, hot);
        let mut rows = self
            .unreported
            .take(now, hot, prost::Message::encoded_len(beside));
        for row in &mut rows {
            if let Subject::Endpoint(number) = row.subject {
                let ip = Ipv4Addr::from_bits(10 << 24 | number as u32);
                row.address = Some(SocketAddr::from((ip, 80)));
            }
        }
        attempts::report(&beside.backend, &rows, urgent, now)
    }

    /// Builds a report of everything counted since the last report, and resets the counts.
    pub(crate) fn report(&mut self, backend: &str, now: Micros) -> v1::BackendReport {
        self.first = NEVER;
        let demand = std::mem::take(&mut self.demand);
        let directed = demand - std::mem::take(&mut self.elsewhere);
        let took_us = std::mem::take(&mut self.took);
        let mut failures = v1::FailureCounts::default();
        let mut slots = Vec::with_capacity(self.slots.len());
        for slot in self.slots.drain(..) {
            let age = now.saturating_sub(slot.start);
            if age > MAX_AGE {
                continue;
            }
            failures.http_5xx += u64::from(slot.failures);
            slots.push(v1::Slot {
                age_ms: (age / MS) as u32,
                requests: slot.requests,
                failures: slot.failures,
                overloads: slot.overloads,
                ..v1::Slot::default()
            });
        }
        v1::BackendReport {
            backend: backend.to_owned(),
            slots,
            failures: Some(failures),
            demand,
            idempotent_demand: demand,
            rejections: Some(std::mem::take(&mut self.refused)),
            latency: self.latencies(now),
            local_state: v1::BreakerState::Closed.into(),
            directed: Some(normal(directed)),
            took_us,
            usual_us: took_us,
            timed: std::mem::take(&mut self.timed),
            ..v1::BackendReport::default()
        }
    }

    /// Returns and resets the latency histogram, at most once per second.
    fn latencies(&mut self, now: Micros) -> Option<v1::Histogram> {
        if now < self.latencies_told + SECOND || self.latencies.is_empty() {
            return None;
        }
        self.latencies_told = now;
        let (index_deltas, counts) = histogram::sparse(&std::mem::take(&mut self.latencies));
        Some(v1::Histogram {
            index_deltas,
            counts,
        })
    }
}

/// Returns a count by priority in which all `requests` have normal priority.
pub(crate) fn normal(requests: u64) -> v1::ByPriority {
    v1::ByPriority {
        normal: requests as f64,
        ..v1::ByPriority::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_has_what_came_since_the_last_one() {
        let mut counts = Counts::default();
        for (at, failed) in [(SECOND, None), (SECOND + 50 * MS, Some(Answer::Error))] {
            counts.wanted(at);
            counts.answered(at, failed, 5 * MS);
        }
        assert_eq!(counts.first(), SECOND);
        let report = counts.report("payments/us-east", SECOND + 60 * MS);
        let slots = report.slots.iter();
        let slots: Vec<_> = slots.map(|s| (s.age_ms, s.requests, s.failures)).collect();
        assert_eq!(slots, [(60, 1, 0), (20, 1, 1)]);
        assert_eq!(report.demand, 2);
        assert_eq!(report.latency.map(|latency| latency.counts), Some(vec![2]));
        let next = counts.report("payments/us-east", SECOND + 80 * MS);
        assert_eq!(
            (next.slots.len(), next.demand, counts.first()),
            (0, 0, NEVER)
        );
    }

    #[test]
    fn outcomes_of_long_ago_are_dropped() {
        let mut counts = Counts::default();
        counts.answered(SECOND, None, MS);
        assert!(
            counts
                .report("payments/us-east", 12 * SECOND)
                .slots
                .is_empty()
        );
    }
}
