//! Staged rollouts of a new fleet file, in which a few agents try the file before all agents get
//! it.
//!
//! The configuration in the store does not change until the last stage has passed. A file that is
//! rolled back was therefore never active, and no restarted or older process can bring it back.
//!
//! A rollout and its fleet file are stored as two records in the journal that all replicas share,
//! so any replica can continue the rollout.
//!
//! * `stage` decides which agents get the new file, and collects their reports.
//! * `drive` rolls the file back or advances to the next stage.
//! * `scope` determines which requests can show the effect of a change.
//! * `describe` describes rollouts for operators.

mod describe;
mod drive;
mod scope;
mod stage;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use breaker_core::shed::ShedKey;
use fleet_config::model;
use prost::Message;
use rampmeter_api::{
    convert::{duration, timestamp},
    v1::{self, RolloutState},
};
use tokio::sync::MutexGuard;

use super::{
    DecisionContext,
    config_changes::{ApplyError, ChangeError, Revision},
};
use crate::{
    grpc_errors::shorten,
    state::{
        StateContext,
        config::{self, ActiveConfig},
        events::{self, Caller},
        journal::{self, Journal, Record, time},
    },
    store::About,
};

pub(crate) use self::{
    describe::{lately_taken_back, problems, shown},
    drive::run,
    stage::Rollouts,
};

/// The maximum length of a text field in a rollout record, in bytes. Records must stay small
/// because agents keep a backup of all of them.
const LONGEST: usize = 400;

/// Returns the rollouts that match `is_meant`, oldest first.
fn all(journal: &Journal, is_meant: impl Fn(&v1::Rollout) -> bool) -> Vec<v1::Rollout> {
    let mut all = Vec::from_iter(
        journal
            .lock()
            .rollouts
            .all()
            .filter(|one| is_meant(one))
            .cloned(),
    );
    all.sort_by_key(|one| time(one.start_time));
    all
}

/// Returns the rollouts that are running or paused, oldest first. There is more than one only if
/// several were started concurrently, and then only the oldest is carried out.
pub(crate) fn open(ctx: &dyn StateContext) -> Vec<v1::Rollout> {
    all(ctx.journal(), v1::Rollout::is_open)
}

/// Returns the most recent rollout whose input files have the given digest.
pub(crate) fn of_input(ctx: &dyn StateContext, digest: &str) -> Option<v1::Rollout> {
    all(ctx.journal(), |one| one.input_digest == digest).pop()
}

/// Returns whether a rollout has owners (teams) and all of them are in `owners`. Only then may a
/// token that is limited to `owners` control or end the rollout.
pub(crate) fn belongs_to(rollout: &v1::Rollout, owners: &BTreeSet<String>) -> bool {
    !rollout.owners.is_empty() && rollout.owners.iter().all(|owner| owners.contains(owner))
}

/// Fails if a rollout is in progress that does not belong to the teams in `owners`. Any new
/// configuration revision would end that rollout, and one team must not end another team's rollout.
/// On success, returns a lock guard; this replica starts no rollout until the guard is dropped.
pub(crate) async fn exclude_others<'p>(
    ctx: &'p dyn DecisionContext,
    owners: &BTreeSet<String>,
) -> Result<MutexGuard<'p, ()>, ChangeError> {
    let turn = ctx.rollouts().turn.lock().await;
    while journal::exchange(ctx).await? {}
    match open(ctx).into_iter().find(|one| !belongs_to(one, owners)) {
        Some(other) => Err(ChangeError::Forbidden(vec![format!(
            "this change would end rollout {}, which is not limited to your team's services: \
             wait for the rollout to finish, or ask an admin",
            other.id
        )])),
        None => Ok(turn),
    }
}

