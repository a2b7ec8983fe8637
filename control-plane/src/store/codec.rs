//! Converts between domain types and the bytes kept in the store.
//!
//! Stored bytes outlive this process and may come from replicas of other versions, so decoding
//! validates everything and never panics. Top-level fields that a later version has added to a
//! record are preserved when it is written back. Encoding is canonical: equal values produce equal
//! bytes, which is how the store recognises a repeated commit.

#[macro_use]
mod field;

mod breaker;
mod service_view;
mod steering;
mod unknown;
mod usage;
mod view;

use std::time::Duration;

use fleet_rules::{Timestamp, ids::NameError};
use prost::Message;
use rampmeter_api::{convert::WireError, store as stored, v1::DiversionReason};

use super::{
    AccessRecord, AgentPresence, Candidate, ConfigChange, ConfigRecord, DiversionView,
    FileStanding, JoinTokenUse, Presence, Revocation,
};

pub(super) use self::breaker::{decode_record, encode_record};
pub(crate) use self::field::{Entry, Field};
pub(crate) use self::service_view::{decode_service_view, encode_service_view};
pub(super) use self::steering::{decode_steering, encode_steering};
pub(super) use self::unknown::unknown_fields;
pub(super) use self::usage::{decode_usage, encode_usage};
pub(crate) use self::view::{decode_view, encode_view};

/// The reason why stored bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum Unreadable {
    #[error("not a valid {what}: {source}")]
    Bytes {
        what: &'static str,
        source: prost::DecodeError,
    },
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("{what} is {value}, which is out of range")]
    Range { what: &'static str, value: String },
}

impl Unreadable {
    /// Returns whether decoding failed on a well-formed record, which suggests that the record
    /// holds a state that only a later software version understands.
    pub(super) fn is_of_later_version(&self) -> bool {
        matches!(self, Self::Wire(_) | Self::Missing(_))
    }
}

type Decoded<T> = Result<T, Unreadable>;

fn parse<M: Message + Default>(what: &'static str, bytes: &[u8]) -> Decoded<M> {
    M::decode(bytes).map_err(|source| Unreadable::Bytes { what, source })
}

fn range(what: &'static str, value: impl ToString) -> Unreadable {
    let value = value.to_string();
    Unreadable::Range { what, value }
}

fn finite(what: &'static str, value: f64) -> Decoded<f64> {
    if value.is_finite() && value >= 0.0 {
        return Ok(value);
    }
    Err(range(what, value))
}

/// Defines the functions that encode and decode a whole record.
macro_rules! records {
    ($($encode:ident, $decode:ident: $domain:ty as $stored:ty, $what:literal;)*) => {$(
        pub(crate) fn $encode(record: &$domain) -> Vec<u8> {
            Field::<$stored>::write(record).encode_to_vec()
        }

        pub(crate) fn $decode(bytes: &[u8]) -> Decoded<$domain> {
            Field::read($what, parse::<$stored>($what, bytes)?)
        }
    )*};
}

records! {
    encode_presence, decode_presence: Presence as stored::ReplicaRecord, "replica record";
    encode_config, decode_config: ConfigRecord as stored::ConfigRecord, "configuration record";
    encode_access, decode_access: AccessRecord as stored::AccessRecord, "record of revocations";
}

mirror! {
    Presence, stored::ReplicaRecord { version, agents, authority, behind = behind_ms }
    write(s) { config_file: s.file.path.clone(), config_file_problem: s.file.problem.clone(), }
    read(w) { file: FileStanding { path: w.config_file.clone(), problem: w.config_file_problem.clone() }, }
}

mirror! {
    AgentPresence, stored::AgentRecord {
        agent, instance, pop, version, address, connected = connected_ms, heard = heard_ms, in_sync, config_revision,
        config_error
    }
    write(s) { round_trip_us: s.round_trip.as_micros() as u64, }
    read(w) { round_trip: Duration::from_micros(w.round_trip_us), }
}

mirror! {
    ConfigRecord, stored::ConfigRecord {
        revision, yaml, applied = applied_ms, source, digests, candidate, changes, backends_since = backends
    }
}

mirror! {
    ConfigChange, stored::ConfigChange {
        revision, applied = applied_ms, digest, source, actor, reason, address, summary, replica
    }
}

fields! {
    Candidate as Box<stored::ConfigRecord>:
        |s| Box::new(stored::ConfigRecord {
            yaml: s.yaml.clone(), applied_ms: s.applied.as_millis(), source: s.source.clone(), ..Default::default()
        }),
        |_, w| Ok(mirror!(@read w, Self { yaml, applied = applied_ms, source }));
    // A reason that only a later version knows is read as `Unspecified`, so that the other entries can still be read.
    DiversionReason as i32: |reason| (*reason).into(), |_, number| Ok(number.try_into().unwrap_or_default());
}

impl Entry<String, stored::ConfiguredBackend> for Timestamp {
    fn write(&self, name: &String) -> stored::ConfiguredBackend {
        stored::ConfiguredBackend {
            name: name.clone(),
            since_ms: self.as_millis(),
        }
    }

    fn read(stored: stored::ConfiguredBackend) -> Decoded<(String, Self)> {
        Ok((stored.name, Self::from_millis(stored.since_ms)))
    }
}

mirror! { AccessRecord, stored::AccessRecord { revision, revocations, join_tokens } }
mirror! { subject: String => Revocation, stored::Revocation { at = at_ms, until = until_ms, actor, reason } }
mirror! { id: String => JoinTokenUse, stored::JoinTokenUse { agents, until = until_ms } }
mirror! { DiversionView, stored::DiversionSnapshot { backend, reason, pop, agents, moved_milli, refused_milli } }

pub(crate) fn encode_diversions(views: &[DiversionView]) -> Vec<u8> {
    let diversions = views.iter().map(Field::write).collect();
    stored::DiversionsSnapshot { diversions }.encode_to_vec()
}

pub(crate) fn decode_diversions(bytes: &[u8]) -> Decoded<Vec<DiversionView>> {
    let all: stored::DiversionsSnapshot = parse("diversions", bytes)?;
    Field::read("diversions", all.diversions)
}

#[cfg(test)]
mod tests;
