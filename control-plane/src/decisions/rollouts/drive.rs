//! Drives each rollout: rolls it back or advances it to the next stage.
//!
//! Every replica collects and evaluates the agents' reports, but only the replica whose name sorts
//! first acts on them. While the store is unreachable, each replica may roll back based on its own
//! agents' reports, and no replica advances to the next stage.

use crate::decisions::rollouts::MOST_STAGE_TIMES;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_rules::{
    PopId,
    rollout::{Candidate, EVERY, Evidence, Finding, Reference, StageEvaluator, Stages, UNAFFECTED},
};
use prost::Message;
use rampmeter_api::{
    convert::timestamp,
    v1::{self, RolloutState},
};
use tokio::time::Instant;

use super::{
    all, describe, finish, new_endpoints,
    plan::{NoPlan, Plan},
    scope::{Scope, overlap},
    set_state,
    stage::{is_tested_by, takes_part},
    store, unchecked, unfinished,
    watch::{self, Watch},
};
use crate::{
    aggregation::route_usage,
    decisions::DecisionContext,
    state::{
        config::ActiveConfig,
        journal::{self, Journal, Record, time},
        shutdown::pause,
    },
};

/// How long to wait for the agents' first reports after a rollout stage begins. The wait is doubled
/// if there are other replicas, because their agents' reports take twice as long to arrive.
const REPORTED_WITHIN: Duration = Duration::from_millis(1100);

/// How long a rollout waits for agents to connect, for example after this replica has started,
/// before it concludes that no agent can test the new fleet file.
const CONNECTED_WITHIN: Duration = Duration::from_secs(30);

/// How long to wait for a rollout's fleet file to arrive from another replica before the file is
/// considered lost.
const ARRIVES_WITHIN: Duration = Duration::from_secs(10);

/// The number of requests that the last stage waits for if a service with traffic loses a route.
const FEW_REQUESTS: f64 = 3.0;

/// This replica's evaluation of one rollout.
struct Driver {
    ctx: Arc<DecisionContext>,
    /// The time at which this replica started.
    started: Instant,
    /// The stage under evaluation, and the time at which this replica first saw that stage.
    stage: u32,
    since: Instant,
    evaluator: StageEvaluator,
    watch: Watch,
}

/// The reports of all replicas' agents for one stage.
struct Results {
    evidence: Evidence,
    candidates: Vec<Candidate>,
    /// Whether this replica's name sorts first among those that evaluate the rollout.
    is_leader: bool,
}

/// Advances or rolls back rollouts until the process exits.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let mut decisions = ctx.journal.decisions_changed.subscribe();
    let mut configs = ctx.active_config.subscribe();
    let started = Instant::now();
    let mut drivers = BTreeMap::<String, Driver>::new();
    loop {
        tokio::select! {
            biased;
            goes_on = pause(ctx.as_ref(), EVERY) => if !goes_on { return },
            _ = decisions.changed() => {}
            _ = configs.changed() => {}
            () = ctx.rollouts.file_wanted.notified() => {}
        }
        let _turn = ctx.rollouts.turn.lock().await;
        let is_shared =
            !unfinished(ctx.as_ref()).is_empty() && journal::catch_up(ctx.as_ref()).await;
        ctx.rollouts.follow(ctx.as_ref()).await;
        remove_files(&ctx.journal);
        let rollouts = unfinished(ctx.as_ref());
        drivers.retain(|id, _| rollouts.iter().any(|one| one.id == *id));
        for rollout in rollouts {
            let driver = drivers.entry(rollout.id.clone()).or_insert_with(|| Driver {
                ctx: ctx.clone(),
                started,
                stage: 0,
                since: Instant::now(),
                evaluator: StageEvaluator::default(),
                watch: Watch::default(),
            });
            // An earlier rollout's turn may have fetched a newer copy of this record.
            let is_current = ctx.journal.lock().rollouts.get(&rollout.id) == Some(&rollout);
            if let Some(live) = ctx.config().filter(|_| is_current) {
                driver.turn(rollout, &live, is_shared).await;
            }
        }
    }
}

