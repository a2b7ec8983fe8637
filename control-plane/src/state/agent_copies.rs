//! Holds the decisions that agents already had when they connected, until the next sync offers them
//! to the store. `recovery/adoption.rs` chooses which of the agents' decisions are kept here.

pub(crate) mod gathering;
mod known_bytes;

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use fleet_rules::{
    BackendName, Breaker, BreakerPolicy, Circuit, Steering, Throttle, Timestamp, Version,
    breaker::Override, ids::ServiceName,
};
use parking_lot::Mutex;
use rampmeter_api::convert::{self, decision::Decision};

use self::{gathering::Gathering, known_bytes::KnownBytes};
use super::config::ActiveConfig;
use crate::store::{About, Record, plausible};

/// The maximum number of backends whose decisions are buffered while the store is unreachable.
const HELD_KEPT: usize = 10_000;

/// A buffer for the decisions that agents send when they connect, which are used to restore a store
/// that has lost its data. It keeps the newest decision for each backend and service until that
/// decision is written to the store.
#[derive(Debug, Default)]
pub(crate) struct AgentCopies {
    /// The decisions that agents sent before this replica knew the ID of its fleet, and so could
    /// not tell which of them to restore.
    pub gathering: Gathering,
    /// Recognises decisions that the control plane already has by their encoded bytes, so that they
    /// need not be decoded when another agent sends them.
    pub known: KnownBytes,
    backends: Mutex<BTreeMap<BackendName, Decision>>,
    services: Mutex<BTreeMap<ServiceName, Steering>>,
    /// The newest decision version that any agent has sent for each backend or service. Most agents
    /// of a fleet send the same version, which then needs to be processed only once.
    seen: Mutex<BTreeMap<String, Version>>,
    /// The versions of configured backends and services that agents hold, and that the store must overtake.
    ahead: Mutex<BTreeMap<About, Version>>,
}

impl AgentCopies {
    /// Returns whether an agent has already sent this `version`, or a newer one, of the decision
    /// for the backend or service `name`. Only versions from the same epoch (the same history of
    /// the store) are compared.
    pub(crate) fn has_seen(&self, name: &str, version: Version) -> bool {
        let seen = self.seen.lock();
        seen.get(name).is_some_and(|seen| seen.includes(version))
    }

    fn see(&self, name: &str, version: Version) {
        let mut seen = self.seen.lock();
        // Clear the map of seen versions when it is full, because agents can send any number of
        // names. This is harmless: a decision whose version was forgotten is merely processed
        // again.
        if seen.len() >= 2 * HELD_KEPT && !seen.contains_key(name) {
            seen.clear();
        }
        seen.insert(name.to_owned(), version);
    }

    /// Removes the buffered decisions whose backend or service name fails the test `keep`. Also
    /// forgets that their versions were seen, so that agents can send these decisions again.
    fn drop_others<Name: Ord + fmt::Display, D>(
        &self,
        held: &mut BTreeMap<Name, D>,
        keep: impl Fn(&Name) -> bool,
    ) {
        let mut seen = self.seen.lock();
        held.retain(|name, _| {
            let stays = keep(name);
            if !stays {
                seen.remove(&name.to_string());
            }
            stays
        });
    }

    /// Buffers a backend's decision until it is written to the store, unless a newer one is
    /// buffered.
    pub(crate) fn keep(&self, decision: Decision) {
        let mut held = self.backends.lock();
        let newer = match held.get(&decision.backend) {
            Some(known) => known.version < decision.version,
            None => held.len() < HELD_KEPT,
        };
        if newer && plausible(decision.version) {
            self.see(decision.backend.as_str(), decision.version);
            held.insert(decision.backend.clone(), decision);
        }
    }

