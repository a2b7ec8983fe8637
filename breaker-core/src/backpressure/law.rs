//! The limit algorithm. Finds the concurrency at which a backend is fully busy while its internal
//! queue stays short.
//!
//! In steady state the limit is generous: twice the requests that the backend is working on, plus
//! one second of requests. Once latency rises, the limit follows the [model](super::model): the
//! backend's workers, plus the requests that they can serve within the allowed queueing delay.

use super::{
    Demand, Limit, NO_QUEUE_IN_FLIGHT, Step, blend,
    cohorts::{Cohort, Cohorts, NOISE},
    model::{Estimate, Model, SHARED, WHOLE},
    overload::Overload,
    usual::Usual,
};

/// The queueing delay allowed at a backend is `DELAY_SHARE` of its base latency plus `DELAY`
/// seconds.
const DELAY_SHARE: f64 = 0.5;
const DELAY: f64 = 0.4;

/// The minimum allowed queueing delay, as a share of the base latency. Less would leave workers
/// idle, so this applies even if clients want faster responses.
const LEAST_DELAY_SHARE: f64 = 0.2;

/// The seconds' worth of requests that may accumulate in a backend that has not shown any queueing
/// yet.
const SPARE: f64 = 1.0;

/// The share of the concurrency limit at which the limit counts as reached.
const NEAR: f64 = 0.8;

/// The concurrency limit is lifted after it has not been needed for this many seconds.
const STAYS: f64 = 5.0;

/// The concurrency limit is lifted when clients wait this many seconds for a silent backend without
/// giving up, because the requests may be long polls. This is shorter than the time after which
/// queued requests are rejected.
const LONG_POLL: f64 = 9.0;

/// The time until agents enforce a new limit, in seconds.
const TAKES_EFFECT: f64 = 0.3;

/// The maximum factor by which the response rate lags behind a rising limit.
const RATE_LAG: f64 = 1.3;

/// The limit is kept between these quantiles of the model's estimate, so that it changes only when
/// the model is fairly confident.
const BETWEEN: [f32; 2] = [0.4, 0.7];

/// The maximum factor by which one cohort of requests can move the limit above or below that
/// cohort's concurrency.
const MOST_CHANGE: f64 = 4.0;

/// The approximate time, in seconds, over which the limit rises again after the backend has shown
/// queueing.
const RISES_WITHIN: f64 = 4.0;

/// A queueing delay below this share of the allowed delay is treated as no delay.
const QUICK: f64 = 1.0 / 3.0;

/// While the base latency is above its baseline, the backend's allowed queue is periodically
/// extended by the share `SWING`, in alternating periods of `SWINGS_EVERY` latencies. In a mild
/// overload the whole limit is raised by that share. A constant limit would never reveal spare
/// capacity.
const SWING: f64 = 0.5;
const SWINGS_EVERY: f64 = 3.0;

/// About once every `TESTED_EVERY` latencies, the limit is briefly lowered to `TESTED_WITH` of the
/// estimated workers, to check the estimate.
const TESTED_EVERY: f64 = 40.0;
const TESTED_WITH: f64 = 0.6;

/// The number of requests sent beyond the limit to a backend that has stopped responding, per
/// period as long as its silence so far.
const PROBES: f64 = 4.0;

/// The state learned by the limit algorithm ([`Law`]), from which another instance can continue.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Memory {
    /// The concurrency limit, or 0 if nothing has been learned yet.
    pub places: f64,
    /// The backend's latency without queueing, in seconds.
    pub base: f64,
    /// Whether the concurrency limit is being enforced.
    pub is_limiting: bool,
}

/// The inputs to the limit algorithm other than per-request measurements.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Terms {
    /// The demand of the agents whose requests this instance measures.
    pub own: Demand,
    /// The demand of the agents connected to other replicas.
    pub others: Demand,
    /// The maximum delay of agents' reports, in seconds.
    pub lag: f64,
    /// The longest recent latency seen by at least two agents, if two use the backend. Requiring
    /// two keeps one broken network path from looking like a queue.
    pub confirmed: Option<f64>,
    /// The service's `breaker.latency_target`.
    pub target: Option<f64>,
    /// The time after which most clients give up, in seconds, if that has been observed.
    pub patience: Option<f64>,
    /// The Unix time in seconds. All instances that limit the same backend use it to test their
    /// limits simultaneously.
    pub unix: f64,
    /// Whether agents that this instance knows nothing about may also use the backend.
    pub is_partial: bool,
    /// The state of the instance that decides the limit, if this instance only follows it.
    pub leader: Option<Memory>,
}

