//! Encodes and decodes the stored record of revocations and join token uses.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use prost::Message;
use rampmeter_api::store as stored;

use super::{Decoded, parse};
use crate::store::{AccessRecord, JoinTokenUse, Revocation};

fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn time(millis: u64) -> SystemTime {
    let time = UNIX_EPOCH.checked_add(Duration::from_millis(millis));
    time.unwrap_or(UNIX_EPOCH)
}

/// Encodes the record of revocations and join token uses.
pub(crate) fn encode_access(record: &AccessRecord) -> Vec<u8> {
    let revocations = record.revocations.iter();
    let revocations = revocations.map(|(subject, revocation)| stored::Revocation {
        subject: subject.clone(),
        at_ms: millis(revocation.at),
        until_ms: millis(revocation.until),
        actor: revocation.actor.clone(),
        reason: revocation.reason.clone(),
    });
    let join_tokens = record.join_tokens.iter();
    let join_tokens = join_tokens.map(|(id, token)| stored::JoinTokenUse {
        id: id.clone(),
        agents: token.agents.iter().cloned().collect(),
        until_ms: millis(token.until),
    });
    stored::AccessRecord {
        revision: record.revision,
        revocations: revocations.collect(),
        join_tokens: join_tokens.collect(),
    }
    .encode_to_vec()
}

/// Decodes the record of revocations and join token uses.
pub(crate) fn decode_access(bytes: &[u8]) -> Decoded<AccessRecord> {
    let record: stored::AccessRecord = parse("record of revocations", bytes)?;
    let revocations = record.revocations.into_iter().map(|revocation| {
        let entry = Revocation {
            at: time(revocation.at_ms),
            until: time(revocation.until_ms),
            actor: revocation.actor,
            reason: revocation.reason,
        };
        (revocation.subject, entry)
    });
    let join_tokens = record.join_tokens.into_iter().map(|token| {
        let entry = JoinTokenUse {
            agents: token.agents.into_iter().collect(),
            until: time(token.until_ms),
        };
        (token.id, entry)
    });
    Ok(AccessRecord {
        revision: record.revision,
        revocations: revocations.collect(),
        join_tokens: join_tokens.collect(),
    })
}