    /// Buffers a service's decision until it is written to the store, unless a newer one is
    /// buffered. [`keep`](Self::keep) does the same for a backend.
    pub(crate) fn keep_service(&self, name: ServiceName, steering: Steering) {
        let mut held = self.services.lock();
        let newer = match held.get(&name) {
            Some(known) => known.version < steering.version,
            None => held.len() < HELD_KEPT,
        };
        if newer && plausible(steering.version) {
            self.see(name.as_str(), steering.version);
            held.insert(name, steering);
        }
    }

    /// Buffers versions that must not be restored, until a sync has raised the store's above them.
    pub(crate) fn keep_ahead(&self, versions: impl Iterator<Item = (About, Version)>) {
        let ahead = &mut *self.ahead.lock();
        for (about, version) in versions {
            let known = ahead.entry(about).or_default();
            *known = version.max(*known);
        }
    }

    pub(crate) fn ahead(&self) -> BTreeMap<About, Version> {
        self.ahead.lock().clone()
    }

    /// Removes the versions that the store has overtaken from the buffer.
    pub(crate) fn outdone(&self, versions: &BTreeMap<About, Version>) {
        self.ahead
            .lock()
            .retain(|about, version| versions.get(about) != Some(version));
    }

    /// Returns the buffered backend decisions to write to the store. Decisions for backends that
    /// are not in the configuration are dropped.
    pub(crate) fn backend_records(
        &self,
        fleet: &ActiveConfig,
        now: Timestamp,
    ) -> Vec<(BackendName, Record)> {
        let mut held = self.backends.lock();
        self.drop_others(&mut held, |name| fleet.policy(name).is_some());
        let record = |decision: &Decision| {
            let policy = fleet.policy(&decision.backend)?;
            Some((decision.backend.clone(), record(decision, policy, now)))
        };
        held.values().filter_map(record).collect()
    }

    /// Returns the buffered service decisions to write to the store, as [`records`](Self::records)
    /// does for backends.
    pub(crate) fn service_records(
        &self,
        fleet: &ActiveConfig,
        now: Timestamp,
    ) -> Vec<(ServiceName, Steering)> {
        let mut held = self.services.lock();
        self.drop_others(&mut held, |name| fleet.file.services.contains_key(name));
        let record = |(name, steering): (&ServiceName, &Steering)| {
            let service = fleet.file.services.get(name)?;
            let adopted = safe_steering(steering.clone(), service, now);
            Some((name.clone(), adopted))
        };
        held.iter().filter_map(record).collect()
    }

    /// Removes the given decisions from the buffer after they have been written to the store.
    /// Returns the backend records that this call actually removed, so that each restored decision
    /// is logged only once even if calls run concurrently.
    pub(crate) fn told<'a>(
        &self,
        records: &'a [(BackendName, Record)],
        services: &[(ServiceName, Steering)],
    ) -> Vec<&'a (BackendName, Record)> {
        let mut held = self.services.lock();
        for (name, steering) in services {
            if held
                .get(name)
                .is_some_and(|s| s.version <= steering.version)
            {
                held.remove(name);
            }
        }
        let mut held = self.backends.lock();
        let waited = |(name, record): &&(BackendName, Record)| {
            let known = held.get(name);
            let stored = known.is_some_and(|d| d.version <= record.breaker.version);
            stored && held.remove(name).is_some()
        };
        records.iter().filter(waited).collect()
    }
}

/// Returns the part of a service's record that is safe to restore from an agent. Drains are kept
/// only if they are unexpired and their region is configured. Drills are dropped, because nothing
/// would evaluate their abort condition.
fn safe_steering(
    mut steering: Steering,
    service: &fleet_config::model::Service,
    now: Timestamp,
) -> Steering {
    let lasts = |expires: Timestamp| expires > now;
    steering
        .drains
        .retain(|region, drain| service.backends.contains_key(region) && lasts(drain.expires));
    steering.drill = None;
    steering
}