/// Starts a staged rollout of a new fleet file, or returns the rollout that is already in progress
/// for that file. If the file comes from a replica's disk and its last rollout ended without
/// success, returns that rollout instead of trying again.
pub(crate) async fn begin(
    ctx: &dyn DecisionContext,
    live: &ActiveConfig,
    next: Revision,
    teams: Option<BTreeSet<String>>,
    warnings: &[String],
) -> Result<v1::Rollout, ChangeError> {
    let _turn = ctx.rollouts().turn.lock().await;
    while journal::exchange(ctx).await? {}
    let digest = config::digest(&next.text);
    let now = ctx.clock().now();
    let tried = of_input(ctx, &next.input_digest)
        .filter(|last| next.is_on_disk() && !last.is_open() && last.state() != RolloutState::Done);
    match (open(ctx).into_iter().next(), tried) {
        (_, Some(ended)) => return Ok(ended),
        (Some(other), _) if other.digest != digest => return Err(ChangeError::Busy(other.id)),
        (Some(same), _) => {
            keep_file(ctx, &same, &next);
            return Ok(describe::with_summary(ctx, same));
        }
        (None, None) => {}
    }
    // Derive the rollout's ID from the fleet file's digest, so that replicas that find the same
    // file on their disks start the same rollout.
    let last = all(ctx.journal(), |_| true).pop().unwrap_or_default();
    let hash = ShedKey::of(format!("{digest} {}", last.id).as_bytes()).bits();
    let mut rollout = v1::Rollout::default();
    rollout.revision = live.revision + 1;
    rollout.id = format!("{}-{:06x}", live.revision + 1, hash & 0xff_ffff);
    rollout.base_digest = config::digest(&live.yaml);
    rollout.digest = digest;
    rollout.input_digest = next.input_digest.clone();
    rollout.actor = next.caller.actor.clone();
    rollout.source = next.source.clone();
    rollout.changes = shorten(&next.changes, LONGEST);
    rollout.owners.extend(teams.into_iter().flatten());
    rollout
        .notes
        .extend(scope::unstaged(ctx.peers(), &live.file, &next.file));
    rollout.stage_time = Some(duration(next.file.rollout.unwrap_or_default().stage_time));
    [
        rollout.start_time,
        rollout.stage_start_time,
        rollout.update_time,
    ] = [Some(timestamp(now)); 3];
    rollout.set_state(RolloutState::Running);
    keep_file(ctx, &rollout, &next);
    let warned = if warnings.is_empty() {
        String::new()
    } else {
        format!(". Warning: {}", config::in_words(warnings))
    };
    let said = format!(
        "rollout {} from {} started: {}{warned}",
        rollout.id, next.source, next.changes
    );
    store(
        ctx,
        &rollout,
        said,
        (!next.is_on_disk()).then_some(&next.caller),
    )
    .await;
    Ok(describe::with_summary(ctx, rollout))
}

fn keep_file(ctx: &dyn StateContext, rollout: &v1::Rollout, next: &Revision) {
    let mut file = v1::StagedFile::default();
    let caller = next.caller.clone();
    file.rollout = rollout.id.clone();
    file.time_ms = ctx.clock().now().as_millis();
    file.yaml = next.text.clone();
    if !next.is_on_disk() {
        (
            file.reason,
            file.address,
            file.is_verified,
            file.broke_glass,
        ) = (
            caller.reason,
            caller.address,
            caller.is_verified,
            caller.broke_glass,
        );
    }
    let files = &mut ctx.journal().lock().staged_files;
    if files.get(&rollout.id).is_none() {
        files.put(file);
    }
}

/// Returns a rollout's fleet file as a configuration revision, or `None` if this replica does not
/// have the file or cannot parse it.
async fn revision_of(journal: &Journal, rollout: &v1::Rollout) -> Option<Revision> {
    let v1::StagedFile {
        yaml,
        reason,
        address,
        is_verified,
        broke_glass,
        ..
    } = journal.lock().staged_files.get(&rollout.id)?.clone();
    let (file, text) = config::off_runtime(yaml.len(), move || {
        (model::Fleet::parse_lenient(&yaml, ""), yaml)
    })
    .await;
    let v1::Rollout {
        input_digest,
        changes,
        source,
        actor,
        ..
    } = rollout.clone();
    Some(Revision {
        file: Arc::new(file.ok()?),
        text,
        input_digest,
        changes,
        source,
        caller: Caller {
            actor,
            reason,
            address,
            broke_glass,
            is_verified,
        },
    })
}

