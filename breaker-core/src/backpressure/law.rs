//! Finds the limit: the requests in flight at which a backend is busy and its own queue is short.
//!
//! A request's delay is its latency beyond the [baseline](super::baseline). With `n` in flight and a delay of `d`,
//! `rate × d` of them wait in the backend (Little, 1961). So the limit is `n + rate × (allowed delay − d)`. Until a
//! backend has shown a queue it is higher: twice what it works on, and a second's requests.

use super::{
    Demand, Limit, Step,
    baseline::{Baseline, FEW, USUAL_AFTER, ratio},
    blend,
    cohorts::{Cohort, Cohorts, NOISE},
    overload::Overload,
};

/// The allowed delay: this share of the base latency, and so many seconds.
const DELAY_SHARE: f64 = 0.7;
const DELAY: f64 = 0.4;

/// Less than this share of the base latency would leave workers idle, whatever callers prefer.
const LEAST_DELAY_SHARE: f64 = 0.2;

/// Seconds of requests that may pile up in a backend which has shown no queue yet.
const SPARE: f64 = 1.0;

/// Requests reach a limit from this share of it on.
const NEAR: f64 = 0.8;

/// A limit ends when it was not needed for so many seconds.
const STAYS: f64 = 5.0;

/// It also ends when callers bear a silence of so many seconds, before the first are refused: they may be long polls.
const LONG_POLL: f64 = 9.0;

/// Seconds until agents keep a new limit.
const TAKES_EFFECT: f64 = 0.3;

/// The rate of answers lags behind a rising limit by up to this factor.
const RATE_LAG: f64 = 1.3;

/// A limit rises to what cohorts allow within about so many seconds, and each has this weight at least.
const RISES_WITHIN: f64 = 2.0;
const WEIGHT: f64 = 0.3;

/// A cut that brings the latency below this share has proved a queue.
const HELPED: f64 = 0.4;

/// A delay below this share of the allowed one is none.
const QUICK: f64 = 1.0 / 3.0;

/// An unusual base latency is tested about once in so many latencies, with this share of what the backend works on.
const TESTED_EVERY: f64 = 40.0;
const TESTED_WITH: f64 = 0.6;

/// A silent backend gets so many requests beyond its limit in each stretch as long as its silence.
const PROBES: f64 = 4.0;

/// What a [`Law`] has learned. Another one can go on from it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Memory {
    /// The limit on requests in flight; 0: nothing is known yet.
    pub places: f64,
    /// The latency without a queue.
    pub base: f64,
    /// The limit is in force.
    pub is_limiting: bool,
}

/// What a limit depends on beside the requests.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Terms {
    /// The demand of the agents whose steps are recorded.
    pub own: Demand,
    /// That of other replicas' agents.
    pub others: Demand,
    /// Seconds for which reports may be outstanding.
    pub lag: f64,
    /// The longest recent wait that two agents saw, if there are two: one broken path is no queue.
    pub confirmed: Option<f64>,
    /// The service's `breaker.latency_target`.
    pub target: Option<f64>,
    /// When most callers have left, if they were seen to.
    pub patience: Option<f64>,
    /// Unix time, by which laws that share a backend test their limits together.
    pub unix: f64,
    /// Another law decides, and this one only keeps up.
    pub leader: Option<Memory>,
}

/// One backend's law.
#[derive(Debug, Clone, Default)]
pub struct Law {
    cohorts: Cohorts,
    base: Baseline,
    overload: Overload,
    /// The newest that is judged.
    last: Cohort,
    places: f64,
    /// Requests in flight of the latest cohorts within the allowed delay.
    good_places: f64,
    /// When the limit was last needed; `None`: it is not in force.
    needed_at: Option<f64>,
    /// When the backend last showed a queue; `None`: not under this limit.
    queued_at: Option<f64>,
    /// The longest latency that this limit was cut for.
    cut_for: f64,
    /// A cut has shortened that clearly, or a higher limit has lengthened it.
    is_queue_proven: bool,
    /// Since when the limit is as low as it gets.
    lowest_since: Option<f64>,
    /// Since when a test holds requests below the limit.
    test_since: Option<f64>,
    /// When it last answered or owed nothing; `None`: since the last decision.
    answered_at: Option<f64>,
    /// Of the last decision.
    at: f64,
    unix: f64,
}

