//! Shares revocations with the other replicas.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, PoisonError},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use futures_util::future::join_all;
use identity::Holder;
use tonic::Status;

use super::{Oidc, durability, makers};
use crate::{
    plane::{Plane, pause, until_set},
    status,
    store::{AccessRecord, Revocation, codec},
};

/// How often a replica looks for what others have revoked.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Attempts to be the first with a change.
const ATTEMPTS: usize = 20;

/// Revocations are kept until what was issued before them has expired, and can no more be renewed.
pub(crate) const REVOKED_FOR: Duration = Duration::from_hours(500 * 24);

/// The end of a revocation that also refuses what others issue later: the year 9999.
pub(crate) fn until_lifted() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(253_370_764_800)
}

/// Such a revocation of a subject, with its name in the record. E-mail addresses have no case.
pub(super) fn lockout<'r>(
    record: &'r AccessRecord,
    subject: &str,
) -> Option<(&'r String, &'r Revocation)> {
    let lasts = |(_, revoked): &(&String, &Revocation)| revoked.until == until_lifted();
    if !subject.contains('@') {
        return record.revocations.get_key_value(subject).filter(lasts);
    }
    let persons = record
        .revocations
        .range("person/".to_owned().."person0".to_owned());
    persons
        .filter(lasts)
        .find(|(name, _)| name.eq_ignore_ascii_case(subject))
}

/// Lets what was issued after such a revocation count. Returns whether there was one.
pub(crate) fn lift(record: &mut AccessRecord, subject: &str) -> bool {
    let revoked = record.revocations.get_mut(subject);
    let Some(revoked) = revoked.filter(|revoked| revoked.until == until_lifted()) else {
        return false;
    };
    // The later one wins when records are merged.
    revoked.at += Duration::from_millis(1);
    revoked.until = SystemTime::now() + REVOKED_FOR;
    revoked.reason += " (lifted since)";
    true
}

/// What can be revoked, as the record names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject<'a> {
    /// All certificates of an agent.
    Agent(&'a str),
    /// All tokens and certificates of a person.
    Person(&'a str),
    /// One token.
    Token(&'a str),
}

impl<'a> Subject<'a> {
    /// Whose proofs can be revoked at once.
    pub fn of(holder: &'a Holder) -> Option<Self> {
        match holder {
            Holder::Agent { agent, .. } => Some(Self::Agent(agent.as_str())),
            Holder::Person { name, .. } => Some(Self::Person(name)),
            Holder::Replica(_) => None,
        }
    }

    /// The revocation that ends a proof of it that was `made` then. A token that is revoked by its id
    /// stays so, whatever the clock of the replica that made it said.
    pub(crate) fn revocation(self, record: &AccessRecord, made: SystemTime) -> Option<&Revocation> {
        let revoked = record.revoked(&self.to_string());
        revoked.filter(|revoked| matches!(self, Self::Token(_)) || made <= revoked.at)
    }
}

impl fmt::Display for Subject<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agent(name) => write!(f, "agent/{name}"),
            Self::Person(name) => write!(f, "person/{name}"),
            Self::Token(id) => write!(f, "token/{id}"),
        }
    }
}

/// Keeps certificates and revocations current until the process ends.
pub async fn run(plane: &Plane) {
    if let Some(pki) = &plane.access.pki {
        let provider = async {
            tokio::select! {
                _ = join_all(plane.access.providers.iter().map(Oidc::keep_current)) => {}
                () = until_set(&plane.ending) => {}
            }
        };
        tokio::join!(
            pki.keep_current(plane),
            follow(plane),
            durability::run(plane),
            provider
        );
    }
}

/// Follows what other replicas revoke, and gives a store back what it has lost.
async fn follow(plane: &Plane) {
    loop {
        sync(plane).await;
        let wait = match plane.access.has_synced() {
            true => LOOK_EVERY,
            false => LOOK_EVERY / 20,
        };
        if !pause(plane, wait).await {
            return;
        }
    }
}

/// Merges what this replica and the store know.
pub(crate) async fn sync(plane: &Plane) {
    let Ok(stored) = plane.look("access", plane.store.access()).await else {
        return;
    };
    let synced = &plane.access.synced;
    *synced.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    let mut stored = stored.unwrap_or_default();
    let mut ours = (**plane.access.record.borrow()).clone();
    ours.expire(SystemTime::now());
    ours.merge(&stored);
    makers::revoke_made(&mut ours);
    if stored.merge(&ours) {
        // If that fails it is tried again.
        let _ = change(plane, |_| Ok(())).await;
    } else {
        take(plane, ours);
    }
}

/// Changes what is revoked, for all replicas.
///
/// # Errors
/// The store is away, or `edit` refuses.
pub async fn change<T>(
    plane: &Plane,
    mut edit: impl FnMut(&mut AccessRecord) -> Result<T, Status>,
) -> Result<T, Status> {
    for _ in 0..ATTEMPTS {
        let stored = plane.look("access", plane.store.access()).await;
        let stored = stored.map_err(|error| status::of_store(&error))?;
        let stored = stored.unwrap_or_default();
        let mut next = (**plane.access.record.borrow()).clone();
        next.merge(&stored);
        next.expire(SystemTime::now());
        let edited = edit(&mut next)?;
        makers::revoke_made(&mut next);
        next.revision = stored.revision + 1;
        // As the store returns it: its times are in milliseconds.
        let next = codec::decode_access(&codec::encode_access(&next)).unwrap_or(next);
        let put = plane.store.put_access(stored.revision, next.clone());
        let put = plane.ask("put_access", put).await;
        if put.map_err(|error| status::of_store(&error))? {
            take(plane, next);
            return Ok(edited);
        }
    }
    Err(status::too_fast("the list of revocations"))
}

/// Changes this replica's record, which goes to the store when that is back.
pub(crate) fn change_here(
    plane: &Plane,
    edit: impl FnOnce(&mut AccessRecord) -> Result<(), Status>,
) -> Result<(), Status> {
    let mut next = (**plane.access.record.borrow()).clone();
    edit(&mut next)?;
    take(plane, next);
    Ok(())
}

/// Merges a copy from a backup.
pub(crate) async fn restore(plane: &Plane, copy: &AccessRecord) {
    let mut next = (**plane.access.record.borrow()).clone();
    if next.merge(copy) {
        makers::revoke_made(&mut next);
        take(plane, next);
        sync(plane).await;
    }
}

/// Puts a record in force here: agents that it newly revokes are sent away.
fn take(plane: &Plane, mut next: AccessRecord) {
    let access = &plane.access;
    let mut revoked = BTreeSet::new();
    let changed = access.record.send_if_modified(|record| {
        // Another change may have come meanwhile.
        next.merge(record);
        next.expire(SystemTime::now());
        let newly = next.revocations.iter().filter(|(subject, revocation)| {
            let before = record.revoked(subject);
            before.is_none_or(|before| before.at < revocation.at)
        });
        revoked.extend(newly.map(|(subject, _)| subject.clone()));
        let differs = **record != next;
        *record = Arc::new(next.clone());
        differs
    });
    if !changed {
        return;
    }
    if let Some(Err(error)) = access.pki.as_ref().map(|pki| pki.keep(&next)) {
        tracing::debug!(%error, "the store alone keeps revocations");
    }
    for session in plane.agents.connected() {
        if revoked.contains(&Subject::Agent(session.who.agent.as_str()).to_string()) {
            session.dismiss("its certificate was revoked");
        }
    }
}
