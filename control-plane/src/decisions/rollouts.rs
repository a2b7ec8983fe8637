//! Staged rollouts of a new fleet file, in which a few agents try the file before all agents get
//! it.
//!
//! The configuration in the store does not change while only some agents have the file, so no
//! restarted or older process can bring back a file that was rolled back in those stages. The file
//! is then committed, and watched at all agents. A rollback at that point is a new revision.
//!
//! A rollout and its fleet file are stored as two records in the journal that all replicas share,
//! so any replica can continue the rollout.
//!
//! * `queue` decides when a change may start.
//! * `plan` applies a rollout's change on top of other owners' changes.
//! * `documents` keeps the parsed fleet files that the plans share.
//! * `scope` determines how each affected service is evaluated.
//! * `intent` keeps the predicted effects that the author has confirmed.
//! * `stage` decides which agents get which file.
//! * `reports` collects the agents' reports.
//! * `new_endpoints` tests whether new endpoints accept connections.
//! * `drive` rolls the file back or advances to the next stage.
//! * `watch` evaluates a change after it has been committed.
//! * `settled` decides which services are still watched.
//! * `unchecked` finds what a rollout could not verify.
//! * `describe` describes rollouts for operators.

mod describe;
mod documents;
mod drive;
pub(crate) mod intent;
pub(crate) mod new_endpoints;
mod plan;
pub(crate) mod queue;
mod reports;
mod routes;
mod scope;
mod settled;
mod stage;
mod unchecked;
mod watch;

use std::{collections::BTreeSet, time::Duration};

use fleet_config::reach::Reach;
use fleet_rules::shed::ShedKey;
use prost::Message;
use rampmeter_api::{
    convert::{duration, timestamp},
    v1::{self, RolloutState},
};
use tokio::sync::MutexGuard;

use self::{
    intent::Confirmations,
    plan::Plan,
    queue::{Ticket, Wait},
};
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
    describe::{lately_finished, lately_taken_back, problems, running, shown, watched},
    drive::run,
    scope::lowers_quota,
    stage::Rollouts,
    watch::{abort_watched, accept_watched},
};

/// The maximum duration of a stage that waits for more requests, as a multiple of the configured
/// stage duration.
pub(crate) const MOST_STAGE_TIMES: u32 = 5;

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

/// Returns the records of the rollouts that are in a stage or are still watched, oldest first.
pub(crate) fn unfinished(ctx: &StateContext) -> Vec<v1::Rollout> {
    all(&ctx.journal, |one| one.is_open() || one.is_watched())
}

/// Returns the most recent rollout whose input files have the given digest, as API clients see it.
pub(crate) fn of_input(ctx: &StateContext, digest: &str) -> Option<v1::Rollout> {
    all(&ctx.journal, |one| one.input_digest == digest)
        .pop()
        .map(describe::for_clients)
}

/// Returns whether a rollout has owners (teams) and all of them are in `owners`. Only then may a
/// token that is limited to `owners` control or end the rollout.
pub(crate) fn belongs_to(rollout: &v1::Rollout, owners: &BTreeSet<String>) -> bool {
    !rollout.owners.is_empty() && rollout.owners.iter().all(|owner| owners.contains(owner))
}

/// Fails if committing `next` would end a rollout that does not belong to the teams in `owners`.
/// On success, returns a lock guard; this replica starts no rollout until the guard is dropped.
pub(crate) async fn exclude_others<'p>(
    ctx: &'p DecisionContext,
    owners: &BTreeSet<String>,
    next: &Revision,
) -> Result<MutexGuard<'p, ()>, ChangeError> {
    let turn = ctx.rollouts.turn.lock().await;
    while journal::exchange(ctx).await? {}
    for other in all(&ctx.journal, |one| {
        one.is_open() && !belongs_to(one, owners)
    }) {
        let file = ctx.journal.lock().staged_files.get(&other.id).cloned();
        let survives = match file {
            Some(file) => Plan::on_top_of(ctx, &other, file, &next.text).await.is_ok(),
            None => false,
        };
        if !survives {
            return Err(ChangeError::Forbidden(vec![format!(
                "this change would end rollout {}, which is not limited to your team's services: \
                 wait for the rollout to finish, or ask an admin",
                other.id
            )]));
        }
    }
    Ok(turn)
}

