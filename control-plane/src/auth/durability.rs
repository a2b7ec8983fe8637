//! Warns if the list of revoked credentials would be lost when the store and all replicas restart.
//! Agents would restore the list from their backups, but revoked credentials would be accepted
//! until the first agent reconnects.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use fleet_config::Kind;

use super::AuthContext;
use crate::state::{StateContext, shutdown::pause};

/// How often to check whether the list of revoked credentials would survive a restart. The check
/// repeats because the store can be reconfigured or get a new master.
const EVERY: Duration = Duration::from_mins(1);

const WARNING: &str = "revocations will be lost if the store and the control planes restart, until an agent \
     restores them from its backup. They cannot be saved because the --pki directory is not \
     writable, and the store is not a Redis with `appendonly yes`. If Redis cannot use that \
     setting, keep the agents' --state-dir on a persistent disk";

/// Checks periodically whether the list of revoked credentials would survive a restart, and logs a
/// warning if not. Runs until the process shuts down.
pub(super) async fn run(ctx: &AuthContext) {
    check(ctx).await;
    while pause(ctx, EVERY).await {
        check(ctx).await;
    }
}

/// Returns a warning if a restart would lose the list of revoked credentials. Also logs the
/// warning, unless the previous check had the same result.
pub(crate) async fn check(ctx: &AuthContext) -> Option<String> {
    let pki = ctx.access.pki.as_ref()?;
    let forgets = !ctx.store.is_durable().await.ok()? && !pki.is_writable();
    if !ctx.access.forgets.swap(forgets, Relaxed) && forgets {
        tracing::warn!("{WARNING}");
    }
    forgets.then(|| WARNING.to_owned())
}

/// Returns a warning if the last check found that a restart would lose the list of revoked
/// credentials. Returns `None` if the list is empty, or if an agent keeps a backup of it. Such a
/// backup is considered sufficient because managed Redis services often have no append-only file.
pub(crate) fn problem(ctx: &AuthContext) -> Option<String> {
    let has_revoked = !ctx.access.record.borrow().revocations.is_empty();
    let is_at_risk = has_revoked && ctx.access.forgets.load(Relaxed) && !has_backup(ctx);
    is_at_risk.then(|| format!("no connected agent keeps a backup, and {WARNING}"))
}

/// Returns whether any replica has a connected agent that keeps a backup of the
/// list of revoked credentials.
fn has_backup(ctx: &StateContext) -> bool {
    let keeps = |version: &str| Kind::of(version).can().reads_fleet_file;
    let own = ctx.sessions.connected();
    let all = ctx.peers.agents();
    own.iter().any(|session| keeps(&session.who.version))
        || all.iter().any(|(_, agent)| keeps(&agent.version))
}
