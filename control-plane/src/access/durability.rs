//! Warns if revocations would be lost when the store and all replicas restart. Agents restore the
//! revocations from their backups, but revoked credentials are accepted until the first agent has
//! reconnected.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use crate::plane::{Plane, pause};

/// The interval between durability checks. The check repeats because the store's settings and its
/// master can change.
const EVERY: Duration = Duration::from_mins(1);

const WARNING: &str = "revocations will be lost if the store and the control planes restart, until an agent \
     restores them from its backup: the --pki directory is not writable, and the store is not a \
     Redis with `appendonly yes`";

/// Checks the durability of revocations periodically, until the process shuts down.
pub(super) async fn run(plane: &Plane) {
    check(plane).await;
    while pause(plane, EVERY).await {
        check(plane).await;
    }
}

/// Returns a warning if a restart would lose the revocations. The warning is logged only when the
/// condition first arises.
pub(crate) async fn check(plane: &Plane) -> Option<String> {
    let pki = plane.access.pki.as_ref()?;
    let forgets = !plane.store.is_durable().await.ok()? && !pki.is_writable();
    if !plane.access.forgets.swap(forgets, Relaxed) && forgets {
        tracing::warn!("{WARNING}");
    }
    forgets.then(|| WARNING.to_owned())
}

/// Returns the warning from the last durability check, but only if there are revocations to lose.
pub(crate) fn problem(plane: &Plane) -> Option<String> {
    let has_revoked = !plane.access.record.borrow().revocations.is_empty();
    (has_revoked && plane.access.forgets.load(Relaxed)).then(|| WARNING.to_owned())
}
