//! Works out the fleet file that a rollout tests. Other owners may commit changes while the rollout
//! runs, so the rollout's change is applied again on top of each new revision.

use std::sync::Arc;

use fleet_config::{
    model::Fleet,
    reach::Reach,
    three_way::{Document, Edit, NotApplied},
};
use fleet_rules::rollout::Evidence;
use prost::Message;
use rampmeter_api::v1;

use super::{documents::Documents, intent::Intent, scope::Scope};
use crate::{
    decisions::{DecisionContext, config_changes::Revision},
    state::{
        config::{self, ActiveConfig},
        events::Caller,
        journal::Journal,
    },
};

/// A rollout's change, as the fleet files before and after it.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) scope: Scope,
    pub(super) intent: Intent,
    /// The results of the last stage before the commit. Empty until that stage has passed.
    pub(super) last_stage: Evidence,
    /// The file that agents test. `None` once the change is committed.
    pub(super) draft: Option<Arc<Draft>>,
}

/// The active configuration with one rollout's change.
#[derive(Debug)]
pub(super) struct Draft {
    submitted: Arc<Submitted>,
    pub(super) document: Arc<Document>,
    /// The change from the active configuration to `document`, or `None` if the change was
    /// submitted for the active configuration.
    rebased: Option<Edit>,
}

/// A change as it is stored in the journal. It is parsed once, and kept across revisions.
#[derive(Debug)]
struct Submitted {
    base_yaml: String,
    yaml: String,
    edit: Edit,
    reach: Reach,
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

/// Returns the record with a rollout's fleet files, if it can be used while `live` is active.
pub(super) fn staged_file(
    journal: &Journal,
    rollout: &v1::Rollout,
    live: &ActiveConfig,
) -> Result<v1::StagedFile, NoPlan> {
    let is_behind = live.revision < rollout.revision
        && (rollout.is_watched() || config::digest(&live.yaml) != rollout.base_digest);
    let file = journal.lock().staged_files.get(&rollout.id).cloned();
    file.filter(|file| !is_behind && (file.last_stage.is_some() || !rollout.is_watched()))
        .ok_or(NoPlan::Missing)
}

/// Returns the revision that commits a rollout on top of `live`.
pub(super) async fn revision(
    ctx: &DecisionContext,
    rollout: &v1::Rollout,
    live: &ActiveConfig,
) -> Result<Revision, NoPlan> {
    let file = staged_file(&ctx.journal, rollout, live)?;
    let draft = Plan::of(ctx, rollout, live).await?.draft;
    let documents = ctx.rollouts.documents.clone();
    let written = config::off_runtime(file.yaml.len(), move || {
        let draft = draft?;
        let text = draft.text().map(str::to_owned);
        let text = text.or_else(|| draft.document.write())?;
        let fleet = documents.parse(&text)?.fleet().clone();
        // The permissions were checked for the draft, so its text must mean the same.
        let is_same = fleet.changed_services(draft.document.fleet()).is_empty();
        is_same.then_some((fleet, text))
    });
    let (fleet, text) = written.await.ok_or(NoPlan::Conflict)?;
    Ok(Revision {
        file: fleet,
        text,
        input_digest: rollout.input_digest.clone(),
        changes: rollout.changes.clone(),
        source: rollout.source.clone(),
        caller: Caller {
            actor: rollout.actor.clone(),
            reason: file.reason,
            address: file.address,
            broke_glass: file.broke_glass,
            is_verified: file.is_verified,
        },
    })
}

impl Plan {
    /// Returns the plan of a rollout while `live` is the active configuration.
    pub(super) async fn of(
        ctx: &DecisionContext,
        rollout: &v1::Rollout,
        live: &ActiveConfig,
    ) -> Result<Self, NoPlan> {
        let file = staged_file(&ctx.journal, rollout, live)?;
        Self::on_top_of(ctx, rollout, file, &live.yaml).await
    }

