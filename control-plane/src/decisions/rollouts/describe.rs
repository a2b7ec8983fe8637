//! Describes rollouts for operators, and selects the ones that need their attention.

use std::time::Duration;

use rampmeter_api::v1::{Rollout, RolloutState, WatchState};

use super::unchecked;
use crate::{
    decisions::DecisionContext,
    state::journal::{Record, records::date_and_time, time},
};

/// How long a rollout that was rolled back is shown to operators as a problem. It disappears
/// earlier if its owners start another rollout.
const LATELY: Duration = Duration::from_hours(1);

/// How long the dashboard shows the result of a rollout that succeeded.
const RESULT_SHOWN_FOR: Duration = Duration::from_mins(15);

/// A rollout stage is reported as delayed once it has run this long past its scheduled end.
const DUE_WITHIN: Duration = Duration::from_secs(3);

/// Returns the number of stages that run before all agents get the rollout's fleet file.
pub(super) fn stages(rollout: &Rollout) -> u32 {
    1 + u32::from(!rollout.pop.is_empty())
}

/// The number of the stage in which all agents have the change.
const FINAL_STAGE: u32 = 3;

pub(super) fn stage_of(rollout: &Rollout) -> u32 {
    if rollout.watch.is_some() {
        FINAL_STAGE
    } else {
        rollout.stage
    }
}

pub(super) fn is_in_background(rollout: &Rollout) -> bool {
    rollout
        .watch
        .as_ref()
        .is_some_and(|watch| watch.state() == WatchState::Background)
}

/// Converts a stored rollout into the form that API clients see.
pub(super) fn for_clients(stored: Rollout) -> Rollout {
    let mut rollout = with_progress_of_watch(stored);
    for note in &rollout.notes {
        match unchecked::in_note(note) {
            Some(part) => rollout.not_verified.push(part),
            None => rollout.other_notes.push(note.clone()),
        }
    }
    rollout
}

/// Copies the progress after the commit into a rollout's original fields.
///
/// A stored rollout stays `DONE` from its commit on, because older replicas prefer that state to
/// all others when they merge records. Later progress is stored only in `watch`. Clients get that
/// progress in the original fields too, so that older clients also wait for the final stage.
fn with_progress_of_watch(mut rollout: Rollout) -> Rollout {
    let Some(watch) = rollout.watch.clone() else {
        return rollout;
    };
    rollout.set_state(match watch.state() {
        WatchState::FinalStage => RolloutState::Running,
        WatchState::Aborted => RolloutState::Aborted,
        WatchState::RolledBack => RolloutState::TakenBack,
        _ => RolloutState::Done,
    });
    rollout.stage = FINAL_STAGE;
    rollout.stage_start_time = rollout.update_time;
    rollout.update_time = watch.update_time;
    rollout.reason = watch.reason;
    rollout.staged = watch.after;
    rollout.others = watch.before;
    if rollout.state() == RolloutState::Done {
        rollout.notes.extend(watch.notes);
        rollout.verified = watch.verified;
    }
    if is_in_background(&rollout) {
        rollout.notes.push(format!(
            "the change is watched until it is verified, or until {} UTC, and is rolled back if it \
             harms clients",
            date_and_time(time(watch.end_time))
        ));
    }
    rollout
}

/// Describes a stored rollout in one sentence.
pub(super) fn sentence(stored: &Rollout) -> String {
    let rollout = for_clients(stored.clone());
    let is_done = rollout.state() == RolloutState::Done;
    let notes = rollout
        .notes
        .iter()
        .filter(|note| is_done && unchecked::in_note(note).is_some());
    notes.fold(headline(&rollout), |text, note| format!("{text}; {note}"))
}

fn headline(rollout: &Rollout) -> String {
    let Rollout {
        id,
        reason,
        stage,
        revision,
        pop,
        ..
    } = rollout;
    let location = match stage {
        0 => "before its first stage".to_owned(),
        1 => format!(
            "in stage 1 of {} ({})",
            stages(rollout),
            rollout.agents.join(", ")
        ),
        2 => format!("in stage 2 of 2 (POP {pop})"),
        _ => format!("after it reached all agents as revision {revision}"),
    };
    let what = match rollout.state() {
        RolloutState::Running if *stage == 0 => {
            "is choosing the agents for its first stage".to_owned()
        }
        RolloutState::Running if *stage == FINAL_STAGE => {
            format!("has reached all agents as revision {revision}, and is being watched")
        }
        RolloutState::Done if is_in_background(rollout) => {
            format!("is active as revision {revision}, and is still watched: {reason}")
        }
        RolloutState::Running => format!("is {location}"),
        RolloutState::Paused => format!("is paused {location} {reason}"),
        RolloutState::Superseded => format!("was superseded {reason}"),
        RolloutState::Aborted => format!("was aborted {location} {reason}"),
        RolloutState::Done => format!("is active as revision {revision}: {reason}"),
        _ => format!("was rolled back {location}: {reason}"),
    };
    format!("rollout {id} {what}")
}

