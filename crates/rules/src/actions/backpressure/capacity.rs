//! Remembers a backend's capacity from one overload to the next.
//!
//! Only a full backend shows its workers. Their number is assumed to follow the number of endpoints, until
//! overloads with different numbers of endpoints have shown about the same total. The capacity is forgotten
//! once the backend has exceeded it without a queue.

use super::{LimitInputs, blend};
use crate::time::Timestamp;

/// A backend must have been full for this many seconds, and for twice its latency, before it is measured.
const FULL_FOR: f64 = 2.0;

/// The measurement is a mean of about this many seconds.
const MEAN_OF: f64 = 4.0;

/// Two numbers of workers, requests or endpoints differ if one exceeds the other by this factor.
pub(super) const DIFFERS: f64 = 1.3;

/// What the latest overload has shown about a backend's size.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Capacity {
    /// The number of requests that the backend processes in parallel.
    pub workers: f64,
    /// The requests per second that those workers serve at the backend's normal latency.
    pub rate: f64,
    /// The number of endpoints that have those workers, or 0 if it is unknown.
    pub endpoints: u32,
    /// Whether the endpoints share a bottleneck, so that their number does not change the capacity.
    pub is_shared: bool,
    /// The time of the measurement.
    pub time: Timestamp,
    /// Whether a drill caused the overload.
    pub in_drill: bool,
}

impl Capacity {
    /// Returns the expected capacity with another number of `endpoints`, which is 0 if it is unknown.
    #[must_use]
    pub fn with_endpoints(self, endpoints: u32) -> Self {
        let factor = f64::from(endpoints) / f64::from(self.endpoints);
        if self.is_shared || !factor.is_normal() {
            return self;
        }
        Self {
            workers: factor * self.workers,
            rate: factor * self.rate,
            endpoints,
            ..self
        }
    }

    /// Returns whether the bottleneck is shared, now that `endpoints` have shown `workers`.
    fn is_shared_by(self, endpoints: u32, workers: f64) -> bool {
        let more_endpoints = (f64::from(endpoints) / f64::from(self.endpoints)).ln();
        if !more_endpoints.is_finite() || more_endpoints.abs() < DIFFERS.ln() {
            return self.is_shared;
        }
        let more_workers = (workers / self.workers).ln();
        more_workers.abs() < (more_workers - more_endpoints).abs()
    }
}

/// The measurement of a backend that is full.
#[derive(Debug, Clone, Copy)]
pub(super) struct Full {
    pub(super) workers: f64,
    pub(super) rate: f64,
    pub(super) latency: f64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CapacityMemory {
    pub(super) known: Option<Capacity>,
    /// The capacity before the present overload.
    earlier: Option<Capacity>,
    /// The seconds for which the backend has been full.
    full_for: f64,
    /// The time of the latest measurement that was forgotten.
    forgotten: Timestamp,
}

impl CapacityMemory {
    /// Takes over another replica's measurement, if it is newer.
    pub(super) fn merge(&mut self, other: Capacity) {
        if other.time > self.known.map_or(self.forgotten, |known| known.time) {
            self.known = Some(other);
        }
    }

    /// Returns the workers that the backend is expected to have.
    pub(super) fn workers(&self, terms: &LimitInputs) -> Option<f64> {
        Some(self.known?.with_endpoints(terms.endpoints).workers)
    }

    /// Lets `passed` seconds pass, in which the backend may have been `full`.
    pub(super) fn follow(&mut self, full: Option<Full>, passed: f64, terms: &LimitInputs) {
        let Some(full) = full else {
            (self.full_for, self.earlier) = (0.0, self.known);
            return;
        };
        self.full_for += passed;
        let measured_for = self.full_for - FULL_FOR.max(2.0 * full.latency);
        if measured_for < 0.0 {
            return;
        }
        let weight = passed / measured_for.clamp(f64::MIN_POSITIVE, MEAN_OF);
        let known = self.known.get_or_insert_default();
        let weight = if known.time == self.earlier.unwrap_or_default().time {
            1.0
        } else {
            weight
        };
        blend(&mut known.workers, full.workers, weight);
        blend(&mut known.rate, full.rate, weight);
        known.endpoints = terms.endpoints;
        known.is_shared = self
            .earlier
            .is_some_and(|earlier| earlier.is_shared_by(terms.endpoints, known.workers));
        known.time = Timestamp::from_millis((1e3 * terms.unix) as u64);
        known.in_drill = terms.in_drill || (known.in_drill && weight < 1.0);
    }

    /// Records that the backend has served `rate` requests per second, with `in_flight` requests and no queue.
    pub(super) fn note_served(&mut self, in_flight: f64, rate: f64, terms: &LimitInputs) {
        let is_exceeded = |known: &mut Capacity| {
            let expected = known.with_endpoints(terms.endpoints);
            in_flight > expected.workers && rate > DIFFERS * expected.rate
        };
        if let Some(known) = self.known.take_if(is_exceeded) {
            self.forgotten = known.time;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs an overload of `seconds`, after which the backend has room again.
    fn overload(memory: &mut CapacityMemory, seconds: u32, workers: f64, endpoints: u32) {
        let began = memory
            .known
            .map_or(1, |known| known.time.as_millis() / 1000 + 1);
        let mut terms = LimitInputs {
            endpoints,
            ..LimitInputs::default()
        };
        for step in 0..10 * seconds {
            terms.unix = began as f64 + f64::from(step) / 10.0;
            let (rate, latency) = (10.0 * workers, 0.2);
            memory.follow(
                Some(Full {
                    workers,
                    rate,
                    latency,
                }),
                0.1,
                &terms,
            );
        }
        memory.follow(None, 0.1, &terms);
    }

    fn workers_of(memory: &CapacityMemory, endpoints: u32) -> Option<f64> {
        Some(memory.known?.with_endpoints(endpoints).workers.round())
    }

    #[test]
    fn a_burst_is_not_measured_and_a_later_overload_replaces_an_earlier_one() {
        let mut memory = CapacityMemory::default();
        overload(&mut memory, 1, 16.0, 4);
        assert_eq!(memory.known, None);
        overload(&mut memory, 10, 16.0, 4);
        overload(&mut memory, 3, 8.0, 4);
        assert_eq!(workers_of(&memory, 4), Some(8.0));
    }

    #[test]
    fn workers_follow_the_endpoints_unless_more_endpoints_have_brought_none() {
        let mut memory = CapacityMemory::default();
        overload(&mut memory, 10, 16.0, 4);
        assert_eq!(
            [2, 8, 0].map(|count| workers_of(&memory, count)),
            [8.0, 32.0, 16.0].map(Some)
        );
        overload(&mut memory, 10, 17.0, 8);
        assert_eq!(workers_of(&memory, 16), Some(17.0));
        overload(&mut memory, 10, 36.0, 16);
        assert_eq!(workers_of(&memory, 8), Some(18.0));
    }

    #[test]
    fn an_exceeded_capacity_is_forgotten_and_no_replica_brings_it_back() {
        let (mut memory, terms) = (CapacityMemory::default(), LimitInputs::default());
        overload(&mut memory, 10, 16.0, 4);
        let measured = memory.known.unwrap();
        memory.note_served(10.0, 400.0, &terms);
        memory.note_served(40.0, 100.0, &terms);
        assert_eq!(
            memory.known,
            Some(measured),
            "the requests were cheaper or dearer"
        );
        memory.note_served(30.0, 300.0, &terms);
        memory.merge(measured);
        assert_eq!(memory.known, None);
    }
}