    /// Returns the plan that a rollout has if `live_yaml` is the active configuration.
    pub(super) async fn on_top_of(
        ctx: &DecisionContext,
        rollout: &v1::Rollout,
        mut file: v1::StagedFile,
        live_yaml: &str,
    ) -> Result<Self, NoPlan> {
        let earlier = ctx.rollouts.plan(&rollout.id).ok();
        let earlier = earlier.and_then(|plan| Some(plan.draft.as_ref()?.submitted.clone()));
        let documents = ctx.rollouts.documents.clone();
        let (rollout, live_yaml) = (rollout.clone(), live_yaml.to_owned());
        config::off_runtime(file.yaml.len().max(live_yaml.len()), move || {
            let last_stage =
                v1::StageSnapshot::decode(file.last_stage()).map_err(|_| NoPlan::Missing)?;
            let parse = |text: &str| documents.parse(text).ok_or(NoPlan::Missing);
            let intent = Intent::new(&file.predictions, rollout.allow_rejections);
            let plan = |base: &Arc<Fleet>, next: &Document, draft| Self {
                scope: Scope::new(base.clone(), next.fleet().clone()),
                intent,
                last_stage: last_stage.into(),
                draft,
            };
            if rollout.is_watched() {
                let (base, next) = (parse(&file.base_yaml)?, parse(&file.yaml)?);
                return Ok(plan(base.fleet(), &next, None));
            }
            // An older replica records only the digest of the base.
            if file.base_yaml.is_empty() && config::digest(&live_yaml) == rollout.base_digest {
                file.base_yaml.clone_from(&live_yaml);
            }
            let has_same_base = file.base_yaml == live_yaml;
            if !has_same_base && file.yaml == live_yaml {
                return Err(NoPlan::Applied);
            }
            let submitted = earlier
                .filter(|known| known.base_yaml == file.base_yaml && known.yaml == file.yaml)
                .map_or_else(|| Submitted::parse(&documents, file), Ok)?;
            let live = parse(&live_yaml)?;
            let (document, rebased) = if has_same_base {
                (parse(&submitted.yaml)?, None)
            } else {
                let document = submitted.rebase(&live)?;
                let edit = Edit::between(&live, &document);
                (Arc::new(document), Some(edit))
            };
            let draft = Arc::new(Draft {
                submitted,
                document: document.clone(),
                rebased,
            });
            Ok(plan(live.fleet(), &document, Some(draft)))
        })
        .await
    }
}

impl Draft {
    /// Returns the file as it was submitted, unless other changes have been committed since.
    pub(super) fn text(&self) -> Option<&str> {
        self.rebased.is_none().then_some(&self.submitted.yaml)
    }

    /// Returns the approximate size of the file in bytes.
    pub(super) fn size(&self) -> usize {
        self.submitted.yaml.len()
    }

    /// Adds this change to another fleet file that has the same base. Returns `None` if the two
    /// cannot be combined. This validates the whole file, so call it off the async runtime.
    pub(super) fn add_to(&self, other: Arc<Document>) -> Option<Arc<Document>> {
        match other.apply(self.rebased.as_ref().unwrap_or(&self.submitted.edit)) {
            Ok(both) => Some(Arc::new(both)),
            Err(NotApplied::Contained) => Some(other),
            Err(_) => None,
        }
    }
}

impl Submitted {
    fn parse(documents: &Documents, file: v1::StagedFile) -> Result<Arc<Self>, NoPlan> {
        let base = documents.parse(&file.base_yaml).ok_or(NoPlan::Conflict)?;
        let next = documents.parse(&file.yaml).ok_or(NoPlan::Missing)?;
        Ok(Arc::new(Self {
            base_yaml: file.base_yaml,
            yaml: file.yaml,
            edit: Edit::between(&base, &next),
            reach: Reach::of(base.fleet(), next.fleet()),
        }))
    }

    /// Applies the change to a later revision. Only other owners may have made changes in between,
    /// because an owner's later change replaces that owner's earlier one.
    fn rebase(&self, live: &Document) -> Result<Document, NoPlan> {
        // A change that only reorders services is not merged.
        let has_content = !self.reach.owners.is_empty() || self.reach.is_fleet_wide;
        let document = live.apply(&self.edit).map_err(|why| match why {
            NotApplied::Contained if has_content => NoPlan::Applied,
            _ => NoPlan::Conflict,
        })?;
        let since = Reach::of(self.edit.base(), live.fleet());
        if self.reach.shares_owner(&since) {
            return Err(NoPlan::Conflict);
        }
        Ok(document)
    }
}