/// Completes a rollout by making its fleet file the active configuration. The calling code must
/// hold [`Rollouts::turn`].
pub(crate) async fn finish(
    ctx: &dyn DecisionContext,
    mut rollout: v1::Rollout,
    why: String,
    caller: Option<&Caller>,
) -> Result<v1::Rollout, ApplyError> {
    let live = ctx.config().ok_or(ApplyError::NothingLive)?;
    let next = revision_of(ctx.journal(), &rollout)
        .await
        .filter(|_| config::digest(&live.yaml) == rollout.base_digest);
    let next = next.ok_or(ApplyError::Conflict {
        current: live.revision,
        expected: rollout.revision.saturating_sub(1),
    })?;
    rollout.revision = next.commit(ctx, Some(&live), &[]).await?;
    Ok(set_state(ctx, rollout, RolloutState::Done, why, caller).await)
}

/// Aborts the rollout of a fleet file on this replica's disk, because the file has changed since
/// the rollout started.
pub(crate) async fn abort_file(ctx: &dyn DecisionContext, digest: &str) {
    let _turn = ctx.rollouts().turn.lock().await;
    if let Some(rollout) = of_input(ctx, digest).filter(|one| one.is_open() && one.actor.is_empty())
    {
        set_state(
            ctx,
            rollout,
            RolloutState::Aborted,
            "because its fleet file changed on disk".to_owned(),
            None,
        )
        .await;
    }
}

/// Changes a rollout's state, stores it and records an event. The calling code must hold
/// [`Rollouts::turn`].
pub(crate) async fn set_state(
    ctx: &dyn DecisionContext,
    mut rollout: v1::Rollout,
    state: RolloutState,
    why: String,
    caller: Option<&Caller>,
) -> v1::Rollout {
    ctx.rollouts().add_counts(&mut rollout);
    rollout.set_state(state);
    rollout.reason = if state == RolloutState::Running {
        String::new()
    } else {
        shorten(&why, LONGEST)
    };
    // Make the update time later than the rollout's previous one, even if the replicas' clocks
    // disagree, because the newer copy wins when replicas merge their copies of the record.
    rollout.update_time = Some(timestamp(
        ctx.clock()
            .now()
            .max(rollout.time() + Duration::from_millis(1)),
    ));
    store(ctx, &rollout, describe::sentence(&rollout), caller).await;
    describe::with_summary(ctx, rollout)
}

/// Saves a changed rollout, notifies this replica's agents and the other replicas, and records an
/// event. The event borrows one of the configuration event kinds, because already released API
/// clients know no event kinds for rollouts.
async fn store(
    ctx: &dyn DecisionContext,
    rollout: &v1::Rollout,
    said: String,
    caller: Option<&Caller>,
) {
    ctx.journal().lock().rollouts.merge(rollout.clone());
    journal::announce(ctx);
    ctx.rollouts().follow(ctx);
    // Write the rollout record to the store. An error can be ignored, because the record stays in
    // memory until a later exchange with the store succeeds.
    let _ = journal::exchange(ctx).await;
    let kind = match rollout.state() {
        RolloutState::TakenBack => v1::EventKind::ConfigRefused,
        RolloutState::Aborted | RolloutState::Superseded => v1::EventKind::CandidateDropped,
        _ => v1::EventKind::CandidateSet,
    };
    tracing::warn!("{said}");
    let mut event = events::of_config(ctx, kind, said, ctx.name().as_str());
    if let Some(caller) = caller {
        caller.sign(&mut event);
    }
    events::append(ctx, About::Fleet, vec![event.encode_to_vec().into()]).await;
}

#[cfg(test)]
mod tests {
    use RolloutState::{Aborted, Done, Paused, Running, TakenBack};
    use breaker_core::Timestamp;

    use super::*;

    #[test]
    fn copies_merge_in_any_order_and_lose_neither_a_pause_nor_an_end() {
        let copy = |(state, stage, at): (RolloutState, u32, u64)| {
            let mut rollout = v1::Rollout::default();
            rollout.state = state.into();
            rollout.stage = stage;
            rollout.update_time = Some(timestamp(Timestamp::from_millis(at)));
            rollout
        };
        for (one, other, expected) in [
            ((Paused, 1, 5), (Running, 2, 1), (Paused, 2, 5)),
            ((TakenBack, 1, 2), (Running, 2, 9), (TakenBack, 1, 2)),
            ((Aborted, 2, 9), (Done, 2, 8), (Done, 2, 8)),
        ] {
            for [mut own, theirs] in [[one, other], [other, one]].map(|both| both.map(copy)) {
                own.merge_copy(theirs);
                assert_eq!(own, copy(expected));
            }
        }
    }
}
