//! Evaluates a change after it has become the active configuration, and undoes it if it harms
//! clients.
//!
//! The earlier stages cannot test fleet-wide limits, and may see too few requests for a quiet
//! service. Every change is therefore watched for one more stage at all agents. Services that are
//! still not verified then are watched in the background, which delays nobody.

use std::{cmp::Reverse, collections::BTreeSet, time::Duration};

use fleet_config::model::{self, Service};
use fleet_rules::{
    breaker::StateName,
    rollout::{Evidence, Finding, Limits, Reference, StageEvaluator, UNAFFECTED},
};
use rampmeter_api::{
    convert::timestamp,
    v1::{self, WatchState},
};

use super::{
    LONGEST, all,
    describe::{self, is_in_background},
    plan::{Plan, staged_file},
    scope::{LimitChanges, has_capacity},
    settled::Settled,
    store, unchecked, update_file,
};
use crate::decisions::rollouts::MOST_STAGE_TIMES;
use crate::{
    decisions::{
        DecisionContext,
        config_changes::{ApplyError, undo},
        health_checks,
    },
    grpc_errors::shorten,
    state::{
        StateContext,
        config::ActiveConfig,
        events::Caller,
        journal::{Record, time},
    },
};

/// The maximum number of changes that are watched in the background. Beyond this number,
/// [`displaced`] chooses a watch to end.
const MAX_WATCHED: usize = 32;

/// The name that the configuration history shows as the author of an automatic rollback.
const ACTOR: &str = "rampmeter";

/// What this replica remembers while it watches one change.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// The services that have lost a backend during the watch. Their rejections stay in the counts
    /// after the backend has recovered.
    disrupted: BTreeSet<String>,
}

/// Returns the record of a watch that begins now.
pub(super) fn begin(ctx: &StateContext, settings: model::Rollout) -> v1::RolloutWatch {
    let now = ctx.clock.now();
    let mut watch = v1::RolloutWatch::default();
    watch.set_state(WatchState::FinalStage);
    watch.update_time = Some(timestamp(now));
    watch.end_time = Some(timestamp(
        now + settings.watch_time.max(settings.stage_time),
    ));
    watch
}

impl Watch {
    /// Returns the evidence for the services that are still watched, with their baselines from
    /// before the commit.
    pub(super) fn prepare(
        &mut self,
        ctx: &DecisionContext,
        rollout: &v1::Rollout,
        plan: &Plan,
        live: &ActiveConfig,
        mut reported: Evidence,
    ) -> Evidence {
        let scope = &plan.scope;
        let min_requests = f64::from(scope.settings().min_requests.max(1));
        let settled = Settled::read(ctx, &rollout.id);
        let settled = settled.names();
        let mut evidence = Evidence {
            route_changes: scope.route_changes.clone(),
            ..Default::default()
        };
        for name in scope
            .watchable(&live.file)
            .filter(|name| !settled.contains(*name))
        {
            let last_stage = plan
                .last_stage
                .services
                .get(name)
                .copied()
                .unwrap_or_default();
            let mut service = reported.services.remove(name).unwrap_or_default();
            service.use_baseline(&last_stage.into_baseline(min_requests));
            if scope.changes_destination(name) {
                service.assume_healthy_baseline();
            }
            let changes = scope.limit_changes(name);
            if is_disrupted(ctx, name, live.file.service(name), changes) {
                self.disrupted.insert(name.to_owned());
            }
            let criteria = &mut service.criteria;
            criteria.reference = Reference::Past;
            criteria.is_last_chance = true;
            criteria.allows_rejections = rollout.allow_rejections;
            // New endpoints that could serve one POP may still be too small for the whole fleet.
            criteria.is_verified =
                last_stage.staged.requests >= min_requests && !scope.changes_destination(name);
            criteria.limits = if self.disrupted.contains(name) {
                Limits::default()
            } else {
                changes.effects()
            };
            criteria.fails_health_checks =
                changes.changes_health_check && fails_health_checks(ctx, &live.file, name);
            criteria.has_other_routes = scope.has_other_routes(name);
            evidence.services.insert(name.to_owned(), service);
            if let Some(last_stage) = plan.last_stage.routes.get(name) {
                let routes = reported.routes.remove(name).unwrap_or_default();
                let routes = routes.with_baseline(last_stage);
                evidence.routes.insert(name.to_owned(), routes);
            }
        }
        let sum = evidence.sum(|_, _| true);
        ctx.rollouts.show(rollout, sum.staged, sum.before);
        evidence
            .services
            .extend(reported.services.remove_entry(UNAFFECTED));
        evidence
    }
}