fn record(decision: &Decision, policy: &BreakerPolicy, now: Timestamp) -> Record {
    let taken_over = convert::backend::since(&decision.fleet);
    let breaker = Breaker {
        version: decision.version,
        fleet: decision.fleet.clone(),
        pops: decision.pops.clone(),
        over: decision.over.as_ref().and_then(|over| lasting(over, now)),
        throttle: decision.throttle.map(|admission| Throttle {
            admission,
            since: taken_over,
            changed: taken_over,
            told: admission,
        }),
        mix: decision.mix,
        ..Breaker::new(decision.version.epoch, taken_over)
    };
    Record {
        breaker: safe(breaker, policy),
        last_transition: Bytes::new(),
    }
}

/// Prepares an operator's override, received from an agent, for restoring to the store. Returns
/// `None` if the override has expired. Agents of older releases do not keep the actor and the
/// reason, so placeholders are filled in for these.
fn lasting(over: &Override, now: Timestamp) -> Option<Override> {
    let or = |text: &str, unknown: &str| match text {
        "" => unknown.to_owned(),
        text => text.to_owned(),
    };
    (over.expires > now).then(|| Override {
        actor: or(&over.actor, "unknown operator"),
        reason: or(
            &over.reason,
            "restored from agents; the original reason is unknown",
        ),
        ..over.clone()
    })
}

/// Makes a breaker's state safe to restore to the store. A HALF_OPEN breaker may still have trial
/// requests in flight, so it is restored as OPEN until those requests have timed out. This keeps
/// the number of trial requests within the policy's limit.
pub(crate) fn safe(mut breaker: Breaker, policy: &BreakerPolicy) -> Breaker {
    breaker.fleet = safe_circuit(breaker.fleet, policy);
    for circuit in breaker.pops.values_mut() {
        *circuit = safe_circuit(circuit.clone(), policy);
    }
    breaker
}

fn safe_circuit(circuit: Circuit, policy: &BreakerPolicy) -> Circuit {
    match circuit {
        Circuit::HalfOpen { since, trips, .. } => Circuit::Open {
            since,
            until: since + policy.trial_timeout,
            trips: trips.max(1),
        },
        Circuit::Closed { .. } | Circuit::Open { .. } => circuit,
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use super::*;

    #[test]
    fn an_adopted_half_open_circuit_waits_for_trials_that_may_be_out() {
        let policy = BreakerPolicy {
            trial_timeout: Duration::from_secs(7),
            ..BreakerPolicy::default()
        };
        let since = Timestamp::from_millis(5000);
        let held = Breaker {
            version: Version::default(),
            fleet: Circuit::HalfOpen {
                since,
                trips: 2,
                last_open: Duration::ZERO,
                successes: 1,
                leases: Vec::new(),
                tried: Vec::new(),
            },
            pops: BTreeMap::new(),
            over: None,
            throttle: None,
            mix: fleet_rules::Mix::default(),
            failed_trials: Vec::new(),
            slow: false,
        };
        let adopted = safe(held, &policy).fleet;
        let until = since + Duration::from_secs(7);
        assert_eq!(
            adopted,
            Circuit::Open {
                since,
                until,
                trips: 2
            }
        );
    }

    #[test]
    fn an_adopted_override_keeps_its_end_and_its_actor() {
        let at = Timestamp::from_millis;
        let over = |actor: &str, reason: &str| Override {
            mode: fleet_rules::Mode::ForcedOpen,
            actor: actor.to_owned(),
            reason: reason.to_owned(),
            created: at(1000),
            expires: at(5000),
        };
        let known = over("ada", "db corrupt");
        assert_eq!(lasting(&known, at(4999)), Some(known.clone()));
        assert_eq!(lasting(&known, at(5000)), None, "it has expired meanwhile");
        let restored = lasting(&over("", ""), at(1000)).expect("it lasts");
        assert_eq!(restored.actor, "unknown operator");
        assert!(restored.reason.contains("restored from agents"));
    }
}
