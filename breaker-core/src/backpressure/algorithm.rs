//! The limit algorithm. Finds the concurrency at which a backend is fully busy while its internal
//! queue stays short.
//!
//! In steady state the limit is generous: twice the number of requests that the backend is working
//! on, plus the number that it serves in one second. Once latency rises, a [model](super::model)
//! estimates how many requests the backend can process in parallel (its workers). The limit is then
//! that number, plus a queue short enough to clear within the allowed queueing delay.

use super::{
    Demand, LearnedState, Limit, LimitInputs, NO_QUEUE_IN_FLIGHT, Phase, Step,
    baseline::LoadBaseline,
    cohorts::{Cohort, Cohorts, NOISE},
    model::{Estimate, Model, SHARED, WHOLE},
    overload::Overload,
};

/// The spare room in the concurrency limit of a backend that has not shown any queueing yet, in
/// seconds of traffic. For example, 1 s at 100 requests per second allows 100 extra requests in
/// flight.
const SPARE: f64 = 1.0;

/// The share of the concurrency limit that must be in use for the limit to count as reached.
const NEAR: f64 = 0.8;

/// The concurrency limit is lifted after it has not been needed for this many seconds.
const STAYS: f64 = 5.0;

/// If a backend sends no response for this many seconds and its clients keep waiting, the requests
/// may be long polls, so the concurrency limit is lifted. The value is shorter than the agents'
/// queue timeout, so that the limit is lifted before it rejects requests.
const LONG_POLL: f64 = 9.0;

/// The assumed delay, in seconds, between deciding on a new concurrency limit and agents enforcing
/// that limit.
const TAKES_EFFECT: f64 = 0.3;

/// An allowance for underestimating a backend's throughput: the real value may be up to this factor
/// above the measured response rate. The allowance is needed because the measurement lags behind
/// while the concurrency limit rises.
const RATE_LAG: f64 = 1.3;

/// The tolerance range within which the concurrency limit is left unchanged, so that it does not
/// follow uncertain estimates. The ideal limit is estimated as a probability distribution, and the
/// range lies between these two quantiles of that distribution.
const BETWEEN: [f32; 2] = [0.4, 0.7];

/// The maximum factor for one adjustment of the concurrency limit. The new limit may be at most
/// this many times higher or lower than the number of requests just measured in flight.
const MOST_CHANGE: f64 = 4.0;

/// After a backend has shown queueing, its concurrency limit rises gradually towards a higher
/// estimate. This is the time constant of that rise, in seconds.
const RISES_WITHIN: f64 = 4.0;

/// Responses count as fast if they queued in the backend for less than this share of the allowed
/// queueing delay.
const QUICK: f64 = 1.0 / 3.0;

/// These constants control a test of whether an unusually slow backend has spare capacity. The test
/// periodically raises the concurrency limit, because a constant limit would never reveal spare
/// capacity.
///
/// The limit is raised for about `SWINGS_EVERY` response times, and then restored for just as long.
/// In a mild overload, the increase is `SWING` times the limit. In a heavier overload, it is
/// `SWING` times the part of the limit that exceeds what the backend can process in parallel.
const SWING: f64 = 0.5;
const SWINGS_EVERY: f64 = 3.0;

/// Controls a periodic test of how many requests a backend can process in parallel. The test
/// briefly lowers the concurrency limit to `TESTED_WITH` times the estimated number. The interval
/// between tests is about `TESTED_EVERY` times as long as a request takes, and at least a minute.
const TESTED_EVERY: f64 = 40.0;
const TESTED_WITH: f64 = 0.6;

/// Sets the rate of probe requests, which detect when an unresponsive backend recovers. Probes are
/// sent in addition to the concurrency limit. Their rate is this constant divided by the seconds
/// without a response: for example, 2 per second after 2 s.
const PROBES: f64 = 4.0;