impl Law {
    /// Adds to the step with this number: milliseconds / [`STEP_MS`](super::STEP_MS).
    pub fn record(&mut self, at: u64, step: Step) {
        self.answered_at.take_if(|_| step.answered > 0.0);
        self.cohorts.record(at, step);
    }

    /// What it has learned.
    pub fn memory(&self) -> Memory {
        let tested = self.test_since.map_or(f64::INFINITY, |_| {
            (TESTED_WITH * self.base.parallel).max(FEW)
        });
        Memory {
            places: self.places.min(tested),
            base: self.base.latency,
            is_limiting: self.needed_at.is_some(),
        }
    }

    /// The limit, if one must be in force. Call it in every step while that may be so.
    pub fn decide(&mut self, terms: &Terms, now: f64) -> Option<Limit> {
        let passed = (now - std::mem::replace(&mut self.at, now)).clamp(0.0, 1.0);
        let unix_before = std::mem::replace(&mut self.unix, terms.unix);
        let (mut all, confirmed) = (terms.own, terms.confirmed.unwrap_or(f64::INFINITY));
        all += terms.others;
        for mut cohort in self
            .cohorts
            .take(terms.own.in_flight, self.base.latency, now - terms.lag)
        {
            cohort.in_flight *=
                1.0 + terms.others.mean_in_flight / terms.own.mean_in_flight.max(0.1);
            cohort.latency = cohort.latency.min(confirmed);
            self.judge(cohort, &all, terms);
        }
        self.answered_at = (terms.own.in_flight > 0.0).then(|| self.answered_at.unwrap_or(now));
        let silent = self
            .answered_at
            .map_or(0.0, |at| now - terms.lag - at)
            .min(confirmed);
        let latency = self
            .last
            .latency
            .max(silent)
            .max(self.cohorts.at_least.min(confirmed));
        match terms.leader {
            Some(leader) => self.follow(leader, terms),
            None if silent > LONG_POLL + self.base.latency
                && all.unserved < 0.1
                && self.last.in_vain < 0.5 =>
            {
                self.needed_at = None;
            }
            // It may go on from a part of less than one place.
            None if self.is_needed(latency, &all, terms) => {
                (self.needed_at, self.places) = (Some(now), self.places.max(1.0));
            }
            None => self.needed_at = self.needed_at.filter(|at| now - at < STAYS),
        }
        if self.needed_at.is_none() {
            (
                self.overload,
                self.queued_at,
                self.lowest_since,
                self.test_since,
            ) = Default::default();
            (self.cut_for, self.is_queue_proven) = (0.0, false);
            return None;
        }
        let is_silent = silent > SPARE + self.last.latency.min(2.0 * self.base.latency);
        let is_busy = !is_silent
            && self
                .queued_at
                .is_some_and(|at| now - at < 2.0 * (SPARE + self.base.latency));
        self.overload
            .follow(&all, is_busy, self.base.usual_latency, passed);
        if terms.leader.is_none() && self.needs_test(unix_before, terms) {
            self.test_since.get_or_insert(now + TAKES_EFFECT);
        }
        let reserve = self.rate(&all) * self.allowed(terms) / self.places.max(1.0);
        Some(Limit {
            memory: self.memory(),
            demand: self.overload.demand,
            latency: self.last.latency,
            share: 1.0 - self.overload.unserved,
            probes: if is_silent { PROBES / silent } else { 0.0 },
            reserve: self.queued_at.map_or(0.0, |_| reserve.min(NEAR)),
            capacity: self.overload.capacity(),
        })
    }

