//! Shares the list of revoked credentials between replicas through the store. Each replica merges
//! the stored list with its own copy and writes the result back, so the list is restored if the
//! store loses its data.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, PoisonError},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use futures_util::future::join_all;
use identity::Holder;
use tonic::Status;

use super::{AuthContext, Oidc, durability, token_creators};
use crate::{
    grpc_errors,
    state::{
        shutdown::{pause, until_set},
        store_calls,
    },
    store::{AccessRecord, Revocation, StoreError, codec},
};

/// The interval at which a replica polls the store for other replicas' revocations.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How many times a replica tries to write a change to the access record (the list of revoked
/// credentials) before giving up. An attempt fails if the stored record was changed concurrently.
const ATTEMPTS: usize = 20;

/// How long a revocation is kept. After this time, every credential that was issued before the
/// revocation has expired and can no longer be renewed.
pub(crate) const REVOKED_FOR: Duration = Duration::from_hours(500 * 24);

/// Returns a special expiry time, in the year 9999, that marks a revocation as indefinite. An
/// indefinite revocation lasts until it is lifted, and also rejects credentials that external
/// issuers create later.
pub(crate) fn until_lifted() -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(253_370_764_800)
}

/// Looks up an indefinite revocation (one that lasts until an admin lifts it) of `subject`. Returns
/// the revocation's key in `record` and the revocation itself. E-mail addresses are compared
/// case-insensitively.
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

/// Lifts an indefinite revocation of `subject`, and returns whether there was one. Credentials
/// issued after the time of the revocation are then accepted, while older ones stay revoked.
pub(crate) fn lift(record: &mut AccessRecord, subject: &str) -> bool {
    let revoked = record.revocations.get_mut(subject);
    let Some(revoked) = revoked.filter(|revoked| revoked.until == until_lifted()) else {
        return false;
    };
    // Move the revocation's time forward slightly. The later revocation wins when replicas merge
    // their records, so the lifted revocation then replaces the indefinite one.
    revoked.at += Duration::from_millis(1);
    revoked.until = SystemTime::now() + REVOKED_FOR;
    revoked.reason += " (since lifted)";
    true
}