/// The algorithm that learns one backend's concurrency limit.
#[derive(Debug, Clone, Default)]
pub struct LimitAlgorithm {
    cohorts: Cohorts,
    baseline: LoadBaseline,
    /// The model of the backend's capacity. `None` while the backend is in steady state, or while
    /// the limit is adopted from another replica or the control plane.
    model: Option<Box<Model>>,
    backend: Estimate,
    overload: Overload,
    /// The most recently measured cohort (a group of consecutively sent requests), which gives the
    /// backend's current latency.
    last: Cohort,
    phase: Phase,
    /// The concurrency limit outside of tests. Only `set_limit` changes it.
    concurrency: f64,
    /// The last time, in seconds, at which the backend needed a concurrency limit.
    needed_at: f64,
    /// The last time at which requests were seen queueing inside the backend.
    queued_at: f64,
    /// The estimate of the backend's latency without queueing, as it stood when the last capacity
    /// test began. Such a test briefly lowers the concurrency limit to check this estimate.
    tested_base: Option<f64>,
    /// The time from which agents enforce the limit of the latest [`Phase::TestingLower`].
    lowered_at: f64,
    /// The time since which the backend has had pending requests without sending any response.
    /// `None` if nothing is pending, or if a response has arrived after the last call to `decide`.
    answered_at: Option<f64>,
    /// The time, in seconds, at which the concurrency limit was last computed by `decide`.
    at: f64,
    unix: f64,
}

/// A reason to change the concurrency limit.
enum Adjustment {
    /// The backend is in steady state, so the limit follows its normal load.
    Steady,
    /// The limit is needed, and must admit at least one request. It can be smaller if it was one
    /// agent's share of the fleet's limit.
    Enforce,
    /// Another replica or the control plane has decided on the limit.
    Adopt(LearnedState),
    /// Almost all clients gave up, so the measured latency shows only their timeout.
    Halve,
    /// The backend has a harmful queue with `in_flight` requests.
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
    pub fn memory(&self) -> LearnedState {
        let limit = self.concurrency;
        let workers = self.backend.workers;
        LearnedState {
            places: match self.phase {
                Phase::Off | Phase::Precaution | Phase::Limiting => limit,
                Phase::TestingHigher if self.overload.is_mild() => limit + SWING * limit,
                Phase::TestingHigher => limit + SWING * (limit - workers).max(0.0),
                Phase::TestingLower => limit.min((TESTED_WITH * workers).max(NO_QUEUE_IN_FLIGHT)),
            },
            base: self.backend.base,
            is_limiting: self.phase != Phase::Off,
        }
    }

