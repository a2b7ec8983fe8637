//! Builds the presence record with which a replica joins the others, and rejoins them after an
//! outage.

use fleet_rules::Timestamp;

use super::RecoveryContext;
use crate::store::Presence;

/// Describes this replica and its agents.
pub(crate) fn own(ctx: &RecoveryContext, now: Timestamp) -> Presence {
    Presence {
        version: fleet_config::features::version_with_level(env!("CARGO_PKG_VERSION")),
        agents: ctx.sessions.presence(now),
        behind: ctx.records.behind().max(ctx.evaluation_queue.behind()),
        file: ctx.config_file.borrow().clone(),
        authority: match &ctx.auth.access.pki {
            Some(pki) => pki.current().authority(),
            None => String::new(),
        },
    }
}
