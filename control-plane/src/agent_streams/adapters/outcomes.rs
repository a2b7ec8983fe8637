//! Holds the request counts that an Envoy or HAProxy reported for one backend, and spreads the
//! counts evenly over the period that the report covers.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{FailureCounts, shed::ShedKey, weights::ProxyOutcomes, window::SLOT};
use rampmeter_api::v1;

/// The outcomes of a proxy's requests to one backend since its last report.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Outcomes {
    /// The number of requests sent to the backend.
    pub(super) sent: u64,
    pub(super) served: u64,
    pub(super) failed: u64,
    /// The number of 503 and 429 responses, if the proxy distinguishes them from other responses.
    pub(super) overloads: u64,
    /// The number of failed requests for each kind of failure. Only filled in if the proxy reports
    /// why its requests failed.
    pub(super) kinds: FailureCounts,
    /// The number of requests whose client disconnected before the response.
    pub(super) client_gone: u64,
    /// The number of requests that the proxy itself rejected.
    pub(super) refused: u64,
    /// The number of requests currently in flight.
    pub(super) in_flight: u64,
    /// The total time that all requests spent in flight.
    pub(super) waited: Duration,
    /// The number of responses in each bucket of a latency [histogram](fleet_rules::histogram).
    pub(super) latency: BTreeMap<u32, u64>,
    /// The numbers of successful and failed requests at each endpoint of the backend. Only the
    /// first [`ENDPOINTS_KEPT`] endpoints are tracked.
    pub(super) endpoints: Vec<EndpointOutcomes>,
}

const ENDPOINTS_KEPT: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct EndpointOutcomes {
    pub(super) key: ShedKey,
    pub(super) served: u64,
    pub(super) failed: u64,
}

/// The period of time during which a proxy collected the request counts in one report.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) length: Duration,
    /// How long ago the period ended.
    pub(super) age: Duration,
}

impl Outcomes {
    /// Adds `served` successful and `failed` failed requests to the counts of the endpoint
    /// identified by `key`.
    pub(super) fn count_at(&mut self, key: ShedKey, served: u64, failed: u64) {
        if let Some(known) = self.endpoints.iter_mut().find(|known| known.key == key) {
            known.served += served;
            known.failed += failed;
        } else if served + failed > 0 && self.endpoints.len() < ENDPOINTS_KEPT {
            self.endpoints.push(EndpointOutcomes {
                key,
                served,
                failed,
            });
        }
    }

    pub(super) fn ended(&self) -> u64 {
        self.served + self.failed + self.overloads
    }

    pub(super) fn ends(&self) -> ProxyOutcomes {
        ProxyOutcomes {
            served: self.served,
            failed: self.failed + self.overloads,
            gone: self.client_gone,
            waited: self.waited,
        }
    }

    /// Divides the reported period `span` into time slots, and spreads the request outcomes evenly
    /// over the slots. The real order of the outcomes is unknown, and putting the failures last
    /// would look like the start of an outage.
    pub(super) fn slots(&self, span: Span) -> Vec<v1::Slot> {
        let count = (span.length.as_millis() / SLOT.as_millis()).max(1) as u64;
        let slots = (0..count).map(|nth| {
            let until = |total: u64, nth: u64| (total * nth + count / 2) / count;
            let part = |total: u64| {
                u32::try_from(until(total, nth + 1) - until(total, nth)).unwrap_or(u32::MAX)
            };
            let failures = part(self.failed);
            let overloads = part(self.overloads);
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