/// Fails if the rollout of `next` must wait for running rollouts or for earlier changes.
async fn admit(
    ctx: &DecisionContext,
    live: &ActiveConfig,
    next: &Revision,
    ticket: &Ticket<'_>,
) -> Result<(), Wait> {
    ctx.rollouts.follow(ctx).await;
    let (old, new) = (live.file.clone(), next.file.clone());
    let reach = config::off_runtime(next.text.len(), move || Reach::of(&old, &new)).await;
    ticket.admit(reach, &next.input_digest)?;
    let mut drafts = Vec::new();
    for other in all(&ctx.journal, v1::Rollout::is_open) {
        let plan = ctx.rollouts.plan(&other.id).ok();
        let draft = plan.and_then(|plan| plan.draft.clone());
        drafts.push((other.id, draft.ok_or(Wait::Turn)?));
    }
    let (documents, text) = (ctx.rollouts.documents.clone(), next.text.clone());
    let conflict = config::off_runtime(text.len(), move || {
        let mut combined = documents.parse(&text);
        drafts.into_iter().find_map(|(id, draft)| {
            combined = combined.take().and_then(|file| draft.add_to(file));
            combined.is_none().then_some(id)
        })
    });
    conflict.await.map_or(Ok(()), |id| Err(ticket.block(id)))
}

/// Starts a staged rollout of a new fleet file, or returns the rollout that is already in progress
/// for that file. If the file comes from a replica's disk and its last rollout ended without
/// success, returns that rollout instead of trying again.
pub(crate) async fn begin(
    ctx: &DecisionContext,
    live: &ActiveConfig,
    next: Revision,
    teams: Option<BTreeSet<String>>,
    (confirmations, predictions): (&Confirmations, &[v1::PredictedEffect]),
    warnings: &[String],
    ticket: &Ticket<'_>,
) -> Result<v1::Rollout, ChangeError> {
    let _turn = ctx.rollouts.turn.lock().await;
    while journal::exchange(ctx).await? {}
    let digest = config::digest(&next.text);
    let tried = of_input(ctx, &next.input_digest)
        .filter(|last| next.is_on_disk() && !last.is_open() && last.state() != RolloutState::Done);
    if let Some(ended) = tried {
        return Ok(ended);
    }
    let confirmed = confirmations.used(predictions);
    let is_same = |one: &v1::Rollout| {
        one.is_open()
            && (one.digest == digest || one.input_digest == next.input_digest)
            && (one.allow_rejections || !confirmations.allow_rejections)
            && confirmed.iter().all(|name| one.confirmed.contains(name))
    };
    if let Some(same) = all(&ctx.journal, is_same).pop() {
        keep_file(ctx, &same, live, &next, predictions);
        return Ok(describe::with_summary(ctx, same));
    }
    admit(ctx, live, &next, ticket).await?;
    ticket.begin_storing()?;
    let now = ctx.clock.now();
    // Derive the rollout's ID from the fleet file's digest, so that replicas that find the same
    // file on their disks start the same rollout.
    let last = all(&ctx.journal, |_| true).pop().unwrap_or_default();
    let hash = ShedKey::of(format!("{digest} {}", last.id).as_bytes()).bits();
    let mut rollout = v1::Rollout {
        revision: live.revision + 1,
        id: format!("{}-{:06x}", live.revision + 1, hash & 0xff_ffff),
        base_digest: config::digest(&live.yaml),
        digest,
        allow_rejections: confirmations.allow_rejections,
        confirmed,
        input_digest: next.input_digest.clone(),
        actor: next.caller.actor.clone(),
        source: next.source.clone(),
        changes: shorten(&next.changes, LONGEST),
        ..Default::default()
    };
    rollout.owners.extend(teams.into_iter().flatten());
    unchecked::note_agents(&mut rollout, &ctx.peers);
    rollout.stage_time = Some(duration(next.file.rollout.unwrap_or_default().stage_time));
    [
        rollout.start_time,
        rollout.stage_start_time,
        rollout.update_time,
    ] = [Some(timestamp(now)); 3];
    rollout.set_state(RolloutState::Running);
    keep_file(ctx, &rollout, live, &next, predictions);
    let warned = if warnings.is_empty() {
        String::new()
    } else {
        format!(". Warning: {}", config::in_words(warnings))
    };
    let confirmed = if rollout.confirmed.is_empty() {
        String::new()
    } else {
        format!(". Confirmed: {}", config::in_words(&rollout.confirmed))
    };
    let said = format!(
        "rollout {} from {} started: {}{confirmed}{warned}",
        rollout.id, next.source, next.changes
    );
    // The rollout loop tells the agents, so that no slow work delays the response from here on.
    save(ctx, &rollout);
    let caller = (!next.is_on_disk()).then_some(&next.caller);
    publish(ctx, &rollout, said, caller).await;
    Ok(describe::with_summary(ctx, rollout))
}

