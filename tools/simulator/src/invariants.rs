//! Checks the invariants of ARCHITECTURE.md in a scenario with several replicas, whatever its faults are.
//! [`recovery`] checks that the fleet recovers after them, and [`writes`] where requests go.

pub(crate) mod recovery;
pub(crate) mod writes;

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::{BackendName, Breaker};
use parking_lot::Mutex;
use rampmeter_api::v1::{self, connect_response::Message};

pub(crate) use self::recovery::RETURNS_WITHIN;
use self::writes::Writes;
use crate::model::{Clock, Stage};

/// The number of violations that one run keeps. Later ones usually have the same cause.
const KEPT: usize = 5;

/// A decision's epoch and revision. Revision 0 means that nothing has been decided.
type Version = (u64, u64);

pub(crate) struct Invariants {
    clock: Clock,
    /// The service's `half_open_max_trials`, if the fleet file sets it. The default is not a hard limit.
    most_trials: Option<u32>,
    seen: Mutex<Seen>,
    pub(crate) writes: Mutex<Writes>,
    violations: Mutex<Vec<String>>,
}

#[derive(Default)]
struct Seen {
    /// The versions that the shared store has confirmed to a replica, by backend.
    stored: BTreeSet<(String, Version)>,
    /// The state that agents were sent under each stored version.
    sent: BTreeMap<(String, Version), v1::BreakerState>,
    /// The epochs in which isolated replicas have decided.
    isolated_epochs: BTreeSet<u64>,
    /// The version that each agent process held last, by backend, and whether its breaker was closed.
    held: BTreeMap<(String, String), (Version, bool)>,
}

impl Invariants {
    pub(crate) fn new(stage: &Stage, clock: Clock, most_trials: Option<u32>) -> Self {
        Self {
            clock,
            most_trials,
            seen: Mutex::default(),
            writes: Mutex::new(Writes::new(stage)),
            violations: Mutex::default(),
        }
    }

    /// Records a violation unless `holds` is true.
    fn require(&self, holds: bool, violation: impl FnOnce() -> String) {
        let violations = &mut *self.violations.lock();
        if !holds && violations.len() < KEPT {
            violations.push(format!("at {:.1} s, {}", self.clock.now(), violation()));
        }
    }

    pub(crate) fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    /// Checks where the requests of the whole run were sent.
    pub(crate) fn check_writes(&self, stage: &Stage) {
        let misplaced = self.writes.lock().first_misplaced(stage);
        self.violations.lock().extend(misplaced);
    }

    /// Checks a record that the shared store has confirmed to a replica.
    pub(crate) fn stored(&self, name: &BackendName, breaker: &Breaker) {
        let version = (breaker.version.epoch, breaker.version.revision);
        self.seen.lock().stored.insert((name.to_string(), version));
        let leases = breaker.fleet.leases().len();
        self.require(
            self.most_trials.is_none_or(|most| leases <= most as usize),
            || format!("{name} has {leases} trial leases at once"),
        );
    }

    /// Checks a message that a replica sends to an agent.
    pub(crate) fn sent(&self, message: &v1::ConnectResponse, is_isolated: bool) {
        let Some(Message::Decisions(message)) = &message.message else {
            return;
        };
        let seen = &mut *self.seen.lock();
        for decision in &message.decisions {
            let key @ (name, (epoch, revision)) = &(decision.backend.clone(), version(decision));
            if !seen.stored.contains(key) {
                if is_isolated {
                    seen.isolated_epochs.insert(*epoch);
                }
                self.require(
                    *revision == 0 || seen.isolated_epochs.contains(epoch),
                    || format!("revision {revision} of {name} was sent before it was stored"),
                );
            } else if !is_isolated {
                let state = decision.fleet.unwrap_or_default().state();
                let first = *seen.sent.entry(key.clone()).or_insert(state);
                self.require(first == state, || {
                    format!(
                        "revision {revision} of {name} was sent as both {first:?} and {state:?}"
                    )
                });
            }
        }
    }

    /// Checks the decisions that the process `agent` holds now.
    pub(crate) fn held(&self, agent: &str, decisions: &[v1::Decision]) {
        let seen = &mut *self.seen.lock();
        for decision in decisions {
            let (name, now) = (&decision.backend, version(decision));
            let is_closed = decision.fleet.unwrap_or_default().state() == v1::BreakerState::Closed;
            let before = seen
                .held
                .insert((agent.to_owned(), name.clone()), (now, is_closed));
            let (before, was_closed) = before.unwrap_or((now, is_closed));
            self.require(before <= now, || {
                format!("{agent} went back from version {before:?} of {name} to {now:?}")
            });
            self.require(was_closed || now.1 > 0, || {
                format!("{name} was reset to its initial state at {agent}")
            });
        }
    }
}

fn version(decision: &v1::Decision) -> Version {
    let version = decision.version.unwrap_or_default();
    (version.epoch, version.revision)
}

#[cfg(test)]
mod tests {
    use fleet_rules::Timestamp;

    use super::*;

    fn decision(revision: u64, state: v1::BreakerState) -> v1::Decision {
        v1::Decision {
            backend: "shop/east".to_owned(),
            version: Some(v1::Version { epoch: 7, revision }),
            fleet: Some(v1::Circuit {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unstored_a_forked_and_a_reverted_decision_are_violations() {
        use v1::BreakerState::{Closed, Open};
        let invariants = Invariants::new(&Stage::new(Default::default()), Clock::start(0.0), None);
        let mut stored = Breaker::new(7, Timestamp::default());
        stored.version.revision = 1;
        invariants.stored(&BackendName::parse("shop/east").unwrap(), &stored);
        for (revision, state) in [(0, Closed), (1, Open), (1, Open), (1, Closed), (2, Closed)] {
            let message = v1::ConnectResponse {
                message: Some(Message::Decisions(v1::Decisions {
                    decisions: vec![decision(revision, state)],
                    ..Default::default()
                })),
                ..Default::default()
            };
            invariants.sent(&message, false);
        }
        for revision in [1, 2, 2, 1] {
            invariants.held("a", &[decision(revision, Open)]);
        }
        assert_eq!(
            invariants.violations(),
            [
                "at 0.0 s, revision 1 of shop/east was sent as both Open and Closed",
                "at 0.0 s, revision 2 of shop/east was sent before it was stored",
                "at 0.0 s, a went back from version (7, 2) of shop/east to (7, 1)",
            ]
        );
    }
}