/// An agent, person or token whose access can be revoked. Its `Display` form is the key under which
/// the revocation is stored in the access record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject<'a> {
    /// All certificates of an agent.
    Agent(&'a str),
    /// All tokens and certificates of a person.
    Person(&'a str),
    /// One token.
    Token(&'a str),
}

impl<'a> Subject<'a> {
    /// Returns the subject to revoke in order to invalidate all credentials of `holder`. Returns
    /// `None` for a control plane replica, because replicas cannot be revoked.
    pub(crate) fn of(holder: &'a Holder) -> Option<Self> {
        match holder {
            Holder::Agent { agent, .. } => Some(Self::Agent(agent.as_str())),
            Holder::Person { name, .. } => Some(Self::Person(name)),
            Holder::Replica(_) => None,
        }
    }

    /// Returns the revocation, if any, that invalidates a credential issued to this subject at the
    /// time `made`. Normally, a revocation applies only to credentials issued before it. A token
    /// that was revoked by its ID is invalid regardless of `made`, because the issuing replica's
    /// clock may have been wrong.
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

/// Keeps certificates, provider keys and revocations up to date until the process shuts down.
pub(crate) async fn run(ctx: &AuthContext) {
    if let Some(pki) = &ctx.access.pki {
        let provider = async {
            tokio::select! {
                _ = join_all(ctx.access.providers.iter().map(Oidc::keep_current)) => {}
                () = until_set(&ctx.shutting_down) => {}
            }
        };
        tokio::join!(
            pki.keep_reloading(ctx),
            follow(ctx),
            durability::run(ctx),
            provider
        );
    }
}

/// Polls the store for other replicas' revocations, and writes back any that the store has lost.
async fn follow(ctx: &AuthContext) {
    loop {
        let _ = sync(ctx).await;
        let wait = if ctx.access.has_synced() {
            CHECK_INTERVAL
        } else {
            CHECK_INTERVAL / 20
        };
        if !pause(ctx, wait).await {
            return;
        }
    }
}

/// Synchronises the list of revoked credentials with the store. Revocations that only the store has
/// are applied on this replica, and those that only this replica has are written to the store.
/// Fails if the stored list cannot be read.
pub(crate) async fn sync(ctx: &AuthContext) -> Result<(), StoreError> {
    let stored = store_calls::read(ctx, "access", ctx.store.access()).await?;
    let synced = &ctx.access.synced;
    *synced.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    let mut stored = stored.unwrap_or_default();
    let mut ours = (**ctx.access.record.borrow()).clone();
    ours.expire(SystemTime::now());
    ours.merge(&stored);
    token_creators::revoke_made(&mut ours);
    let is_lacking = stored.merge(&ours);
    // Apply the stored revocations first, because a store that can be read may still reject writes.
    take(ctx, ours);
    if is_lacking {
        // Write the revocations that the store lacks, by making an empty change. A failure is
        // ignored, because the next sync tries again.
        let _ = change(ctx, |_| Ok(())).await;
    }
    Ok(())
}

/// Applies `edit` to the access record (the list of revoked credentials) in the store, which makes
/// the change visible to all replicas.
///
/// # Errors
///
/// Fails if the store is unreachable or `edit` returns an error.
pub(crate) async fn change<T>(
    ctx: &AuthContext,
    mut edit: impl FnMut(&mut AccessRecord) -> Result<T, Status>,
) -> Result<T, Status> {
    for _ in 0..ATTEMPTS {
        let stored = store_calls::read(ctx, "access", ctx.store.access()).await;
        let stored = stored.map_err(|error| grpc_errors::of_store(&error))?;
        let stored = stored.unwrap_or_default();
        let mut next = (**ctx.access.record.borrow()).clone();
        next.merge(&stored);
        next.expire(SystemTime::now());
        let edited = edit(&mut next)?;
        token_creators::revoke_made(&mut next);
        next.revision = stored.revision + 1;
        // Encode and decode the record so that its times are rounded to milliseconds, as in the
        // store.
        let next = codec::decode_access(&codec::encode_access(&next)).unwrap_or(next);
        let put = ctx.store.put_access(stored.revision, next.clone());
        let put = store_calls::write(ctx, "put_access", put).await;
        if put.map_err(|error| grpc_errors::of_store(&error))? {
            take(ctx, next);
            return Ok(edited);
        }
    }
    Err(grpc_errors::too_fast("the list of revocations"))
}

/// Applies `edit` only to this replica's copy of the access record (the list of revoked
/// credentials), for use while the store is unreachable. The change is written to the store when
/// the store is reachable again.
pub(crate) fn change_here<T>(ctx: &AuthContext, edit: impl FnOnce(&mut AccessRecord) -> T) -> T {
    let mut next = (**ctx.access.record.borrow()).clone();
    let edited = edit(&mut next);
    token_creators::revoke_made(&mut next);
    take(ctx, next);
    edited
}

/// Restores revocations from an agent's backup, by merging the backed-up access record `copy` into
/// this replica's record.
pub(crate) async fn restore(ctx: &AuthContext, copy: &AccessRecord) {
    let mut next = (**ctx.access.record.borrow()).clone();
    if next.merge(copy) {
        token_creators::revoke_made(&mut next);
        take(ctx, next);
        let _ = sync(ctx).await;
    }
}

/// Makes `next` this replica's active access record (the list of revoked credentials), and
/// disconnects any agents that are newly revoked in it.
fn take(ctx: &AuthContext, mut next: AccessRecord) {
    let access = &ctx.access;
    let mut revoked = BTreeSet::new();
    let changed = access.record.send_if_modified(|record| {
        // Merge the active record into the new one, so that no revocation is lost if another change
        // was applied after the new record was built.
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
        tracing::debug!(%error, "cannot save revocations in the --pki directory; only the store keeps them");
    }
    for session in ctx.sessions.connected() {
        if revoked.contains(&Subject::Agent(session.who.agent.as_str()).to_string()) {
            session.dismiss("the agent's certificate was revoked");
        }
    }
}