fn keep_file(
    ctx: &StateContext,
    rollout: &v1::Rollout,
    live: &ActiveConfig,
    next: &Revision,
    predictions: &[v1::PredictedEffect],
) {
    let mut file = v1::StagedFile::default();
    let caller = next.caller.clone();
    file.rollout = rollout.id.clone();
    file.time_ms = ctx.clock.now().as_millis();
    file.yaml = next.text.clone();
    file.base_yaml = live.yaml.clone();
    file.predictions = predictions.to_vec();
    for prediction in &mut file.predictions {
        prediction.description.clear();
    }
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
    let files = &mut ctx.journal.lock().staged_files;
    if files.get(&rollout.id).is_none() {
        files.put(file);
    }
}

/// Edits the record that holds a rollout's fleet file, and queues the record for the store.
fn update_file(ctx: &StateContext, id: &str, edit: impl FnOnce(&mut v1::StagedFile)) {
    let files = &mut ctx.journal.lock().staged_files;
    if let Some(mut file) = files.get(id).cloned() {
        edit(&mut file);
        file.time_ms = ctx.clock.now().as_millis().max(file.time_ms + 1);
        files.put(file);
    }
}

/// Makes a rollout's fleet file the active configuration. If the results of its `last_stage` are
/// given, the change is watched afterwards. `unchecked` is what the stages could not check, and a
/// `caller` is an operator who skips the remaining stages. The calling code must hold [`Rollouts::turn`].
pub(crate) async fn finish(
    ctx: &DecisionContext,
    mut rollout: v1::Rollout,
    last_stage: Option<v1::StageSnapshot>,
    unchecked: Vec<v1::UncheckedPart>,
    why: String,
    caller: Option<&Caller>,
) -> Result<v1::Rollout, ApplyError> {
    let live = ctx.config().ok_or(ApplyError::NothingLive)?;
    let next = plan::revision(ctx, &rollout, &live).await;
    let next = next.map_err(|_| ApplyError::Conflict {
        current: live.revision,
        expected: rollout.revision.saturating_sub(1),
    })?;
    unchecked::note_agents(&mut rollout, &ctx.peers);
    let notes = unchecked::notes(&unchecked);
    if let Some(last_stage) = last_stage {
        // Store what the watch needs before the commit, so that another replica can take over.
        update_file(ctx, &rollout.id, |file| {
            file.base_yaml.clone_from(&live.yaml);
            file.yaml.clone_from(&next.text);
            file.last_stage = Some(last_stage.encode_to_vec());
            file.unchecked = unchecked;
        });
        journal::exchange(ctx).await?;
        let watch = watch::begin(ctx, next.file.rollout.unwrap_or_default());
        rollout.watch.insert(watch).notes = notes;
    } else {
        rollout.notes.extend(notes);
    }
    if caller.is_some() {
        rollout
            .notes
            .push(unchecked::whole_change("promoted early"));
    }
    rollout.digest = config::digest(&next.text);
    rollout.revision = next.commit(ctx, Some(&live), &[]).await?;
    Ok(set_state(ctx, rollout, RolloutState::Done, why, caller).await)
}