pub(super) fn with_summary(ctx: &DecisionContext, mut rollout: Rollout) -> Rollout {
    fleet_config::secrets::hide_in_summary(&mut rollout.changes);
    fleet_config::secrets::hide_in_summary(&mut rollout.reason);
    rollout.summary = sentence(&rollout);
    if rollout.is_open() || rollout.is_watched() {
        ctx.rollouts.add_counts(&mut rollout);
    }
    let mut rollout = for_clients(rollout);
    // With these, a viewer could test guesses for a file's secrets.
    [rollout.digest, rollout.base_digest, rollout.input_digest] = Default::default();
    let stage_time = rollout
        .stage_time
        .and_then(|time| Duration::try_from(time).ok())
        .unwrap_or_default();
    if rollout.state() == RolloutState::Running
        && rollout.stage > 0
        && ctx.clock.now().since(time(rollout.stage_start_time)) > stage_time + DUE_WITHIN
    {
        rollout.summary += if *ctx.store_up.borrow() {
            "; more requests are needed for a clear result"
        } else {
            ", and is waiting for the store to become available"
        };
    }
    rollout.headline = match rollout.state() {
        RolloutState::Done => headline(&rollout),
        _ => rollout.summary.clone(),
    };
    rollout
}

/// Returns all rollouts with their summaries, newest first.
pub(crate) fn shown(ctx: &DecisionContext) -> Vec<Rollout> {
    super::all(&ctx.journal, |_| true)
        .into_iter()
        .rev()
        .map(|one| with_summary(ctx, one))
        .collect()
}

/// Returns the rollouts that are running or paused in any stage, oldest first, as clients see them.
pub(crate) fn running(ctx: &DecisionContext) -> Vec<Rollout> {
    let running = super::unfinished(ctx)
        .into_iter()
        .filter(|one| !is_in_background(one));
    running.map(|one| with_summary(ctx, one)).collect()
}

/// Returns the finished rollouts whose changes are still watched, as clients see them.
pub(crate) fn watched(ctx: &DecisionContext) -> Vec<Rollout> {
    let watched = super::all(&ctx.journal, is_in_background).into_iter();
    watched.map(|one| with_summary(ctx, one)).collect()
}

pub(crate) fn lately_taken_back(ctx: &DecisionContext) -> Vec<Rollout> {
    lately(ctx, RolloutState::TakenBack, LATELY)
}

/// Returns the rollouts that have recently succeeded and are no longer watched.
pub(crate) fn lately_finished(ctx: &DecisionContext) -> Vec<Rollout> {
    let mut done = lately(ctx, RolloutState::Done, RESULT_SHOWN_FOR);
    done.retain(|one| !is_in_background(one));
    done
}

/// Returns the rollouts that reached `state` within `period`, unless their owners have started
/// another rollout since.
fn lately(ctx: &DecisionContext, state: RolloutState, period: Duration) -> Vec<Rollout> {
    let recent = super::all(&ctx.journal, |one| {
        let updated = one
            .watch
            .as_ref()
            .map_or(one.time(), |watch| time(watch.update_time));
        ctx.clock.now().since(updated) < period
    });
    let recent = Vec::from_iter(recent.into_iter().map(|one| with_summary(ctx, one)));
    let found = recent.iter().filter(|one| {
        one.state() == state
            && !recent
                .iter()
                .any(|later| later.owners == one.owners && time(later.start_time) >= one.time())
    });
    found.cloned().collect()
}

/// Returns the rollouts that an operator should know about: those in progress and those recently
/// rolled back.
pub(crate) fn problems(ctx: &DecisionContext) -> Vec<Rollout> {
    [running(ctx), lately_taken_back(ctx)].concat()
}
