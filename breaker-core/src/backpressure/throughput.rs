//! Compares a backend's successful responses per second with its requests in flight.
//!
//! Latency shows a queue only if the backend serves requests in order and fails none of them. Requests
//! in flight divided by successful responses per second show any queue (Little's law). This module
//! corrects a measured latency towards that ratio.
//!
//! Long polls also raise the ratio. The difference appears when the limit falls: a backend with a
//! queue keeps its throughput, while long polls occupy the slots and the throughput collapses.

use super::{Demand, Step, baseline::LoadBaseline, blend, cohorts::Cohort};

/// The factor by which the mean time in flight may exceed the measured latency without a queue. The
/// measured latency is lower because it follows the fast responses.
const SPREAD: f64 = 2.0;

/// A backend that serves at least this share of its demand is not assumed to hide a queue.
const KEEPS_UP: f64 = 0.8;

/// A backend's throughput has collapsed once it is below this share of its earlier value.
const COLLAPSED: f64 = 0.5;

/// A backend is losing requests while more than this share fails or is abandoned after waiting.
const LOSING: f64 = 0.1;

/// What the throughput has shown since the current limit began.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Throughput {
    overtaken: Overtaken,
    /// The share of about the last 30 requests that waited for nothing.
    lost: f64,
    /// The time after which the backend fails requests that are still waiting, if it does so.
    fails_after: Option<f64>,
}

/// What is known about the requests that stay in flight while newer ones complete.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum Overtaken {
    #[default]
    Unknown,
    /// The requests seem to wait for a backend that serves `responses` per second.
    Queued { responses: f64 },
    /// The requests seem to be long by nature, because the backend is less busy than normal.
    LongRunning,
    /// The requests do not wait for a worker, because the throughput collapsed under a lower limit.
    NotQueued,
}

impl Throughput {
    pub(super) fn record(&mut self, step: &Step) {
        let ended = step.answered + step.lost;
        if ended > 0.0 {
            blend(
                &mut self.lost,
                (step.wasted + step.lost) / ended,
                ended / 30.0,
            );
        }
    }

    pub(super) fn is_losing(&self) -> bool {
        self.lost > LOSING
    }

    /// Returns the mean queueing delay at which few requests reach the backend's own timeout.
    pub(super) fn longest_safe_delay(&self) -> f64 {
        self.fails_after.map_or(f64::INFINITY, |time| time / 4.0)
    }

    /// Returns `cohort` as a backend would have served it that keeps the order and fails nothing.
    /// Long-running requests are left out of the result's requests in flight.
    pub(super) fn correct(
        &mut self,
        mut cohort: Cohort,
        all: &Demand,
        baseline: &LoadBaseline,
        is_limited: bool,
    ) -> Cohort {
        if is_limited {
            cohort.latency /= 1.0 - cohort.lost;
            if cohort.lost > LOSING {
                self.fails_after = Some(cohort.lost_after);
            }
        }
        if is_limited && self.overtaken != Overtaken::NotQueued {
            let always_long =
                (baseline.in_flight() - SPREAD * baseline.rate() * baseline.latency()).max(0.0);
            let in_flight = cohort.in_flight.min(all.in_flight) - always_long;
            let latency = in_flight / all.answered.max(0.1) / SPREAD;
            let is_busy = all.answered > KEEPS_UP * baseline.rate() || self.is_losing();
            let is_hidden =
                all.answered < KEEPS_UP * all.rate() && KEEPS_UP * latency > cohort.latency;
            if is_hidden && is_busy {
                self.overtaken = Overtaken::Queued {
                    responses: all.answered,
                };
                return Cohort { latency, ..cohort };
            }
            self.overtaken = if is_hidden {
                Overtaken::LongRunning
            } else {
                Overtaken::Unknown
            };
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
        let Overtaken::Queued { responses } = self.overtaken else {
            return false;
        };
        if all.in_flight > limit && all.answered < COLLAPSED * responses && !self.is_losing() {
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
