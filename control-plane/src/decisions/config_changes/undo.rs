//! Undoes one earlier change to the fleet file, and keeps all changes that were made since.

use std::{collections::BTreeSet, sync::Arc};

use fleet_config::{ConfigErrors, model::Fleet, reach::Reach, secrets::Sight, three_way};

use super::{ApplyError, InUse, Revision};
use crate::{
    decisions::DecisionContext,
    state::{
        StateContext,
        config::{self, ActiveConfig, off_runtime},
        events::Caller,
        store_calls,
    },
    store::StoreError,
};

/// The start of the `source` of a revision that rolls back a rollout.
const ROLLBACK_OF: &str = "the rollback of rollout ";

pub(crate) fn source_of_rollback(rollout: &str) -> String {
    format!("{ROLLBACK_OF}{rollout}")
}

/// Returns the ID of the rollout that a revision rolled back, if that revision is a rollback.
pub(crate) fn rolled_back_by(live: &ActiveConfig, revision: u64) -> Option<&str> {
    let change = live
        .changes
        .iter()
        .find(|change| change.revision == revision)?;
    change.source.strip_prefix(ROLLBACK_OF)
}

/// A fleet file from which one change has been removed.
#[derive(Debug)]
pub(crate) struct Undone {
    pub(crate) text: String,
    /// The keys that keep their active value, because a later revision changed them again.
    pub(crate) conflicts: Vec<String>,
}

/// Removes the change from `before` to `after` from the fleet file `live`. Returns `None` if later
/// changes depend on that change.
fn without(live: &str, [before, after]: [String; 2]) -> Option<Undone> {
    if live == after {
        return Some(Undone {
            text: before,
            conflicts: Vec::new(),
        });
    }
    let merged = three_way::merge(&after, live, &before).ok()?;
    Some(Undone {
        text: merged.text,
        conflicts: merged.conflicts,
    })
}

/// Commits a revision that undoes a rollout. `change` holds the fleet files before and after that
/// rollout. A service that the rollout added is kept if it has traffic by now.
pub(crate) async fn roll_back(
    ctx: &DecisionContext,
    live: &Arc<ActiveConfig>,
    change: [String; 2],
    rollout: &str,
    caller: Caller,
) -> Result<(), ApplyError> {
    let source = source_of_rollback(rollout);
    let active = live.clone();
    let next = off_runtime(live.yaml.len(), move || {
        let undone = without(&active.yaml, change).filter(|undone| undone.text != active.yaml);
        let Undone { text, .. } = undone.ok_or_else(|| {
            ConfigErrors::of(&source, "later revisions depend on the change".to_owned())
        })?;
        Ok::<_, ConfigErrors>(Revision {
            file: Arc::new(Fleet::parse_lenient(&text, &source)?),
            input_digest: config::digest(&text),
            text,
            changes: String::new(),
            source,
            caller,
        })
    })
    .await?;
    let in_use = InUse::dropped(ctx, &live.file, &next.file);
    let active = live.clone();
    let next = off_runtime(live.yaml.len(), move || {
        let mut next = if in_use.is_empty() {
            next
        } else {
            in_use
                .kept_in(next, &active)
                .ok_or(ApplyError::InUse(in_use))?
        };
        next.changes = config::in_words(&active.file.changes_to(&next.file, &Sight::PUBLIC));
        Ok::<_, ApplyError>(next)
    })
    .await?;
    next.commit(ctx, Some(live), &[]).await.map(drop)
}

/// A team's most recent change.
#[derive(Debug)]
pub(crate) struct LastChange {
    pub(crate) revision: u64,
    /// The active fleet file without the change, or `None` if later changes depend on it.
    pub(crate) undone: Option<Undone>,
}

/// Searches the stored revisions for the most recent one that changed only the services of `teams`.
pub(crate) async fn last_change_of(
    ctx: &StateContext,
    live: &Arc<ActiveConfig>,
    teams: &BTreeSet<String>,
) -> Result<Option<LastChange>, StoreError> {
    let (mut after, mut after_yaml) = (live.file.clone(), live.yaml.clone());
    for revision in (2..=live.revision).rev().take(live.changes.len()) {
        let read = ctx.store.earlier_config(revision - 1);
        let record = store_calls::read(ctx, "earlier_config", read).await?;
        let Some(record) = record.filter(|record| !live.contradicts(record)) else {
            break;
        };
        let compared = off_runtime(record.yaml.len(), move || {
            let before = Fleet::parse_lenient(&record.yaml, "").ok()?;
            Some((Reach::of(&before, &after), before, record.yaml))
        });
        let Some((reach, before, before_yaml)) = compared.await else {
            break;
        };
        if reach.is_within(teams) {
            let active = live.clone();
            let undone = off_runtime(live.yaml.len(), move || {
                without(&active.yaml, [before_yaml, after_yaml])
            })
            .await;
            return Ok(Some(LastChange { revision, undone }));
        }
        (after, after_yaml) = (Arc::new(before), before_yaml);
    }
    Ok(None)
}