    /// The delay that requests may have in the backend: at most half of the time that callers can spare.
    fn allowed(&self, terms: &Terms) -> f64 {
        let base = self.base.latency;
        let longest = terms
            .target
            .into_iter()
            .chain(terms.patience)
            .fold(f64::INFINITY, f64::min);
        (DELAY_SHARE * base + DELAY)
            .min((longest - base) / 2.0)
            .max(LEAST_DELAY_SHARE * base)
    }

    /// The rate at which the last cohort was served. Long polls in flight add nothing to it.
    fn rate(&self, all: &Demand) -> f64 {
        (self.last.in_flight / self.last.latency).min(RATE_LAG * all.answered)
    }

    /// A limit begins when requests are late and pile up, and holds while they reach it.
    fn is_needed(&self, latency: f64, all: &Demand, terms: &Terms) -> bool {
        let is_late = self.places > 0.0 && latency > self.base.latency + self.allowed(terms) / 2.0;
        let piles_up =
            all.in_flight > self.places / 2.0 || (all.in_flight > FEW && self.is_too_late(terms));
        let is_reached = all.waiting > 0.0 || all.in_flight > NEAR * self.places;
        (is_late && piles_up) || (self.needed_at.is_some() && is_reached)
    }

    /// Whether the last cohort took longer than its callers or its owner allow.
    fn is_too_late(&self, terms: &Terms) -> bool {
        self.last.in_vain > 0.5
            || terms
                .target
                .is_some_and(|target| self.last.latency > target)
    }

    fn needs_test(&self, unix_before: f64, terms: &Terms) -> bool {
        let period = (TESTED_EVERY * (self.base.latency + NOISE))
            .log2()
            .ceil()
            .exp2();
        let is_due =
            self.base.is_doubtful || (terms.unix / period).floor() > (unix_before / period).floor();
        let is_settled = self.queued_at.is_some()
            && self.last.latency < self.base.latency + 2.0 * self.allowed(terms);
        is_due && is_settled && self.overload.is_lasting && self.base.is_unusual()
    }

    fn follow(&mut self, leader: Memory, terms: &Terms) {
        (self.places, self.base.latency, self.test_since) = (leader.places, leader.base, None);
        self.needed_at = leader.is_limiting.then_some(self.at);
        if leader.is_limiting {
            self.places = self.places.max(f64::MIN_POSITIVE);
            self.queued_at.get_or_insert(self.at);
            self.base.parallel = leader.places * leader.base
                / (leader.base + self.allowed(terms)).max(f64::MIN_POSITIVE);
        }
    }

    fn judge(&mut self, cohort: Cohort, all: &Demand, terms: &Terms) {
        let seconds = cohort.began - std::mem::replace(&mut self.last, cohort).began;
        if self.places == 0.0 {
            self.base = Baseline::of(&cohort);
        }
        if let Some(since) = self.test_since {
            if cohort.began >= since {
                self.places *= self.base.tested(&cohort);
                self.test_since = None;
            }
            return;
        }
        let (delay, allowed) = (cohort.latency - self.base.latency, self.allowed(terms));
        // A queue that grows slowly must not become usual.
        let may_queue = delay > QUICK * allowed && cohort.in_flight > 1.5 * self.base.parallel;
        if self.needed_at.is_none() && delay < allowed && !may_queue {
            self.base.learn_calm(&cohort, all.rate(), seconds);
        }
        let is_unqueued = cohort.in_flight <= self.base.parallel.max(FEW)
            || self.lowest_since.is_some_and(|since| cohort.began > since);
        if self.base.learn(&cohort, is_unqueued, allowed) {
            self.places = self.places.max(self.good_places);
        }
        // Fewer answers than its latency implies mean that it has overtaken a queue, as in Node.
        let has_overtaken =
            self.queued_at.is_some() && cohort.in_flight > 1.5 * all.answered * cohort.latency;
        self.is_queue_proven |= ratio(cohort.latency, self.cut_for) < HELPED;
        let is_late = !self.is_queue_proven && delay > allowed / 2.0 && !cohort.is_wasted();
        if !(is_late && has_overtaken)
            && let Some(parallel) =
                self.base
                    .compare(is_late.then_some(cohort), all.rate(), self.at)
        {
            (self.last.in_flight, self.queued_at) = (parallel, None);
        }

        let (delay, allowed) = (
            (cohort.latency - self.base.latency).max(0.0),
            self.allowed(terms),
        );
        if delay <= allowed {
            self.raise(delay, seconds, all, terms);
        } else if self.queued_at.is_some()
            || cohort.in_flight > NEAR * self.places
            || self.base.shows_queue(&cohort, self.at)
            || self.is_too_late(terms)
        {
            self.cut(delay, all, terms);
        } else {
            // It keeps up below the limit, so in time this is its latency.
            blend(
                &mut self.base.latency,
                cohort.latency,
                (seconds / USUAL_AFTER).min(0.1),
            );
        }
    }

