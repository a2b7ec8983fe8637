//! The limit algorithm. Finds the concurrency at which a backend is fully busy while its internal
//! queue stays short.
//!
//! In steady state the limit is generous, and is not enforced. Once latency rises, a
//! [model](super::model) estimates how many requests the backend can process in parallel (its
//! workers). The limit is then that number, plus a queue short enough to clear within the allowed
//! queueing delay.

use super::{
    Demand, LearnedState, Limit, LimitInputs, NO_QUEUE_IN_FLIGHT, Phase, Step,
    baseline::LoadBaseline,
    capacity_tests::CapacityTests,
    cohorts::{Cohort, Cohorts, NOISE},
    model::{Estimate, Model, SHARED, WHOLE},
    overload::{Backend, Overload},
    throughput::Throughput,
};

/// The spare room in the concurrency limit of a backend that has not shown any queueing yet, in
/// seconds of traffic. For example, 1 s at 100 requests per second allows 100 extra requests in
/// flight.
const SPARE: f64 = 1.0;

/// The share of the concurrency limit that must be in use for the limit to count as reached.
const NEAR: f64 = 0.8;

/// The concurrency limit is lifted after it has not been needed for this many seconds.
const STAYS: f64 = 5.0;

/// Sets the rate of probe requests, which detect when an unresponsive backend recovers. Probes are
/// sent in addition to the concurrency limit. Their rate is this constant divided by the seconds
/// without a response: for example, 2 per second after 2 s.
const PROBES: f64 = 4.0;

/// If a backend sends no response for this many seconds and its clients keep waiting, the requests
/// may be long polls, so the concurrency limit is lifted. The value is shorter than the agents'
/// queue timeout, so that the limit is lifted before it rejects requests.
const LONG_POLL: f64 = 9.0;

/// The factor by which a backend's real throughput may exceed its measured response rate, which
/// lags behind while the concurrency limit rises.
const RATE_LAG: f64 = 1.3;

/// The ideal limit is estimated as a probability distribution. The concurrency limit is left
/// unchanged while it lies between these two quantiles, so that it does not follow noise.
const BETWEEN: [f32; 2] = [0.4, 0.7];

/// The maximum factor for one adjustment of the concurrency limit.
const MOST_CHANGE: f64 = 4.0;

/// After a backend has shown queueing, its concurrency limit rises gradually towards a higher
/// estimate. This is the time constant of that rise, in seconds.
const RISES_WITHIN: f64 = 4.0;

/// Responses count as fast if they queued in the backend for less than this share of the allowed
/// queueing delay.
const QUICK: f64 = 0.5;

/// The algorithm that learns one backend's concurrency limit.
#[derive(Debug, Clone, Default)]
pub struct LimitAlgorithm {
    cohorts: Cohorts,
    baseline: LoadBaseline,
    throughput: Throughput,
    /// The model of the backend's capacity. `None` while the backend is in steady state, or while
    /// the limit is adopted from another replica or the control plane.
    model: Option<Box<Model>>,
    backend: Estimate,
    tests: CapacityTests,
    overload: Overload,
    /// The most recently measured cohort (a group of consecutively sent requests), which gives the
    /// backend's current latency.
    last: Cohort,
    phase: Phase,
    /// The concurrency limit outside of tests. Only `set_limit` changes it.
    concurrency: f64,
    /// The number of endpoints for which the limit was learned, or 0 if that number is unknown.
    endpoints: u32,
    /// The [`LimitInputs::fleet_share`] for which the limit was learned.
    fleet_share: Option<f64>,
    /// The last time, in seconds, at which the backend needed a concurrency limit.
    needed_at: f64,
    /// The last time at which requests were seen queueing inside the backend.
    queued_at: f64,
    /// The time since which the backend has had pending requests without sending any response.
    /// `None` if nothing is pending, or if a response has arrived after the last call to `decide`.
    answered_at: Option<f64>,
    /// The time, in seconds, at which the concurrency limit was last computed by `decide`.
    at: f64,
}

