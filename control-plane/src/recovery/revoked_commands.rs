//! Drops the commands that a replica without the store accepted from a revoked credential.
//!
//! Such a command is provisional until the replicas have merged their revocations. If its
//! credential is revoked by then, the command is dropped. The times of the two are not compared,
//! because they come from different clocks. Even a revocation that the same replica made after the
//! command drops it, because it may repeat an earlier revocation at another replica.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use fleet_rules::steering::{DrillObservation, DrillState, SteeringInput};
use rampmeter_api::store::{Approval, Command, CommandState};
use tokio::time::Instant;

use super::{RecoveryContext, overrides};
use crate::{
    auth::{self, REVOKED_FOR, Subject, credentials},
    decisions::commit::ServiceRecord,
    grpc_errors,
    state::{
        commands::{self, CREATED_TOKEN, IRREVERSIBLE, STARTED_DRILL, is_dropped},
        config,
        isolation::is_isolated,
        journal::{self, Record},
        known_replicas, lost_decisions,
        shutdown::pause,
        store_calls,
    },
    store::{Revocation, SyncRequest},
};

/// How long a command waits in the store for the revocations of missing replicas, which may have
/// crashed. Their agents bring their revocations sooner.
const MISSING_AWAITED: Duration = Duration::from_mins(1);

/// Drops or confirms provisional commands until the process shuts down.
pub(crate) async fn run(ctx: Arc<RecoveryContext>) {
    let ctx = ctx.as_ref();
    let mut waiting = BTreeMap::new();
    while ctx.auth.access.pki.is_some() && pause(ctx, journal::EVERY).await {
        drop_revoked(ctx).await;
        let before = std::mem::take(&mut waiting);
        if !ctx.journal.lock().is_read {
            continue;
        }
        known_replicas::note_live(ctx);
        if !*ctx.store_up.borrow() {
            continue;
        }
        let wait = if known_replicas::missing(ctx).is_empty() {
            journal::EVERY
        } else {
            MISSING_AWAITED
        };
        let mut due = find(ctx, |one| one.state() == CommandState::Provisional);
        due.retain(|command| {
            let since = before.get(&command.key()).copied();
            let since: Instant = since.unwrap_or_else(Instant::now);
            waiting.insert(command.key(), since);
            since.elapsed() >= wait
        });
        if !due.is_empty() && auth::sync(&ctx.auth).await.is_ok() {
            drop_revoked(ctx).await;
            advance(ctx, &due, CommandState::Confirmed);
        }
    }
}

fn find(ctx: &RecoveryContext, is_wanted: impl Fn(&Command) -> bool) -> Vec<Command> {
    let commands = &ctx.journal.lock().commands;
    let wanted = commands.all().filter(|one| is_wanted(one));
    wanted.cloned().collect()
}

/// Raises the state of `commands`. A command that already has a higher state keeps it.
fn advance(ctx: &RecoveryContext, commands: &[Command], state: CommandState) {
    let table = &mut ctx.journal.lock().commands;
    for mut command in commands.iter().cloned() {
        command.set_state(state);
        table.merge(command);
    }
}

/// Drops the provisional commands whose credentials are revoked, and undoes whatever remains of any
/// dropped command. Returns sentences that describe the newly dropped commands.
pub(crate) async fn drop_revoked(ctx: &RecoveryContext) -> Vec<String> {
    let newly = mark(ctx);
    let dropped = find(ctx, is_dropped);
    if dropped.is_empty() {
        return Vec::new();
    }
    let is_isolated = is_isolated(ctx);
    commands::undo_dropped(&mut ctx.journal.lock(), is_isolated);
    journal::announce(ctx);
    overrides::reconcile(ctx).await;
    for command in dropped.iter().filter(|one| one.kind == STARTED_DRILL) {
        stop_drill(ctx, &command.target).await;
    }
    let unreported = find(ctx, |one| one.state() == CommandState::Dropped);
    for (key, text) in describe(&unreported) {
        lost_decisions::report(ctx, &key, text).await;
    }
    // An isolated replica may die with its events, so another replica must still report these.
    if *ctx.store_up.borrow() {
        advance(ctx, &unreported, CommandState::Reported);
    }
    describe(&newly).into_values().collect()
}

