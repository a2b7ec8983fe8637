//! Simulates one agent's traffic to one service. Requests go to the service's first region, unless
//! the failover plan or that region's breaker sends them to the second region.

use std::collections::VecDeque;

use fleet_rules::reporting::ReportSchedule;
use rampmeter_api::v1;

use crate::{
    chance::Chance,
    counts::{Counts, normal},
    schedule::Schedule,
    time::{MS, Micros, NEVER, timestamp},
    traffic::{Answer, Arrivals, Phases},
};

/// The latency of a request to the failing region.
pub(crate) const ANSWERED_AFTER: Micros = 5 * MS;

/// The minimum latency of an ordinary request. An exponentially distributed delay with a mean of
/// `1 / EXTRA_LATENCY_RATE` seconds is added to it.
const MIN_LATENCY: Micros = 3 * MS;
const EXTRA_LATENCY_RATE: f64 = 200.0;

/// A failing request or a trial request. Only these requests are tracked individually until their
/// response.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) answered: Micros,
    /// The index of the request's service in the agent's list of services.
    pub(crate) service: usize,
    pub(crate) failed: Option<Answer>,
    /// The trial lease, if this is a trial request.
    pub(crate) lease: Option<Lease>,
}

/// Permission to send one trial request.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) backend: String,
    pub(crate) id: String,
    pub(crate) until: Micros,
}

/// The context for simulating requests: the scenario's phases, a random generator, and where to
/// record the results.
pub(crate) struct Meeting<'a> {
    pub(crate) phases: &'a Phases,
    pub(crate) chance: &'a mut Chance,
    pub(crate) pending: &'a mut VecDeque<Pending>,
    pub(crate) noted: &'a mut Noted,
}

/// The request counts of one agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Noted {
    pub(crate) requests: u64,
    /// The number of requests that failed because of the injected fault, excluding trial requests.
    pub(crate) failed: u64,
    /// The time of the first response that failed because of the injected fault.
    pub(crate) first_failure: Micros,
}