/// A reason to change the concurrency limit.
enum Adjustment {
    /// The backend is in steady state, so the limit follows its normal load.
    Steady,
    /// The limit must admit this many requests.
    AtLeast(f64),
    /// Another replica or the control plane has decided on the limit.
    Adopt(LearnedState),
    /// The backend's size has changed by this factor.
    Scale(f64),
    /// Almost all clients gave up, so the measured latency shows only their timeout.
    Halve,
    /// The backend has a queue with `in_flight` requests.
    Lower { ideal: f64, in_flight: f64 },
    /// The backend may have room for more than the `in_flight` requests of the last `seconds`.
    Raise {
        ideal: f64,
        in_flight: f64,
        seconds: f64,
    },
}

impl LimitAlgorithm {
    /// Records counts of sent and completed requests, from which the backend's latency is measured.
    /// `at` identifies their time step: it is the time in milliseconds divided by
    /// [`STEP_MS`](super::STEP_MS).
    pub fn record(&mut self, at: u64, step: Step) {
        self.answered_at.take_if(|_| step.answered > 0.0);
        self.throughput.record(&step);
        self.cohorts.record(at, step);
    }

    /// Returns what the algorithm is currently doing.
    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns the estimated number of requests that the backend can process in parallel. Only a queue
    /// reveals that number, so the result is `None` until the backend has shown one.
    pub fn estimated_workers(&self) -> Option<f64> {
        Some(self.backend.workers).filter(|workers| self.phase.has_seen_queue() && *workers > 0.0)
    }

    /// Returns what the algorithm has learned, so that another replica or agent can resume from it.
    /// With a [`LimitInputs::fleet_share`], the result holds only that share of the limit.
    pub fn memory(&self) -> LearnedState {
        self.learned(self.fleet_share.unwrap_or(1.0))
    }

    fn learned(&self, share: f64) -> LearnedState {
        LearnedState {
            places: share * self.tests.limit_in(self.phase, self.concurrency),
            base: self.backend.base,
            is_limiting: self.phase != Phase::Off,
        }
    }

    /// Returns the concurrency limit, or `None` if no limit is needed. Call this once per time step
    /// while a limit may be needed.
    pub fn decide(&mut self, terms: &LimitInputs, now: f64) -> Option<Limit> {
        let passed = (now - std::mem::replace(&mut self.at, now)).clamp(0.0, 1.0);
        let all = terms.fleet_demand();
        let confirmed = terms.confirmed.unwrap_or(f64::INFINITY);
        self.follow_size(&all, terms);
        for mut cohort in self
            .cohorts
            .take(terms.own.in_flight, self.backend.base, now - terms.lag)
        {
            cohort.in_flight = terms.fleet_in_flight(cohort.in_flight);
            cohort.latency = cohort.latency.min(confirmed);
            self.measure(cohort, &all, terms);
        }
        if self.throughput.refutes_queue(&all, self.concurrency) {
            self.model = None;
            self.backend.workers = 0.0;
            self.phase = Phase::Precaution;
            self.set_limit(Adjustment::AtLeast(2.0 * all.in_flight), &all, terms);
        }
        self.answered_at = (terms.own.in_flight > 0.0).then(|| self.answered_at.unwrap_or(now));
        let silent = self
            .answered_at
            .map_or(0.0, |at| now - terms.lag - at)
            .min(confirmed);
        // Unanswered requests suggest a queue only once a response is overdue. A quiet backend with a few
        // long polls is silent between any two of its responses.
        let unanswered = silent.max(self.cohorts.at_least.min(confirmed));
        let latency = self
            .last
            .latency
            .max(unanswered - self.baseline.response_gap());
        self.start_or_lift(latency, silent, &all, terms);
        if self.phase == Phase::Off {
            self.overload = Overload::default();
            self.tests = CapacityTests::default();
            self.throughput = Throughput::default();
            return None;
        }
        self.start_test(passed, &all, terms);
        let backend = self.condition(silent);
        self.overload.follow(&all, backend, passed);
        let reserve = self.rate(&all) * self.allowed(terms) / self.concurrency.max(1.0);
        Some(Limit {
            memory: self.learned(1.0),
            demand: self.overload.demand,
            latency: self.last.latency,
            share: 1.0 - self.overload.unserved,
            probes: if backend == Backend::Silent {
                PROBES / silent
            } else {
                0.0
            },
            reserve: if self.phase.has_seen_queue() {
                reserve.min(NEAR)
            } else {
                0.0
            },
            capacity: self.overload.capacity(),
            client_timeout: terms.patience,
        })
    }

