//! Compares a backend's successful responses per second with its requests in flight.
//!
//! Latency shows a queue only if the backend serves requests in order and fails none of them. Requests
//! in flight divided by successful responses per second show any queue (Little's law). This module
//! corrects a measured latency towards that ratio.
//!
//! Long polls also raise the ratio. The difference appears when the limit falls: a backend with a
//! queue keeps its throughput, while long polls occupy the slots and the throughput collapses.

use super::{
    Demand, LimitInputs, NEAR, Phase, Step, blend,
    cohorts::{Cohort, NOISE},
    demand::RATE_SPAN,
    model::LoadBaseline,
};

/// The factor by which the mean time in flight may exceed the measured latency without a queue. The
/// measured latency is lower because it follows the fast responses.
const SPREAD: f64 = 2.0;

/// A backend that serves at least this share of its demand is not assumed to hide a queue.
const KEEPS_UP: f64 = 0.8;

/// The seconds of hidden queueing that start a limit, although the measured latency is normal.
const HIDDEN_DELAY: f64 = 0.4;

/// A backend is losing requests while more than this share fails or is abandoned after waiting.
pub(super) const LOSING: f64 = 0.1;

/// Losses are measured over about this many requests.
pub(super) const RECENT: f64 = 30.0;

/// What the throughput of one backend has shown.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Throughput {
    overtaken: Overtaken,
    /// The share of the recent requests that waited for nothing.
    lost: f64,
    /// Recent counts of successful responses, and of requests that quickly failed or were cancelled.
    /// Both counts fade like the rates of a [`Demand`].
    served: f64,
    ignored: f64,
    silent: f64,
    /// The time after which the backend fails requests that are still waiting, if it does so.
    fails_after: Option<f64>,
}

/// What is known about the requests that stay in flight while newer ones complete.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Overtaken {
    #[default]
    Unknown,
    /// The requests seem to wait for a backend that serves `responses` per second.
    Queued { responses: f64, latency: f64 },
    /// The requests seem to be long by nature, judging by the throughput.
    LongRunning,
    /// The requests do not wait for a worker, because the throughput collapsed under a lower limit.
    NotQueued,
}

impl Throughput {
    pub(super) fn record(&mut self, step: &Step) {
        let ended = step.answered + step.lost;
        blend(
            &mut self.lost,
            (step.wasted + step.lost) / ended.max(1.0),
            ended / RECENT,
        );
        self.served += step.answered;
        self.ignored += step.ignored;
    }

    /// Returns the successful responses per second.
    pub(super) fn responses(&self, all: &Demand) -> f64 {
        all.answered * self.served / (self.served + self.ignored).max(f64::MIN_POSITIVE)
    }

    /// Returns the seconds in which two responses are due, up to one second.
    pub(super) fn normal_silence(&self, all: &Demand) -> f64 {
        (2.0 / self.responses(all)).min(1.0)
    }

    /// Lets `seconds` pass. The backend has sent no response for the last `silent` seconds.
    pub(super) fn advance(&mut self, seconds: f64, silent: f64) {
        self.silent = silent;
        let kept = (-seconds / RATE_SPAN).exp();
        self.served *= kept;
        self.ignored *= kept;
    }

    /// Forgets what only holds under a limit.
    pub(super) fn lift_limit(&mut self) {
        self.fails_after = None;
        if matches!(self.overtaken, Overtaken::Queued { .. }) {
            self.overtaken = Overtaken::Unknown;
        }
    }

    pub(super) const fn rule_out_queue(&mut self) {
        self.overtaken = Overtaken::NotQueued;
    }

    pub(super) fn is_losing(&self) -> bool {
        self.lost > LOSING
    }

    /// Returns the latency that requests would have in the queue that the last cohort hid, or 0.
    pub(super) fn hidden_latency(&self) -> f64 {
        match self.overtaken {
            Overtaken::Queued { latency, .. } => latency,
            _ => 0.0,
        }
    }

