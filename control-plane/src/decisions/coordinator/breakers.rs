//! Runs one backend's controller: gathers its statistics, then commits and publishes its decisions.
//! The rules themselves are all in [`fleet_rules::controller`].

mod surroundings;

use fleet_rules::{
    BackendName, Evidence, Timestamp, TrialLease, breaker::BreakerEvent, queue::QueueState,
};

use self::surroundings::BackendSurroundings;
use super::{
    HOT,
    evaluation::{Evaluation, Next, Views, Wait},
    memory::RecentEvents,
};
use crate::{
    aggregation::{report_requests, snapshots::BackendSnapshot},
    decisions::{
        alternatives,
        commit::{Attempt, BackendRecord},
        downstream, leader,
    },
    state::{StateContext, clock::jitter, events, sessions::TrialGrant},
    store::{ReplicaView, StoreError},
};

impl Evaluation {
    /// Evaluates one backend and commits its decisions. Returns when its next evaluation is due.
    pub(super) async fn decide(
        &mut self,
        mut record: BackendRecord,
        views: Views<BackendName, ReplicaView>,
    ) -> Result<Wait, StoreError> {
        let name = &views.name;
        let figures = self.figures(&views);
        let throttles = self.throttles(&views);
        self.judge_endpoints(&views, &figures).await;
        let (ctx, fleet) = (&self.ctx, &*self.fleet);
        let others = alternatives::of(ctx.as_ref(), fleet, name, &record.breaker);
        let memory = self.memory.backends.entry(name.clone()).or_default();
        let mut now = ctx.clock.now();
        let configured = &fleet.file.service(name.service()).breaker;
        let policy = &*memory.controller.policy_for(
            configured,
            &others,
            &memory.queue,
            &record.breaker,
            now,
        );
        record.announce(ctx.as_ref(), policy);

        let has_new_endpoints = memory.follow_endpoints(fleet, name);
        let around = BackendSurroundings {
            ctx: ctx.as_ref(),
            fleet,
            name,
            health: memory.health.as_ref(),
            throttles,
            has_new_endpoints,
            is_wanted: figures.demand_milli > 0,
        };
        let waits = ctx.statistics.take_waits(name);
        let mut observed = figures.observations(jitter());
        observed.waits = Some(&waits);
        observed.latency_target = configured.latency_target;
        observed.served_share = ctx
            .concurrency_limits
            .get(name)
            .map_or(1.0, |limit| limit.share);
        observed.needs_share = ctx.concurrency_limits.needs_share(name, now);
        observed.elsewhere = others.elsewhere;
        observed.fails_for_callee = downstream::fails_for_callee(ctx.as_ref(), fleet, name);
        observed.own_view = views.own.as_ref().map(|own| &own.fleet);
        observed.check_interval = around.check_interval();
        observed.idle_interval = figures.is_idle().then_some(self.circumstances.idle);
        let recent = &mut memory.recent_events;

        let mut evaluate = memory.controller.evaluate(&observed, policy);
        while let Some(decision) = evaluate.next(&record.breaker, &around, now) {
            if decision.wants_reports {
                report_requests::for_verdict(std::sync::Arc::clone(ctx), name);
            }
            match record
                .try_commit(ctx.as_ref(), policy, decision.input, now)
                .await?
            {
                Attempt::Done(step) => {
                    evaluate.applied(&step);
                    send_leases(ctx.as_ref(), name, &step.happenings);
                }
                Attempt::Unchanged(step) => {
                    evaluate.applied(&step);
                    report_suppressed(ctx.as_ref(), &record, recent, &step.happenings, now).await;
                }
                // Another replica committed first. `record` now holds that replica's breaker state,
                // and the next iteration decides again on that basis.
                Attempt::Lost => {}
            }
            now = ctx.clock.now();
        }
        let conclusion = evaluate.finish(&record.breaker, now);
        memory
            .moved_reads
            .tell(ctx.as_ref(), name, conclusion.avoidance, now);

        // The backend's request queue is measured only from this replica's agents, so scale the
        // measurement up to the whole fleet's demand.
        let own_demand = views.own.as_ref().map_or(0, |own| own.demand_milli);
        let factor = figures.demand_milli.max(1) as f64 / own_demand.max(1) as f64;
        memory.queue = memory.controller.queue().times(factor);
        ctx.snapshots.show_queue(name, memory.queue);
        ctx.snapshots
            .show_kept_closed_by(name, conclusion.kept_closed_by);
        let mut evidence = conclusion.verdict.evidence;
        if !evidence.suspects.is_empty() {
            let is_down = ctx.snapshots.is_region_down(name.region(), now)
                || ctx.snapshots.get(name).is_some_and(|seen| seen.is_down());
            evidence.clear_confirmed_suspects(&record.breaker, is_down);
        }
        report_suspects(ctx.as_ref(), &record, recent, &evidence, now).await;
        ctx.candidates
            .evaluate(ctx.as_ref(), &record.breaker, name, &figures);
        if conclusion.is_about_to_open {
            self.next.push(Next::Hurried(name.clone()));
        }
        let seen = BackendSnapshot {
            breaker: record.breaker,
            last_transition: record.last_transition,
            evidence: Some(evidence),
            figures,
            wake_at: conclusion.wake_at,
        };
        ctx.snapshots.show(name, seen);
        // Evaluate more often while traffic fails over to this region, because it may become
        // overloaded at any moment.
        let time = if others.elsewhere.sends_callers {
            conclusion.next_evaluation.min(HOT)
        } else {
            conclusion.next_evaluation
        };
        let deadline = conclusion.wake_at;
        Ok(Wait { time, deadline })
    }