    /// Changes the concurrency limit. No other function does.
    fn set_limit(&mut self, adjustment: Adjustment, all: &Demand, terms: &LimitInputs) {
        let limit = self.concurrency;
        let towards = |target: f64, weight: f64| limit + (target - limit) * weight.min(1.0);
        self.concurrency = match adjustment {
            Adjustment::Steady => {
                let generous = self.generous(all, terms);
                towards(generous, 1.0 - NEAR).max(generous)
            }
            Adjustment::AtLeast(least) => limit.max(least),
            Adjustment::Adopt(leader) if leader.is_limiting => leader.places.max(f64::MIN_POSITIVE),
            Adjustment::Adopt(leader) => leader.places,
            Adjustment::Scale(factor) => factor * limit,
            Adjustment::Halve => {
                let least = self.baseline.in_flight().max(NO_QUEUE_IN_FLIGHT);
                limit.min((self.last.in_flight / 2.0).max(least))
            }
            Adjustment::Lower { ideal, in_flight } => limit
                .min(ideal.max(in_flight / MOST_CHANGE))
                .max(NO_QUEUE_IN_FLIGHT),
            Adjustment::Raise {
                ideal,
                in_flight,
                seconds,
            } => {
                let wanted = (2.0 * all.rate() * self.backend.base).min(MOST_CHANGE * in_flight);
                let higher = ideal.min(wanted.max(self.generous(all, terms))).max(limit);
                let weight = if self.phase.has_seen_queue() {
                    seconds / RISES_WITHIN
                } else {
                    1.0
                };
                towards(higher, weight)
            }
        };
    }

    /// Scales what has been learned when the number of endpoints changes, or the share of the
    /// backend that the measurements cover.
    fn follow_size(&mut self, all: &Demand, terms: &LimitInputs) {
        let share = std::mem::replace(&mut self.fleet_share, terms.fleet_share);
        if share != terms.fleet_share {
            let factor = share.unwrap_or(1.0) / terms.fleet_share.unwrap_or(1.0);
            self.baseline.scale(factor);
            self.scale(factor, all, terms);
        }
        let factor = f64::from(terms.endpoints) / f64::from(self.endpoints);
        if !factor.is_normal() || !self.phase.has_seen_queue() {
            self.endpoints = terms.endpoints;
        } else if factor.min(factor.recip()) <= NEAR {
            self.endpoints = terms.endpoints;
            self.scale(factor.clamp(MOST_CHANGE.recip(), MOST_CHANGE), all, terms);
            self.cohorts.skip_until(self.at);
        }
    }

    fn scale(&mut self, factor: f64, all: &Demand, terms: &LimitInputs) {
        self.backend.workers *= factor;
        if let Some(model) = &mut self.model {
            model.scale_workers(factor);
        }
        self.set_limit(Adjustment::Scale(factor), all, terms);
    }

