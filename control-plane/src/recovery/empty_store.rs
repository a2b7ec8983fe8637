//! Warns if the store was empty and no replica or agent had a backup to restore it from.

use std::{sync::Arc, time::Duration};

use crate::{
    auth::{AuthContext, Pki},
    state::{
        StateContext, journal,
        lost_decisions::{report, set},
        shutdown::pause,
    },
};

/// How long agents and other replicas have to restore an empty store before a loss is reported.
pub(super) const RESTORED_WITHIN: Duration = Duration::from_secs(15);

/// The CA age above which the fleet is assumed to have run before. An empty store then indicates
/// data loss rather than a first start.
const OLD_AUTHORITY: Duration = Duration::from_hours(1);

/// The key under which the loss of all of the store's data is reported. A loss of only one kind of
/// decision uses that kind's name as its key.
const EVERYTHING: &str = "everything";

/// Reports data loss if the store started empty and no agent or replica has restored its contents.
/// Clears the report if the contents are restored later.
pub(crate) async fn run(ctx: Arc<AuthContext>) {
    let has_old_authority = ctx.access.pki.as_ref().and_then(Pki::age) > Some(OLD_AUTHORITY);
    let mut is_reported = false;
    while pause(ctx.as_ref(), journal::EVERY).await {
        // If the fleet's identity came from agents instead of being newly created, the fleet
        // existed before, so its store should not have been empty.
        let is_remembered = ctx
            .fleet_identity
            .borrow()
            .as_ref()
            .is_some_and(|identity| !identity.made);
        let Some(age) = age_of_new_history(ctx.as_ref()) else {
            if std::mem::take(&mut is_reported) {
                set(ctx.as_ref(), EVERYTHING, "");
            }
            continue;
        };
        if !is_reported && age >= RESTORED_WITHIN && (is_remembered || has_old_authority) {
            is_reported = true;
            let text = "the store was empty, and no replica or agent had a backup: unless this fleet is \
                 new, repeat its revocations, rollbacks, drains and configuration changes";
            report(ctx.as_ref(), EVERYTHING, text.to_owned()).await;
        }
    }
}

/// Returns the time since this replica wrote the first configuration to an empty store. Returns
/// `None` in two cases:
///
/// - This replica did not write the first configuration.
/// - The configuration history no longer starts with that write, which happens after any restore.
fn age_of_new_history(ctx: &StateContext) -> Option<Duration> {
    let began = (*ctx.config_locks.history_began.lock())?;
    (ctx.config()?.changes.last()?.applied == began).then(|| ctx.clock.now().since(began))
}
