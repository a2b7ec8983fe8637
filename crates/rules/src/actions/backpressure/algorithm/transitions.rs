//! Moves the limit algorithm from one [phase](Phase) to another as latency and demand change.

use super::{LimitAlgorithm, NEAR, QUICK, SPARE, adjustments::Adjustment};
use crate::{
    backpressure::{
        Demand, LearnedState, LimitInputs, NO_QUEUE_IN_FLIGHT, Phase, capacity::DIFFERS,
        capacity_tests::CapacityTests, model::Estimate,
    },
    rules::{Exception, Mechanism},
};

/// The concurrency limit is lifted after it has not been needed for this many seconds.
const STAYS: f64 = 5.0;

/// A limit is in use while more than this share of its slots is occupied on average.
const USED: f64 = 0.25;

/// If a backend sends no response for this many seconds and its clients keep waiting, the requests
/// may be long polls that agents cannot recognise, so the concurrency limit is lifted. The value is
/// shorter than the agents' queue timeout, so that the limit is lifted before it rejects requests.
const LONG_POLL: f64 = 9.0;

/// A limit that has mistaken long-running requests for a queue rises to this multiple of the requests in flight.
/// More would only lengthen the backend's queue if those requests occupy its workers after all.
const REOPENED: f64 = 1.3;

/// A limit turns requests away if the backend serves less than this share of them.
const SERVES_MOST: f64 = 0.85;

/// While few endpoints are running, each starts with at most this multiple of its normal load.
const SURVIVED: f64 = 3.0;

impl LimitAlgorithm {
    /// Leaves or enters [`Phase::Off`]. `silent` is the time for which no request has had a response.
    pub(super) fn start_or_lift(
        &mut self,
        latency: f64,
        silent: f64,
        all: &Demand,
        terms: &LimitInputs,
    ) {
        let are_long_polls = silent > LONG_POLL + self.backend.base
            && all.unserved < 0.1
            && !self.phase.has_seen_queue()
            && self.queued_at < self.at;
        if let Some(leader) = terms.leader {
            self.follow(leader, all, terms);
        } else if are_long_polls && Exception::SilentPolls.decides() {
            self.phase = Phase::Off;
        } else if self.is_needed(latency, all, terms) {
            self.needed_at = self.at;
            // The limit can be below one request if it was an agent's share of the fleet's limit.
            self.set_limit(Adjustment::AtLeast(1.0), all, terms);
            if self.phase == Phase::Off {
                self.phase = if self.queued_at < self.at {
                    Phase::Precaution
                } else {
                    Phase::Limiting
                };
            }
        } else if self.at - self.needed_at >= STAYS {
            self.phase = Phase::Off;
        }
    }

    /// Lifts the limit, and forgets a capacity that is too low, while slower kinds of request explain the latency.
    pub(super) fn follow_mix(
        &mut self,
        passed: f64,
        silent: f64,
        all: &Demand,
        terms: &LimitInputs,
    ) {
        let load = (all.mean_in_flight, self.throughput.responses(all));
        self.has_slower_mix = self
            .mix
            .rules_out_queue(passed, self.phase != Phase::Off, load)
            && silent < SPARE
            && terms.leader.is_none()
            && self.baseline.is_known()
            && !self.throughput.is_losing()
            && Exception::LongRunning.decides();
        if self.has_slower_mix {
            self.restart(Phase::Off, self.baseline.latency());
            self.memory
                .note_served(all.mean_in_flight / DIFFERS, f64::INFINITY, terms);
        }
    }

    /// Drops what an outage has taught, and returns whether the outage lasts.
    ///
    /// The first endpoint to return may crash under its siblings' load before any latency shows a queue.
    /// If few are running, the limit therefore starts from their share of the normal load.
    pub(super) fn follow_outage(&mut self, all: &Demand, terms: &LimitInputs) -> bool {
        let (down, listed) = terms.endpoints_down;
        // Agents that reach no endpoint may have a network fault, so the responses must agree with them.
        let has_crashed = listed > 1
            && down >= listed
            && self.throughput.responses(all) * f64::from(listed) < self.baseline.rate();
        if terms.leader.is_some() || !(terms.is_down || has_crashed) {
            return false;
        }
        let running = f64::from(listed.saturating_sub(down).max(1)) / f64::from(listed);
        let normal = self.baseline.in_flight();
        let limit = if SURVIVED * running <= 1.0
            && self.baseline.is_known()
            && Mechanism::FewEndpoints.decides()
        {
            self.restart(Phase::Limiting, self.baseline.latency());
            self.backend.workers = (normal * running).max(1.0);
            self.needed_at = self.at;
            SURVIVED * normal * running
        } else {
            self.restart(Phase::Off, self.baseline.latency());
            2.0 * normal + self.baseline.rate()
        };
        self.set_limit(Adjustment::To(limit + NO_QUEUE_IN_FLIGHT), all, terms);
        (self.last, self.overload) = Default::default();
        self.cohorts.skip_until(self.at);
        true
    }

    /// Records that the backend has shown a queue.
    pub(super) fn note_queue(&mut self) {
        self.queued_at = self.at;
        if self.phase == Phase::Precaution {
            self.phase = Phase::Limiting;
        }
    }

