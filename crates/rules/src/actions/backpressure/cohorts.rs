//! Groups requests into cohorts by the time they were sent, and measures each cohort's latency.
//!
//! Averaging the latest responses would underestimate latency, because slow requests have not
//! completed yet. Latency is therefore taken from the newest cohort in which most requests have
//! completed.

use std::{collections::BTreeMap, ops::AddAssign};

use super::mix::Timings;

/// The length of the time steps in which requests are counted, in milliseconds.
pub const STEP_MS: u64 = 100;

const STEP: f64 = STEP_MS as f64 / 1e3;

/// An offset, in seconds, that is added to latencies before they are compared. Its purpose is to
/// keep small latency differences, well below this value, from affecting the comparison.
pub(super) const NOISE: f64 = 0.2;

/// The number of consecutively sent requests needed for one latency measurement. `SIZE` requests
/// are needed if they were sent within about one response time. If they were sent over a longer
/// time, proportionally fewer are needed, but at least `LEAST_SIZE`.
const SIZE: f64 = 16.0;
const LEAST_SIZE: f64 = 5.0;

/// When latency is estimated, a request that has no response yet is assumed to take this many times
/// as long as it has waited so far.
const UNANSWERED: f64 = 1.3;

/// The seconds for which a wasted cohort counts after its end, if no request is in flight.
const WASTED_COUNTS_FOR: f64 = 5.0;

/// The number of 100 ms time steps for which request counts are kept, which covers two minutes.
const KEPT: u64 = 1200;

/// Returns one response's contribution to [`Step::speed`], roughly the inverse of its latency. Fast
/// responses dominate the mean of these values, so a few long polls do not distort it.
pub fn speed(seconds: f64) -> f64 {
    1.0 / (seconds + NOISE)
}

/// Counts of the requests sent during one time step. Counts from several agents and reports can be
/// added together.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Step {
    /// The number of requests sent in this time step.
    pub sent: f64,
    /// The number of requests sent in this time step that the backend has served.
    pub answered: f64,
    /// The sum of the [speeds](speed) (inverse latencies) of the served requests.
    pub speed: f64,
    /// The number of requests that the backend served in vain, because their clients had already
    /// disconnected.
    pub wasted: f64,
    /// The number of requests that were cancelled or failed after a long wait.
    pub lost: f64,
    /// The sum of the inverse latencies of the requests that were cancelled or failed after a long
    /// wait.
    pub lost_speed: f64,
    /// The number of requests that ended without being served and without a long wait. They are
    /// left out of latency measurements because they say nothing about queueing.
    pub ignored: f64,
    /// The number of requests that ended in this time step, regardless of when they were sent.
    pub ended: f64,
    /// The latencies of the served requests among those.
    pub timings: Timings,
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
        self.timings += other.timings;
    }
}

/// A group of consecutively sent requests whose latency is measured together.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Cohort {
    /// The time, in seconds, at which the first request of this group (cohort) was sent.
    pub(super) began: f64,
    /// The number of requests in this group (cohort) that have ended.
    pub(super) count: f64,
    /// The mean number of requests in flight at the backend while this group of requests (cohort)
    /// was being sent.
    pub(super) in_flight: f64,
    pub(super) latency: f64,
    /// The latency of only those requests that were served, or infinity if none was.
    pub(super) served_in: f64,
    /// The share of this group's ended requests that were wasted, because their clients received no
    /// response.
    pub(super) in_vain: f64,
    /// The share of this group's ended requests that failed or were cancelled after waiting, and the
    /// time for which those requests had waited.
    pub(super) lost: f64,
    pub(super) lost_after: f64,
    /// The number of quick responses to requests that were sent after mostly slow ones.
    pub(super) overtaking: f64,
}

impl Cohort {
    /// Leaves out the pending and lost requests, if responses faster than `normal` have overtaken them.
    /// Only the backend's [throughput](super::throughput) can show that such requests wait in a queue.
    pub(super) fn ignore_overtaken(&mut self, normal: f64) {
        if self.served_in < normal && self.latency > 1.5 * self.served_in {
            self.latency = self.served_in;
            self.lost = 0.0;
        }
    }

    /// Returns whether the backend's work on this group of requests was wasted, because over 90 %
    /// of the clients got no response.
    pub(super) fn is_wasted(&self) -> bool {
        self.in_vain > 0.9
    }

    /// Returns whether this cohort was wasted, and ended too long ago to describe the backend. Its high
    /// latency would otherwise hold back the requests that could correct it.
    pub(super) fn is_outdated(&self, now: f64) -> bool {
        self.is_wasted() && now > self.began + self.latency + WASTED_COUNTS_FOR
    }
}

