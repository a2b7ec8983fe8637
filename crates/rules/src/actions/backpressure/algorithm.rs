//! The limit algorithm. Finds the concurrency at which a backend is fully busy while its internal
//! queue stays short.
//!
//! In steady state the limit is generous, and is not enforced. Once latency rises, a
//! [model](super::model) estimates how many requests the backend can process in parallel (its
//! workers). The limit is then that number, plus a queue short enough to clear within the allowed
//! queueing delay.

mod adjustments;
mod contingency;
mod remembered;
mod slow_failures;
mod transitions;

use self::slow_failures::SlowFailures;
use super::{
    Demand, Estimates, LearnedState, Limit, LimitInputs, NEAR, NO_QUEUE_IN_FLIGHT, Phase, Step,
    capacity::CapacityMemory,
    capacity_tests::CapacityTests,
    cohorts::{Cohort, Cohorts},
    mix::Mix,
    model::{Estimate, LoadBaseline, Model},
    overload::{Backend, Overload},
    overtaking::{Overtaking, quick_within},
    throughput::{Throughput, has_collapsed},
};
use crate::rules::Exception;

/// The spare room in the concurrency limit of a backend that has not shown any queueing yet, in
/// seconds of traffic. For example, 1 s at 100 requests per second allows 100 extra requests in
/// flight.
const SPARE: f64 = 1.0;

/// Sets the rate of probe requests, which detect when an unresponsive backend recovers. Probes are
/// sent in addition to the concurrency limit. Their rate is this constant divided by the seconds
/// without a response: for example, 2 per second after 2 s.
const PROBES: f64 = 4.0;

/// The lowest rate of probes per second. With fewer, the breaker would lack the evidence to open for a
/// hung backend, and the limit would reject its writes for good.
const LEAST_PROBES: f64 = 0.4;

/// The factor by which a backend's real throughput may exceed its measured response rate, which
/// lags behind while the concurrency limit rises.
const RATE_LAG: f64 = 1.3;

/// Responses count as fast if they queued in the backend for less than this share of the allowed
/// queueing delay.
const QUICK: f64 = 0.5;

/// The algorithm that learns one backend's concurrency limit.
#[derive(Debug, Clone, Default)]
pub struct LimitAlgorithm {
    cohorts: Cohorts,
    baseline: LoadBaseline,
    throughput: Throughput,
    mix: Mix,
    /// Whether responses have become slower only because of their kinds.
    has_slower_mix: bool,
    overtaking: Overtaking,
    /// The model of the backend's capacity. `None` while the backend is in steady state, or while
    /// the limit is adopted from another replica or the control plane.
    model: Option<Box<Model>>,
    backend: Estimate,
    memory: CapacityMemory,
    /// Whether the limit began from the remembered capacity.
    is_guessed: bool,
    tests: CapacityTests,
    failures: SlowFailures,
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

impl LimitAlgorithm {
    /// Records counts of sent and completed requests, from which the backend's latency is measured.
    /// `at` identifies their time step: it is the time in milliseconds divided by
    /// [`STEP_MS`](super::STEP_MS).
    pub fn record(&mut self, at: u64, step: Step) {
        self.answered_at.take_if(|_| step.answered > 0.0);
        self.throughput.record(&step);
        self.mix.new += step.timings;
        self.failures.record(at, &step);
        self.cohorts
            .record(at, step, quick_within(self.baseline.latency()));
    }

