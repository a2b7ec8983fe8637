//! Works out the fleet file that a rollout tests. Other owners may commit changes while the rollout
//! runs, so the rollout's change is applied again on top of each new revision.

use std::sync::Arc;

use breaker_core::rollout::Evidence;
use fleet_config::{model::Fleet, reach::Reach, three_way};
use prost::Message;
use rampmeter_api::v1;

use super::scope::Scope;
use crate::{
    decisions::config_changes::Revision,
    state::{
        config::{self, ActiveConfig},
        events::Caller,
        journal::Journal,
    },
};

/// A rollout's change, as the fleet files before and after it.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) base_yaml: String,
    pub(super) next: Revision,
    pub(super) scope: Scope,
    /// The results of the last stage before the commit. Empty until that stage has passed.
    pub(super) last_stage: Evidence,
}

/// The reason why a rollout has no plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoPlan {
    /// This replica lacks the rollout's fleet file, or the revision that the file is based on.
    Missing,
    /// The active configuration already contains the change.
    Applied,
    /// The change cannot be combined with the active configuration.
    Conflict,
}

impl Plan {
    /// Returns the plan of a rollout while `live` is the active configuration.
    pub(super) async fn of(
        journal: &Journal,
        rollout: &v1::Rollout,
        live: &ActiveConfig,
    ) -> Result<Self, NoPlan> {
        let is_behind = live.revision < rollout.revision
            && (rollout.is_watched() || config::digest(&live.yaml) != rollout.base_digest);
        if is_behind {
            return Err(NoPlan::Missing);
        }
        Self::on_top_of(journal, rollout, &live.file, &live.yaml).await
    }

    /// Returns the plan that a rollout has if the given fleet file is the active configuration.
    pub(super) async fn on_top_of(
        journal: &Journal,
        rollout: &v1::Rollout,
        live: &Arc<Fleet>,
        live_yaml: &str,
    ) -> Result<Self, NoPlan> {
        let file = journal.lock().staged_files.get(&rollout.id).cloned();
        let mut file = file.ok_or(NoPlan::Missing)?;
        let (rollout, live, live_yaml) = (rollout.clone(), live.clone(), live_yaml.to_owned());
        config::off_runtime(file.yaml.len(), move || {
            if rollout.is_watched() {
                file.last_stage.as_ref().ok_or(NoPlan::Missing)?;
                return Self::new(parse(&file.base_yaml)?, file, rollout);
            }
            // An older replica records only the digest of the base.
            let has_same_base = file.base_yaml == live_yaml
                || (file.base_yaml.is_empty() && config::digest(&live_yaml) == rollout.base_digest);
            if !has_same_base {
                file.yaml = rebase(&file, &live, &live_yaml)?;
            }
            file.base_yaml = live_yaml;
            Self::new(live, file, rollout)
        })
        .await
    }

    fn new(base: Arc<Fleet>, file: v1::StagedFile, rollout: v1::Rollout) -> Result<Self, NoPlan> {
        let next = parse(&file.yaml)?;
        let last_stage =
            v1::StageRegister::decode(file.last_stage()).map_err(|_| NoPlan::Missing)?;
        Ok(Self {
            base_yaml: file.base_yaml,
            scope: Scope::new(base, next.clone()),
            last_stage: last_stage.into(),
            next: Revision {
                file: next,
                text: file.yaml,
                input_digest: rollout.input_digest,
                changes: rollout.changes,
                source: rollout.source,
                caller: Caller {
                    actor: rollout.actor,
                    reason: file.reason,
                    address: file.address,
                    broke_glass: file.broke_glass,
                    is_verified: file.is_verified,
                },
            },
        })
    }

    /// Adds this change to another fleet file that has the same base. Returns `None` if the two
    /// cannot be combined.
    pub(super) async fn add_to(self: Arc<Self>, other: String) -> Option<String> {
        config::off_runtime(other.len(), move || {
            let merged = three_way::merge(&self.base_yaml, &other, &self.next.text).ok()?;
            merged.conflicts.is_empty().then_some(merged.text)
        })
        .await
    }
}

fn parse(yaml: &str) -> Result<Arc<Fleet>, NoPlan> {
    Fleet::parse_lenient(yaml, "")
        .map(Arc::new)
        .map_err(|_| NoPlan::Missing)
}

/// Applies a rollout's change to a later revision. Only other owners may have made changes in
/// between, because an owner's later change replaces that owner's earlier one.
fn rebase(file: &v1::StagedFile, live: &Fleet, live_yaml: &str) -> Result<String, NoPlan> {
    if file.yaml == live_yaml {
        return Err(NoPlan::Applied);
    }
    let base = parse(&file.base_yaml).map_err(|_| NoPlan::Conflict)?;
    let merged = three_way::merge(&file.base_yaml, live_yaml, &file.yaml).ok();
    let merged = merged
        .filter(|merged| merged.conflicts.is_empty())
        .ok_or(NoPlan::Conflict)?;
    let own = Reach::of(&base, &*parse(&file.yaml)?);
    if merged.taken.is_empty() {
        // A change that only reorders services is not merged.
        return Err(if own.owners.is_empty() && !own.is_fleet_wide {
            NoPlan::Conflict
        } else {
            NoPlan::Applied
        });
    }
    if own.shares_owner(&Reach::of(&base, live)) {
        return Err(NoPlan::Conflict);
    }
    Ok(merged.text)
}