    /// Leaves [`Phase::Limiting`] for a capacity test, if one is due and requests are held back by a
    /// limit that has taken full effect.
    pub(super) fn start_test(&mut self, passed: f64, all: &Demand, terms: &LimitInputs) {
        if NEAR * all.in_flight >= self.concurrency {
            self.tests.exceeded_at = self.at;
        }
        // The latest cohort must have been sent at this limit. Otherwise the limit itself is still untested.
        let is_settled = NEAR * self.last.in_flight.max(all.in_flight) < self.concurrency
            && self.last.began > self.tests.exceeded_at
            && self.last.in_flight > NEAR * (self.concurrency - terms.idle_slots(self.concurrency));
        // Requests that go to another region leave no backlog.
        let diverts_unproven = all.answered < SERVES_MOST * all.rate()
            && !self.tests.is_proven(self.backend.base, &self.baseline);
        if self.phase == Phase::Limiting
            && is_settled
            && (self.overload.is_sustained || all.waiting > all.answered / 2.0 || diverts_unproven)
            && !self.last.is_wasted()
            && let Some(model) = &mut self.model
            && let Some(test) = self
                .tests
                .due(self.backend, &self.baseline, terms, passed, self.at)
            // A remembered capacity leaves no reason to suspect that the backend has fewer workers.
            && !(self.is_guessed && test == Phase::TestingLower)
            && Mechanism::CapacityTests.decides()
        {
            self.phase = test;
            let bearable = terms
                .patience
                .map_or(f64::INFINITY, |timeout| NEAR * timeout / self.last.latency);
            // A remembered capacity is probably right, and a backend with a timeout fails what it cannot
            // serve. Their tests risk only a short queue.
            let most = if self.is_guessed || self.throughput.longest_safe_delay().is_finite() {
                NEAR.recip()
            } else {
                f64::INFINITY
            };
            self.tests.start(
                test,
                self.concurrency,
                self.backend,
                bearable.min(most),
                self.at,
            );
            if test == Phase::TestingHigher {
                model.doubt_queue(&self.baseline, &self.last);
            }
        }
    }

    /// Adopts a limit that another replica or the control plane has decided on.
    fn follow(&mut self, leader: LearnedState, all: &Demand, terms: &LimitInputs) {
        let LearnedState { slots, base, .. } = leader;
        self.set_limit(Adjustment::Adopt(leader), all, terms);
        self.backend = Estimate { base, workers: 0.0 };
        self.model = None;
        if !leader.is_limiting {
            self.phase = Phase::Off;
            return;
        }
        if !self.phase.has_seen_queue() || self.last.latency > base + QUICK * self.allowed(terms) {
            self.queued_at = self.at;
        }
        self.phase = Phase::Limiting;
        self.needed_at = self.at;
        self.backend.workers = slots * base / (base + terms.allowed(base)).max(f64::MIN_POSITIVE);
        self.baseline.guess(base, self.backend.workers);
    }

    /// Ends a capacity test. If the backend had no clear queue at the higher limit, that limit stays and may
    /// keep rising quickly.
    pub(super) fn end_test(&mut self, all: &Demand, terms: &LimitInputs) {
        let has_queue = self.last.is_wasted() || NEAR * self.last.in_flight > self.backend.workers;
        if self.phase == Phase::TestingHigher && !has_queue {
            self.set_limit(Adjustment::AtLeast(self.learned(1.0).slots), all, terms);
            (self.tests, self.phase) = (CapacityTests::default(), Phase::Precaution);
        } else {
            self.tests.prove_full(self.backend.base, self.at);
            self.phase = Phase::Limiting;
        }
    }

    /// Returns whether a concurrency limit is needed. A limit starts when requests are slow and
    /// accumulate. It stays active while requests are queued or the number in flight is close to
    /// the limit.
    fn is_needed(&self, latency: f64, all: &Demand, terms: &LimitInputs) -> bool {
        // Under more load than normal, a smaller delay is enough, and the more so the more requests pile up.
        // A wave of long polls also raises the measured latency a little, but not the throughput.
        let share = if self.is_busier(all) {
            QUICK * (self.concurrency / 2.0 / all.in_flight).min(1.0)
        } else {
            1.0
        };
        let is_late =
            self.concurrency > 0.0 && latency > self.backend.base + share * self.allowed(terms);
        let is_too_late = self.last.in_vain > 0.5
            || terms
                .target
                .is_some_and(|target| self.last.latency > target);
        let piles_up = all.in_flight > self.concurrency / 2.0
            || (all.in_flight > NO_QUEUE_IN_FLIGHT && is_too_late);
        if self.phase == Phase::Off {
            is_late && piles_up
        } else {
            (is_late && piles_up) || self.is_reached(all)
        }
    }

    /// Returns whether the requests in flight have about reached the limit. Requests that wait beside mostly
    /// idle slots do not show that, because only the division of the limit among agents holds them back.
    pub(super) fn is_reached(&self, all: &Demand) -> bool {
        let is_used = all.mean_in_flight > USED * self.concurrency;
        (all.waiting > 0.0 && is_used) || all.in_flight > NEAR * self.concurrency
    }

    /// Starts again with a higher limit, because the supposed queue consisted of long-running requests.
    pub(super) fn forget_queue(&mut self, all: &Demand, terms: &LimitInputs) {
        self.restart(Phase::Precaution, self.backend.base);
        self.set_limit(Adjustment::AtLeast(REOPENED * all.in_flight), all, terms);
    }

    /// Enters `phase` with no knowledge of the backend but its `base` latency.
    pub(super) fn restart(&mut self, phase: Phase, base: f64) {
        self.phase = phase;
        self.backend = Estimate { base, workers: 0.0 };
        self.model = None;
        self.throughput.lift_limit();
    }
}
