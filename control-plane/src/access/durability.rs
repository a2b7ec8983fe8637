//! Warns where revocations would not outlive a restart of the store and all replicas. Agents bring them back then, but
//! what was revoked counts until the first has come.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use fleet_config::features;

use crate::plane::{Plane, pause};

/// How often it is checked: a store's settings change, and so does its master.
const EVERY: Duration = Duration::from_mins(1);

/// The feature level from which agents keep a backup of revocations.
const BACKUP_LEVEL: usize = 6;

const WARNING: &str = "revocations are forgotten when the store and the control planes restart, until an agent \
    brings them back: --pki cannot be written, and the store is no Redis with `appendonly yes`. \
    If Redis cannot have that, keep agents' --state-dir on a persistent disk";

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

/// The warning as last checked, if anything is revoked and no agent keeps a backup of it. Managed Redis services often
/// have no append-only file, and their users rely on those backups.
pub(crate) fn problem(plane: &Plane) -> Option<String> {
    let has_revoked = !plane.access.record.borrow().revocations.is_empty();
    let is_at_risk = has_revoked && plane.access.forgets.load(Relaxed) && !has_backup(plane);
    is_at_risk.then(|| format!("no connected agent keeps a backup, and {WARNING}"))
}

/// Whether an agent that keeps a backup is connected to any replica.
fn has_backup(plane: &Plane) -> bool {
    let keeps = |version: &str| features::level_of(version) >= BACKUP_LEVEL;
    let (own, all) = (plane.agents.connected(), plane.peers.agents());
    own.iter().any(|session| keeps(&session.who.version))
        || all.iter().any(|(_, agent)| keeps(&agent.version))
}