/// Returns whether a service has lost backends for a reason other than the change, so that its
/// requests could be rejected or moved under the old limits too.
fn is_disrupted(
    ctx: &DecisionContext,
    name: &str,
    service: &Service,
    changes: LimitChanges,
) -> bool {
    let steering = ctx.snapshots.services.get(name);
    let mut lost = service.backends.iter().map(|(region, backend)| {
        let is_drained = steering
            .as_ref()
            .is_some_and(|seen| seen.steering.drains.contains_key(region));
        is_drained
            || ctx.snapshots.get(&backend.name).is_some_and(|seen| {
                let is_down = seen.is_down()
                    || seen
                        .breaker
                        .pops
                        .values()
                        .any(|pop| pop.state() != StateName::Closed);
                seen.breaker.over.is_some()
                    || (is_down && !changes.changes_breaker && !changes.changes_health_check)
            })
    });
    if changes.effects().reroute || has_capacity(service) {
        lost.any(|is_lost| is_lost)
    } else {
        lost.all(|is_lost| is_lost)
    }
}

fn fails_health_checks(ctx: &DecisionContext, fleet: &model::Fleet, service: &str) -> bool {
    let backends = &fleet.service(service).backends;
    !backends.is_empty()
        && backends.values().all(|backend| {
            ctx.snapshots.get(&backend.name).is_some_and(|seen| {
                let unhealthy = health_checks::unhealthy(fleet, &backend.name, &seen.figures);
                health_checks::is_hopeless(fleet, &backend.name, &unhealthy, None)
            })
        })
}

/// Returns the watch that must end if `watched`, which is sorted oldest first, is too long. The owner
/// with the most watches loses its oldest, so that a busy team cannot end a quiet team's watch.
fn displaced(watched: &[v1::Rollout]) -> Option<&v1::Rollout> {
    if watched.len() <= MAX_WATCHED {
        return None;
    }
    watched.iter().min_by_key(|one| {
        Reverse(
            watched
                .iter()
                .filter(|other| other.owners == one.owners)
                .count(),
        )
    })
}

/// Stops watching the services that have had enough requests, at most once per stage time. Ends the
/// watch when no service is left or its time is up.
pub(super) async fn advance(
    ctx: &DecisionContext,
    mut rollout: v1::Rollout,
    plan: &Plan,
    evidence: &Evidence,
    evaluator: &StageEvaluator,
) {
    let settings = plan.scope.settings();
    let now = ctx.clock.now();
    let lasted = now.since(rollout.time());
    let background = all(&ctx.journal, is_in_background);
    let is_displaced = displaced(&background).is_some_and(|one| one.id == rollout.id);
    let Some(watch) = &mut rollout.watch else {
        return;
    };
    let mut services = evidence.services.keys().filter(|name| *name != UNAFFECTED);
    let is_superseded = services.clone().next().is_none();
    let is_over = is_superseded || is_displaced || now >= time(watch.end_time);
    let is_suspicious = services.any(|name| evaluator.finding(name) == Finding::Suspicious);
    let is_extended = is_suspicious && lasted < MOST_STAGE_TIMES * settings.stage_time;
    let is_due = now.since(time(watch.update_time)) >= settings.stage_time && !is_extended;
    if evaluator.suspects() || !(is_due || is_over) {
        return;
    }
    let mut settled = Settled::read(ctx, &rollout.id);
    let (pending, parts) = settled.update(&plan.scope, evidence, evaluator, lasted);
    let notes = settled.notes(parts);
    let is_unchanged = pending == watch.pending_services && notes == watch.notes;
    if !is_over && watch.state() == WatchState::Background && is_unchanged {
        return;
    }
    let mut all_notes = rollout.notes.iter().chain(&notes);
    let why = if is_superseded {
        "a later revision changed the same services"
    } else if all_notes.any(|note| unchecked::in_note(note).is_some()) {
        "the change is not fully verified"
    } else {
        "the change is verified, and no regression was found"
    };
    watch.pending_services = pending;
    watch.notes = notes;
    watch.verified = settled.verified();
    let state = if is_over || pending == 0 {
        WatchState::Ended
    } else {
        update_file(ctx, &rollout.id, |file| {
            file.verified = settled.passed;
            file.in_outage = settled.in_outage;
            file.unchecked = settled.unchecked;
        });
        WatchState::Background
    };
    record(ctx, rollout, state, why.to_owned(), None).await;
}