    /// By half at most, and not much below what the backend works on side by side.
    fn cut(&mut self, delay: f64, all: &Demand, terms: &Terms) {
        let (in_flight, allowed) = (self.last.in_flight, self.allowed(terms));
        self.queued_at = Some(self.at);
        self.cut_for = self.cut_for.max(self.last.latency);
        self.is_queue_proven |= self.base.refute_flat(self.at);
        let fitting = in_flight + self.rate(all) * (allowed - delay);
        let lower = fitting
            .max(in_flight.min(self.places) / 2.0)
            .min(NEAR * in_flight)
            .min(self.places);
        blend(
            &mut self.places,
            lower,
            if delay > 2.0 * allowed { 1.0 } else { 0.5 },
        );
        let lowest = (NEAR.midpoint(1.0) * self.base.parallel).max(FEW);
        self.lowest_since =
            (self.places <= lowest).then(|| self.lowest_since.unwrap_or(self.at + TAKES_EFFECT));
        self.places = self.places.max(lowest);
    }

    fn raise(&mut self, delay: f64, seconds: f64, all: &Demand, terms: &Terms) {
        let (
            Cohort {
                in_flight, latency, ..
            },
            rate,
            allowed,
        ) = (self.last, self.rate(all), self.allowed(terms));
        if self.last.is_wasted() && self.needed_at.is_some() {
            return;
        }
        let is_quick = delay < QUICK * allowed;
        if is_quick && self.needed_at.is_some() {
            self.base.learn_rate(rate);
        }
        self.lowest_since = None;
        blend(&mut self.good_places, in_flight, WEIGHT);
        if let Some(queued_at) = &mut self.queued_at {
            // Only a quick answer shows that the requests beyond the limit are in nobody's way.
            let counted = if is_quick {
                in_flight
            } else {
                in_flight.min(self.places)
            };
            let rate = if is_quick {
                rate.max(in_flight / (latency + SPARE))
            } else {
                rate
            };
            let higher = self
                .places
                .max(1.05 * counted + (rate * (allowed - delay)).max(1.0));
            blend(
                &mut self.places,
                higher,
                (seconds / RISES_WITHIN).max(WEIGHT),
            );
            *queued_at = if is_quick { *queued_at } else { self.at };
        } else {
            let served = all
                .answered
                .max(in_flight / (latency + NOISE))
                .min(all.rate());
            let generous = 2.0 * (in_flight - rate * delay)
                + served * terms.target.map_or(SPARE, |target| target.min(SPARE))
                + FEW;
            let weight = if generous > self.places {
                1.0
            } else {
                1.0 - NEAR
            };
            blend(&mut self.places, generous, weight);
        }
    }
}
