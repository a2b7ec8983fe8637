//! Judges one backend: ended trials, evidence, new trials.

use std::time::Duration;

use breaker_core::{
    Breaker, BreakerPolicy, Circuit, Timestamp, Verdict,
    breaker::{Happening, Input, StateName},
    evidence::CONVICT_SCORE,
    queue::Slowness,
    vantage::{awaits_reports, judge},
};
use tokio::time::Instant;

use super::{CALM, Coordinator, HOT, SPACING};
use crate::{
    agents::stream::asking,
    api::board::Seen,
    clock::jitter,
    config::Fleet,
    decide::{
        commit::{ATTEMPTS, Attempt, BackendRecord},
        drills,
    },
    events,
    store::{BackendState, ReplicaView, StoreError},
};

impl Coordinator {
    /// Decides about one backend; returns when to look again.
    pub(super) async fn decide(
        &mut self,
        state: BackendState,
        fleet: &Fleet,
    ) -> Result<Duration, StoreError> {
        let policy = &*self.policy_now(fleet, &state.name);
        let mut figures = self.figures(&state);
        self.count_agents(&mut figures);
        self.judge_endpoints(&state, fleet, &figures).await;
        let mut known = BackendRecord::of(state);
        known.publish(&self.plane, policy);
        self.undo_drill(&mut known, policy).await?;
        self.take_back_trials(&known, policy);
        self.end_trials(&mut known, policy, &figures).await?;
        let slowness = self.slowness(&known, &figures);
        let (verdict, wake_at) = self.tick(&mut known, policy, &figures, slowness).await?;
        self.stand_in(&mut known, policy, fleet, &figures).await?;
        self.grant_trials(&mut known, policy).await?;
        self.close_unwanted(&mut known, policy, fleet, &figures)
            .await?;
        let now = self.plane.clock.now();
        let memory = self.memory.entry(known.name.clone()).or_default();
        memory.learn(&known.breaker, &verdict.evidence, now);
        self.report_suspects(&known, &verdict, now).await;
        let (plane, name) = (&self.plane, &known.name);
        plane.candidates.look(plane, &known.breaker, name, &figures);
        // The first findings of health checks wake nobody.
        let service = fleet.config.backend(&known.name);
        let checked = service.is_some_and(|(service, _)| service.health_check.is_some());
        let idle = figures.is_idle() && !checked;
        let is_slow = !matches!(slowness, Slowness::None);
        if is_about_to_open(&known.breaker, &verdict, now) {
            self.due.hurry(&known.name, Instant::now());
        }
        let next = self.next_look(&known.breaker, &verdict, is_slow, idle, wake_at);
        self.plane.board.show(
            &known.name,
            Seen {
                breaker: known.breaker,
                last_transition: known.last_transition,
                evidence: Some(verdict.evidence),
                figures,
                wake_at,
            },
        );
        Ok(next)
    }

    /// Closes what a drill opened, once it is over, so that traffic returns.
    async fn undo_drill(
        &mut self,
        known: &mut BackendRecord,
        policy: &BreakerPolicy,
    ) -> Result<(), StoreError> {
        let service = self.plane.board.services.get(known.name.service());
        let drill = service.as_ref().and_then(|s| s.steering.drill.as_ref());
        let Some(drill) = drill.filter(|drill| drill.backend == known.name) else {
            return Ok(());
        };
        // Lost: another replica may have closed it.
        for _ in 0..ATTEMPTS {
            let now = self.plane.clock.now();
            if !drills::left_behind(drill, &known.breaker, now) {
                break;
            }
            known
                .attempt(&self.plane, policy, Input::Reset, now)
                .await?;
        }
        Ok(())
    }

    /// All replicas' views. Reporting agents are counted over all of them already.
    fn figures(&self, state: &BackendState) -> ReplicaView {
        let own = self.memory.get(&state.name).and_then(|m| m.view.clone());
        let others = state.others.iter().map(|(_, view)| view.clone());
        let mut figures: ReplicaView = own.into_iter().chain(others).sum();
        let (known, reporting) = self.plane.peers.coverage(self.plane.clock.now());
        figures.fleet.agents_known = known;
        figures.fleet.agents_reporting = reporting;
        figures
    }

