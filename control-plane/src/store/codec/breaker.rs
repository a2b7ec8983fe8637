//! Encodes and decodes a backend's committed record: its breaker state, override and throttle.

use fleet_rules::{
    Breaker, Circuit, Mode, PopId, Ramp, Throttle, TrialLease, Version, breaker::Override,
};
use prost::Message;
use rampmeter_api::store::{self as stored, circuit::State};

use super::{Decoded, Entry, Field, Unreadable, parse, range};
use crate::store::Record;

/// Encodes a backend's breaker record for the store. The record's version is left out because the
/// store keeps it separately.
pub(in crate::store) fn encode_record(record: &Record) -> Vec<u8> {
    let breaker = &record.breaker;
    let stored = mirror! {
        @write breaker, stored::BackendRecord { fleet, pops, over = r#override, throttle, mix, failed_trials, slow }
        { last_transition: record.last_transition.to_vec(), }
    };
    stored.encode_to_vec()
}

/// Decodes a backend's record and gives it the `version` that the store keeps alongside it.
pub(in crate::store) fn decode_record(bytes: &[u8], version: Version) -> Decoded<Record> {
    let record: stored::BackendRecord = parse("breaker record", bytes)?;
    let breaker = mirror! {
        @read record, Breaker { fleet, pops, over = r#override, throttle, mix, failed_trials, slow } { version, }
    };
    let mut shares = breaker
        .throttle
        .iter()
        .flat_map(|throttle| [throttle.admission, throttle.told]);
    if let Some(share) = shares.find(|share| *share > 1.0) {
        return Err(range("a throttle's admitted share", share));
    }
    let last_transition = record.last_transition.into();
    Ok(Record {
        breaker,
        last_transition,
    })
}

/// Pairs the fields of each state of a circuit, like `mirror`.
macro_rules! states {
    ($($state:ident { $($name:ident = $as:ident),* })*) => {
        fields! {
            Circuit as Option<stored::Circuit>:
                |circuit| Some(stored::Circuit { state: Some(match circuit {
                    $(Circuit::$state { $($name),* } => State::$state(stored::$state { $($as: Field::write($name)),* }),)*
                })}),
                |_, circuit| Ok(match circuit.and_then(|one| one.state).ok_or(Unreadable::Missing("a circuit's state"))? {
                    $(State::$state(state) => mirror!(@read state, Circuit::$state { $($name = $as),* }),)*
                });
        }
    };
}

states! {
    Closed { since = since_ms, ramp = ramp, trips = trips, last_open = last_open_ms, served = served_ms, served_at = served_at_ms }
    Open { since = since_ms, until = until_ms, trips = trips }
    HalfOpen {
        since = since_ms, trips = trips, last_open = last_open_ms, successes = successes, leases = leases, tried = tried_agents
    }
}

impl Entry<PopId, stored::PopCircuit> for Circuit {
    fn write(&self, pop: &PopId) -> stored::PopCircuit {
        stored::PopCircuit {
            pop: pop.write(),
            circuit: Field::write(self),
        }
    }

    fn read(stored: stored::PopCircuit) -> Decoded<(PopId, Self)> {
        Ok((
            PopId::new(&stored.pop)?,
            Field::read("circuit", stored.circuit)?,
        ))
    }
}

mirror! { Ramp, stored::Ramp { from, from_at = from_ms, duration = duration_ms } }
mirror! { Throttle, stored::Throttle { admission, since = since_ms, changed = changed_ms, told } }
mirror! { TrialLease, stored::Lease { id, agent, pop, expires = expires_ms } }
mirror! { Override, stored::Override { mode, actor, reason, created = created_ms, expires = expires_ms } }

const MODES: [(Mode, stored::Mode); 5] = [
    (Mode::Enforce, stored::Mode::Enforce),
    (Mode::Shadow, stored::Mode::Shadow),
    (Mode::ForcedOpen, stored::Mode::ForcedOpen),
    (Mode::ForcedClosed, stored::Mode::ForcedClosed),
    (Mode::Disabled, stored::Mode::Disabled),
];

fields! {
    Mode as i32: |mode| MODES.iter().find(|pair| pair.0 == *mode).map_or(0, |pair| pair.1.into()),
        |_, number| MODES.iter().find(|pair| pair.1 as i32 == number).map(|pair| pair.0)
            .ok_or_else(|| range("an override's mode", number));
}
