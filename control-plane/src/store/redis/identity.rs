//! Decides the fleet identity in a single Redis script, so that all replicas get the same result.

use super::{Group, RedisStore};
use crate::store::{Identify, Identity, StoreError};

/// How long Redis keeps a replica's votes for the fleet identity, in milliseconds. Votes expire in
/// case the replica exits before the identity is decided. The value is longer than the time that
/// replicas wait for agents to connect.
const VOTES_KEPT_MS: u64 = 10_000;

impl RedisStore {
    pub(super) async fn ask_identity(&self, ask: Identify) -> Result<Option<Identity>, StoreError> {
        let mut call = self.scripts.identity.key(Group::FLEET.key("identity"));
        call.arg(ask.known.unwrap_or_default());
        call.arg(self.replica.as_str()).arg(VOTES_KEPT_MS);
        call.arg(ask.fresh.unwrap_or_default());
        for (fleet, agents) in ask.votes {
            call.arg(fleet).arg(agents);
        }
        let (fleet, made): (String, bool) = self.invoke(call).await?;
        Ok((!fleet.is_empty()).then_some(Identity { fleet, made }))
    }
}
