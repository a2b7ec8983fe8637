//! Describes rollouts for operators, and selects the ones that need their attention.

use std::time::Duration;

use rampmeter_api::v1::{Rollout, RolloutState};

use crate::{
    decisions::DecisionContext,
    state::{
        StateContext,
        journal::{Record, time},
    },
};

/// How long a rollout that was rolled back is shown to operators as a problem. It disappears
/// earlier if its owners start another rollout.
const LATELY: Duration = Duration::from_hours(1);

/// A rollout stage is reported as delayed once it has run this long past its scheduled end.
const DUE_WITHIN: Duration = Duration::from_secs(3);

/// Returns the number of stages that run before all agents get the rollout's fleet file.
pub(super) fn stages(rollout: &Rollout) -> u32 {
    1 + u32::from(!rollout.pop.is_empty())
}

pub(super) fn sentence(rollout: &Rollout) -> String {
    let Rollout {
        id,
        reason,
        stage,
        revision,
        pop,
        ..
    } = rollout;
    let place = match stage {
        0 => "before its first stage".to_owned(),
        1 => format!(
            "in stage 1 of {} ({})",
            stages(rollout),
            rollout.agents.join(", ")
        ),
        _ => format!("in stage 2 of 2 (POP {pop})"),
    };
    let what = match rollout.state() {
        RolloutState::Running if *stage == 0 => {
            "is choosing the agents for its first stage".to_owned()
        }
        RolloutState::Running => format!("is {place}"),
        RolloutState::Paused => format!("is paused {place} {reason}"),
        RolloutState::Superseded => format!("was superseded {reason}"),
        RolloutState::Aborted => format!("was aborted {place} {reason}"),
        RolloutState::Done => format!("is active as revision {revision}: {reason}"),
        _ => format!("was rolled back {place}: {reason}"),
    };
    format!("rollout {id} {what}")
}

pub(super) fn with_summary(ctx: &dyn DecisionContext, mut rollout: Rollout) -> Rollout {
    rollout.summary = sentence(&rollout);
    let stage_time = rollout
        .stage_time
        .and_then(|time| Duration::try_from(time).ok())
        .unwrap_or_default();
    if rollout.state() == RolloutState::Running
        && rollout.stage > 0
        && ctx.clock().now().since(time(rollout.stage_start_time)) > stage_time + DUE_WITHIN
    {
        rollout.summary += if *ctx.store_up().borrow() {
            ", and has had too little traffic to continue"
        } else {
            ", and is waiting for the store to become available"
        };
    }
    if rollout.is_open() {
        ctx.rollouts().add_counts(&mut rollout);
    }
    rollout
}

/// Returns all rollouts with their summaries, newest first.
pub(crate) fn shown(ctx: &dyn DecisionContext) -> Vec<Rollout> {
    super::all(ctx.journal(), |_| true)
        .into_iter()
        .rev()
        .map(|one| with_summary(ctx, one))
        .collect()
}

pub(crate) fn lately_taken_back(ctx: &dyn StateContext) -> Vec<Rollout> {
    let recent = super::all(ctx.journal(), |one| {
        ctx.clock().now().since(one.time()) < LATELY
    });
    let found = recent.iter().enumerate().filter(|(at, one)| {
        one.state() == RolloutState::TakenBack
            && recent[at + 1..]
                .iter()
                .all(|later| later.owners != one.owners)
    });
    found.map(|(_, one)| one.clone()).collect()
}

/// Returns the rollouts that an operator should know about: those in progress and those recently
/// rolled back.
pub(crate) fn problems(ctx: &dyn DecisionContext) -> Vec<Rollout> {
    super::open(ctx)
        .into_iter()
        .chain(lately_taken_back(ctx))
        .map(|one| with_summary(ctx, one))
        .collect()
}
