//! One service as one agent uses it: requests go to its first region, and to the second one where
//! the plan or the first region's breaker says so.

use std::collections::VecDeque;

use breaker_core::reporting::Rhythm;
use rampmeter_api::v1;

use crate::{
    chance::Chance,
    counts::{Counts, normal},
    schedule::Schedule,
    time::{MS, Micros, NEVER, timestamp},
    traffic::{Answer, Arrivals, Phases},
};

/// Between a request to the failing region and its answer.
pub(crate) const ANSWERED_AFTER: Micros = 5 * MS;

/// Of other requests: the least time, and how many a second it is exceeded by on average.
const MIN_LATENCY: Micros = 3 * MS;
const EXTRA_LATENCY_RATE: f64 = 200.0;

/// A request that a failure or a trial depends on: it is followed to its answer.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) answered: Micros,
    /// The service's position at the agent.
    pub(crate) service: usize,
    pub(crate) failed: Option<Answer>,
    /// It runs as a trial.
    pub(crate) lease: Option<Lease>,
}

/// Permission for one trial.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) backend: String,
    pub(crate) id: String,
    pub(crate) until: Micros,
}

/// What requests meet, and what is noted about them.
pub(crate) struct Meeting<'a> {
    pub(crate) phases: &'a Phases,
    pub(crate) chance: &'a mut Chance,
    pub(crate) pending: &'a mut VecDeque<Pending>,
    pub(crate) noted: &'a mut Noted,
}

/// Requests of one agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Noted {
    pub(crate) requests: u64,
    /// Of them, those that the fault failed, trials aside.
    pub(crate) failed: u64,
    /// When the first of these was answered.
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
    /// Its place in the fleet file.
    pub(crate) index: usize,
    pub(crate) regions: [Counts; 2],
    /// The next request takes it. There is one only while the first region is shut.
    pub(crate) lease: Option<Lease>,
    /// Share of the requests that the plan sends to the first region; `None`: there is no plan.
    pub(crate) first_share: Option<f64>,
    pub(crate) arrivals: Arrivals,
    /// What callers got.
    callers: Callers,
}

#[derive(Debug)]
struct Callers {
    rhythm: Rhythm,
    first: Micros,
    succeeded: u64,
    failed: u64,
}

impl Service {
    /// Used with this many requests a second.
    pub(crate) fn new(index: usize, rate: f64, is_target: bool) -> Self {
        Self {
            index,
            regions: [Counts::default(), Counts::default()],
            lease: None,
            first_share: None,
            arrivals: Arrivals::new(rate, is_target),
            callers: Callers {
                rhythm: Rhythm::default(),
                first: NEVER,
                succeeded: 0,
                failed: 0,
            },
        }
    }

    /// All requests until `now`. `position`: its own at the agent.
    pub(crate) fn catch_up(&mut self, position: usize, now: Micros, met: &mut Meeting<'_>) {
        while let Some((at, fails)) = self.arrivals.take(met.phases, now, met.chance) {
            met.noted.requests += 1;
            self.request(position, at, fails, met);
        }
    }

    fn request(&mut self, position: usize, at: Micros, fails: bool, met: &mut Meeting<'_>) {
        let first = &mut self.regions[0];
        first.wanted(at);
        // Trials come before the plan.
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

    /// A request that was followed has its answer.
    pub(crate) fn answered(&mut self, at: Micros, failed: Option<Answer>) {
        self.regions[0].answered(at, failed, ANSWERED_AFTER);
        self.callers.got(at, failed.is_none());
    }

    /// When something happens by itself: a request fails, or one takes the lease.
    pub(crate) fn next_event(&self, now: Micros) -> Micros {
        if let Some(lease) = &self.lease {
            return self.arrivals.next().min(lease.until);
        }
        let binding = self.regions[0].binding(now, self.first_share.is_some());
        match self.first_share != Some(0.0) && binding.is_none_or(|(share, _)| share > 0.0) {
            true => self.arrivals.next_failing(),
            false => NEVER,
        }
    }

    /// A failure waits to be told.
    pub(crate) fn is_urgent(&self) -> bool {
        self.callers.rhythm.is_urgent() || self.regions.iter().any(|r| r.rhythm.is_urgent())
    }

    /// When reports are due: on each region, and on the service.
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

    /// Which of them are to be sent: those due, and with `urgent` those that cannot wait.
    pub(crate) fn to_send(&self, now: Micros, schedule: &Schedule, urgent: bool) -> [bool; 3] {
        let [first, second] = &self.regions;
        let hurry = [&first.rhythm, &second.rhythm, &self.callers.rhythm];
        let due = self.due(now, schedule);
        std::array::from_fn(|i| due[i] <= now || (urgent && hurry[i].is_urgent()))
    }

    /// What callers got since the last report, and the time that it covers.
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
        match served {
            true => self.succeeded += 1,
            false => {
                self.failed += 1;
                self.rhythm.failed(timestamp(at));
            }
        }
    }
}

fn usual(chance: &mut Chance) -> Micros {
    MIN_LATENCY + chance.gap(EXTRA_LATENCY_RATE)
}