    /// Returns what the algorithm is currently doing.
    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns whether a limit is active or may soon be needed for `demand`.
    pub fn is_near_limit(&self, demand: &Demand) -> bool {
        let limit = self.memory().slots;
        let is_rush = self.baseline.compare(NEAR * demand.rate()).is_gt()
            && demand.in_flight > 2.0 * self.baseline.in_flight() + NO_QUEUE_IN_FLIGHT;
        self.phase != Phase::Off || (limit > 0.0 && (is_rush || demand.in_flight > 0.7 * limit))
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

    /// Returns the estimates behind the limit.
    pub fn estimates(&self) -> Estimates {
        Estimates {
            workers: self.estimated_workers(),
            proven_at_base: self.tests.proven_at_base,
            normal: self.baseline.save(),
            capacity: self.memory.known,
        }
    }

    /// Takes over the estimates of the replica whose limit the last call to [`Self::decide`] has adopted.
    pub fn adopt(&mut self, estimates: Estimates) {
        estimates
            .capacity
            .inspect(|capacity| self.memory.merge(*capacity));
        self.baseline = estimates
            .normal
            .map_or(self.baseline, LoadBaseline::restore);
        if self.phase == Phase::Limiting && self.model.is_none() {
            self.tests.proven_at_base = estimates.proven_at_base;
            self.backend.workers = estimates.workers.unwrap_or(0.0);
            self.phase = estimates
                .workers
                .map_or(Phase::Precaution, |_| Phase::Limiting);
        }
    }

    /// Stops waiting for the requests that were sent before `now`, because some of their reports are lost.
    pub fn forget_requests(&mut self, now: f64) {
        self.cohorts.skip_until(now);
        self.answered_at = None;
    }

    fn learned(&self, share: f64) -> LearnedState {
        LearnedState {
            slots: share * self.tests.limit_in(self.phase, self.concurrency),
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
        self.answered_at = (terms.own.in_flight > 0.0).then(|| self.answered_at.unwrap_or(now));
        let silent = self
            .answered_at
            .map_or(0.0, |at| now - terms.lag - at)
            .min(confirmed);
        self.throughput.advance(passed, silent);
        self.follow_size(&all, terms);
        self.follow_mix(passed, silent, &all, terms);
        for mut cohort in self
            .cohorts
            .take(terms.own.in_flight, self.backend.base, now - terms.lag)
        {
            cohort.in_flight = terms.fleet_in_flight(cohort.in_flight);
            if self.baseline.is_known() && !self.phase.has_seen_queue() && !self.is_busier(&all) {
                cohort.ignore_overtaken(self.backend.base + QUICK * self.allowed(terms));
            }
            cohort.latency = cohort.latency.min(confirmed);
            self.measure(cohort, &all, terms);
        }
        if terms.own.in_flight <= 0.0 && self.last.is_outdated(now) {
            self.last = Cohort::default();
        }
        if self.throughput.refutes_queue(&all, self.concurrency) && Exception::LongRunning.decides()
        {
            self.forget_queue(&all, terms);
        }
        // A quiet backend with a few long polls is silent between any two of its responses, so unanswered
        // requests suggest a queue only once two responses are missing.
        let unanswered = silent.max(self.cohorts.at_least.min(confirmed));
        let overdue = unanswered - self.throughput.normal_silence(&all);
        let latency = if self.has_slower_mix {
            self.backend.base
        } else {
            let hidden = self.throughput.hidden_latency().min(confirmed);
            self.last.latency.max(overdue).max(hidden)
        };
        let is_held = self.follow_outage(&all, terms);
        if !is_held {
            self.follow_contingency(latency, &all, terms);
        }
        if !is_held && self.phase != Phase::Contingency {
            self.follow_failures(passed, &all, terms);
            self.start_from_memory(latency, &all, terms);
            self.start_or_lift(latency, silent, &all, terms);
            self.follow_overdue(latency, &all, terms);
        }
        let backend = self.condition(silent);
        self.remember(backend, passed, &all, terms);
        if self.phase == Phase::Off {
            self.overload = Overload::default();
            (self.tests, self.is_guessed) = Default::default();
            self.throughput.lift_limit();
            return None;
        }
        self.start_test(passed, &all, terms);
        self.overload.follow(&all, backend, passed);
        let probes = self.probes(backend, silent, &all);
        Some(Limit {
            memory: self.learned(1.0),
            demand: self.overload.demand,
            latency: self.last.latency,
            share: 1.0 - self.overload.unserved,
            probes: if probes > 0.0 && Exception::Probes.decides() {
                probes
            } else {
                0.0
            },
            capacity: self.overload.capacity(),
            client_timeout: terms.patience,
            may_rise: !self.is_guessed && self.tests.needs_proof(self.backend.base, &self.baseline),
        })
    }

    /// Returns whether the backend responds, and whether it is known to be full. A backend that has
    /// slowed down needs a test for that, unless it already loses requests.
    fn condition(&self, silent: f64) -> Backend {
        let base = self.backend.base;
        let is_unproven = || {
            self.model.is_some()
                && self.tests.needs_proof(base, &self.baseline)
                && !self.throughput.is_losing()
                && Exception::UnprovenQueue.decides()
        };
        if silent > SPARE + self.last.latency.min(2.0 * base) {
            Backend::Silent
        } else if self.phase.has_seen_queue()
            && self.at - self.queued_at < 2.0 * (SPARE + base)
            && !is_unproven()
        {
            Backend::Full
        } else {
            Backend::Responding
        }
    }

    /// Returns the requests per second that may pass the limit to detect a recovery. Without them, stuck
    /// requests could occupy every slot.
    fn probes(&self, backend: Backend, silent: f64, all: &Demand) -> f64 {
        let half_as_many_again = self.concurrency / 2.0 / self.last.latency.max(SPARE);
        match backend {
            Backend::Silent => (PROBES / silent).max(LEAST_PROBES),
            _ if self.last.is_wasted() => half_as_many_again,
            Backend::Responding if has_collapsed(all.answered, self.baseline.rate()) => {
                PROBES.min(half_as_many_again)
            }
            Backend::Responding | Backend::Full => 0.0,
        }
    }

    /// Returns whether the backend serves more requests per second than normal.
    fn is_busier(&self, all: &Demand) -> bool {
        self.baseline
            .compare(self.throughput.responses(all))
            .is_gt()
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
}
