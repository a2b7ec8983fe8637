//! Requests by when they were sent. The latest answers are the quick ones, so a latency is that of the latest
//! requests of which most are answered.

use std::{collections::BTreeMap, ops::AddAssign};

/// Requests are counted in steps of so many milliseconds.
pub const STEP_MS: u64 = 100;

const STEP: f64 = STEP_MS as f64 / 1e3;

/// Seconds of latency below which differences hardly count.
pub(super) const NOISE: f64 = 0.2;

/// Requests of a cohort that is sent within one latency. A longer one needs fewer.
const SIZE: f64 = 20.0;
const LEAST_SIZE: f64 = 5.0;

/// A request without an answer is assumed to take so many times as long as it has so far.
const UNANSWERED: f64 = 1.3;

/// Steps that are kept: two minutes.
const KEPT: u64 = 1200;

/// An answer's part of [`Step::speed`]. The mean of speeds follows quick answers, so a few long polls do not move it.
pub fn speed(seconds: f64) -> f64 {
    1.0 / (seconds + NOISE)
}

/// The requests that were sent in one step. Those of several agents and reports add up.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Step {
    /// All of them.
    pub sent: f64,
    /// Those that were served,
    pub answered: f64,
    /// and the sum of their [speeds](speed).
    pub speed: f64,
    /// Of those, the ones whose callers had left.
    pub wasted: f64,
    /// Those that were cancelled or failed after a long wait,
    pub lost: f64,
    /// and the sum of their speeds.
    pub lost_speed: f64,
    /// Those that ended otherwise, and say nothing about a queue.
    pub ignored: f64,
    /// Requests that ended in this step, whenever they were sent.
    pub ended: f64,
}

impl AddAssign for Step {
    fn add_assign(&mut self, other: Self) {
        self.sent += other.sent;
        self.answered += other.answered;
        self.speed += other.speed;
        self.wasted += other.wasted;
        self.lost += other.lost;
        self.lost_speed += other.lost_speed;
        self.ignored += other.ignored;
        self.ended += other.ended;
    }
}

/// Requests that were sent one after the other.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Cohort {
    /// When the first was sent.
    pub(super) began: f64,
    /// Those that have ended.
    pub(super) count: f64,
    /// Requests in flight when they were sent.
    pub(super) in_flight: f64,
    pub(super) latency: f64,
    /// The share of those that have ended whose callers got no answer.
    pub(super) in_vain: f64,
}

impl Cohort {
    /// Whether hardly anybody has waited for its answers.
    pub(super) fn is_wasted(&self) -> bool {
        self.in_vain > 0.9
    }
}

/// The steps that are not judged yet.
#[derive(Debug, Clone, Default)]
pub(super) struct Cohorts {
    steps: BTreeMap<u64, Step>,
    first: u64,
    /// The least latency of the requests after the last cohort that was taken.
    pub(super) at_least: f64,
}

/// Sums over the steps of a cohort.
#[derive(Default)]
struct Sums {
    began: Option<f64>,
    all: Step,
    in_flight: f64,
    pending: f64,
    pending_speed: f64,
}

impl Cohorts {
    pub(super) fn record(&mut self, at: u64, step: Step) {
        if at >= self.first {
            *self.steps.entry(at).or_default() += step;
        }
    }

    /// Takes the cohorts whose latency is known, oldest first. Reports are complete up to `heard`.
    pub(super) fn take(&mut self, mut in_flight: f64, usual: f64, heard: f64) -> Vec<Cohort> {
        let (mut known, mut sums) = (Vec::new(), Sums::default());
        in_flight -= self
            .steps
            .values()
            .map(|step| step.sent - step.ended)
            .sum::<f64>();
        self.at_least = 0.0;
        let (last, mut last_ended) = ((heard / STEP) as u64, 0);
        for (&at, step) in self.steps.range(..last) {
            let (grown, sent_at) = (step.sent - step.ended, (at as f64 + 0.5) * STEP);
            sums.add(step, sent_at, in_flight + grown / 2.0, heard);
            in_flight += grown;
            if step.answered + step.lost > 0.0 {
                last_ended = at;
            }
            let span = (sent_at + STEP - sums.began.unwrap_or(sent_at)) / (usual + NOISE);
            if span >= 0.5 && sums.count() >= (SIZE / span.max(1.0)).max(LEAST_SIZE) {
                if let Some(cohort) = sums.cohort() {
                    known.push(cohort);
                    // Its last requests may be the first of a slowdown, so they begin the next one if none has ended.
                    (self.first, self.at_least) = (last_ended + 1, 0.0);
                } else {
                    self.at_least = self.at_least.max(sums.latency(1.0));
                }
                sums = Sums::default();
            }
        }
        self.first = self.first.max(last.saturating_sub(KEPT));
        self.steps = self.steps.split_off(&self.first);
        known
    }
}

impl Sums {
    fn count(&self) -> f64 {
        self.all.answered + self.all.lost + self.pending
    }

    fn add(&mut self, step: &Step, sent_at: f64, in_flight: f64, now: f64) {
        if step.sent <= step.ignored {
            return;
        }
        self.began.get_or_insert(sent_at);
        self.all += *step;
        self.in_flight += step.sent * in_flight.max(1.0);
        let pending = (step.sent - step.answered - step.lost - step.ignored).max(0.0);
        self.pending += pending;
        self.pending_speed += pending * speed(now - sent_at);
    }

    /// `None`: the requests in flight could still change its latency much.
    fn cohort(&self) -> Option<Cohort> {
        let Step {
            sent,
            answered,
            speed,
            wasted,
            lost,
            lost_speed,
            ..
        } = self.all;
        if 2.0 * self.pending_speed >= speed + lost_speed {
            return None;
        }
        Some(Cohort {
            began: self.began?,
            count: answered + lost,
            in_flight: self.in_flight / sent,
            latency: self.latency(UNANSWERED),
            in_vain: (wasted + lost) / (answered + lost),
        })
    }

    /// If the requests without an answer take so many `times` as long as they have so far.
    fn latency(&self, times: f64) -> f64 {
        let Step {
            answered,
            speed,
            lost,
            lost_speed,
            ..
        } = self.all;
        // A young request or an impatient caller does not make the backend quick. `min` ignores a 0 / 0.
        let lost_speed = (lost_speed / times).min(lost * speed / answered);
        let pending_speed = (self.pending_speed / times).min(self.pending * speed / answered);
        // If most still wait beside quick answers, they are long by nature.
        let counted = ((answered + lost).max(1.0) / 1.5 / self.pending).min(1.0);
        let count = answered + lost + counted * self.pending;
        let latency = count / (speed + lost_speed + counted * pending_speed) - NOISE;
        latency.max(0.0).min(KEPT as f64 * STEP)
    }
}
