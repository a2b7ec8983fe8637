//! Who made which token, so that revoking a person also revokes the tokens that the person made.
//!
//! The record keeps this among its join tokens, as `made/ID` with a set of `SECONDS SUBJECT`: the
//! maker's proofs, and when they were issued. Control planes of e8bd73a keep and merge such entries,
//! and would drop a new field.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tonic::Status;

use super::{Known, Subject, revoking::lockout};
use crate::store::{AccessRecord, JoinTokenUse, Revocation};

/// Begins the keys of these entries.
pub(crate) const PREFIX: &str = "made/";

/// Most of them. The record would evict entries at 10,000.
const MAX_TOKENS: usize = 9000;

/// Notes that `maker`, under each of its names, makes a token.
pub(crate) fn note(
    record: &mut AccessRecord,
    maker: &[Known],
    id: &str,
    until: SystemTime,
) -> Result<(), Status> {
    if record.join_tokens.len() >= MAX_TOKENS {
        return Err(Status::resource_exhausted(format!(
            "{MAX_TOKENS} tokens have not expired yet: use shorter lives, or rampctl token create --pki"
        )));
    }
    let mut makers = BTreeMap::new();
    for known in maker {
        let token = known.token.as_deref().filter(|id| !id.is_empty());
        let subjects = Subject::of(&known.holder)
            .into_iter()
            .chain(token.map(Subject::Token));
        makers.extend(subjects.map(|subject| (subject.to_string(), known.made)));
        // A token may outlive the one that made it.
        let parent = token.and_then(|id| record.join_tokens.get(&format!("{PREFIX}{id}")));
        makers.extend(
            parent
                .into_iter()
                .flat_map(persons)
                .map(|(person, made)| (person.to_owned(), made)),
        );
    }
    // The store may know more than this replica did when the call came.
    if let Some((maker, _)) = makers
        .iter()
        .find(|(maker, made)| revocation_of(record, maker, **made).is_some())
    {
        return Err(Status::permission_denied(format!(
            "{maker} was revoked, and makes no tokens"
        )));
    }
    let agents = makers.iter().map(|(subject, made)| {
        let seconds = made
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        format!("{seconds} {subject}")
    });
    record.join_tokens.insert(
        format!("{PREFIX}{id}"),
        JoinTokenUse {
            agents: agents.collect(),
            until,
        },
    );
    Ok(())
}

/// Revokes the tokens of revoked makers. Revoking a token leaves those that it made, as a script
/// replaces its own token that way.
pub(super) fn revoke_made(record: &mut AccessRecord) {
    let revoked = valid(record).filter_map(|(id, entry)| {
        let (person, revoked) = persons(entry)
            .find_map(|(person, made)| Some((person, revocation_of(record, person, made)?)))?;
        let revocation = Revocation {
            until: entry.until,
            reason: format!("{person} made it, and was revoked"),
            ..revoked.clone()
        };
        Some((Subject::Token(id).to_string(), revocation))
    });
    let revoked = Vec::from_iter(revoked);
    record.revocations.extend(revoked);
}

/// The revocation that ends what a person made with a proof from then.
fn revocation_of<'r>(
    record: &'r AccessRecord,
    person: &str,
    made: SystemTime,
) -> Option<&'r Revocation> {
    let revoked = record.revoked(person).filter(|revoked| made <= revoked.at);
    revoked.or_else(|| Some(lockout(record, person)?.1))
}

/// The ids of the tokens that a person or a token made, and that are not revoked.
pub(crate) fn made_by(record: &AccessRecord, subject: &str) -> Vec<String> {
    let made = valid(record).filter(|(_, entry)| makers(entry).any(|(maker, _)| maker == subject));
    made.map(|(id, _)| id.to_owned()).collect()
}

fn valid(record: &AccessRecord) -> impl Iterator<Item = (&str, &JoinTokenUse)> {
    let entries = record.join_tokens.iter();
    let tokens = entries.filter_map(|(key, entry)| Some((key.strip_prefix(PREFIX)?, entry)));
    tokens.filter(|(id, _)| record.revoked(&Subject::Token(id).to_string()).is_none())
}

fn makers(entry: &JoinTokenUse) -> impl Iterator<Item = (&str, SystemTime)> {
    entry.agents.iter().filter_map(|text| {
        let (seconds, subject) = text.split_once(' ')?;
        Some((
            subject,
            UNIX_EPOCH.checked_add(Duration::from_secs(seconds.parse().ok()?))?,
        ))
    })
}

fn persons(entry: &JoinTokenUse) -> impl Iterator<Item = (&str, SystemTime)> {
    makers(entry).filter(|(subject, _)| subject.starts_with("person/"))
}
