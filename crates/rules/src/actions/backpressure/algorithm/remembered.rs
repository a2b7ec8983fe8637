//! Measures a full backend's [capacity](Capacity), and starts the next overload from it.
//!
//! The remembered capacity starts a limit only if more requests are in flight than it allows, and they
//! are late as well. A backend that has grown is therefore not held back while its latency is normal. From
//! then on, the capacity is only the model's prior, and the measurements of this overload decide.

use super::{LimitAlgorithm, NEAR, adjustments::Adjustment};
use crate::{
    backpressure::{
        Capacity, Demand, LimitInputs, NO_QUEUE_IN_FLIGHT, Phase, capacity::Full,
        capacity_tests::is_slower, overload::Backend,
    },
    rules::Mechanism,
};

/// Requests are late if they take this multiple of the normal latency, plus `LATE_BY` seconds.
const LATE: f64 = 1.3;
const LATE_BY: f64 = 0.03;

impl LimitAlgorithm {
    /// Returns the backend's capacity, if an overload has shown it.
    pub const fn capacity(&self) -> Option<Capacity> {
        self.memory.known
    }

    /// Takes over a capacity that another replica has measured, if it is newer.
    pub fn merge_capacity(&mut self, capacity: Capacity) {
        self.memory.merge(capacity);
    }

    /// Returns the workers that an earlier overload has shown.
    pub(super) fn remembered_workers(&self, terms: &LimitInputs) -> Option<f64> {
        self.memory
            .workers(terms)
            .filter(|_| Mechanism::RememberedCapacity.is_on())
    }

    /// Lowers a generous limit to the remembered capacity, once the backend seems to be full.
    pub(super) fn start_from_memory(&mut self, latency: f64, all: &Demand, terms: &LimitInputs) {
        let is_due = terms.leader.is_none() && !self.phase.has_seen_queue() && !self.is_guessed;
        let Some(workers) = self.remembered_workers(terms).filter(|_| is_due) else {
            return;
        };
        let normal = self.baseline.latency();
        let base = latency.max(normal).max(LATE_BY);
        let ideal = workers * (1.0 + terms.needed_delay(base, self.baseline.variance, all) / base);
        let limit = (ideal + terms.idle_slots(ideal)).max(NO_QUEUE_IN_FLIGHT);
        // The backend has disproved the capacity if it has just served that many requests without a queue.
        let had_no_queue = match self.model {
            Some(_) => self.last.in_flight < self.backend.workers,
            None => self.last.latency < LATE * normal,
        };
        let is_disproved = self.last.in_flight > limit && had_no_queue;
        if all.in_flight > limit
            && normal > 0.0
            && latency > LATE * normal + LATE_BY
            && !is_disproved
            && Mechanism::RememberedCapacity.decides()
        {
            (self.phase, self.is_guessed) = (Phase::Precaution, true);
            self.set_limit(Adjustment::To(limit), all, terms);
        }
    }

    /// Measures the capacity while the backend is proven to be full. A partial view would give only a part of it.
    pub(super) fn remember(
        &mut self,
        backend: Backend,
        passed: f64,
        all: &Demand,
        terms: &LimitInputs,
    ) {
        let is_full = backend == Backend::Full
            && self.model.is_some()
            && self.tests.has_proof()
            && all.in_flight > NEAR * self.backend.workers
            && self.last.in_flight > self.backend.workers
            && !self.last.is_wasted()
            && !(terms.is_partial || terms.is_capped);
        let full = is_full.then(|| {
            let base = self.backend.base;
            let slowdown = if self.baseline.is_known() && is_slower(base, &self.baseline) {
                base / self.baseline.latency().max(1e-3)
            } else {
                1.0
            };
            Full {
                workers: self.backend.workers,
                rate: slowdown * self.throughput.responses(all),
                latency: self.last.latency,
            }
        });
        self.memory.follow(full, passed, terms);
    }
}