    async fn tick(
        &mut self,
        known: &mut BackendRecord,
        policy: &BreakerPolicy,
        figures: &ReplicaView,
        slowness: Slowness,
    ) -> Result<(Verdict, Option<Timestamp>), StoreError> {
        self.meter_slowness(known, policy, figures, slowness)
            .await?;
        let mut attempt = 0;
        loop {
            attempt += 1;
            let now = self.plane.clock.now();
            let since = known.breaker.evidence_since();
            let mut verdict = judge(&figures.fleet, policy, since, now);
            Self::may_open_for_slowness(&mut verdict, slowness, policy);
            let is_closed = known.breaker.fleet.state() == StateName::Closed;
            if is_closed && !verdict.fleet && awaits_reports(&figures.fleet, policy, since, now) {
                asking::for_verdict(&self.plane, &known.name);
            }
            let opens = verdict.fleet || !verdict.pops.is_empty();
            let load = figures.load(&verdict.evidence.suspects, since, now);
            let input = Input::Tick {
                verdict: &verdict,
                retry_after: figures.retry_after(),
                jitter: jitter(),
                may_open: !opens || self.plane.board.may_open(&known.name, now),
                // The meter for slowness handles it.
                load: (!matches!(slowness, Slowness::Load(_))).then_some(&load),
            };
            match known.attempt(&self.plane, policy, input, now).await? {
                Attempt::Unchanged(step) => {
                    self.report_suppressed(known, &step.happenings, now).await;
                    return Ok((verdict, step.wake_at));
                }
                Attempt::Done(step) => return Ok((verdict, step.wake_at)),
                // The next look goes on from what the other replica decided.
                Attempt::Lost if attempt == ATTEMPTS => return Ok((verdict, Some(now))),
                Attempt::Lost => {}
            }
        }
    }

    fn next_look(
        &self,
        breaker: &Breaker,
        verdict: &Verdict,
        is_slow: bool,
        idle: bool,
        wake_at: Option<Timestamp>,
    ) -> Duration {
        // A report with a failure wakes this loop, so everyday ones need no more looks. Why a backend
        // is slow shows only to whoever watches it.
        let trouble = is_slow || verdict.evidence.overall.nats >= CONVICT_SCORE / 2.0;
        let calm = breaker
            .circuits()
            .all(|(_, c)| matches!(c, Circuit::Closed { ramp: None, .. }));
        let metered = breaker.throttle.is_some();
        let regular = match calm && !trouble && !metered {
            true if idle => self.idle,
            true => CALM,
            false => HOT,
        };
        let wake = wake_at.map_or(regular, |at| self.until(at) + Duration::from_millis(1));
        regular.min(wake).max(SPACING)
    }

    /// Writes events of suppressed trips, which change nothing and have no commit.
    async fn report_suppressed(&mut self, known: &BackendRecord, happenings: &[Happening], now: Timestamp) {
        let memory = self.memory.entry(known.name.clone()).or_default();
        if happenings.is_empty() || !memory.shadowed(now) {
            return;
        }
        let (news, _) = events::of_step(&self.plane, &known.name, &known.breaker, happenings, None);
        events::tell(&self.plane, &known.name, known.breaker.version, happenings);
        self.plane.append(known.name.clone(), news).await;
    }

    /// Writes events about agents whose failures no other agent confirms, while the backend
    /// admits requests.
    async fn report_suspects(&mut self, known: &BackendRecord, verdict: &Verdict, now: Timestamp) {
        if known.breaker.fleet.state() != StateName::Closed {
            return;
        }
        let memory = self.memory.entry(known.name.clone()).or_default();
        let new = memory.new_suspects(&verdict.evidence, now);
        if new.is_empty() {
            return;
        }
        for suspect in &new {
            tracing::warn!(
                backend = %known.name, agent = %suspect.agent, pop = %suspect.pop,
                bad = suspect.score.bad, requests = suspect.score.requests,
                "an agent sees failures that nobody else confirms"
            );
        }
        let news = new
            .iter()
            .map(|s| events::of_suspect(&self.plane, &known.name, s))
            .collect();
        self.plane.append(known.name.clone(), news).await;
    }
}

/// Whether a closed backend has just begun to fail, and only more witnesses are missing.
fn is_about_to_open(breaker: &Breaker, verdict: &Verdict, now: Timestamp) -> bool {
    let score = &verdict.evidence.overall;
    breaker.fleet.state() == StateName::Closed
        && score.nats >= CONVICT_SCORE
        && now.since(score.onset) <= HOT
}
