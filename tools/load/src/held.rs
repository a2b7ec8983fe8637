//! The decisions that agents store and send back to the control plane when they reconnect. All
//! agents receive the same decisions, so they share one copy.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleet_rules::Version;
use prost::Message as _;
use rampmeter_api::{convert, v1};

use crate::time::{MS, Micros, micros};

/// How long one encoding of the decisions is reused for agents that connect.
const SHARED_FOR: Micros = 100 * MS;

#[derive(Debug, Default)]
pub(crate) struct Held {
    /// The identity of the fleet that made the stored decisions.
    pub(crate) fleet: String,
    backends: BTreeMap<String, (v1::Decision, Micros)>,
    services: BTreeMap<String, v1::ServiceDecision>,
    encoded: Option<(Bytes, Micros)>,
}

impl Held {
    /// Records the fleet's identity. If the identity changed, the stored decisions are discarded,
    /// because they belong to another fleet.
    pub(crate) fn enter(&mut self, fleet: &str) {
        if !fleet.is_empty() && fleet != self.fleet {
            *self = Self {
                fleet: fleet.to_owned(),
                ..Self::default()
            };
        }
    }

    /// Stores each decision that is newer than the stored one.
    pub(crate) fn keep(&mut self, decided: &v1::Decisions, now: Micros) {
        for new in &decided.decisions {
            let held = self.backends.get(&new.backend);
            if held.is_none_or(|(held, _)| order(held.version) < order(new.version)) {
                self.backends
                    .insert(new.backend.clone(), (new.clone(), now));
                self.encoded = None;
            }
        }
        for new in &decided.services {
            let held = self.services.get(&new.service);
            if held.is_none_or(|held| order(held.version) < order(new.version)) {
                self.services.insert(new.service.clone(), new.clone());
                self.encoded = None;
            }
        }
    }

    /// Returns all stored decisions, encoded as fields of a `Hello` message.
    pub(crate) fn encoded(&mut self, now: Micros) -> Bytes {
        if let Some((encoded, at)) = &self.encoded
            && now < at + SHARED_FOR
        {
            return encoded.clone();
        }
        let backends = self.backends.values();
        let hello = v1::Hello {
            held: backends.map(|(held, at)| aged(held, now - at)).collect(),
            held_services: self.services.values().cloned().collect(),
            ..v1::Hello::default()
        };
        let encoded = Bytes::from(hello.encode_to_vec());
        self.encoded = Some((encoded.clone(), now));
        encoded
    }
}

fn order(version: Option<v1::Version>) -> Version {
    version.map(Version::from).unwrap_or_default()
}

/// Returns `decision` with `age` subtracted from its remaining times, because those times are
/// relative to when the message is sent.
fn aged(decision: &v1::Decision, age: Micros) -> v1::Decision {
    let mut aged = decision.clone();
    let pops = aged.pops.iter_mut().map(|pop| &mut pop.circuit);
    for circuit in pops.chain([&mut aged.fleet]).flatten() {
        let hold = circuit.ramp.as_mut().and_then(|ramp| ramp.hold.as_mut());
        for left in hold.into_iter().chain(circuit.retry_in.as_mut()) {
            let was = (*left).try_into().map_or(0, micros);
            let is = std::time::Duration::from_micros(was.saturating_sub(age));
            *left = convert::duration(is);
        }
    }
    aged
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SECOND;

    fn decided(revision: u64, retry_in: i64) -> v1::Decisions {
        let retry_in = prost_types::Duration {
            seconds: retry_in,
            nanos: 0,
        };
        let decision = v1::Decision {
            backend: "payments/us-east".to_owned(),
            version: Some(v1::Version { epoch: 1, revision }),
            fleet: Some(v1::Circuit {
                retry_in: Some(retry_in),
                ..v1::Circuit::default()
            }),
            ..v1::Decision::default()
        };
        v1::Decisions {
            decisions: vec![decision],
            ..v1::Decisions::default()
        }
    }

    #[test]
    fn the_newest_decision_is_handed_back_with_the_time_that_is_left() {
        let mut held = Held::default();
        held.enter("fleet-1");
        held.keep(&decided(2, 10), SECOND);
        held.keep(&decided(1, 60), 2 * SECOND);
        let hello = v1::Hello::decode(held.encoded(4 * SECOND)).expect("valid");
        let circuit = hello.held[0].fleet.as_ref().expect("set");
        assert_eq!(circuit.retry_in.map(|left| left.seconds), Some(7));
        held.enter("fleet-2");
        assert!(held.encoded(4 * SECOND).is_empty());
    }
}