/// Removes the fleet files of finished rollouts from the journal.
fn remove_files(journal: &Journal) {
    let mut tables = journal.lock();
    let ended = tables.staged_files.all().filter(|file| {
        tables
            .rollouts
            .get(&file.rollout)
            .is_some_and(|of| !of.is_open() && !of.is_watched())
    });
    for key in Vec::from_iter(ended.map(Record::key)) {
        tables.staged_files.remove(&key);
    }
}

/// Combines this replica's reports for a rollout with those of the other replicas.
fn collect(ctx: &DecisionContext, rollout: &v1::Rollout, scope: &Scope) -> Option<Results> {
    let own = ctx.rollouts.gather(ctx, rollout)?;
    ctx.shared_resources.hurry();
    let others = ctx.shared_resources.of_others(|usage| {
        let encoded = usage.rollouts.iter().chain([&usage.stage]);
        encoded
            .flat_map(|bytes| v1::StageSnapshot::decode(&bytes[..]))
            .find(|theirs| theirs.rollout == rollout.id)
    });
    let is_leader = others.iter().all(|(replica, _)| *replica > ctx.name);
    let mut evidence = Evidence::default();
    let mut candidates = Vec::new();
    let snapshots = others.into_iter().map(|(_, theirs)| theirs).chain([own]);
    for mut snapshot in snapshots.filter(|of| of.stage == describe::stage_of(rollout)) {
        candidates.extend(snapshot.candidates.drain(..).map(Candidate::from));
        evidence.merge(snapshot.into());
    }
    evidence
        .services
        .retain(|name, _| name == UNAFFECTED || scope.affects(name));
    evidence.route_changes = scope.route_changes.clone();
    for (name, service) in &mut evidence.services {
        service.criteria.allows_rejections = rollout.allow_rejections;
        service.criteria.ignores_failover = scope.changes_preferred_region(name);
    }
    Some(Results {
        evidence,
        candidates,
        is_leader,
    })
}

/// Sets how each service is evaluated in a stage before the commit.
fn set_criteria(
    ctx: &DecisionContext,
    rollout: &v1::Rollout,
    scope: &Scope,
    evidence: &mut Evidence,
) {
    let mut pops = <[BTreeSet<PopId>; 2]>::default();
    for (_, agent) in ctx.peers.agents() {
        if takes_part(&agent.version) {
            pops[usize::from(is_tested_by(rollout, &agent.agent, &agent.pop))].insert(agent.pop);
        }
    }
    for (name, service) in &mut evidence.services {
        if service.others.requests == 0.0 || !scope.has_control_group(name, &pops) {
            service.criteria.reference = Reference::OtherRegions;
        }
        service.criteria.is_last_chance =
            rollout.stage == describe::stages(rollout) && scope.may_lose_requests(name);
    }
}

/// Returns the ID of an older rollout that overlaps this one. Two such rollouts exist only if
/// different replicas started them at the same time.
fn older_rival(ctx: &DecisionContext, rollout: &v1::Rollout, scope: &Scope) -> Option<String> {
    let ids = all(&ctx.journal, v1::Rollout::is_open)
        .into_iter()
        .map(|one| one.id);
    ids.take_while(|id| *id != rollout.id).find(|id| {
        ctx.rollouts
            .plan(id)
            .is_ok_and(|plan| overlap(&plan.scope.reach, &scope.reach))
    })
}

