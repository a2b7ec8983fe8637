//! Describes a client's credential in a form that can be stored, and checked against revocations
//! that become known later.

use std::time::{Duration, UNIX_EPOCH};

use rampmeter_api::store::Credential;

use super::{Known, Oidc, Subject, revocations::lockout};
use crate::store::AccessRecord;

/// Describes the credential of a client that has the names in `aliases` and has sent `token`.
pub(crate) fn describe(aliases: &[Known], token: Option<&str>) -> Vec<Credential> {
    let mut all = Vec::new();
    for known in aliases {
        let id = known.token.as_deref().filter(|id| !id.is_empty());
        let issued = known.made.duration_since(UNIX_EPOCH).unwrap_or_default();
        let subjects = [Subject::of(&known.holder), id.map(Subject::Token)];
        for subject in subjects.into_iter().flatten() {
            let credential = Credential {
                subject: subject.to_string(),
                issue_ms: u64::try_from(issued.as_millis()).unwrap_or(u64::MAX),
                is_renewable: token.is_none_or(Oidc::is_token),
            };
            if !all.contains(&credential) {
                all.push(credential);
            }
        }
    }
    all
}

/// Returns whether a call with `credential` would be rejected because of a revocation in `record`.
pub(crate) fn is_revoked(record: &AccessRecord, credential: &Credential) -> bool {
    let subject = match credential.subject.split_once('/') {
        Some(("token", id)) => Subject::Token(id),
        Some(("person", name)) => Subject::Person(name),
        _ => return false,
    };
    let issued = UNIX_EPOCH + Duration::from_millis(credential.issue_ms);
    subject.revocation(record, issued).is_some()
        || credential.is_renewable && lockout(record, &credential.subject).is_some()
}

#[cfg(test)]
mod tests {
    use identity::{Holder, Role};

    use super::*;
    use crate::{auth::until_lifted, store::Revocation};

    #[test]
    fn a_lockout_covers_later_logins_under_any_name_but_not_later_tokens_of_the_fleet() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        for (subject, until, token, issued, expected) in [
            ("person/ana@example.com", at(99), Some("rmt1"), 10, true),
            ("person/ana@example.com", at(99), Some("rmt1"), 11, false),
            ("person/bob", until_lifted(), Some("eyJ.e30.x"), 10, false),
            ("token/id", at(99), Some("rmt1"), 11, true),
            ("person/sub", until_lifted(), Some("rmt1"), 11, false),
            ("person/sub", until_lifted(), Some("eyJ.e30.x"), 11, true),
            ("person/Ana@Example.com", until_lifted(), None, 11, true),
        ] {
            let revocation = Revocation {
                at: at(10),
                until,
                actor: String::new(),
                reason: String::new(),
            };
            let mut record = AccessRecord::default();
            record.revocations.insert(subject.to_owned(), revocation);
            let aliases = ["ana@example.com", "sub"].map(|name| Known {
                holder: Holder::Person {
                    role: Role::Operator,
                    name: name.to_owned(),
                },
                token: token.map(|_| "id".to_owned()),
                made: at(issued),
                until: at(99),
            });
            let all = describe(&aliases, token);
            let found = all.iter().any(|one| is_revoked(&record, one));
            assert_eq!(found, expected, "{subject} {token:?} {issued}");
        }
    }
}
