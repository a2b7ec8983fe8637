//! Uses the request counts of an Envoy or HAProxy to identify an endpoint that fails while other
//! endpoints of the same backend succeed. Rampmeter's own agents report such endpoints in the same
//! way.

use fleet_rules::{OutlierCandidate, Timestamp, Window, shed::ShedKey};
use rampmeter_api::v1;

use crate::{agent_streams::adapters::outcomes::EndpointOutcomes, aggregation::statistics::SPAN};

/// Up to two healthy endpoints of a backend, kept as evidence that another endpoint's failures do
/// not affect the whole backend. They are the endpoints that succeeded most recently and have not
/// failed afterwards. Each is stored with the time of its success.
#[derive(Debug, Default)]
pub(super) struct Siblings(Vec<(ShedKey, Timestamp)>);

impl Siblings {
    /// Looks in one report's endpoint counts for an endpoint that fails while another endpoint of
    /// the backend is healthy. If there is one, returns the endpoint with the most failures, and
    /// spreads its failures over the report's time `slots`.
    pub(super) fn accuse(
        &mut self,
        endpoints: &[EndpointOutcomes],
        slots: &[v1::Slot],
        now: Timestamp,
    ) -> Option<v1::Accused> {
        self.0.retain(|(key, at)| {
            now.since(*at) < SPAN && endpoints.iter().all(|one| one.key != *key)
        });
        self.0.splice(
            ..0,
            endpoints
                .iter()
                .filter(|one| one.served > one.failed)
                .map(|one| (one.key, now)),
        );
        self.0.truncate(2);
        let worst = endpoints
            .iter()
            .filter(|one| one.failed > 0)
            .max_by_key(|one| one.failed)?;
        self.0.iter().find(|(key, _)| *key != worst.key)?;
        let mut left = u32::try_from(worst.failed).unwrap_or(u32::MAX);
        let slots = slots.iter().map(|slot| {
            let failures = slot.failures.min(left);
            left -= failures;
            v1::Slot {
                age_ms: slot.age_ms,
                requests: failures,
                failures,
                ..v1::Slot::default()
            }
        });
        let OutlierCandidate { hash, share, .. } =
            OutlierCandidate::endpoint(worst.key, Window::default());
        Some(v1::Accused {
            kind: v1::AccusedKind::Caller.into(),
            hash,
            slots: slots.collect(),
            share,
            share_of: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_named_only_while_another_one_serves() {
        let mut siblings = Siblings::default();
        let mut is_named = |second: u64, name: &[u8], failed: u64| {
            let at = EndpointOutcomes {
                key: ShedKey::of(name),
                served: 1 - failed,
                failed,
            };
            siblings
                .accuse(&[at], &[], Timestamp::from_millis(1000 * second))
                .is_some()
        };
        assert!(
            !is_named(0, b"a", 0) && !is_named(1, b"a", 1),
            "it has no sibling"
        );
        assert!(!is_named(2, b"b", 0) && is_named(3, b"a", 1));
        assert!(!is_named(4, b"b", 1) && !is_named(5, b"a", 1), "both fail");
        assert!(
            !is_named(6, b"b", 0) && !is_named(17, b"a", 1),
            "the other gets no requests"
        );
    }
}
