//! Converts between domain types and the bytes kept in the store.
//!
//! Stored bytes outlive this process and may come from replicas of other versions, so decoding
//! validates everything and never panics. Top-level fields that a later version has added to a
//! record are preserved when it is written back. Encoding is canonical: equal values produce equal
//! bytes, which is how the store recognises a repeated commit.

mod access;
mod breaker;
mod diversions;
mod service_view;
mod steering;
mod unknown;
mod usage;
mod view;

use std::time::Duration;

use fleet_rules::{
    AgentId, ByPriority, Mix, PopId, Timestamp,
    ids::{NameError, RegionName},
    plan::RegionOrder,
};
use prost::Message;
use rampmeter_api::{convert::WireError, store as stored};

use super::{AgentPresence, Candidate, ConfigChange, ConfigRecord, FileStanding, Presence};

pub(crate) use self::access::{decode_access, encode_access};
pub(super) use self::breaker::{decode_record, encode_record};
pub(crate) use self::breaker::{over, read_over};
pub(super) use self::diversions::{decode_diversions, encode_diversions};
pub(super) use self::service_view::{decode_service_view, encode_service_view};
pub(super) use self::steering::{decode_steering, encode_steering};
pub(crate) use self::steering::{drain, read_drain};
pub(super) use self::unknown::unknown_fields;
pub(super) use self::usage::{decode_usage, encode_usage};
pub(super) use self::view::{decode_view, encode_view};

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

/// Encodes per-priority rates as four values, or as an empty list if all are zero.
fn by_priority(rates: &ByPriority) -> Vec<f64> {
    if *rates == ByPriority::default() {
        Vec::new()
    } else {
        rates.0.to_vec()
    }
}

fn read_by_priority(what: &'static str, rates: &[f64]) -> Decoded<ByPriority> {
    if rates.is_empty() {
        return Ok(ByPriority::default());
    }
    let four = <[f64; 4]>::try_from(rates);
    let four = four.map_err(|_| range("the number of priorities", rates.len()))?;
    for rate in four {
        finite(what, rate)?;
    }
    Ok(ByPriority(four))
}

/// Encodes a priority mix (each priority's share of the traffic). The default mix, which applies
/// when there is no traffic, is encoded as an empty list.
fn mix(mix: &Mix) -> Vec<f64> {
    if *mix == Mix::default() {
        Vec::new()
    } else {
        by_priority(&mix.shares())
    }
}

fn read_mix(shares: &[f64]) -> Decoded<Mix> {
    read_by_priority("a priority's share of traffic", shares).map(Mix::of)
}

fn read_order(order: &[String]) -> Decoded<RegionOrder> {
    let region = |region: &String| Ok(RegionName::new(region)?);
    order.iter().map(region).collect()
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

/// Encodes a replica's presence record, which lists its agents.
pub(super) fn encode_presence(presence: &Presence) -> Vec<u8> {
    let agent = |a: &AgentPresence| stored::AgentRecord {
        agent: a.agent.to_string(),
        instance: a.instance.clone(),
        pop: a.pop.to_string(),
        version: a.version.clone(),
        address: a.address.clone(),
        connected_ms: a.connected.as_millis(),
        heard_ms: a.heard.as_millis(),
        round_trip_us: a.round_trip.as_micros() as u64,
        in_sync: a.in_sync,
        config_revision: a.config_revision,
        config_error: a.config_error.clone(),
    };
    stored::ReplicaRecord {
        version: presence.version.clone(),
        agents: presence.agents.iter().map(agent).collect(),
        config_file: presence.file.path.clone(),
        config_file_problem: presence.file.problem.clone(),
        authority: presence.authority.clone(),
    }
    .encode_to_vec()
}

/// Decodes a replica's presence record.
pub(super) fn decode_presence(bytes: &[u8]) -> Decoded<Presence> {
    let agent = |a: stored::AgentRecord| -> Decoded<AgentPresence> {
        Ok(AgentPresence {
            agent: AgentId::new(&a.agent)?,
            instance: a.instance,
            pop: PopId::new(&a.pop)?,
            version: a.version,
            address: a.address,
            connected: Timestamp::from_millis(a.connected_ms),
            heard: Timestamp::from_millis(a.heard_ms),
            round_trip: Duration::from_micros(a.round_trip_us),
            in_sync: a.in_sync,
            config_revision: a.config_revision,
            config_error: a.config_error,
        })
    };
    let replica: stored::ReplicaRecord = parse("replica record", bytes)?;
    Ok(Presence {
        version: replica.version,
        agents: replica
            .agents
            .into_iter()
            .map(agent)
            .collect::<Decoded<_>>()?,
        file: FileStanding {
            path: replica.config_file,
            problem: replica.config_file_problem,
        },
        authority: replica.authority,
    })
}

/// Encodes the record of the active configuration.
pub(crate) fn encode_config(config: &ConfigRecord) -> Vec<u8> {
    stored::ConfigRecord {
        revision: config.revision,
        yaml: config.yaml.clone(),
        applied_ms: config.applied.as_millis(),
        source: config.source.clone(),
        digests: config.digests.clone(),
        candidate: config.candidate.as_ref().map(|candidate| {
            Box::new(stored::ConfigRecord {
                yaml: candidate.yaml.clone(),
                applied_ms: candidate.applied.as_millis(),
                source: candidate.source.clone(),
                ..stored::ConfigRecord::default()
            })
        }),
        changes: config.changes.iter().map(encode_change).collect(),
        backends: config
            .backends_since
            .iter()
            .map(|(name, since)| stored::ConfiguredBackend {
                name: name.clone(),
                since_ms: since.as_millis(),
            })
            .collect(),
    }
    .encode_to_vec()
}

fn encode_change(change: &ConfigChange) -> stored::ConfigChange {
    stored::ConfigChange {
        revision: change.revision,
        applied_ms: change.applied.as_millis(),
        digest: change.digest.clone(),
        source: change.source.clone(),
        actor: change.actor.clone(),
        reason: change.reason.clone(),
        address: change.address.clone(),
        summary: change.summary.clone(),
        replica: change.replica.clone(),
    }
}

fn decode_change(change: stored::ConfigChange) -> ConfigChange {
    ConfigChange {
        revision: change.revision,
        applied: Timestamp::from_millis(change.applied_ms),
        digest: change.digest,
        source: change.source,
        actor: change.actor,
        reason: change.reason,
        address: change.address,
        summary: change.summary,
        replica: change.replica,
    }
}

/// Decodes the record of the active configuration.
pub(crate) fn decode_config(bytes: &[u8]) -> Decoded<ConfigRecord> {
    let config: stored::ConfigRecord = parse("configuration record", bytes)?;
    Ok(ConfigRecord {
        revision: config.revision,
        yaml: config.yaml,
        applied: Timestamp::from_millis(config.applied_ms),
        source: config.source,
        digests: config.digests,
        candidate: config.candidate.map(|candidate| Candidate {
            yaml: candidate.yaml,
            applied: Timestamp::from_millis(candidate.applied_ms),
            source: candidate.source,
        }),
        changes: config.changes.into_iter().map(decode_change).collect(),
        backends_since: config
            .backends
            .into_iter()
            .map(|backend| (backend.name, Timestamp::from_millis(backend.since_ms)))
            .collect(),
    })
}

#[cfg(test)]
mod tests;
