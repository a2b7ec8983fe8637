//! Records who created each token, so that revoking a person also revokes the tokens that the
//! person created.
//!
//! Each token's creators are stored in the access record's map of join tokens, under the key
//! `made/ID`. The value is a set of `SECONDS SUBJECT` strings, each giving the issue time and the
//! subject of a creator's credential. The join token map is used instead of a new field for
//! compatibility: control planes of release e8bd73a preserve and merge the map's entries, but would
//! drop a field that they do not know.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tonic::Status;

use super::{Known, Subject, revocations::lockout};
use crate::store::{AccessRecord, JoinTokenUse, Revocation};

/// The key prefix of the entries that record who created a token. These entries are stored in the
/// access record's map of join tokens, and the prefix sets them apart from real join tokens.
pub(crate) const PREFIX: &str = "made/";

/// The maximum number of tokens whose creator is recorded. It stays below 10,000, at which the
/// access record starts to evict entries.
const MAX_TOKENS: usize = 9000;

/// Records who created the token `id`, so that revoking the creator also revokes the token. `maker`
/// holds the creator's credential once for each name that the creator has.
pub(crate) fn note(
    record: &mut AccessRecord,
    maker: &[Known],
    id: &str,
    until: SystemTime,
) -> Result<(), Status> {
    if record.join_tokens.len() >= MAX_TOKENS {
        return Err(Status::resource_exhausted(format!(
            "the limit of {MAX_TOKENS} unexpired tokens has been reached: use shorter lifetimes \
             so that tokens expire sooner, or run rampctl token create --pki, which is not \
             subject to this limit"
        )));
    }
    let mut makers = BTreeMap::new();
    for known in maker {
        let token = known.token.as_deref().filter(|id| !id.is_empty());
        let subjects = Subject::of(&known.holder)
            .into_iter()
            .chain(token.map(Subject::Token));
        makers.extend(subjects.map(|subject| (subject.to_string(), known.made)));
        // If the new token's creator logged in with a token, also record the people who created
        // that login token, because the new token may outlive the login token.
        let parent = token.and_then(|id| record.join_tokens.get(&format!("{PREFIX}{id}")));
        makers.extend(
            parent
                .into_iter()
                .flat_map(persons)
                .map(|(person, made)| (person.to_owned(), made)),
        );
    }
    // Check again that no creator of the token has been revoked. The record from the store may
    // contain revocations that this replica did not know when it authorised the call.
    if let Some((maker, _)) = makers
        .iter()
        .find(|(maker, made)| revocation_of(record, maker, **made).is_some())
    {
        return Err(Status::permission_denied(format!(
            "{maker} was revoked and cannot create tokens"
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

/// Revokes every token that was created by a person who is now revoked.
///
/// Revoking a token, unlike revoking a person, has no such effect. If token A was used to create
/// token B, revoking A leaves B valid, so that a script can rotate its own token.
pub(super) fn revoke_made(record: &mut AccessRecord) {
    let revoked = valid(record).filter_map(|(id, entry)| {
        let (person, revoked) = persons(entry)
            .find_map(|(person, made)| Some((person, revocation_of(record, person, made)?)))?;
        let revocation = Revocation {
            until: entry.until,
            reason: format!("its creator {person} was revoked"),
            ..revoked.clone()
        };
        Some((Subject::Token(id).to_string(), revocation))
    });
    let revoked = Vec::from_iter(revoked);
    record.revocations.extend(revoked);
}

/// Returns the revocation, if any, that invalidates a credential of `person`. `made` is the time at
/// which the credential was issued.
fn revocation_of<'r>(
    record: &'r AccessRecord,
    person: &str,
    made: SystemTime,
) -> Option<&'r Revocation> {
    let revoked = record.revoked(person).filter(|revoked| made <= revoked.at);
    revoked.or_else(|| Some(lockout(record, person)?.1))
}

/// Returns the IDs of the tokens that were created by `subject` and have not been revoked.
/// `subject` names either a person or the token that the creator logged in with.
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
