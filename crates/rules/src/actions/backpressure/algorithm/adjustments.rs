//! Turns measurements into changes of the concurrency limit.

use super::{LimitAlgorithm, NEAR, QUICK, SPARE};
use crate::{
    backpressure::{
        Demand, LearnedState, LimitInputs, NO_QUEUE_IN_FLIGHT, Phase,
        capacity::DIFFERS,
        cohorts::{Cohort, NOISE},
        model::{Estimate, Model, SHARED, WHOLE},
        overtaking::Finding,
        throughput::LOSING,
    },
    rules::{Exception, Mechanism},
};

/// The ideal limit is estimated as a probability distribution. The concurrency limit is left
/// unchanged while it lies between these two quantiles, so that it does not follow noise.
const BETWEEN: [f32; 2] = [0.4, 0.7];

/// The maximum factor for one adjustment of the concurrency limit.
const MOST_CHANGE: f64 = 4.0;

/// After a backend has shown queueing, its concurrency limit rises gradually towards a higher
/// estimate. This is the time constant of that rise, in seconds.
const RISES_WITHIN: f64 = 4.0;

/// A reason to change the concurrency limit.
pub(super) enum Adjustment {
    /// The backend is in steady state, so the limit follows its normal load.
    Steady,
    /// The limit must admit this many requests.
    AtLeast(f64),
    /// A rule that does not use the model has computed the limit.
    To(f64),
    /// Another replica or the control plane has decided on the limit.
    Adopt(LearnedState),
    /// Almost all clients gave up, so the measured latency may show only their timeout.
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
    /// Changes the concurrency limit. No other function does.
    pub(super) fn set_limit(&mut self, adjustment: Adjustment, all: &Demand, terms: &LimitInputs) {
        let limit = self.concurrency;
        let towards = |target: f64, weight: f64| limit + (target - limit) * weight.min(1.0);
        self.concurrency = match adjustment {
            Adjustment::Steady => {
                let generous = self.generous(all, terms);
                towards(generous, 1.0 - NEAR).max(generous)
            }
            Adjustment::To(exact) => exact,
            Adjustment::AtLeast(least) => limit.max(least),
            Adjustment::Adopt(leader) if leader.is_limiting => leader.slots.max(f64::MIN_POSITIVE),
            Adjustment::Adopt(leader) => leader.slots,
            Adjustment::Halve if !Mechanism::Halving.decides() => limit,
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
                let most = wanted.max(self.generous(all, terms));
                let higher = ideal.min(most).min(self.failures.ceiling()).max(limit);
                // A limit that is far too low is corrected at once.
                let is_wrong = higher > DIFFERS * limit;
                let weight = if self.phase.has_seen_queue() && !is_wrong {
                    seconds / RISES_WITHIN
                } else {
                    1.0
                };
                towards(higher, weight)
            }
        };
    }

    /// Stops refilling the generous limit of a slow backend while its requests are overdue. If they wait in a
    /// queue, more requests would only wait behind them. If the backend has merely slowed down further, their
    /// responses raise the limit again.
    pub(super) fn follow_overdue(&mut self, latency: f64, all: &Demand, terms: &LimitInputs) {
        let bearable = self.backend.base + self.allowed(terms);
        if self.phase == Phase::Precaution
            && self.model.is_some()
            && latency > bearable.max(self.last.latency)
            && self.is_reached(all)
            && !self.throughput.are_long_running()
        {
            let normal = 2.0 * self.baseline.in_flight() + NO_QUEUE_IN_FLIGHT;
            let cleared = (all.answered * bearable)
                .max(normal)
                .max(self.last.in_flight);
            let limit = self.concurrency.min(cleared + terms.idle_slots(cleared));
            self.set_limit(Adjustment::To(limit), all, terms);
        }
    }

    /// Scales what has been learned when the number of endpoints changes, or the share of the
    /// backend that the measurements cover.
    pub(super) fn follow_size(&mut self, all: &Demand, terms: &LimitInputs) {
        let share = std::mem::replace(&mut self.fleet_share, terms.fleet_share);
        if share != terms.fleet_share {
            let factor = share.unwrap_or(1.0) / terms.fleet_share.unwrap_or(1.0);
            self.baseline.scale(factor);
            self.scale(factor, all, terms);
        }
        let factor = f64::from(terms.endpoints) / f64::from(self.endpoints);
        if !factor.is_normal() || !self.phase.has_seen_queue() {
            self.endpoints = terms.endpoints;
        } else if factor.min(factor.recip()) <= NEAR && Mechanism::Resizing.decides() {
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
        self.set_limit(Adjustment::To(factor * self.concurrency), all, terms);
    }

    /// Learns from the latency of one cohort of requests, and adjusts the limit to it.
    pub(super) fn measure(&mut self, cohort: Cohort, all: &Demand, terms: &LimitInputs) {
        let seconds = cohort.began - std::mem::replace(&mut self.last, cohort).began;
        if self.phase == Phase::Contingency || self.failures.is_testing() {
            return;
        }
        self.baseline.guess(cohort.latency, cohort.in_flight);
        let corrected =
            self.throughput
                .correct(cohort, all, &self.baseline, self.backend.base, self.phase);
        let is_steady = self.is_steady(corrected.latency, terms);
        if self.has_slower_mix && !is_steady {
            self.baseline.loosen();
        }
        let adjustment = if is_steady || self.has_slower_mix {
            self.baseline
                .learn(&cohort, self.throughput.responses(all), seconds);
            if corrected.latency < DIFFERS * self.baseline.latency() {
                self.memory
                    .note_served(corrected.in_flight, self.throughput.responses(all), terms);
            }
            (self.model, self.overtaking) = Default::default();
            self.backend.base = self.baseline.latency();
            self.backend.workers = 0.0;
            Adjustment::Steady
        } else if cohort.is_wasted() {
            self.note_queue();
            // A response that came too late for its client still shows the backend's true latency.
            if cohort.lost < LOSING && terms.leader.is_none() {
                self.update_model(corrected, seconds, all, terms);
            }
            Adjustment::Halve
        } else if terms.leader.is_none() {
            self.update_model(corrected, seconds, all, terms)
        } else {
            return;
        };
        if self.phase.is_test() && self.tests.includes(&cohort) {
            self.end_test(all, terms);
        }
        self.set_limit(adjustment, all, terms);
    }

    /// Updates the model with the latest cohort, and returns the change that the model calls for.
    fn update_model(
        &mut self,
        cohort: Cohort,
        seconds: f64,
        all: &Demand,
        terms: &LimitInputs,
    ) -> Adjustment {
        let is_limited = self.phase != Phase::Off;
        self.heed_quick_requests(&cohort, all, terms);
        let in_flight = cohort.in_flight;
        let remembered = self.remembered_workers(terms);
        let model = self.model.get_or_insert_with(|| {
            Box::new(Model::new(
                &self.baseline,
                self.backend,
                all.rate(),
                remembered,
            ))
        });
        let is_shared = terms.is_partial && self.phase.has_seen_queue();
        model.learn(&cohort, seconds, if is_shared { &SHARED } else { &WHOLE });
        self.backend = model.estimate();
        // A longer queue leaves room for an estimate that is too low, until the backend is known to be full.
        let is_known = self.overload.is_sustained || self.is_guessed;
        let (longest, variance) = (self.throughput.longest_safe_delay(), self.baseline.variance);
        let delay = |base| {
            let needed = is_known.then(|| terms.needed_delay(base, variance, all));
            needed.unwrap_or_else(|| terms.allowed(base)).min(longest)
        };
        let [least, most] = model
            .ideal_limit(BETWEEN, delay)
            .map(|ideal| ideal + terms.idle_slots(ideal));

        // The model may mistake a hidden queue for a slowdown, but the fast responses rule that out.
        let enough = self
            .throughput
            .enough_for(in_flight, self.last.latency, terms);
        let most = most.min(enough.unwrap_or(most));
        let has_queue = enough.is_some() || in_flight > self.backend.workers;
        if is_limited && has_queue {
            self.note_queue();
            // More requests were in flight than a test would send, so that test is not needed. The
            // factor is above the test's own, because a gradual slowdown also looks like a queue.
            if in_flight > 1.8 * most || self.tests.has_kept_throughput(&cohort) {
                self.tests.prove_full(self.backend.base, self.at);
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
            let is_expected =
                self.is_guessed && remembered.is_some_and(|workers| in_flight < workers);
            let doubles = !has_queue && !self.phase.has_seen_queue() && !is_expected;
            Adjustment::Raise {
                ideal: least.max(f64::from(doubles) * 2.0 * in_flight) + long_running,
                in_flight,
                seconds,
            }
        }
    }

    /// Makes the model start again without a queue if quick requests have overtaken those of `cohort`, and
    /// from the normal latency once they no longer do.
    fn heed_quick_requests(&mut self, cohort: &Cohort, all: &Demand, terms: &LimitInputs) {
        if !self.baseline.is_known() || self.throughput.hidden_latency() > 0.0 {
            return;
        }
        let (normal, responses) = (self.baseline.latency(), self.throughput.responses(all));
        match (self.overtaking).judge(&self.last, (normal, terms.allowed(normal)), responses) {
            Some(Finding::NoQueue) if self.is_busier(all) && Exception::LongRunning.decides() => {
                let slower = self.baseline.with(cohort.latency, cohort.in_flight);
                self.model = Some(Box::new(Model::new(
                    &slower,
                    Estimate::default(),
                    0.0,
                    None,
                )));
                (self.tests, self.is_guessed) = Default::default();
                if self.phase != Phase::Off {
                    self.phase = Phase::Precaution;
                }
            }
            Some(Finding::Withdrawn) => self.restart(self.phase, normal),
            Some(Finding::NoQueue) | None => {}
        }
    }

    /// Returns whether the backend is in steady state: no concurrency limit is active, and the
    /// latest measured latency is close to normal.
    fn is_steady(&self, latency: f64, terms: &LimitInputs) -> bool {
        let normal = self.baseline.latency();
        // Tolerate less extra latency when more requests are in flight than normal. Otherwise the
        // delay from a slowly growing queue would be learned as the backend's normal latency.
        let may_queue = self.last.in_flight > 1.5 * self.baseline.in_flight();
        let share = if may_queue { QUICK } else { 1.0 };
        self.phase == Phase::Off && latency - normal <= share * terms.allowed(normal)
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