impl Driver {
    async fn turn(&mut self, rollout: v1::Rollout, live: &Arc<ActiveConfig>, is_shared: bool) {
        let ctx = &*self.ctx.clone();
        if self.stage != describe::stage_of(&rollout) {
            self.stage = describe::stage_of(&rollout);
            self.since = Instant::now();
            self.evaluator.begin_stage();
        }
        let plan = match ctx.rollouts.plan(&rollout.id) {
            Ok(plan) => plan,
            Err(why) if is_shared => return self.end_without_plan(rollout, live, why).await,
            Err(_) => return,
        };
        let Some(results) = collect(ctx, &rollout, &plan.scope) else {
            return;
        };
        if rollout.is_open() {
            return self
                .evaluate_stage(rollout, &plan, results, is_shared)
                .await;
        }
        let mut evidence = self
            .watch
            .prepare(ctx, &rollout, &plan, live, results.evidence);
        let verdict = self.verdict(&plan, &mut evidence);
        if results.is_leader && is_shared && self.since.elapsed() >= self.report_delay() {
            match verdict.or_else(|| watch::unrecorded_rollback(&rollout, live)) {
                Some(why) => watch::roll_back(ctx, rollout, why).await,
                None => watch::advance(ctx, rollout, &plan, &evidence, &self.evaluator).await,
            }
        }
    }

    /// Returns the reason to roll the change back, if there is one.
    fn verdict(&mut self, plan: &Plan, evidence: &mut Evidence) -> Option<String> {
        plan.intent.apply_to(evidence);
        let why = self.evaluator.verdict(evidence, self.ctx.clock.now())?;
        Some(plan.intent.explain(why, evidence, &self.evaluator))
    }

    fn report_delay(&self) -> Duration {
        REPORTED_WITHIN * (1 + u32::from(self.ctx.peers.has_others(&self.ctx.name)))
    }

    async fn evaluate_stage(
        &mut self,
        rollout: v1::Rollout,
        plan: &Plan,
        results: Results,
        is_shared: bool,
    ) {
        let ctx = &*self.ctx.clone();
        let Results {
            mut evidence,
            candidates,
            is_leader,
        } = results;
        set_criteria(ctx, &rollout, &plan.scope, &mut evidence);
        let sum = evidence.sum(|name, _| name != UNAFFECTED);
        ctx.rollouts.show(&rollout, sum.staged, sum.others);
        let verdict = self.verdict(plan, &mut evidence);
        // Rollouts advance one at a time, so that an agent's rejection of a combined file can be
        // traced to the change that was added last.
        if !evidence.refusal.is_empty() {
            ctx.rollouts.expect_change();
        }
        let has_heard =
            self.since.elapsed().min(ctx.rollouts.unchanged_for()) >= self.report_delay();
        if let Some(rival) = older_rival(ctx, &rollout, &plan.scope).filter(|_| is_shared) {
            set_state(
                ctx,
                rollout,
                RolloutState::Superseded,
                format!("by rollout {rival}"),
                None,
            )
            .await;
        } else if let Some(why) = verdict.filter(|_| is_leader || !is_shared) {
            set_state(ctx, rollout, RolloutState::TakenBack, why, None).await;
        } else if is_leader
            && is_shared
            && has_heard
            && !self.evaluator.suspects()
            && rollout.state() == RolloutState::Running
        {
            match rollout.stage {
                0 => self.choose(rollout, candidates).await,
                _ => self.go_on(rollout, plan, &evidence).await,
            }
        }
    }

    /// Ends a rollout that cannot continue.
    async fn end_without_plan(&self, mut rollout: v1::Rollout, live: &ActiveConfig, why: NoPlan) {
        let ctx = &*self.ctx;
        let (state, why) = match why {
            NoPlan::Missing if self.since.elapsed() <= ARRIVES_WITHIN => return,
            _ if rollout.is_watched() => return watch::give_up(ctx, rollout).await,
            // The rollout's fleet file has just become active. Wait, so that the replica that
            // applied the file can mark the rollout as done. This replica steps in only after the
            // wait, in case that replica has died.
            NoPlan::Applied if ctx.clock.now().since(live.applied) < 2 * REPORTED_WITHIN => {
                return;
            }
            NoPlan::Applied => {
                let has_passed = ctx
                    .journal
                    .lock()
                    .staged_files
                    .get(&rollout.id)
                    .is_some_and(|file| file.last_stage.is_some());
                rollout.watch =
                    has_passed.then(|| watch::begin(ctx, live.file.rollout.unwrap_or_default()));
                if !has_passed {
                    let note = unchecked::whole_change("applied before the stages ended");
                    rollout.notes.push(note);
                }
                rollout.revision = live.revision;
                (RolloutState::Done, "its fleet file was applied".to_owned())
            }
            NoPlan::Conflict => (
                RolloutState::Superseded,
                format!("by revision {}", live.revision),
            ),
            NoPlan::Missing => (
                RolloutState::Superseded,
                "by a restart that lost the rollout's fleet file".to_owned(),
            ),
        };
        set_state(ctx, rollout, state, why, None).await;
    }