/// Aborts the rollout of a fleet file on this replica's disk, because the file has changed since
/// the rollout started.
pub(crate) async fn abort_file(ctx: &DecisionContext, digest: &str) {
    let _turn = ctx.rollouts.turn.lock().await;
    if let Some(rollout) = of_input(ctx, digest)
        .filter(|one| one.is_open() && one.watch.is_none() && one.actor.is_empty())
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
    ctx: &DecisionContext,
    mut rollout: v1::Rollout,
    state: RolloutState,
    why: String,
    caller: Option<&Caller>,
) -> v1::Rollout {
    ctx.rollouts.add_counts(&mut rollout);
    rollout.set_state(state);
    rollout.reason = if state == RolloutState::Running {
        String::new()
    } else {
        shorten(&why, LONGEST)
    };
    // Make the update time later than the rollout's previous one, even if the replicas' clocks
    // disagree, because the newer copy wins when replicas merge their copies of the record.
    rollout.update_time = Some(timestamp(
        ctx.clock
            .now()
            .max(rollout.time() + Duration::from_millis(1)),
    ));
    store(ctx, &rollout, describe::sentence(&rollout), caller).await;
    describe::with_summary(ctx, rollout)
}

/// Saves a changed rollout, notifies this replica's agents and the other replicas, and records an
/// event.
async fn store(
    ctx: &DecisionContext,
    rollout: &v1::Rollout,
    said: String,
    caller: Option<&Caller>,
) {
    save(ctx, rollout);
    ctx.rollouts.follow(ctx).await;
    publish(ctx, rollout, said, caller).await;
}

fn save(ctx: &StateContext, rollout: &v1::Rollout) {
    ctx.journal.lock().rollouts.merge(rollout.clone());
    journal::announce(ctx);
}

/// Notifies the other replicas of a saved rollout, and records an event.
async fn publish(ctx: &StateContext, rollout: &v1::Rollout, said: String, caller: Option<&Caller>) {
    // Write the rollout record to the store. An error can be ignored, because the record stays in
    // memory until a later exchange with the store succeeds.
    let _ = journal::exchange(ctx).await;
    let kind = match describe::for_clients(rollout.clone()).state() {
        RolloutState::TakenBack => v1::EventKind::ConfigRefused,
        RolloutState::Aborted | RolloutState::Superseded => v1::EventKind::RolloutAborted,
        _ => v1::EventKind::RolloutChanged,
    };
    tracing::warn!("{said}");
    let mut event = events::of_config(ctx, kind, said, ctx.name.as_str());
    if let Some(caller) = caller {
        caller.sign(&mut event);
    }
    events::append(ctx, About::Fleet, vec![event.encode_to_vec().into()]).await;
}

#[cfg(test)]
mod tests {
    use RolloutState::{Aborted, Done, Paused, Running, TakenBack};
    use fleet_rules::Timestamp;

    use super::*;

    #[test]
    fn a_rollback_after_the_commit_survives_a_merge_with_any_earlier_copy() {
        use v1::WatchState::{Background, Ended, FinalStage, RolledBack};
        let copy = |state: Option<v1::WatchState>| {
            let mut rollout = v1::Rollout::default();
            rollout.set_state(Done);
            if let Some(state) = state {
                rollout.watch.get_or_insert_default().set_state(state);
            }
            rollout
        };
        for earlier in [None, Some(FinalStage), Some(Background), Some(Ended)] {
            for both in [[earlier, Some(RolledBack)], [Some(RolledBack), earlier]] {
                let [mut own, theirs] = both.map(copy);
                own.merge_copy(theirs);
                assert_eq!(describe::for_clients(own).state(), TakenBack);
            }
        }
    }

    #[test]
    fn copies_merge_in_any_order_and_lose_neither_a_pause_nor_an_end() {
        let copy = |(state, stage, at): (RolloutState, u32, u64)| v1::Rollout {
            state: state.into(),
            stage,
            update_time: Some(timestamp(Timestamp::from_millis(at))),
            ..Default::default()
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