    pub(super) fn queue(&self, name: &BackendName) -> QueueState {
        let memory = self.memory.backends.get(name);
        memory.map(|memory| memory.queue).unwrap_or_default()
    }

    /// Returns whether this replica sets a backend's throttle. The throttle is derived from the
    /// concurrency limit while there is one, so the limit's leader then sets both.
    fn throttles(&self, views: &Views<BackendName, ReplicaView>) -> bool {
        let leads = self.ctx.concurrency_limits.leads(&views.name);
        leads.unwrap_or_else(|| {
            let demand = |view: &ReplicaView| view.demand_milli as f64;
            let own = (&self.ctx.name, views.own.as_ref().map_or(0.0, demand));
            let others = views.others.iter().map(|(id, view)| (id, demand(view)));
            leader::choose(others.chain([own])) == Some(own.0)
        })
    }

    /// Sums a backend's statistics over all replicas, and adds the counts of known, reporting and
    /// connected agents.
    fn figures(&self, views: &Views<BackendName, ReplicaView>) -> ReplicaView {
        let others = views.others.iter().map(|(_, view)| view);
        let mut figures: ReplicaView = views.own.iter().chain(others).cloned().sum();
        let (known, reporting) = self.ctx.peers.coverage(self.ctx.clock.now());
        figures.fleet.agents_known = known;
        figures.fleet.agents_reporting = reporting;
        let population = &self.circumstances.population;
        for pop in &mut figures.fleet.pops {
            pop.connected = population.get(&pop.pop).copied().unwrap_or_default();
        }
        figures
    }
}

/// Sends agents the trial leases (permissions to send a trial request) that a committed breaker
/// change has just granted them.
fn send_leases(ctx: &StateContext, name: &BackendName, happenings: &[BreakerEvent]) {
    for happening in happenings {
        if let BreakerEvent::TrialGranted(lease) = happening {
            send_lease(ctx, name, lease);
        }
    }
}

fn send_lease(ctx: &StateContext, name: &BackendName, lease: &TrialLease) {
    ctx.metrics.trials.add(1);
    let grant = TrialGrant {
        backend: name.clone(),
        lease: lease.id.clone(),
        expires: lease.expires,
    };
    let session = ctx.sessions.get(&lease.agent);
    let sent = session.is_some_and(|s| s.grants.try_send(grant).is_ok());
    if !sent {
        // No retry is needed, because the undelivered trial lease (permission to send a trial
        // request) expires, and another agent then gets a new one.
        tracing::warn!(agent = %lease.agent, backend = %name, "could not deliver a trial lease to its agent");
    }
}

/// Records an event when a breaker met the conditions to open but was kept from opening. The event
/// is written separately, because the breaker's state did not change and so there is no commit to
/// carry it.
async fn report_suppressed(
    ctx: &StateContext,
    record: &BackendRecord,
    recent: &mut RecentEvents,
    happenings: &[BreakerEvent],
    now: Timestamp,
) {
    // Every replica sees that the breaker was kept from opening, but only the replica whose name
    // sorts first records the event.
    if happenings.is_empty() || !ctx.peers.is_first(&ctx.name) || !recent.shadowed(now) {
        return;
    }
    let (news, _) = events::of_step(ctx, &record.name, &record.breaker, happenings, None);
    events::tell(ctx, &record.name, record.breaker.version, happenings);
    events::append(ctx, record.name.clone(), news).await;
}

/// Records an event for each agent that reports failures of a backend which no other agent
/// confirms.
async fn report_suspects(
    ctx: &StateContext,
    record: &BackendRecord,
    recent: &mut RecentEvents,
    evidence: &Evidence,
    now: Timestamp,
) {
    let mut new = recent.new_suspects(evidence, now);
    // Keep only the agents that are connected to this replica, because the other replicas record
    // the events about their own agents.
    new.retain(|suspect| ctx.sessions.get(&suspect.agent).is_some());
    if new.is_empty() {
        return;
    }
    for suspect in &new {
        tracing::warn!(
            backend = %record.name, agent = %suspect.agent, pop = %suspect.pop,
            bad = suspect.score.bad, requests = suspect.score.requests,
            "an agent reports failures that no other agent confirms"
        );
    }
    let news = new
        .iter()
        .map(|s| events::of_suspect(ctx, &record.name, s))
        .collect();
    events::append(ctx, record.name.clone(), news).await;
}