    /// If most of the `in_flight` requests wait in a hidden queue, returns how many are enough to keep the
    /// throughput. The other requests are served with `latency`.
    pub(super) fn enough_for(
        &self,
        in_flight: f64,
        latency: f64,
        terms: &LimitInputs,
    ) -> Option<f64> {
        let hidden = self.hidden_latency();
        (hidden > SPREAD * latency)
            .then(|| in_flight * (latency + terms.allowed(latency)) / hidden / KEEPS_UP)
    }

    /// Returns the mean queueing delay at which few requests reach the backend's own timeout.
    pub(super) fn longest_safe_delay(&self) -> f64 {
        self.fails_after.map_or(f64::INFINITY, |time| time / 4.0)
    }

    /// Returns `cohort` as a backend would have served it that keeps the order and fails nothing.
    /// Long-running requests are left out of the result's requests in flight. `base` is the estimated
    /// latency without queueing.
    pub(super) fn correct(
        &mut self,
        mut cohort: Cohort,
        all: &Demand,
        baseline: &LoadBaseline,
        base: f64,
        phase: Phase,
    ) -> Cohort {
        let is_limited = phase != Phase::Off;
        if cohort.is_wasted() {
            self.overtaken = Overtaken::Unknown;
            return cohort;
        }
        if is_limited {
            cohort.latency /= 1.0 - cohort.lost;
            if cohort.lost > LOSING {
                self.fails_after = Some(cohort.lost_after);
            }
        }
        let responses = self.responses(all);
        let always_long =
            (baseline.in_flight() - SPREAD * baseline.rate() * baseline.latency()).max(0.0);
        let in_flight = cohort.in_flight.min(all.in_flight) - always_long;
        let latency = in_flight / all.answered.max(0.1) / SPREAD;
        let tolerated = cohort.latency + f64::from(!is_limited) * HIDDEN_DELAY;
        // In a stall, requests pile up without being overtaken. In a recovery, they are overtaken without a queue.
        let piles_up = self.silent <= self.normal_silence(all) + NOISE
            && all.answered < KEEPS_UP * all.rate()
            && cohort.latency + NOISE > NEAR * (base + NOISE)
            && KEEPS_UP * latency > tolerated;
        self.overtaken = match self.overtaken {
            Overtaken::NotQueued if piles_up || is_limited => Overtaken::NotQueued,
            _ if !piles_up => Overtaken::Unknown,
            _ if has_collapsed(responses, baseline.rate()) => Overtaken::LongRunning,
            // Requests that compete for workers change the throughput, and a wave of long polls does not.
            _ if !phase.has_seen_queue() && baseline.compare(responses).is_eq() => {
                Overtaken::LongRunning
            }
            _ => Overtaken::Queued {
                responses: all.answered,
                latency,
            },
        };
        if matches!(self.overtaken, Overtaken::Queued { .. }) {
            return Cohort { latency, ..cohort };
        }
        let explained = SPREAD * all.rate().max(all.answered) * cohort.latency;
        cohort.in_flight = cohort
            .in_flight
            .min(baseline.in_flight().max(1.0) + explained);
        cohort
    }

    /// Returns whether `limit` has just turned out to be too low, because it was lowered for requests
    /// that were not in a queue.
    pub(super) fn refutes_queue(&mut self, all: &Demand, limit: f64) -> bool {
        let Overtaken::Queued { responses, .. } = self.overtaken else {
            return false;
        };
        if all.in_flight > limit && has_collapsed(all.answered, responses) {
            self.overtaken = Overtaken::NotQueued;
        }
        self.overtaken == Overtaken::NotQueued
    }

    /// Returns whether the requests that newer ones overtake are taken to be long by nature.
    pub(super) fn are_long_running(&self) -> bool {
        matches!(
            self.overtaken,
            Overtaken::LongRunning | Overtaken::NotQueued
        )
    }
}

/// Returns whether `responses` per second are less than half of an `earlier` rate.
pub(super) fn has_collapsed(responses: f64, earlier: f64) -> bool {
    responses < earlier / 2.0
}