/// Request counts by send time, kept until enough of the requests have completed to measure their
/// latency.
#[derive(Debug, Clone, Default)]
pub(super) struct Cohorts {
    /// The counts of each time step, with the number of its quick responses.
    steps: BTreeMap<u64, (Step, f64)>,
    first: u64,
    /// A lower bound, in seconds, on the latency of the most recent requests. It is used while too
    /// few of those requests have completed for a proper measurement.
    pub(super) at_least: f64,
}

/// Running totals over consecutive time steps, from which the latency of the requests sent in those
/// steps (a cohort) is computed.
#[derive(Default)]
struct Sums {
    began: Option<f64>,
    all: Step,
    in_flight: f64,
    pending: f64,
    pending_speed: f64,
    quick: f64,
    overtaking: f64,
}

impl Cohorts {
    /// Adds the counts of one report. Its responses count as quick if they took up to `quick_within` seconds.
    pub(super) fn record(&mut self, at: u64, step: Step, quick_within: f64) {
        if at >= self.first {
            let (all, quick) = self.steps.entry(at).or_default();
            *all += step;
            if step.speed >= step.answered * speed(quick_within) {
                *quick += step.answered;
            }
        }
    }

    /// Discards the requests that were sent before `now`, because the backend has changed since then.
    pub(super) fn skip_until(&mut self, now: f64) {
        self.first = ((now + NOISE) / STEP) as u64;
        self.steps = self.steps.split_off(&self.first);
    }

    /// Removes and returns the groups of requests (cohorts) whose latency is now known, oldest
    /// first. Only requests sent before the time `heard` are used, because agents may not have
    /// reported later ones yet.
    pub(super) fn take(&mut self, mut in_flight: f64, usual: f64, heard: f64) -> Vec<Cohort> {
        let mut known = Vec::new();
        let mut sums = Sums::default();
        in_flight -= self
            .steps
            .values()
            .map(|(step, _)| step.sent - step.ended)
            .sum::<f64>();
        self.at_least = 0.0;
        let last = (heard / STEP) as u64;
        let mut last_ended = 0;
        for (&at, (step, quick)) in self.steps.range(..last) {
            let grown = step.sent - step.ended;
            let sent_at = (at as f64 + 0.5) * STEP;
            sums.add_quick(*quick);
            sums.add(step, sent_at, in_flight + grown / 2.0, heard);
            in_flight += grown;
            if step.answered + step.lost > 0.0 {
                last_ended = at;
            }
            let span = (sent_at + STEP - sums.began.unwrap_or(sent_at)) / (usual + NOISE);
            if span >= 0.5 && sums.count() >= (SIZE / span.max(1.0)).max(LEAST_SIZE) {
                if let Some(cohort) = sums.cohort() {
                    known.push(cohort);
                    // Latency is measured over groups of requests. Start the next group right after
                    // the last completed request, because the pending requests sent later may be
                    // the first sign of a slowdown.
                    self.first = last_ended + 1;
                    self.at_least = 0.0;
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

    fn add_quick(&mut self, quick: f64) {
        if self.count() > 2.0 * self.quick + 1.0 {
            self.overtaking += quick;
        }
        self.quick += quick;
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

    /// Turns these totals into a latency measurement for the group of requests (cohort). Returns
    /// `None` if pending requests could still change the latency significantly.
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
            served_in: (answered.max(1.0) / speed - NOISE).max(0.0),
            lost: lost / (answered + lost),
            lost_after: (lost / lost_speed - NOISE).max(NOISE),
            overtaking: self.overtaking,
        })
    }

    /// Returns the latency of this group of requests in seconds. For a request without a response,
    /// the latency is estimated by multiplying the time it has waited by the factor `times`.
    fn latency(&self, times: f64) -> f64 {
        let Step {
            answered,
            speed,
            lost,
            lost_speed,
            ..
        } = self.all;
        // When estimating latency, count abandoned and pending requests as no faster than the
        // served ones. Otherwise a request that was just sent, or whose client gave up early, would
        // make the backend look fast. If nothing was served, `speed / answered` is NaN, which `min`
        // ignores.
        let lost_speed = (lost_speed / times).min(lost * speed / answered);
        let pending_speed = (self.pending_speed / times).min(self.pending * speed / answered);
        // Give pending requests less weight when they far outnumber the completed ones. If other
        // requests finish quickly, the pending ones are long-running by nature and do not indicate
        // a queue.
        let counted = ((answered + lost).max(1.0) / 1.5 / self.pending).min(1.0);
        let count = answered + lost + counted * self.pending;
        let latency = count / (speed + lost_speed + counted * pending_speed) - NOISE;
        latency.max(0.0).min(KEPT as f64 * STEP)
    }
}