    /// Returns the concurrency limit, or `None` if no limit is needed. Call this once per time step
    /// while a limit may be needed.
    pub fn decide(&mut self, terms: &LimitInputs, now: f64) -> Option<Limit> {
        let passed = (now - std::mem::replace(&mut self.at, now)).clamp(0.0, 1.0);
        let unix_before = std::mem::replace(&mut self.unix, terms.unix);
        let mut all = terms.own;
        let confirmed = terms.confirmed.unwrap_or(f64::INFINITY);
        all += terms.others;
        for mut cohort in self
            .cohorts
            .take(terms.own.in_flight, self.backend.base, now - terms.lag)
        {
            cohort.in_flight *=
                1.0 + terms.others.mean_in_flight / terms.own.mean_in_flight.max(0.1);
            cohort.latency = cohort.latency.min(confirmed);
            self.measure(cohort, &all, terms);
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
            self.tested_base = None;
            return None;
        }
        let is_silent = silent > SPARE + self.last.latency.min(2.0 * self.backend.base);
        let is_busy = !is_silent
            && self.phase.has_seen_queue()
            && now - self.queued_at < 2.0 * (SPARE + self.backend.base);
        self.overload
            .follow(&all, is_busy, self.baseline.latency, passed);
        self.schedule_tests(unix_before, terms);
        let reserve = self.rate(&all) * self.allowed(terms) / self.concurrency.max(1.0);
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
            reserve: if self.phase.has_seen_queue() {
                reserve.min(NEAR)
            } else {
                0.0
            },
            capacity: self.overload.capacity(),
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
            Adjustment::Enforce => limit.max(1.0),
            Adjustment::Adopt(leader) if leader.is_limiting => leader.places.max(f64::MIN_POSITIVE),
            Adjustment::Adopt(leader) => leader.places,
            Adjustment::Halve => {
                let least = self.baseline.in_flight.max(NO_QUEUE_IN_FLIGHT);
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
            self.set_limit(Adjustment::Enforce, all, terms);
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

    /// Moves between [`Phase::Limiting`] and the two tests. The test with a lower limit ends when its
    /// requests have been measured.
    fn schedule_tests(&mut self, unix_before: f64, terms: &LimitInputs) {
        if !matches!(self.phase, Phase::Limiting | Phase::TestingHigher) {
            return;
        }
        let next = if self.needs_test(unix_before, terms) {
            self.lowered_at = self.at + TAKES_EFFECT;
            self.tested_base = Some(self.backend.base);
            Phase::TestingLower
        } else if self.is_exploring() && self.turn(SWINGS_EVERY, self.unix).is_multiple_of(2) {
            Phase::TestingHigher
        } else {
            Phase::Limiting
        };
        // In a mild overload, make the model less certain that the backend is full, because the limit
        // itself may be causing the overload.
        if next == Phase::TestingHigher
            && self.phase != next
            && self.overload.is_mild()
            && let Some(model) = &mut self.model
        {
            model.doubt_queue(self.baseline, &self.last);
        }
        self.phase = next;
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
        if !self.phase.has_seen_queue() {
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
        if self.phase == Phase::TestingLower && cohort.began >= self.lowered_at {
            self.phase = Phase::Limiting;
        }
        self.baseline.guess(cohort.latency, cohort.in_flight);
        let adjustment = if self.is_steady(terms) {
            self.baseline.learn(&cohort, all.rate(), seconds);
            self.model = None;
            self.backend.base = self.baseline.latency;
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
        self.set_limit(adjustment, all, terms);
    }

    /// Updates the model with the latest cohort, and returns the change that the model calls for.
    fn update_model(&mut self, seconds: f64, all: &Demand, terms: &LimitInputs) -> Adjustment {
        let overtaken = self.overtaken(all);
        let in_flight = self.last.in_flight - overtaken;
        let cohort = Cohort {
            in_flight,
            ..self.last
        };
        let model = self
            .model
            .get_or_insert_with(|| Box::new(Model::new(&self.baseline, self.backend, all.rate())));
        let is_shared = terms.is_partial && self.phase.has_seen_queue();
        model.learn(&cohort, seconds, if is_shared { &SHARED } else { &WHOLE });
        self.backend = model.estimate();
        let [least, most] = model.ideal_limit(BETWEEN, |base| terms.allowed(base));

        let has_queue = in_flight > self.backend.workers;
        // A queue inside the backend is a reason to lower the concurrency limit if at least one of
        // these holds:
        //
        // - Harmful queueing was already seen under the current limit.
        // - The limit is nearly reached.
        // - Requests arrive faster than the backend serves them.
        // - Responses are too late for clients or for the latency target.
        let is_harmful = has_queue
            && (self.phase.has_seen_queue()
                || in_flight > NEAR * self.concurrency
                || all.rate() * cohort.latency > RATE_LAG * in_flight
                || self.is_too_late(terms));
        // Make the capacity model less certain that the backend has a queue. The backend still
        // serves most of the demand, so it may just have slowed down, which also raises the number
        // of requests in flight. The latency measured after the concurrency limit is lowered will
        // show whether there is a queue.
        if is_harmful
            && all.answered > NEAR * all.rate()
            && most < NEAR * self.concurrency
            && let Some(model) = &mut self.model
        {
            model.doubt_queue(self.baseline, &cohort);
        }
        if self.phase != Phase::Off && is_harmful {
            self.note_queue();
        } else if self.phase == Phase::Off && !has_queue {
            self.baseline.adapt(&cohort, seconds);
        }
        if is_harmful && self.concurrency > most && in_flight > NEAR * most {
            return Adjustment::Lower {
                ideal: most,
                in_flight,
            };
        }
        // Raise the concurrency limit by the number of long-running requests, such as long polls. Do so
        // only if recent responses were fast, which shows that the long-running requests are not
        // delaying other requests.
        let is_quick = cohort.latency < self.backend.base + QUICK * self.allowed(terms);
        Adjustment::Raise {
            ideal: least + f64::from(is_quick && !has_queue) * overtaken,
            in_flight,
            seconds,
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
        let is_late =
            self.concurrency > 0.0 && latency > self.backend.base + self.allowed(terms) / 2.0;
        let piles_up = all.in_flight > self.concurrency / 2.0
            || (all.in_flight > NO_QUEUE_IN_FLIGHT && self.is_too_late(terms));
        let is_reached = all.waiting > 0.0 || all.in_flight > NEAR * self.concurrency;
        (is_late && piles_up) || (self.phase != Phase::Off && is_reached)
    }

    /// Returns whether the most recently measured requests were too slow: either most of their
    /// clients got no response, or their latency exceeded the configured target.
    fn is_too_late(&self, terms: &LimitInputs) -> bool {
        self.last.in_vain > 0.5
            || terms
                .target
                .is_some_and(|target| self.last.latency > target)
    }

    /// Returns how many extra requests per second may bypass the concurrency limit to detect a
    /// recovery. The result is 0 unless almost all clients are giving up. In that case abandoned
    /// requests may occupy every slot, so about 50 % more requests are sent.
    fn probes_while_wasted(&self) -> f64 {
        f64::from(self.last.is_wasted()) * self.concurrency / 2.0 / self.last.latency.max(SPARE)
    }

    /// Returns whether to lower the concurrency limit briefly to check the capacity estimate. At a
    /// constant limit, a backend that lost workers looks the same as one whose workers slowed down.
    /// Lowering the limit tells them apart, because latency falls only in the first case.
    fn needs_test(&self, unix_before: f64, terms: &LimitInputs) -> bool {
        let Estimate { base, workers } = self.backend;
        let is_doubtful = self
            .tested_base
            .map_or(!self.baseline.is_known(), |before| base < NEAR * before);
        // A test idles workers for at least a second, however quick the requests are, because agents must
        // apply the limit and report back.
        let every = TESTED_EVERY / (base + NOISE).min(1.0);
        let is_due = is_doubtful || self.turn(every, terms.unix) > self.turn(every, unix_before);
        let is_settled = self.last.in_flight < (1.0 + SWING) * self.concurrency;
        is_due && is_settled && self.is_exploring() && TESTED_WITH * workers > NO_QUEUE_IN_FLIGHT
    }

    /// Returns whether to vary the concurrency limit in order to test the estimate of the backend's
    /// capacity. Both of these must hold:
    ///
    /// - The backend is in a sustained overload.
    /// - Its estimated latency without queueing is well above normal, or its normal latency is not
    ///   known yet.
    fn is_exploring(&self) -> bool {
        let is_unusual = !self.baseline.is_known()
            || self.backend.base + NOISE > 1.4 * (self.baseline.latency + NOISE);
        is_unusual && self.overload.is_sustained && self.model.is_some()
    }

    /// Divides Unix time into equal periods, and returns the index of the period that contains
    /// `unix`. A period is about `latencies` times the backend's latency without queueing. Its
    /// length is rounded up to a power of two, so that replicas and agents with slightly different
    /// estimates use the same periods.
    fn turn(&self, latencies: f64, unix: f64) -> u64 {
        (unix
            / (latencies * (self.backend.base + NOISE))
                .log2()
                .ceil()
                .exp2()) as u64
    }

    /// Returns whether the backend is in steady state: no concurrency limit is active, and the
    /// latest measured latency is close to normal.
    fn is_steady(&self, terms: &LimitInputs) -> bool {
        let delay = self.last.latency - self.baseline.latency;
        // Tolerate less extra latency when more requests are in flight than normal. Otherwise the
        // delay from a slowly growing queue would be learned as the backend's normal latency.
        let may_queue = self.last.in_flight > 1.5 * self.baseline.in_flight;
        let share = if may_queue { QUICK } else { 1.0 };
        self.phase == Phase::Off && delay <= share * terms.allowed(self.baseline.latency)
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

    /// Estimates how many long-running requests, such as long polls, are in flight while newer
    /// requests complete. The estimate is the number of requests in flight beyond what the request
    /// rate and latency explain. Such requests may be waiting in a different queue, so they are
    /// left out when estimating the backend's capacity.
    fn overtaken(&self, all: &Demand) -> f64 {
        let ahead = 2.0 * all.rate().max(all.answered) * self.last.latency;
        (self.last.in_flight - self.baseline.in_flight.max(1.0) - ahead).max(0.0)
    }
}