    async fn choose(&self, mut rollout: v1::Rollout, mut candidates: Vec<Candidate>) {
        let ctx = &*self.ctx;
        if candidates.is_empty() {
            let may_come = self.started.elapsed() < CONNECTED_WITHIN
                || !ctx.peers.missing().is_empty()
                || (self.since.elapsed() < CONNECTED_WITHIN
                    && ctx
                        .peers
                        .agents()
                        .iter()
                        .any(|(_, agent)| takes_part(&agent.version)));
            if !may_come {
                let reason = "no connected agent supports staged rollouts";
                rollout.notes.push(unchecked::whole_change(reason));
                // Complete the rollout without stages. An error can be ignored, because the next
                // iteration of the rollout loop tries again.
                let why = "no stages were run".to_owned();
                let _ = finish(ctx, rollout, None, Vec::new(), why, None).await;
            }
            return;
        }
        if candidates.iter().all(|agent| agent.affected < 1.0) {
            candidates
                .iter_mut()
                .for_each(|agent| agent.affected = agent.requests);
        }
        let stages = Stages::choose(&candidates);
        rollout.agents = stages.agents;
        rollout.pop = stages.pop.unwrap_or_default();
        self.next_stage(rollout).await;
    }

    async fn go_on(&self, rollout: v1::Rollout, plan: &Plan, evidence: &Evidence) {
        let ctx = &*self.ctx;
        let needs_requests = evidence.services.iter().any(|(name, service)| {
            let has_untested_routes = plan.scope.reach.changed.contains(name.as_str())
                && service.staged.requests < FEW_REQUESTS
                && service.others.requests > 0.0;
            service.criteria.is_last_chance
                && (has_untested_routes
                    || self.evaluator.awaits_requests(name)
                    || self.evaluator.finding(name) == Finding::Suspicious)
        });
        let stage_times = if needs_requests { MOST_STAGE_TIMES } else { 1 };
        let lasted = ctx.clock.now().since(time(rollout.stage_start_time));
        if lasted < stage_times * plan.scope.settings().stage_time {
            return;
        }
        if rollout.stage < describe::stages(&rollout) {
            return self.next_stage(rollout).await;
        }
        let endpoints = new_endpoints::evaluate(ctx, &rollout, &plan.scope);
        if endpoints.must_wait {
            return;
        }
        if let Some(why) = endpoints.unreachable {
            set_state(ctx, rollout, RolloutState::TakenBack, why, None).await;
            return;
        }
        let Some(live) = ctx.config() else { return };
        let traffic = route_usage::by_route(ctx, &live, &ctx.shared_resources.other_replicas());
        let has_traffic = |key| traffic.contains_key(&key);
        let mut parts = unchecked::after_stages(plan, evidence, &self.evaluator, has_traffic);
        parts.extend(endpoints.untested);
        let last_stage = plan.scope.needs_watch().then(|| evidence.into());
        let why = "its stages showed no regression".to_owned();
        // An error can be ignored, because the next iteration of the rollout loop tries again.
        let _ = finish(ctx, rollout, last_stage, parts, why, None).await;
    }

    async fn next_stage(&self, mut rollout: v1::Rollout) {
        rollout.stage += 1;
        rollout.stage_start_time = Some(timestamp(self.ctx.clock.now()));
        store(
            self.ctx.as_ref(),
            &rollout,
            describe::sentence(&rollout),
            None,
        )
        .await;
    }
}
