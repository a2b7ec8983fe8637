//! Changes the fleet's configuration, from an API call or from the file on a replica's disk. A
//! change is checked against the running fleet, and is then applied completely or rejected
//! completely.

mod candidate;
mod change;
mod commit;
mod description;
mod file;
mod impact;
mod removed_services;
pub(crate) mod required_features;
pub(crate) mod undo;
mod waiting;
mod warnings;

use fleet_config::secrets::Sight;
use fleet_config::{ConfigErrors, files::File};

use super::DecisionContext;
use crate::{state::events::Caller, store::StoreError};

pub(crate) use self::file::watch;

pub(crate) use self::candidate::set_candidate;

pub(crate) use self::candidate::drop_candidate;

pub use self::file::ConfigFile;
pub(crate) use self::removed_services::InUse;
pub(crate) use self::{
    candidate::not_judged,
    change::{Change, ChangeError},
    commit::Revision,
    waiting::Patience,
};

/// The reason why a configuration was not applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    /// The file is invalid.
    #[error(transparent)]
    Invalid(#[from] ConfigErrors),
    /// The active revision is not the one that the client expected.
    #[error("the active revision is {current}, not {expected}")]
    Conflict {
        /// The active revision.
        current: u64,
        /// The revision that the client expected.
        expected: u64,
    },
    /// The fleet has no configuration yet. A candidate or a team's partial file can only be applied
    /// on top of an existing one.
    #[error("the fleet has no configuration yet")]
    NothingLive,
    /// The candidate does not have the same backends as the active configuration.
    #[error(
        "a candidate must have the same backends as the active configuration, but this one {0}"
    )]
    OtherBackends(String),
    /// There is no candidate configuration to drop.
    #[error("there is no candidate configuration")]
    NoCandidate,
    /// The file removes services that still have traffic, and no operator has confirmed that.
    #[error("the file removes {0}, which clients still use")]
    InUse(InUse),
    /// The store failed to save the configuration.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The result of applying a fleet file.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Applied {
    /// The active revision after the call.
    pub revision: u64,
    /// The differences from the previous configuration, each described in one line of text.
    pub changes: Vec<String>,
    /// Whether the configuration was stored. This is false for a dry run.
    pub applied: bool,
    /// The digest of the file as it was submitted.
    pub digest: String,
    /// Warnings about likely mistakes in the file.
    pub warnings: Vec<String>,
    /// The services that the file would have removed, but that stay in the configuration because
    /// they still have traffic.
    pub kept: InUse,
}

/// Applies a fleet file, or starts a staged rollout of it. The change fails unless revision
/// `expected` is active; pass 0 to skip that check. `caller` says who makes the change, and is
/// empty for a file from a control plane's disk.
pub(crate) async fn apply(
    ctx: &DecisionContext,
    yaml: &str,
    source: &str,
    caller: impl Into<Caller>,
    expected: u64,
    validate_only: bool,
) -> Result<Applied, ApplyError> {
    let caller = caller.into();
    let name = if caller.actor.is_empty() {
        source
    } else {
        "the file"
    };
    let change = Change {
        files: vec![File::new(name, yaml)],
        source: source.to_owned(),
        caller,
        expected,
        is_dry_run: validate_only,
        sight: Some(Sight::All),
        ..Change::default()
    };
    let mut changed = change.make(ctx).await.map_err(|error| match error {
        ChangeError::Apply(error) => error,
        other => ConfigErrors::of(name, other.to_string()).into(),
    })?;
    let note = |rollout: rampmeter_api::v1::Rollout| {
        format!(
            "rollout {} has started and applies the file in stages: use `rampctl rollout` from a \
             newer version to follow it",
            rollout.id
        )
    };
    changed.applied.warnings.extend(changed.rollout.map(note));
    Ok(changed.applied)
}
