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

use std::sync::Arc;

use self::backup::Backups;
use crate::{auth::AuthContext, decisions::DecisionContext};

/// This part's data, which dereferences to the part below it.
pub struct RecoveryContext {
    decisions: Arc<DecisionContext>,
    pub(crate) auth: Arc<AuthContext>,
    /// The backups that agents keep.
    pub(crate) backups: Backups,
}

impl RecoveryContext {
    pub(crate) fn new(decisions: Arc<DecisionContext>, auth: Arc<AuthContext>) -> Arc<Self> {
        Arc::new(Self {
            decisions,
            auth,
            backups: Backups::default(),
        })
    }
}

builds_on!(RecoveryContext, decisions: DecisionContext);
