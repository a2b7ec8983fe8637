//! Converts a backend's ejections to and from the form in which replicas share them.

use std::time::Duration;

use fleet_rules::{
    AgentId, BackendName, PopId, Timestamp,
    endpoints::{
        ejection::EjectionReason,
        fleet::{Ejected, Scope, Trial},
        outliers::Outlier,
    },
};
use rampmeter_api::v1;

use super::Decided;

pub(super) fn write((name, decided): (&BackendName, &Decided)) -> v1::BackendEjectionsSnapshot {
    let mut wire = v1::BackendEjectionsSnapshot {
        backend: name.to_string(),
        changed_ms: decided.changed.as_millis(),
        ..Default::default()
    };
    let endpoints = decided.ejections.endpoints.iter();
    let endpoints = endpoints.map(|(key, one)| write_one(one, decided.address(*key)));
    wire.endpoints = endpoints.collect();
    wire
}

pub(super) fn read(wire: v1::BackendEjectionsSnapshot) -> Option<(BackendName, Decided)> {
    let mut decided = Decided {
        changed: Timestamp::from_millis(wire.changed_ms),
        ..Decided::default()
    };
    for one in wire.endpoints {
        decided.ejections.endpoints.insert(one.key, read_one(&one));
        decided.addresses.insert(one.key, one.address);
    }
    Some((BackendName::parse(&wire.backend).ok()?, decided))
}

fn write_one(one: &Ejected, address: &str) -> v1::EjectionSnapshot {
    let (outlier, trials) = (&one.outlier, &one.trials);
    let mut wire = v1::EjectionSnapshot {
        key: outlier.key,
        address: address.to_owned(),
        reason: outlier.reason.as_str().to_owned(),
        onset_ms: outlier.onset.as_millis(),
        ejected_ms: outlier.at.as_millis(),
        ..Default::default()
    };
    (wire.faults, wire.requests) = outlier.own;
    (wire.sibling_faults, wire.sibling_requests) = outlier.siblings;
    wire.in_a_row = outlier.in_a_row;
    wire.latency_us = outlier.latency.map(|latency| latency.as_micros() as u64);
    wire.pops = one.scope.pops.iter().map(PopId::to_string).collect();
    wire.is_everywhere = one.scope.is_everywhere;
    wire.times = one.times;
    wire.trial_due_ms = trials.due.as_millis();
    if let Some(trial) = &trials.running {
        wire.trial_agent = trial.agent.to_string();
        wire.trial_pop = trial.pop.to_string();
        wire.trial_ms = trial.at.as_millis();
    }
    wire.passed = trials.passed;
    wire.failed = trials.failed;
    wire.passed_elsewhere = trials.passed_elsewhere;
    wire.returned_ms = one.returned.map(Timestamp::as_millis);
    wire.is_needed = one.is_needed;
    wire
}

fn read_one(wire: &v1::EjectionSnapshot) -> Ejected {
    let at = Timestamp::from_millis;
    let mut outlier = Outlier::dead(wire.key, at(wire.ejected_ms));
    outlier.reason = EjectionReason::named(&wire.reason);
    outlier.onset = at(wire.onset_ms);
    outlier.own = (wire.faults, wire.requests);
    outlier.siblings = (wire.sibling_faults, wire.sibling_requests);
    outlier.in_a_row = wire.in_a_row;
    outlier.latency = wire.latency_us.map(Duration::from_micros);
    let scope = Scope {
        pops: wire
            .pops
            .iter()
            .filter_map(|pop| PopId::new(pop).ok())
            .collect(),
        is_everywhere: wire.is_everywhere,
    };
    let mut one = Ejected::new(outlier, scope);
    one.times = wire.times.max(1);
    one.trials.due = at(wire.trial_due_ms);
    let trial = AgentId::new(&wire.trial_agent)
        .ok()
        .zip(PopId::new(&wire.trial_pop).ok());
    one.trials.running = trial.map(|(agent, pop)| Trial::new(agent, pop, at(wire.trial_ms)));
    one.trials.passed = wire.passed;
    one.trials.failed = wire.failed;
    one.trials.passed_elsewhere = wire.passed_elsewhere;
    one.returned = wire.returned_ms.map(at);
    one.is_needed = wire.is_needed;
    one
}