/// Marks the provisional commands of revoked credentials as dropped, and returns them. Revokes the
/// tokens that dropped commands created, which drops the commands of those tokens in turn.
pub(super) fn mark(ctx: &RecoveryContext) -> Vec<Command> {
    let mut newly = Vec::new();
    loop {
        revoke_created_tokens(ctx);
        let record = ctx.auth.access.record.borrow().clone();
        let found = find(ctx, |command| {
            let is_revoked = |one| credentials::is_revoked(&record, one);
            command.state() == CommandState::Provisional
                && command.credentials.iter().any(is_revoked)
        });
        if found.is_empty() {
            return newly;
        }
        advance(ctx, &found, CommandState::Dropped);
        newly.extend(found);
    }
}

fn revoke_created_tokens(ctx: &RecoveryContext) {
    let subject = |command: &Command| Subject::Token(&command.target).to_string();
    let record = ctx.auth.access.record.borrow().clone();
    let created = find(ctx, |one| {
        one.kind == CREATED_TOKEN && is_dropped(one) && record.revoked(&subject(one)).is_none()
    });
    if created.is_empty() {
        return;
    }
    let at = SystemTime::now();
    auth::change_here(&ctx.auth, |record| {
        for command in &created {
            let mut all = command.credentials.iter();
            let revoked = all.find(|one| credentials::is_revoked(record, one));
            let creator = revoked.map_or(&command.author, |one| &one.subject);
            let revocation = Revocation {
                at,
                until: at + REVOKED_FOR,
                actor: ctx.name.to_string(),
                reason: format!("its creator {creator} was revoked"),
            };
            record.revocations.insert(subject(command), revocation);
        }
    });
}

/// Stops the drill that `target` names as `SERVICE ID`, if it is running. After a failure, the next
/// call of [`drop_revoked`] tries again.
async fn stop_drill(ctx: &RecoveryContext, target: &str) -> Option<()> {
    let (service, id) = target.split_once(' ')?;
    let seen = ctx.snapshots.services.get(service)?;
    seen.steering.running_drill().filter(|one| one.id == id)?;
    let fleet = ctx.config()?;
    let (name, service) = fleet.file.services.get_key_value(service)?;
    let request = SyncRequest {
        services: vec![name.clone()],
        ..SyncRequest::default()
    };
    let mut known = ServiceRecord::of(store_calls::sync(ctx, request).await.ok()?.services.pop()?);
    let drill = known.steering.running_drill().filter(|one| one.id == id)?;
    let backend = drill.backend.clone();
    let (settings, unmeasured) = (config::settings(service), DrillObservation::default());
    let input = SteeringInput::EndDrill(DrillState::Stopped, &unmeasured);
    let commit = known.try_commit(ctx, &settings, input, ctx.clock.now(), None);
    commit.await.ok()?;
    ctx.evaluation_queue.urge([backend]);
    ctx.evaluation_queue.urge_services([name.clone()]);
    Some(())
}

/// Describes dropped commands in one sentence for each author. The keys are the same at all
/// replicas, so that only one of them reports each sentence.
fn describe(dropped: &[Command]) -> BTreeMap<String, String> {
    let mut by_author = BTreeMap::<&str, Vec<&Command>>::new();
    for command in dropped {
        by_author.entry(&command.author).or_default().push(command);
    }
    let mut sentences = BTreeMap::new();
    for (author, all) in by_author {
        let mut text = format!(
            "a revoked credential of {author} gave commands to a replica without the store"
        );
        for (label, is_irreversible) in [("dropped", false), ("cannot be undone", true)] {
            let names = Vec::from_iter(
                all.iter()
                    .filter(|one| (one.kind == IRREVERSIBLE) == is_irreversible)
                    .map(|one| format!("{} ({})", one.method, one.target)),
            );
            if !names.is_empty() {
                let names = grpc_errors::few("", names.iter().map(String::as_str));
                text += &format!("; {label}: {names}");
            }
        }
        if all.iter().any(|one| one.kind == Approval::KIND) {
            text += "; check with `rampctl plan` whether the approved plan is still active";
        }
        let latest = all.iter().map(|one| one.time_ms).max().unwrap_or_default();
        sentences.insert(format!("commands of {author} until {latest}"), text);
    }
    sentences
}

#[cfg(test)]
mod tests;
