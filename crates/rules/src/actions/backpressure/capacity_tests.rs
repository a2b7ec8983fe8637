//! Schedules the experiments that check the estimate of a backend's capacity.
//!
//! At a constant limit, a queue and a slowdown give the same latency. Only another limit tells them
//! apart: a full backend serves as many requests per second as before, while the throughput of a
//! backend with idle workers follows the limit. No limit therefore keeps rejecting requests
//! unless a higher one has been tried.

use super::{
    LimitInputs, NO_QUEUE_IN_FLIGHT, Phase,
    cohorts::{Cohort, NOISE},
    model::{Estimate, LoadBaseline},
};

/// One test multiplies the limit by this factor. The other test divides the estimated number of
/// workers by it.
const TEST_FACTOR: f64 = 1.6;

/// The two tests alternate at an interval of at least this many base latencies, and at least this
/// many seconds.
const TESTED_EVERY: f64 = 20.0;

/// The factor by which the base latency must exceed the normal latency for a slowdown to be likely.
const UNUSUAL: f64 = 1.4;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CapacityTests {
    /// The base latency at which more requests in flight were last seen to bring no more responses.
    pub(super) proven_at_base: f64,
    /// The time of that proof.
    proven_at: Option<f64>,
    /// The limit of the latest test, and the time at which that test began.
    limit: f64,
    began: f64,
    /// The queued cohort that had the most requests in flight.
    fullest: Cohort,
    /// The last time at which clearly more requests were in flight than the limit allows.
    pub(super) exceeded_at: f64,
}

impl CapacityTests {
    /// Returns whether the backend has slowed down so much that it may have idle workers.
    pub(super) fn needs_proof(&self, base: f64, baseline: &LoadBaseline) -> bool {
        is_slower(base, baseline) && base > 2.0 * self.proven_at_base
    }

    /// Returns whether more requests in flight have been seen to bring no more responses.
    pub(super) fn has_proof(&self) -> bool {
        self.proven_at_base > 0.0
    }

    /// Returns whether that proof still holds at the latency `base`.
    pub(super) fn is_proven(&self, base: f64, baseline: &LoadBaseline) -> bool {
        self.has_proof() && !self.needs_proof(base, baseline)
    }

    pub(super) fn prove_full(&mut self, base: f64, now: f64) {
        (self.proven_at_base, self.proven_at) = (base, Some(now));
    }

    /// Returns whether the backend has served `cohort` about as quickly as an earlier one with many more requests
    /// in flight. The limit's own fall has then done the work of a test.
    pub(super) fn has_kept_throughput(&mut self, cohort: &Cohort) -> bool {
        let throughput = |cohort: &Cohort| cohort.in_flight / cohort.latency;
        if cohort.in_flight > self.fullest.in_flight {
            self.fullest = *cohort;
        }
        let has_kept = self.fullest.in_flight > 1.5 * cohort.in_flight
            && throughput(cohort) > 0.85 * throughput(&self.fullest);
        if has_kept {
            self.fullest = Cohort::default();
        }
        has_kept
    }

    /// Returns the test that has become due in the `passed` seconds before the time `unix`. Intervals
    /// are powers of two on that shared clock, so that agents without a control plane test together. They test
    /// only a backend that has slowed down, because a higher limit may just take responses from other agents.
    pub(super) fn due(
        &self,
        backend: Estimate,
        baseline: &LoadBaseline,
        terms: &LimitInputs,
        passed: f64,
        now: f64,
    ) -> Option<Phase> {
        let (unix, sees_all) = (terms.unix, !terms.is_partial);
        let interval = (TESTED_EVERY * backend.base.max(1.0)).log2().ceil().exp2();
        let is_doubtful = !baseline.is_known() || is_slower(backend.base, baseline);
        if (sees_all && !self.has_proof()) || self.needs_proof(backend.base, baseline) {
            Some(Phase::TestingHigher)
        } else if !(sees_all || is_doubtful) || unix % interval > passed {
            None
        } else if unix % (2.0 * interval) < interval {
            let is_recent = self.proven_at.is_some_and(|at| now - at < TESTED_EVERY);
            (!is_recent).then_some(Phase::TestingHigher)
        } else {
            is_doubtful.then_some(Phase::TestingLower)
        }
    }

    /// Begins a test. `bearable` is the factor by which latency can rise before clients give up.
    pub(super) fn start(
        &mut self,
        test: Phase,
        limit: f64,
        backend: Estimate,
        bearable: f64,
        now: f64,
    ) {
        self.began = now;
        self.limit = if test == Phase::TestingHigher {
            limit * bearable.clamp(1.2, TEST_FACTOR)
        } else {
            (backend.workers / TEST_FACTOR).max(NO_QUEUE_IN_FLIGHT)
        };
    }

    /// Returns whether `cohort` was sent after the agents had received the latest test's limit.
    pub(super) fn includes(&self, cohort: &Cohort) -> bool {
        cohort.began >= self.began + NOISE
    }

    /// Returns the limit to enforce in `phase`, if the limit outside of tests is `learned`.
    pub(super) fn limit_in(&self, phase: Phase, learned: f64) -> f64 {
        match phase {
            Phase::Off | Phase::Precaution | Phase::Limiting | Phase::Contingency => learned,
            Phase::TestingHigher => learned.max(self.limit),
            Phase::TestingLower => learned.min(self.limit),
        }
    }
}

pub(super) fn is_slower(base: f64, baseline: &LoadBaseline) -> bool {
    base + NOISE > UNUSUAL * (baseline.latency() + NOISE)
}