    /// Leaves or enters [`Phase::Off`]. `silent` is the time for which no request has had a response.
    fn start_or_lift(&mut self, latency: f64, silent: f64, all: &Demand, terms: &LimitInputs) {
        let are_long_polls = silent > LONG_POLL + self.backend.base
            && all.unserved < 0.1
            && !self.phase.has_seen_queue()
            && self.queued_at < self.at;
        if let Some(leader) = terms.leader {
            self.follow(leader, all, terms);
        } else if are_long_polls {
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

    /// Records that the backend has shown a queue.
    fn note_queue(&mut self) {
        self.queued_at = self.at;
        if self.phase == Phase::Precaution {
            self.phase = Phase::Limiting;
        }
    }

    /// Leaves [`Phase::Limiting`] for a capacity test, if one is due and requests are waiting for a
    /// limit that has taken full effect.
    fn start_test(&mut self, passed: f64, all: &Demand, terms: &LimitInputs) {
        let is_settled = NEAR * self.last.in_flight.max(all.in_flight) < self.concurrency;
        if self.phase == Phase::Limiting
            && is_settled
            && (self.overload.is_sustained || all.waiting > all.answered / 2.0)
            && !self.last.is_wasted()
            && let Some(model) = &mut self.model
            && let Some(test) = self
                .tests
                .due(self.backend, &self.baseline, terms.unix, passed)
        {
            self.phase = test;
            self.tests
                .start(test, self.concurrency, self.backend, self.at);
            if test == Phase::TestingHigher {
                model.doubt_queue(&self.baseline, &self.last);
            }
        }
    }

    /// Returns whether the backend responds, and whether it is known to be full. A backend that has
    /// slowed down needs a test for that, unless it already loses requests.
    fn condition(&self, silent: f64) -> Backend {
        let base = self.backend.base;
        let is_unproven = self.model.is_some()
            && self.tests.needs_proof(base, &self.baseline)
            && !self.throughput.is_losing();
        if silent > SPARE + self.last.latency.min(2.0 * base) {
            Backend::Silent
        } else if self.phase.has_seen_queue()
            && self.at - self.queued_at < 2.0 * (SPARE + base)
            && !is_unproven
        {
            Backend::Full
        } else {
            Backend::Responding
        }
    }

    /// Adopts a limit that another replica or the control plane has decided on.
    fn follow(&mut self, leader: LearnedState, all: &Demand, terms: &LimitInputs) {
        let LearnedState { places, base, .. } = leader;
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
        self.backend.workers = places * base / (base + terms.allowed(base)).max(f64::MIN_POSITIVE);
        self.baseline.guess(base, self.backend.workers);
    }

    /// Learns from the latency of one cohort of requests, and adjusts the limit to it.
    fn measure(&mut self, cohort: Cohort, all: &Demand, terms: &LimitInputs) {
        let seconds = cohort.began - std::mem::replace(&mut self.last, cohort).began;
        self.baseline.guess(cohort.latency, cohort.in_flight);
        let adjustment = if self.is_steady(terms) {
            self.baseline.learn(&cohort, all.rate(), seconds);
            self.model = None;
            self.backend.base = self.baseline.latency();
            self.backend.workers = 0.0;
            Adjustment::Steady
        } else if cohort.is_wasted() {
            self.note_queue();
            Adjustment::Halve
        } else if terms.leader.is_none() {
            self.update_model(seconds, all, terms)
        } else {
            return;
        };
        if self.phase.is_test() && self.tests.includes(&cohort) {
            self.end_test(all, terms);
        }
        self.set_limit(adjustment, all, terms);
    }

    /// Ends a capacity test. If the backend had no queue at the higher limit, that limit stays and may
    /// keep rising quickly.
    fn end_test(&mut self, all: &Demand, terms: &LimitInputs) {
        if self.phase == Phase::TestingHigher && self.queued_at < self.at {
            self.set_limit(Adjustment::AtLeast(self.learned(1.0).places), all, terms);
            self.tests = CapacityTests::default();
            self.phase = Phase::Precaution;
        } else {
            self.tests.prove_full(self.backend.base);
            self.phase = Phase::Limiting;
        }
    }

    /// Updates the model with the latest cohort, and returns the change that the model calls for.
    fn update_model(&mut self, seconds: f64, all: &Demand, terms: &LimitInputs) -> Adjustment {
        let is_limited = self.phase != Phase::Off;
        let cohort = self
            .throughput
            .correct(self.last, all, &self.baseline, is_limited);
        let in_flight = cohort.in_flight;
        let model = self
            .model
            .get_or_insert_with(|| Box::new(Model::new(&self.baseline, self.backend, all.rate())));
        let is_shared = terms.is_partial && self.phase.has_seen_queue();
        model.learn(&cohort, seconds, if is_shared { &SHARED } else { &WHOLE });
        self.backend = model.estimate();
        let longest = self.throughput.longest_safe_delay();
        let [least, most] = model.ideal_limit(BETWEEN, |base| terms.allowed(base).min(longest));

        let has_queue = in_flight > self.backend.workers;
        if is_limited && has_queue {
            self.note_queue();
            // So many requests have already tested a higher limit.
            if in_flight > 2.0 * most {
                self.tests.prove_full(self.backend.base);
            }
        } else if !is_limited && !has_queue {
            self.baseline.adapt(&cohort, seconds);
        }
        // Long-running requests get slots of their own, provided that they delay nobody.
        let is_quick =
            !has_queue && cohort.latency < self.backend.base + QUICK * self.allowed(terms);
        let are_harmless = is_quick || self.throughput.are_long_running();
        let long_running = f64::from(are_harmless) * (self.last.in_flight - in_flight);
        if has_queue && self.concurrency > most && in_flight > NEAR * most {
            Adjustment::Lower {
                ideal: most + long_running,
                in_flight,
            }
        } else {
            Adjustment::Raise {
                ideal: least + long_running,
                in_flight,
                seconds,
            }
        }
    }

    fn allowed(&self, terms: &LimitInputs) -> f64 {
        terms.allowed(self.backend.base)
    }

    /// Returns the requests per second that the backend recently served, estimated as requests in
    /// flight divided by latency. The estimate is capped near the measured response rate, so that
    /// long polls in flight do not inflate it.
    fn rate(&self, all: &Demand) -> f64 {
        (self.last.in_flight / self.last.latency).min(RATE_LAG * all.answered)
    }

    /// Returns whether a concurrency limit is needed. A limit starts when requests are slow and
    /// accumulate. It stays active while requests are queued or the number in flight is close to
    /// the limit.
    fn is_needed(&self, latency: f64, all: &Demand, terms: &LimitInputs) -> bool {
        // A wave of long polls also raises the measured latency a little, but does not raise the throughput.
        let is_busier = NEAR * all.answered > self.baseline.rate();
        let share = if is_busier { QUICK } else { NEAR };
        let is_late =
            self.concurrency > 0.0 && latency > self.backend.base + share * self.allowed(terms);
        let is_too_late = self.last.in_vain > 0.5
            || terms
                .target
                .is_some_and(|target| self.last.latency > target);
        let piles_up = all.in_flight > self.concurrency / 2.0
            || (all.in_flight > NO_QUEUE_IN_FLIGHT && is_too_late);
        let is_reached = all.waiting > 0.0 || all.in_flight > NEAR * self.concurrency;
        (is_late && piles_up) || (self.phase != Phase::Off && is_reached)
    }

    /// Returns whether the backend is in steady state: no concurrency limit is active, and the
    /// latest measured latency is close to normal.
    fn is_steady(&self, terms: &LimitInputs) -> bool {
        let normal = self.baseline.latency();
        // Tolerate less extra latency when more requests are in flight than normal. Otherwise the
        // delay from a slowly growing queue would be learned as the backend's normal latency.
        let may_queue = self.last.in_flight > 1.5 * self.baseline.in_flight();
        let share = if may_queue { QUICK } else { 1.0 };
        self.phase == Phase::Off && self.last.latency - normal <= share * terms.allowed(normal)
    }

    /// Returns the concurrency limit for a healthy backend: twice the number of requests that it is
    /// working on, plus the number that it serves in one second.
    fn generous(&self, all: &Demand, terms: &LimitInputs) -> f64 {
        let Cohort {
            in_flight, latency, ..
        } = self.last;
        let waiting = self.rate(all) * (latency - self.backend.base).max(0.0);
        let served = all
            .answered
            .max(in_flight / (latency + NOISE))
            .min(all.rate());
        2.0 * (in_flight - waiting)
            + served * terms.target.map_or(SPARE, |target| target.min(SPARE))
            + NO_QUEUE_IN_FLIGHT
    }
}