impl Terms {
    /// Returns the queueing delay allowed at a backend with this base latency. The delay is at most
    /// half of the extra time that clients are willing to wait.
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

/// The algorithm that learns one backend's concurrency limit.
#[derive(Debug, Clone, Default)]
pub struct Law {
    cohorts: Cohorts,
    usual: Usual,
    /// The model of the backend's capacity. `None` in steady state, and while another instance
    /// decides the limit.
    model: Option<Box<Model>>,
    backend: Estimate,
    overload: Overload,
    /// The most recently evaluated cohort of requests.
    last: Cohort,
    places: f64,
    /// The time at which the limit was last needed, or `None` if the limit is not active.
    needed_at: Option<f64>,
    /// The time at which the backend last showed queueing, or `None` if it has not since the limit
    /// became active.
    queued_at: Option<f64>,
    /// The base latency estimated before the limit was last lowered as a test.
    tested_base: Option<f64>,
    /// The start of the running test, during which concurrency is kept below the normal limit.
    test_since: Option<f64>,
    /// Whether the limit is temporarily raised to look for spare capacity.
    is_swung: bool,
    /// The time at which the backend last responded or had no pending requests. `None` if that
    /// happened after the last call to `decide`.
    answered_at: Option<f64>,
    /// The time of the last call to `decide`, in seconds.
    at: f64,
    unix: f64,
}

impl Law {
    /// Adds request counts to time step `at`, which is the time in milliseconds divided by
    /// [`STEP_MS`](super::STEP_MS).
    pub fn record(&mut self, at: u64, step: Step) {
        self.answered_at.take_if(|_| step.answered > 0.0);
        self.cohorts.record(at, step);
    }

    /// Returns the learned state, from which another instance can continue.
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

    /// Returns the concurrency limit, or `None` if no limit is needed. Call this once per time step
    /// while a limit may be needed.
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
            // Keep at least one slot, because the algorithm may have resumed from an agent's share
            // of less than one.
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

    /// Returns the rate at which the last cohort of requests was served. The rate is capped so that
    /// long polls in flight do not inflate it.
    fn rate(&self, all: &Demand) -> f64 {
        (self.last.in_flight / self.last.latency).min(RATE_LAG * all.answered)
    }

    /// Returns whether a limit is needed. A limit starts when requests are slow and accumulate, and
    /// stays while requests reach it.
    fn is_needed(&self, latency: f64, all: &Demand, terms: &Terms) -> bool {
        let is_late = self.places > 0.0 && latency > self.backend.base + self.allowed(terms) / 2.0;
        let piles_up = all.in_flight > self.places / 2.0
            || (all.in_flight > NO_QUEUE_IN_FLIGHT && self.is_too_late(terms));
        let is_reached = all.waiting > 0.0 || all.in_flight > NEAR * self.places;
        (is_late && piles_up) || (self.needed_at.is_some() && is_reached)
    }

    /// Returns whether most clients of the last cohort went without a response, or its latency
    /// exceeded the configured target.
    fn is_too_late(&self, terms: &Terms) -> bool {
        self.last.in_vain > 0.5
            || terms
                .target
                .is_some_and(|target| self.last.latency > target)
    }

    /// Returns the requests per second to allow beyond the limit while abandoned requests may
    /// occupy every slot. Sending half as many again reveals a recovery.
    fn probes_while_wasted(&self) -> f64 {
        f64::from(self.last.is_wasted()) * self.places / 2.0 / self.last.latency.max(SPARE)
    }

    /// Returns whether to lower the limit briefly as a test. At a constant limit, fewer workers
    /// look the same as slower workers, and only lower concurrency distinguishes them.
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

    /// Returns whether requests are being rejected on the basis of a base latency that was never
    /// seen in steady state.
    fn is_exploring(&self) -> bool {
        let is_unusual = !self.usual.is_known()
            || self.backend.base + NOISE > 1.4 * (self.usual.latency + NOISE);
        is_unusual && self.overload.is_lasting && self.model.is_some()
    }

    /// Switches the periodic increase of the limit on or off. The limit itself may be causing a
    /// mild overload, so each increase then also tests for idle workers.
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

    /// Returns the index of the current period, where a period lasts between `latencies` and twice
    /// that many base latencies. The length is rounded to a power of two so that all instances for
    /// a backend agree.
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
            // Almost all clients gave up, so the measured latency reflects their timeout and not
            // the backend.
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

    /// Returns whether no limit is active and the last cohort's latency was close to the baseline.
    fn is_calm(&self, terms: &Terms) -> bool {
        let delay = self.last.latency - self.usual.latency;
        // Be stricter when concurrency has grown, so that a slowly growing queue does not become
        // the baseline.
        let may_queue = self.last.in_flight > 1.5 * self.usual.in_flight;
        let share = if may_queue { QUICK } else { 1.0 };
        self.needed_at.is_none() && delay <= share * terms.allowed(self.usual.latency)
    }

    /// Returns the steady-state limit: twice the requests that the backend is working on, plus one
    /// second of requests.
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

    /// Returns the number of in-flight requests that the last cohort overtook, estimated as the
    /// excess over what arrives within its latency. Such requests may be in a different queue, so
    /// they say nothing about the number of workers.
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
        // Queueing is harmless as long as the backend keeps up with demand below the limit.
        let is_harmful = has_queue
            && (self.queued_at.is_some()
                || in_flight > NEAR * self.places
                || all.rate() * cohort.latency > RATE_LAG * in_flight
                || self.is_too_late(terms));
        // While the backend keeps up, higher latency raises concurrency even without queueing. Make
        // the model less certain, and let the lower limit show which case applies.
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
            // Raise the limit by the overtaken requests only if a fast response shows that they
            // block nobody, as with long polls.
            let is_quick = cohort.latency < self.backend.base + QUICK * self.allowed(terms);
            let higher = (least + f64::from(is_quick && !has_queue) * overtaken)
                .min(wanted.max(self.generous(all, terms)))
                .max(self.places);
            let weight = self.queued_at.map_or(1.0, |_| seconds / RISES_WITHIN);
            blend(&mut self.places, higher, weight);
        }
    }
}
