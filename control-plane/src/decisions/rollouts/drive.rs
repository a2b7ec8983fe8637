//! Drives a rollout: rolls it back or advances it to the next stage.
//!
//! Every replica collects and evaluates the agents' reports, but only the replica whose name sorts
//! first acts on them. While the store is unreachable, each replica may roll back based on its own
//! agents' reports, and no replica advances to the next stage.

use std::{sync::Arc, time::Duration};

use breaker_core::rollout::{Candidate, EVERY, Evidence, StageEvaluator, Stages};
use prost::Message;
use rampmeter_api::{
    convert::timestamp,
    v1::{self, RolloutState},
};
use tokio::time::Instant;

use super::{
    describe, finish, open, revision_of, scope::Scope, set_state, stage::takes_part, store,
};
use crate::{
    decisions::DecisionContext,
    state::{
        config::{self, ActiveConfig},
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

/// The maximum time that a rollout's last stage waits to see enough requests, as a multiple of the
/// configured stage duration.
const MOST_STAGE_TIMES: u32 = 5;

struct Driver {
    ctx: Arc<dyn DecisionContext>,
    started: Instant,
    /// The services affected by the current rollout, or `None` until its fleet file has been read.
    scope: Option<Scope>,
    /// The ID and stage number of the rollout that this replica is evaluating. `since` is the time
    /// at which this replica first saw that stage.
    watched: (String, u32),
    since: Instant,
    judge: StageEvaluator,
}

/// Advances or rolls back rollouts until the process exits.
pub(crate) async fn run(ctx: Arc<dyn DecisionContext>) {
    let mut decisions = ctx.journal().decisions_changed.subscribe();
    let now = Instant::now();
    let mut driver = Driver {
        ctx: ctx.clone(),
        started: now,
        scope: None,
        watched: Default::default(),
        since: now,
        judge: StageEvaluator::default(),
    };
    loop {
        tokio::select! {
            goes_on = pause(ctx.as_ref(), EVERY) => if !goes_on { return },
            _ = decisions.changed() => {}
        }
        let _turn = ctx.rollouts().turn.lock().await;
        let is_shared = !open(ctx.as_ref()).is_empty() && journal::catch_up(ctx.as_ref()).await;
        ctx.rollouts().follow(ctx.as_ref());
        remove_files(ctx.journal());
        let mut open = open(ctx.as_ref()).into_iter();
        let Some((first, live)) = open.next().zip(ctx.config()) else {
            driver.scope = None;
            continue;
        };
        for later in open.filter(|_| is_shared) {
            set_state(
                ctx.as_ref(),
                later,
                RolloutState::Superseded,
                format!("by rollout {}", first.id),
                None,
            )
            .await;
        }
        driver.turn(first, &live, is_shared).await;
    }
}

/// Removes the fleet files of finished rollouts from the journal.
fn remove_files(journal: &Journal) {
    let mut tables = journal.lock();
    let ended = tables.staged_files.all().filter(|file| {
        tables
            .rollouts
            .get(&file.rollout)
            .is_some_and(|of| !of.is_open())
    });
    for key in Vec::from_iter(ended.map(Record::key)) {
        tables.staged_files.remove(&key);
    }
}

impl Driver {
    async fn turn(&mut self, rollout: v1::Rollout, live: &ActiveConfig, is_shared: bool) {
        let ctx = &*self.ctx.clone();
        self.scope.take_if(|_| self.watched.0 != rollout.id);
        if self.watched != (rollout.id.clone(), rollout.stage) {
            self.watched = (rollout.id.clone(), rollout.stage);
            self.since = Instant::now();
            self.judge = StageEvaluator::default();
        }
        if self.scope.is_none() && config::digest(&live.yaml) == rollout.base_digest {
            self.scope = revision_of(ctx.journal(), &rollout)
                .await
                .map(|next| Scope::new(live.file.clone(), next.file));
        }
        let gathered = self
            .scope
            .as_ref()
            .and_then(|scope| Some((scope, ctx.rollouts().gather(ctx, &rollout, scope)?)));
        let Some((scope, own)) = gathered else {
            return self.end_if_outdated(rollout, live, is_shared).await;
        };
        ctx.shared_resources().hurry();
        let others = ctx.shared_resources().of_others(|usage| {
            v1::StageRegister::decode(&*usage.stage)
                .ok()
                .filter(|theirs| theirs.rollout == rollout.id)
        });
        let acts = !is_shared || others.iter().all(|(replica, _)| *replica > *ctx.name());
        let mut evidence = Evidence::default();
        let mut candidates = Vec::new();
        for mut register in others
            .into_iter()
            .map(|(_, theirs)| theirs)
            .chain([own])
            .filter(|of| of.stage == rollout.stage)
        {
            candidates.extend(register.candidates.drain(..).map(Candidate::from));
            evidence.merge(register.into());
        }
        ctx.rollouts().show(evidence.sum(|_, _| true));
        for (_, removed) in evidence
            .services
            .iter_mut()
            .filter(|(name, _)| scope.is_removed(name))
        {
            removed.staged.unrouted = 0.0;
        }
        let verdict = self.judge.verdict(&evidence, ctx.clock().now());
        let has_heard = self.since.elapsed()
            >= REPORTED_WITHIN * (1 + u32::from(ctx.peers().has_others(ctx.name())));
        if let Some(why) = verdict.filter(|_| acts) {
            set_state(ctx, rollout, RolloutState::TakenBack, why, None).await;
        } else if acts
            && is_shared
            && has_heard
            && !self.judge.suspects()
            && rollout.state() == RolloutState::Running
        {
            match rollout.stage {
                0 => self.choose(rollout, candidates).await,
                _ => self.go_on(rollout, scope, &evidence).await,
            }
        }
    }

    /// Ends a rollout that cannot continue for one of these reasons: its fleet file is already
    /// active, a different file has been applied, or its fleet file has been lost.
    async fn end_if_outdated(&self, rollout: v1::Rollout, live: &ActiveConfig, is_shared: bool) {
        let ctx = &*self.ctx;
        let digest = config::digest(&live.yaml);
        let (state, why) = match () {
            () if !is_shared => return,
            // The rollout's fleet file has just become active. Wait, so that the replica that
            // applied the file can mark the rollout as done. This replica steps in only after the
            // wait, in case that replica has died.
            () if digest == rollout.digest
                && ctx.clock().now().since(live.applied) < 2 * REPORTED_WITHIN =>
            {
                return;
            }
            () if digest == rollout.digest => {
                (RolloutState::Done, "its fleet file was applied".to_owned())
            }
            () if digest != rollout.base_digest && live.revision >= rollout.revision => (
                RolloutState::Superseded,
                format!("by revision {}", live.revision),
            ),
            () if self.since.elapsed() > ARRIVES_WITHIN => (
                RolloutState::Superseded,
                "by a restart that lost the rollout's fleet file".to_owned(),
            ),
            () => return,
        };
        set_state(ctx, rollout, state, why, None).await;
    }

    async fn choose(&self, mut rollout: v1::Rollout, mut candidates: Vec<Candidate>) {
        let ctx = &*self.ctx;
        if candidates.is_empty() {
            let may_come = self.started.elapsed() < CONNECTED_WITHIN
                || !ctx.peers().missing().is_empty()
                || (self.since.elapsed() < CONNECTED_WITHIN
                    && ctx
                        .peers()
                        .agents()
                        .iter()
                        .any(|(_, agent)| takes_part(&agent.version)));
            if !may_come {
                rollout
                    .notes
                    .push("not verified: no connected agent supports staged rollouts".to_owned());
                // Complete the rollout without stages. An error can be ignored, because the next
                // iteration of the rollout loop tries again.
                let _ = finish(ctx, rollout, "no stages were run".to_owned(), None).await;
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

    async fn go_on(&self, mut rollout: v1::Rollout, scope: &Scope, evidence: &Evidence) {
        let ctx = &*self.ctx;
        let settings = scope.settings();
        let requests = scope.requests(evidence);
        let lasted = ctx.clock().now().since(time(rollout.stage_start_time));
        if lasted < settings.stage_time {
            return;
        }
        if rollout.stage < describe::stages(&rollout) {
            self.next_stage(rollout).await;
        } else if requests >= settings.min_requests.into() {
            rollout.notes.extend(scope.unproven(evidence));
            let _ = finish(
                ctx,
                rollout,
                format!("{requests:.0} requests in its last stage showed no regression"),
                None,
            )
            .await;
        } else if self.since.elapsed() >= MOST_STAGE_TIMES * settings.stage_time {
            let why = format!(
                "too little traffic to evaluate the change ({requests:.0} of {} required \
                 requests): lower rollout.min_requests, or apply the file with --skip-stages",
                settings.min_requests
            );
            set_state(ctx, rollout, RolloutState::TakenBack, why, None).await;
        }
    }

    async fn next_stage(&self, mut rollout: v1::Rollout) {
        rollout.stage += 1;
        rollout.stage_start_time = Some(timestamp(self.ctx.clock().now()));
        store(
            self.ctx.as_ref(),
            &rollout,
            describe::sentence(&rollout),
            None,
        )
        .await;
    }
}