impl Default for Noted {
    fn default() -> Self {
        Self {
            requests: 0,
            failed: 0,
            first_failure: NEVER,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Service {
    /// The service's index in the fleet file.
    pub(crate) index: usize,
    pub(crate) regions: [Counts; 2],
    /// The trial lease for the next request to use. A lease is held only while the first region
    /// admits nothing but trial requests.
    pub(crate) lease: Option<Lease>,
    /// The share of requests that the failover plan sends to the first region, or `None` if there
    /// is no plan.
    pub(crate) first_share: Option<f64>,
    pub(crate) arrivals: Arrivals,
    /// The outcomes that clients saw.
    callers: Callers,
}

#[derive(Debug)]
struct Callers {
    rhythm: ReportSchedule,
    first: Micros,
    succeeded: u64,
    failed: u64,
}

impl Service {
    /// Creates a service that receives `rate` requests per second.
    pub(crate) fn new(index: usize, rate: f64, is_target: bool) -> Self {
        Self {
            index,
            regions: [Counts::default(), Counts::default()],
            lease: None,
            first_share: None,
            arrivals: Arrivals::new(rate, is_target),
            callers: Callers {
                rhythm: ReportSchedule::default(),
                first: NEVER,
                succeeded: 0,
                failed: 0,
            },
        }
    }

    /// Simulates all requests that arrived up to `now`. `position` is this service's index in the
    /// agent's list of services.
    pub(crate) fn catch_up(&mut self, position: usize, now: Micros, met: &mut Meeting<'_>) {
        while let Some((at, fails)) = self.arrivals.take(met.phases, now, met.chance) {
            met.noted.requests += 1;
            self.request(position, at, fails, met);
        }
    }

    fn request(&mut self, position: usize, at: Micros, fails: bool, met: &mut Meeting<'_>) {
        let first = &mut self.regions[0];
        first.wanted(at);
        // A trial request goes to the first region regardless of the failover plan.
        let lease = self.lease.take();
        if lease.is_none() {
            if !met.chance.happens(self.first_share.unwrap_or(1.0)) {
                first.sent_elsewhere();
                return self.second_region(at, met.chance);
            }
            if let Some((share, reason)) = first.binding(at, self.first_share.is_some())
                && !met.chance.happens(share)
            {
                first.refuse(reason);
                return self.second_region(at, met.chance);
            }
        }
        if !fails && lease.is_none() {
            first.answered(at, None, usual(met.chance));
            return self.callers.got(at, true);
        }
        let phase = met.phases.at(at);
        let by_fault = fails && self.index == 0 && phase.failing > 0.0;
        if by_fault && lease.is_none() {
            met.noted.failed += 1;
            met.noted.first_failure = met.noted.first_failure.min(at + ANSWERED_AFTER);
        }
        met.pending.push_back(Pending {
            answered: at + ANSWERED_AFTER,
            service: position,
            failed: fails.then_some(if by_fault {
                phase.answer
            } else {
                Answer::Overload
            }),
            lease,
        });
    }

    fn second_region(&mut self, at: Micros, chance: &mut Chance) {
        let second = &mut self.regions[1];
        second.wanted(at);
        second.answered(at, None, usual(chance));
        self.callers.got(at, true);
    }

    /// Records the response to an individually tracked request.
    pub(crate) fn answered(&mut self, at: Micros, failed: Option<Answer>) {
        self.regions[0].answered(at, failed, ANSWERED_AFTER);
        self.callers.got(at, failed.is_none());
    }

    /// Returns the time of the next event that needs individual handling: a request fails, or the
    /// trial lease is used or expires.
    pub(crate) fn next_event(&self, now: Micros) -> Micros {
        if let Some(lease) = &self.lease {
            return self.arrivals.next().min(lease.until);
        }
        let binding = self.regions[0].binding(now, self.first_share.is_some());
        if self.first_share != Some(0.0) && binding.is_none_or(|(share, _)| share > 0.0) {
            self.arrivals.next_failing()
        } else {
            NEVER
        }
    }

    /// Returns whether a failure is waiting to be reported urgently.
    pub(crate) fn is_urgent(&self) -> bool {
        self.callers.rhythm.is_urgent() || self.regions.iter().any(|r| r.rhythm.is_urgent())
    }

    /// Returns when the reports for the first region, the second region and the whole service are
    /// due.
    pub(crate) fn due(&self, now: Micros, schedule: &Schedule) -> [Micros; 3] {
        let next = self.arrivals.next();
        let [first, second] = &self.regions;
        let diverts = self.first_share.is_some_and(|share| share < 1.0) || first.is_limited(now);
        let to_second = if diverts { next } else { NEVER };
        let of_region = |region: &Counts, next: Micros| {
            let first = region.first().min(next);
            schedule.due(&region.rhythm, first, now, region.is_limited(now))
        };
        let callers = &self.callers;
        [
            of_region(first, next),
            of_region(second, to_second),
            schedule.due(&callers.rhythm, callers.first.min(next), now, false),
        ]
    }

    /// Returns which of the three reports (first region, second region, service) to send: those
    /// that are due, plus the urgent ones if `urgent` is set.
    pub(crate) fn to_send(&self, now: Micros, schedule: &Schedule, urgent: bool) -> [bool; 3] {
        let [first, second] = &self.regions;
        let hurry = [&first.rhythm, &second.rhythm, &self.callers.rhythm];
        let due = self.due(now, schedule);
        std::array::from_fn(|i| due[i] <= now || (urgent && hurry[i].is_urgent()))
    }

    /// Returns the outcomes that clients saw since the last report, and the number of milliseconds
    /// that the report covers.
    pub(crate) fn report(&mut self, service: &str, now: Micros) -> (v1::ServiceReport, u32) {
        let callers = &mut self.callers;
        callers.rhythm.told(timestamp(now));
        let since = std::mem::replace(&mut callers.first, NEVER);
        let succeeded = std::mem::take(&mut callers.succeeded);
        let failed = std::mem::take(&mut callers.failed);
        let report = v1::ServiceReport {
            service: service.to_owned(),
            demand: Some(normal(succeeded + failed)),
            succeeded,
            failed,
            ..v1::ServiceReport::default()
        };
        (report, (now.saturating_sub(since) / MS) as u32)
    }
}

impl Callers {
    fn got(&mut self, at: Micros, served: bool) {
        self.first = self.first.min(at);
        if served {
            self.succeeded += 1;
        } else {
            self.failed += 1;
            self.rhythm.failed(timestamp(at));
        }
    }
}

fn usual(chance: &mut Chance) -> Micros {
    MIN_LATENCY + chance.gap(EXTRA_LATENCY_RATE)
}
