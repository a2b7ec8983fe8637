//! Finds the limit: the requests in flight at which a backend is busy and its own queue is short.
//!
//! In calm times it is generous: twice what the backend works on, and a second's requests. Once answers are late it
//! follows the [model](super::model): the backend's workers, and what they serve within the allowed delay.

use super::{
    Demand, Limit, NO_QUEUE_IN_FLIGHT, Step, blend,
    cohorts::{Cohort, Cohorts, NOISE},
    model::{Estimate, Model, SHARED, WHOLE},
    overload::Overload,
    usual::Usual,
};

/// The allowed delay: this share of the base latency, and so many seconds.
const DELAY_SHARE: f64 = 0.5;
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

/// The limit stays between these quantiles of the model's, so it moves only when the model is fairly sure.
const BETWEEN: [f32; 2] = [0.4, 0.7];

/// One cohort moves the limit to at most so many times its requests in flight, or that part of them.
const MOST_CHANGE: f64 = 4.0;

/// After a queue, the limit rises within about so many seconds.
const RISES_WITHIN: f64 = 4.0;

/// A delay below this share of the allowed one is none.
const QUICK: f64 = 1.0 / 3.0;

/// While the base latency is unusual, the backend's queue is longer by this share in every other stretch of so many
/// latencies; in a mild overload, the whole limit is. At a steady limit the model could not see that it is too low.
const SWING: f64 = 0.5;
const SWINGS_EVERY: f64 = 3.0;

/// It is also tested about once in so many latencies, with this share of the workers.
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
    /// Other agents may use the backend, of which nothing is known.
    pub is_partial: bool,
    /// Another law decides, and this one only keeps up.
    pub leader: Option<Memory>,
}

impl Terms {
    /// The delay that requests may have in a backend with this base latency: at most half of what callers can spare.
    fn allowed(&self, base: f64) -> f64 {
        let longest = self
            .target
            .into_iter()
            .chain(self.patience)
            .fold(f64::INFINITY, f64::min);
        (DELAY_SHARE * base + DELAY)
            .min((longest - base) / 2.0)
            .max(LEAST_DELAY_SHARE * base)
    }
}

