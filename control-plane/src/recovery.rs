//! Restores decisions after the store has lost data, from the copies that replicas and agents hold.

pub(crate) mod adoption;
pub(crate) mod approvals;
pub(crate) mod backup;
pub(crate) mod empty_store;
pub(crate) mod isolation;
pub(crate) mod overrides;
pub(crate) mod presence;
pub(crate) mod revoked_commands;
pub(crate) mod startup;

use self::backup::Backups;
use crate::{auth::AuthContext, decisions::DecisionContext};

/// The handles that this part of the control plane needs.
pub(crate) trait RecoveryContext: DecisionContext + AuthContext {
    /// The backups that agents keep.
    fn backups(&self) -> &Backups;
}
