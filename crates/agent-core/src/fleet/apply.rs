//! Stores the decisions that this agent has received from the control plane. A decision's version
//! never decreases, even if messages arrive late, twice, or from a replica with older state.

use std::{borrow::Borrow, collections::BTreeMap, time::Duration};

use fleet_rules::{
    BackendName, Breaker, BreakerPolicy, Steering, Throttle, Timestamp, Version, ids::ServiceName,
};
use rampmeter_api::{
    convert::{
        decision::{self, Decision},
        steering,
    },
    v1,
};

/// A decision received from the control plane, with the times at which this agent applied it and
/// the control plane last confirmed it.
#[derive(Debug, Clone, PartialEq)]
pub struct ReceivedDecision<D> {
    /// The decision, with its times converted to this agent's clock.
    pub decision: D,
    /// When the control plane last confirmed the decision, on this agent's clock.
    pub heard: Timestamp,
    /// Unix time at which this version was applied, in milliseconds.
    pub applied_unix_ms: u64,
    /// Whether the decision was received on the current stream to the control plane.
    confirmed: bool,
}

/// A control plane decision whose version tells whether it is newer than another one.
pub trait Versioned {
    /// Returns the decision's version.
    fn version(&self) -> Version;
}

impl Versioned for Decision {
    fn version(&self) -> Version {
        self.version
    }
}

impl Versioned for Steering {
    fn version(&self) -> Version {
        self.version
    }
}

/// Stores the control plane's latest decision by name. One instance holds the decisions about
/// backends, and another holds those about services.
#[derive(Debug)]
pub struct Decisions<N, D> {
    held: BTreeMap<N, Box<ReceivedDecision<D>>>,
}

impl<N, D> Default for Decisions<N, D> {
    fn default() -> Self {
        Self {
            held: BTreeMap::new(),
        }
    }
}

/// The result of trying to store a decision from the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offer {
    /// The received decision was newer, and replaced the stored one.
    Applied,
    /// The received decision had the same version as the stored one, so only the stored timestamps
    /// were refreshed.
    Confirmed,
    /// The received decision was older than the stored one, and was dropped.
    Older,
}

impl<N: Ord + Borrow<str>, D: Versioned> Decisions<N, D> {
    /// Stores a decision from the control plane, unless a newer one is already stored.
    pub fn offer(&mut self, name: N, decision: D, now: Timestamp, unix_ms: u64) -> Offer {
        self.take(name, decision, now, unix_ms, true)
    }

    /// Stores a decision that was loaded from disk after a restart. `confirmed_at` is when the
    /// control plane last confirmed that decision.
    pub fn restore(&mut self, name: N, decision: D, confirmed_at: Timestamp, unix_ms: u64) {
        self.take(name, decision, confirmed_at, unix_ms, false);
    }

    fn take(
        &mut self,
        name: N,
        decision: D,
        confirmed_at: Timestamp,
        unix_ms: u64,
        confirmed: bool,
    ) -> Offer {
        let version = decision.version();
        let held = self.held.get(name.borrow());
        let offer = match held.map(|held| held.decision.version()) {
            Some(newer) if version < newer => return Offer::Older,
            Some(same) if version == same => Offer::Confirmed,
            _ => Offer::Applied,
        };
        let applied_unix_ms = match (offer, held) {
            (Offer::Confirmed, Some(held)) => held.applied_unix_ms,
            _ => unix_ms,
        };
        let held = ReceivedDecision {
            decision,
            heard: confirmed_at,
            applied_unix_ms,
            confirmed,
        };
        self.held.insert(name, Box::new(held));
        offer
    }

    /// Marks all decisions as unconfirmed. This is called when a new stream to the control plane
    /// begins, and each decision stays unconfirmed until it is received again.
    pub fn begin_stream(&mut self) {
        self.held
            .values_mut()
            .for_each(|held| held.confirmed = false);
    }

    /// Records that the control plane was heard from at `now`, which keeps its decisions from
    /// becoming stale. Only decisions received on the current stream are renewed.
    pub fn heard(&mut self, now: Timestamp) {
        let confirmed = self.held.values_mut().filter(|held| held.confirmed);
        confirmed.for_each(|held| held.heard = now);
    }

    /// Removes the decision for a backend or service that has been deleted.
    pub fn remove(&mut self, name: &str) {
        self.held.remove(name);
    }

    /// Keeps only the stored decisions whose backend or service name satisfies `keep`.
    pub fn retain(&mut self, keep: impl Fn(&N) -> bool) {
        self.held.retain(|name, _| keep(name));
    }

    /// Removes the decisions that the control plane has not sent on the current stream, and returns
    /// how many were removed.
    pub fn keep_confirmed(&mut self) -> usize {
        let before = self.held.len();
        self.held.retain(|_, held| held.confirmed);
        before - self.held.len()
    }

    /// Returns whether no decisions are stored.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the control plane's latest decision about the backend or service called `name`.
    pub fn get(&self, name: &str) -> Option<&ReceivedDecision<D>> {
        self.held.get(name).map(Box::as_ref)
    }
}

impl Decisions<BackendName, Decision> {
    /// Returns the stored backend decisions as protobuf messages, with times relative to `now`.
    /// They are sent to the control plane in `Hello`, and saved to disk.
    pub fn to_wire(&self, now: Timestamp) -> Vec<v1::Decision> {
        self.wire(now).collect()
    }

    /// Converts the stored backend decisions to protobuf messages one at a time, with times
    /// relative to `now`.
    pub(crate) fn wire(&self, now: Timestamp) -> impl Iterator<Item = v1::Decision> {
        let held = self.held.values();
        held.map(move |held| to_wire(&held.decision, now))
    }
}

impl Decisions<ServiceName, Steering> {
    /// Returns the stored service decisions as protobuf messages, with times relative to `now`.
    /// They are sent to the control plane in `Hello`, and saved to disk.
    pub fn to_wire(&self, now: Timestamp) -> Vec<v1::ServiceDecision> {
        self.wire(now).collect()
    }

    /// Converts the stored service decisions to protobuf messages one at a time, with times
    /// relative to `now`.
    pub(crate) fn wire(&self, now: Timestamp) -> impl Iterator<Item = v1::ServiceDecision> {
        let held = self.held.iter();
        held.map(move |(name, held)| steering::service_decision(name, &held.decision, now))
    }
}

impl<D> ReceivedDecision<D> {
    /// Returns whether the control plane has confirmed the decision within the last `valid_for`.
    pub fn is_fresh(&self, now: Timestamp, valid_for: Duration) -> bool {
        now.since(self.heard) < valid_for
    }
}

fn to_wire(held: &Decision, now: Timestamp) -> v1::Decision {
    let breaker = Breaker {
        version: held.version,
        fleet: held.fleet.clone(),
        pops: held.pops.clone(),
        over: held.over.clone(),
        throttle: held.throttle.map(|admission| Throttle {
            admission,
            since: now,
            changed: now,
            told: admission,
        }),
        mix: held.mix,
        ..Breaker::new(held.version.epoch, now)
    };
    let policy = BreakerPolicy {
        mode: held.mode,
        ramp_duration: held.ramp_duration,
        ..BreakerPolicy::default()
    };
    decision::decision(&held.backend, &breaker, &policy, now)
}