/// One backend's law.
#[derive(Debug, Clone, Default)]
pub struct Law {
    cohorts: Cohorts,
    usual: Usual,
    /// `None` in calm times, and while another law decides.
    model: Option<Box<Model>>,
    backend: Estimate,
    overload: Overload,
    /// The newest that is judged.
    last: Cohort,
    places: f64,
    /// When the limit was last needed; `None`: it is not in force.
    needed_at: Option<f64>,
    /// When the backend last showed a queue; `None`: not under this limit.
    queued_at: Option<f64>,
    /// The base latency before the last test of this limit.
    tested_base: Option<f64>,
    /// Since when a test holds requests below the limit.
    test_since: Option<f64>,
    /// The limit is raised by its swing.
    is_swung: bool,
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
            (TESTED_WITH * self.backend.workers).max(NO_QUEUE_IN_FLIGHT)
        });
        Memory {
            places: (self.places + self.swing()).min(tested),
            base: self.backend.base,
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
            .take(terms.own.in_flight, self.backend.base, now - terms.lag)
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
            None if silent > LONG_POLL + self.backend.base
                && all.unserved < 0.1
                && self.queued_at.is_none() =>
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
                self.tested_base,
                self.test_since,
                self.is_swung,
            ) = Default::default();
            return None;
        }
        let is_silent = silent > SPARE + self.last.latency.min(2.0 * self.backend.base);
        let is_busy = !is_silent
            && self
                .queued_at
                .is_some_and(|at| now - at < 2.0 * (SPARE + self.backend.base));
        self.overload
            .follow(&all, is_busy, self.usual.latency, passed);
        self.follow_swing();
        if self.test_since.is_none() && self.needs_test(unix_before, terms) {
            (self.test_since, self.tested_base) =
                (Some(now + TAKES_EFFECT), Some(self.backend.base));
        }
        let reserve = self.rate(&all) * self.allowed(terms) / self.places.max(1.0);
        Some(Limit {
            memory: self.memory(),
            demand: self.overload.demand,
            latency: self.last.latency,
            share: 1.0 - self.overload.unserved,
            probes: if is_silent {
                PROBES / silent
            } else {
                self.probes_while_wasted()
            },
            reserve: self.queued_at.map_or(0.0, |_| reserve.min(NEAR)),
            capacity: self.overload.capacity(),
        })
    }

    fn allowed(&self, terms: &Terms) -> f64 {
        terms.allowed(self.backend.base)
    }

    /// The rate at which the last cohort was served. Long polls in flight add nothing to it.
    fn rate(&self, all: &Demand) -> f64 {
        (self.last.in_flight / self.last.latency).min(RATE_LAG * all.answered)
    }

    /// A limit begins when requests are late and pile up, and holds while they reach it.
    fn is_needed(&self, latency: f64, all: &Demand, terms: &Terms) -> bool {
        let is_late = self.places > 0.0 && latency > self.backend.base + self.allowed(terms) / 2.0;
        let piles_up = all.in_flight > self.places / 2.0
            || (all.in_flight > NO_QUEUE_IN_FLIGHT && self.is_too_late(terms));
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

    /// Requests whose callers have left may keep all places. Half as many beside them show a recovery.
    fn probes_while_wasted(&self) -> f64 {
        f64::from(self.last.is_wasted()) * self.places / 2.0 / self.last.latency.max(SPARE)
    }

    /// At a steady limit, fewer workers look like slower ones. Only fewer requests tell them apart.
    fn needs_test(&self, unix_before: f64, terms: &Terms) -> bool {
        let Estimate { base, workers } = self.backend;
        let is_doubtful = self
            .tested_base
            .map_or(!self.usual.is_known(), |before| base < NEAR * before);
        let is_due = is_doubtful
            || self.turn(TESTED_EVERY, terms.unix) > self.turn(TESTED_EVERY, unix_before);
        let is_settled =
            self.queued_at.is_some() && self.last.in_flight < (1.0 + SWING) * self.places;
        is_due && is_settled && self.is_exploring() && TESTED_WITH * workers > NO_QUEUE_IN_FLIGHT
    }

    /// Whether it refuses requests by a base latency that calm times have not shown.
    fn is_exploring(&self) -> bool {
        let is_unusual = !self.usual.is_known()
            || self.backend.base + NOISE > 1.4 * (self.usual.latency + NOISE);
        is_unusual && self.overload.is_lasting && self.model.is_some()
    }

    /// A mild overload may be the limit's own doing, so each swing then tests for idle workers.
    fn follow_swing(&mut self) {
        let is_up = self.is_exploring() && self.turn(SWINGS_EVERY, self.unix).is_multiple_of(2);
        let was_up = std::mem::replace(&mut self.is_swung, is_up);
        if is_up
            && !was_up
            && self.overload.is_mild()
            && let Some(model) = &mut self.model
        {
            model.doubt_queue(self.usual, &self.last);
        }
    }

    fn swing(&self) -> f64 {
        let steady = if self.overload.is_mild() {
            0.0
        } else {
            self.backend.workers
        };
        f64::from(self.is_swung) * SWING * (self.places - steady).max(0.0)
    }

    /// Numbers the stretches of so many latencies, or up to twice that, alike for all laws of a backend.
    fn turn(&self, latencies: f64, unix: f64) -> u64 {
        (unix
            / (latencies * (self.backend.base + NOISE))
                .log2()
                .ceil()
                .exp2()) as u64
    }

    fn follow(&mut self, leader: Memory, terms: &Terms) {
        let Memory {
            places,
            base,
            is_limiting,
        } = leader;
        (self.places, self.backend) = (places, Estimate { base, workers: 0.0 });
        (self.model, self.test_since) = (None, None);
        self.needed_at = is_limiting.then_some(self.at);
        if is_limiting {
            self.places = places.max(f64::MIN_POSITIVE);
            self.queued_at.get_or_insert(self.at);
            self.backend.workers =
                places * base / (base + terms.allowed(base)).max(f64::MIN_POSITIVE);
            self.usual.guess(base, self.backend.workers);
        }
    }

    fn judge(&mut self, cohort: Cohort, all: &Demand, terms: &Terms) {
        let seconds = cohort.began - std::mem::replace(&mut self.last, cohort).began;
        self.test_since.take_if(|since| cohort.began >= *since);
        self.usual.guess(cohort.latency, cohort.in_flight);
        if self.is_calm(terms) {
            self.usual.learn(&cohort, all.rate(), seconds);
            self.model = None;
            (self.backend.base, self.backend.workers) = (self.usual.latency, 0.0);
            let generous = self.generous(all, terms);
            blend(&mut self.places, generous, 1.0 - NEAR);
            self.places = self.places.max(generous);
        } else if cohort.is_wasted() {
            // Its latency shows only how long callers wait.
            self.queued_at = Some(self.at);
            self.places = self.places.min(
                (cohort.in_flight / 2.0)
                    .max(self.usual.in_flight)
                    .max(NO_QUEUE_IN_FLIGHT),
            );
        } else if terms.leader.is_none() {
            self.follow_model(seconds, all, terms);
        }
    }

    /// Whether the last cohort was about as quick as usual, without a limit.
    fn is_calm(&self, terms: &Terms) -> bool {
        let delay = self.last.latency - self.usual.latency;
        // A queue that grows slowly must not become usual.
        let may_queue = self.last.in_flight > 1.5 * self.usual.in_flight;
        let share = if may_queue { QUICK } else { 1.0 };
        self.needed_at.is_none() && delay <= share * terms.allowed(self.usual.latency)
    }

    /// Twice what the backend works on, and a second's requests.
    fn generous(&self, all: &Demand, terms: &Terms) -> f64 {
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

    /// Requests in flight that the last cohort has not waited for, as they are more than arrive within its latency.
    /// They may be in another queue, so they show no workers.
    fn overtaken(&self, all: &Demand) -> f64 {
        let ahead = 2.0 * all.rate().max(all.answered) * self.last.latency;
        (self.last.in_flight - self.usual.in_flight.max(1.0) - ahead).max(0.0)
    }

    fn follow_model(&mut self, seconds: f64, all: &Demand, terms: &Terms) {
        let overtaken = self.overtaken(all);
        let in_flight = self.last.in_flight - overtaken;
        let cohort = Cohort {
            in_flight,
            ..self.last
        };
        let model = self
            .model
            .get_or_insert_with(|| Box::new(Model::new(&self.usual, self.backend, all.rate())));
        let is_shared = terms.is_partial && self.queued_at.is_some();
        model.learn(&cohort, seconds, if is_shared { &SHARED } else { &WHOLE });
        self.backend = model.estimate();
        let [least, most] = model.places(BETWEEN, |base| terms.allowed(base));

        let has_queue = in_flight > self.backend.workers;
        // A queue does no harm while the backend keeps up below the limit.
        let is_harmful = has_queue
            && (self.queued_at.is_some()
                || in_flight > NEAR * self.places
                || all.rate() * cohort.latency > RATE_LAG * in_flight
                || self.is_too_late(terms));
        // While it keeps up, requests in flight also rise with its latency if there is no queue. The cut will tell.
        if is_harmful
            && all.answered > NEAR * all.rate()
            && most < NEAR * self.places
            && let Some(model) = &mut self.model
        {
            model.doubt_queue(self.usual, &cohort);
        }
        match self.needed_at {
            Some(_) if is_harmful => self.queued_at = Some(self.at),
            None if !has_queue => self.usual.adapt(&cohort, seconds),
            _ => {}
        }
        if is_harmful && self.places > most && in_flight > NEAR * most {
            self.places = self
                .places
                .min(most.max(in_flight / MOST_CHANGE))
                .max(NO_QUEUE_IN_FLIGHT);
        } else {
            let wanted = (2.0 * all.rate() * self.backend.base).min(MOST_CHANGE * in_flight);
            // Only a quick answer shows that those requests are in nobody's way, as long polls are.
            let is_quick = cohort.latency < self.backend.base + QUICK * self.allowed(terms);
            let higher = (least + f64::from(is_quick && !has_queue) * overtaken)
                .min(wanted.max(self.generous(all, terms)))
                .max(self.places);
            let weight = self.queued_at.map_or(1.0, |_| seconds / RISES_WITHIN);
            blend(&mut self.places, higher, weight);
        }
    }
}
