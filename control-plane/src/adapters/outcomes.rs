//! A proxy's counts for one backend, and their place in time.

use std::{collections::BTreeMap, time::Duration};

use breaker_core::{FailureCounts, shed::ShedKey, weights::Ends, window::SLOT};
use rampmeter_api::v1;

/// Since the proxy's last report.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Outcomes {
    /// Requests that were sent.
    pub(super) sent: u64,
    pub(super) served: u64,
    pub(super) failed: u64,
    /// 503s and 429s, where the proxy tells them from other answers.
    pub(super) overloads: u64,
    /// How requests failed, where it says so.
    pub(super) kinds: FailureCounts,
    /// Their clients left first.
    pub(super) client_gone: u64,
    /// The proxy itself refused them.
    pub(super) refused: u64,
    /// Now.
    pub(super) in_flight: u64,
    /// The time that requests were in flight, all together.
    pub(super) waited: Duration,
    /// Counts by the bucket of a [histogram](breaker_core::histogram).
    pub(super) latency: BTreeMap<u32, u64>,
    /// Of the first [`ENDPOINTS_KEPT`].
    pub(super) endpoints: Vec<AtEndpoint>,
}

const ENDPOINTS_KEPT: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct AtEndpoint {
    pub(super) key: ShedKey,
    pub(super) served: u64,
    pub(super) failed: u64,
}

/// The time that a report covers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) length: Duration,
    /// How long ago it ended.
    pub(super) age: Duration,
}

impl Outcomes {
    /// Says at which endpoint some of them were.
    pub(super) fn count_at(&mut self, key: ShedKey, served: u64, failed: u64) {
        if let Some(known) = self.endpoints.iter_mut().find(|known| known.key == key) {
            (known.served, known.failed) = (known.served + served, known.failed + failed);
        } else if served + failed > 0 && self.endpoints.len() < ENDPOINTS_KEPT {
            self.endpoints.push(AtEndpoint {
                key,
                served,
                failed,
            });
        }
    }

    pub(super) fn ended(&self) -> u64 {
        self.served + self.failed + self.overloads
    }

    pub(super) fn ends(&self) -> Ends {
        let mut ends = Ends::default();
        (ends.served, ends.failed) = (self.served, self.failed + self.overloads);
        (ends.gone, ends.waited) = (self.client_gone, self.waited);
        ends
    }

    /// Spreads them evenly, as their order is not known. Failures at the end would look like an onset.
    pub(super) fn slots(&self, span: Span) -> Vec<v1::Slot> {
        let count = (span.length.as_millis() / SLOT.as_millis()).max(1) as u64;
        let slots = (0..count).map(|nth| {
            let until = |total: u64, nth: u64| (total * nth + count / 2) / count;
            let part = |total: u64| {
                u32::try_from(until(total, nth + 1) - until(total, nth)).unwrap_or(u32::MAX)
            };
            let (failures, overloads) = (part(self.failed), part(self.overloads));
            let middle = span.length.mul_f64(1.0 - (nth as f64 + 0.5) / count as f64);
            v1::Slot {
                age_ms: (span.age + middle).as_millis() as u32,
                requests: part(self.served)
                    .saturating_add(failures)
                    .saturating_add(overloads),
                failures,
                overloads,
                ..v1::Slot::default()
            }
        });
        slots.filter(|slot| slot.requests > 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slots(served: u64, failed: u64, millis: u64) -> Vec<(u32, u32, u32)> {
        let outcomes = Outcomes {
            served,
            failed,
            ..Outcomes::default()
        };
        let span = Span {
            length: Duration::from_millis(millis),
            age: Duration::from_millis(1000),
        };
        outcomes
            .slots(span)
            .iter()
            .map(|slot| (slot.age_ms, slot.requests, slot.failures))
            .collect()
    }

    #[test]
    fn outcomes_are_spread_over_the_time_that_their_report_covers() {
        assert_eq!(slots(6, 2, 40), [(1030, 4, 1), (1010, 4, 1)]);
        assert_eq!(slots(0, 1, 100), [(1050, 1, 1)]);
        assert_eq!(slots(3, 1, 10), [(1005, 4, 1)]);
        assert_eq!(slots(0, 0, 100), []);
    }
}