/// Returns the reason for a rollback that a replica committed just before it failed.
pub(super) fn unrecorded_rollback(rollout: &v1::Rollout, live: &ActiveConfig) -> Option<String> {
    let source = undo::source_of_rollback(&rollout.id);
    let change = live.changes.iter().find(|change| change.source == source);
    change.map(|change| change.reason.clone())
}

/// Undoes a harmful change.
pub(super) async fn roll_back(ctx: &DecisionContext, mut rollout: v1::Rollout, why: String) {
    let caller = Caller {
        actor: ACTOR.to_owned(),
        reason: shorten(&why, LONGEST),
        ..Caller::default()
    };
    match undo_change(ctx, &rollout, caller).await {
        Ok(()) => {
            record(ctx, rollout, WatchState::RolledBack, why, None).await;
        }
        // The next iteration of the rollout loop tries again.
        Err(ApplyError::Store(_) | ApplyError::Conflict { .. }) => {}
        Err(error) => {
            let why =
                format!("the change is harmful, but could not be rolled back ({error}): {why}");
            rollout.watch.get_or_insert_default().notes = vec![shorten(&why, LONGEST)];
            record(ctx, rollout, WatchState::Ended, why, None).await;
        }
    }
}

/// Undoes a watched change at an operator's request. The calling code must hold the rollouts' lock.
pub(crate) async fn abort_watched(
    ctx: &DecisionContext,
    rollout: v1::Rollout,
    why: String,
    caller: &Caller,
) -> Result<v1::Rollout, ApplyError> {
    undo_change(ctx, &rollout, caller.clone()).await?;
    Ok(record(ctx, rollout, WatchState::Aborted, why, Some(caller)).await)
}

/// Stops watching a change at an operator's request. The calling code must hold the rollouts' lock.
pub(crate) async fn accept_watched(
    ctx: &DecisionContext,
    mut rollout: v1::Rollout,
    why: String,
    caller: &Caller,
) -> v1::Rollout {
    note_early_end(&mut rollout, "promoted early");
    record(ctx, rollout, WatchState::Ended, why, Some(caller)).await
}

/// Ends a watch whose fleet files were lost together with the store's data.
pub(super) async fn give_up(ctx: &DecisionContext, mut rollout: v1::Rollout) {
    let why = "the previous configuration was lost, so the change is no longer watched".to_owned();
    note_early_end(&mut rollout, "the previous configuration was lost");
    record(ctx, rollout, WatchState::Ended, why, None).await;
}

/// Notes that nothing is verified if a watch ends in its final stage. After that stage, the watch
/// already has notes about the services that are still pending.
fn note_early_end(rollout: &mut v1::Rollout, reason: &str) {
    let watch = rollout.watch.get_or_insert_default();
    if watch.state() == WatchState::FinalStage {
        watch.notes.push(unchecked::whole_change(reason));
    }
}

async fn undo_change(
    ctx: &DecisionContext,
    rollout: &v1::Rollout,
    caller: Caller,
) -> Result<(), ApplyError> {
    let live = ctx.config().ok_or(ApplyError::NothingLive)?;
    if unrecorded_rollback(rollout, &live).is_some() {
        return Ok(());
    }
    let file = staged_file(&ctx.journal, rollout, &live).map_err(|_| ApplyError::Conflict {
        current: live.revision,
        expected: rollout.revision,
    })?;
    undo::roll_back(ctx, &live, [file.base_yaml, file.yaml], &rollout.id, caller).await
}

/// Changes the state of a watch, stores the rollout and records an event.
async fn record(
    ctx: &DecisionContext,
    mut rollout: v1::Rollout,
    state: WatchState,
    why: String,
    caller: Option<&Caller>,
) -> v1::Rollout {
    ctx.rollouts.add_counts(&mut rollout);
    let watch = rollout.watch.get_or_insert_default();
    watch.set_state(state);
    watch.reason = shorten(&why, LONGEST);
    let after_last_update = time(watch.update_time) + Duration::from_millis(1);
    watch.update_time = Some(timestamp(ctx.clock.now().max(after_last_update)));
    store(ctx, &rollout, describe::sentence(&rollout), caller).await;
    describe::with_summary(ctx, rollout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_team_with_too_many_watched_changes_displaces_its_own_oldest() {
        let watched = Vec::from_iter((0..=MAX_WATCHED).map(|at| {
            let mut rollout = v1::Rollout::default();
            rollout
                .owners
                .push(if at < 2 { "quiet" } else { "busy" }.to_owned());
            rollout.id = at.to_string();
            rollout
        }));
        assert_eq!(displaced(&watched[..MAX_WATCHED]), None);
        assert_eq!(displaced(&watched), Some(&watched[2]));
    }
}
