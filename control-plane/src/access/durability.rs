//! Warns where revocations would not outlive a restart of the store and all replicas. Agents bring them back then, but
//! what was revoked counts until the first has come.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use crate::plane::{Plane, pause};

/// How often it is checked: a store's settings change, and so does its master.
const EVERY: Duration = Duration::from_mins(1);

const WARNING: &str = "revocations are forgotten when the store and the control planes restart, until an agent \
    brings them back: --pki cannot be written, and the store is no Redis with `appendonly yes`";

/// Checks until the process ends.
pub(super) async fn run(plane: &Plane) {
    check(plane).await;
    while pause(plane, EVERY).await {
        check(plane).await;
    }
}

/// The warning, if it holds. It is logged when it begins to.
pub(crate) async fn check(plane: &Plane) -> Option<String> {
    let pki = plane.access.pki.as_ref()?;
    let forgets = !plane.store.is_durable().await.ok()? && !pki.is_writable();
    if !plane.access.forgets.swap(forgets, Relaxed) && forgets {
        tracing::warn!("{WARNING}");
    }
    forgets.then(|| WARNING.to_owned())
}

/// The warning as last checked, if anything is revoked.
pub(crate) fn problem(plane: &Plane) -> Option<String> {
    let has_revoked = !plane.access.record.borrow().revocations.is_empty();
    (has_revoked && plane.access.forgets.load(Relaxed)).then(|| WARNING.to_owned())
}
