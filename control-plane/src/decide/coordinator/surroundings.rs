//! Context of a decision about one backend: whether other regions can serve, which agents could
//! confirm failures, and whether it is slow because of load.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use breaker_core::{
    BackendName, BreakerPolicy, Mode, PopId, Timestamp, TripReason, Verdict,
    breaker::Input,
    evidence::CONVICT_SCORE,
    queue::{Flow, SPAN, Slowness},
};
use tokio::time::Instant;

use super::{Coordinator, policy};
use crate::{
    config::Fleet,
    decide::commit::{ATTEMPTS, Attempt, BackendRecord},
    store::{ReplicaView, StoreError},
};

/// Interval at which agents are counted by POP.
const COUNTED: Duration = Duration::from_secs(1);

/// Shares of a metered backend that differ by less are not worth a commit that every
/// agent gets.
const SHARE_STEP: f64 = 0.02;

/// Connected agents by POP.
#[derive(Debug, Default)]
pub(super) struct Population {
    pops: BTreeMap<PopId, u32>,
    counted: Option<Instant>,
}

impl Population {
    /// The share of agents in `which` POPs among those in `of` POPs.
    pub(super) fn share(&self, of: impl Fn(&PopId) -> bool, which: impl Fn(&PopId) -> bool) -> f64 {
        let all = self.pops.iter().filter(|(pop, _)| of(pop));
        let (part, all) = all.fold((0, 0), |(part, all), (pop, agents)| {
            (part + if which(pop) { *agents } else { 0 }, all + agents)
        });
        f64::from(part) / f64::from(all.max(1))
    }
}

impl Coordinator {
    /// The policy in force, which differs while no other region can serve.
    pub(super) fn policy_now<'a>(
        &self,
        fleet: &'a Fleet,
        name: &BackendName,
    ) -> Cow<'a, BreakerPolicy> {
        let policy = policy(fleet, name);
        match self.others_can_serve(fleet, name) {
            true => Cow::Borrowed(policy),
            false => Cow::Owned(policy.alone()),
        }
    }

    /// Whether another region of the service admits requests and is healthy.
    fn others_can_serve(&self, fleet: &Fleet, name: &BackendName) -> bool {
        let Some((service, _)) = fleet.config.backend(name) else {
            return false;
        };
        let now = self.plane.clock.now();
        let steered = self.plane.board.services.get(name.service());
        let mut others = service.backends.iter().filter(|(_, b)| b.name != *name);
        others.any(|(region, backend)| {
            let drained = steered.as_ref().is_some_and(|steered| {
                let drain = steered.steering.drains.get(region);
                drain.is_some_and(|drain| drain.expires > now)
            });
            let hopeless = self.is_hopeless(fleet, &backend.name, None);
            !drained && !hopeless && self.serves(fleet, &backend.name, now)
        })
    }

    fn serves(&self, fleet: &Fleet, name: &BackendName, now: Timestamp) -> bool {
        let Some(seen) = self.plane.board.get(name) else {
            // Not judged yet, so it counts as healthy.
            return true;
        };
        let policy = policy(fleet, name);
        // If one URL or caller causes the failures, the region is healthy.
        let calm = seen.evidence.as_ref().is_none_or(|evidence| {
            evidence.overall.nats < CONVICT_SCORE / 2.0 || evidence.blamed.is_some()
        });
        let held_open = seen.breaker.mode(policy) == Mode::ForcedOpen;
        calm && !held_open && seen.breaker.admission(policy, None, now) > 0.0
    }

    /// Adds the number of connected agents to each POP's view.
    pub(super) fn count_agents(&mut self, figures: &mut ReplicaView) {
        let population = &mut self.population;
        let fresh = |counted: Instant| counted.elapsed() < COUNTED;
        if !population.counted.is_some_and(fresh) {
            population.counted = Some(Instant::now());
            population.pops = self.plane.peers.population();
        }
        for pop in &mut figures.fleet.pops {
            pop.connected = population.pops.get(&pop.pop).copied().unwrap_or_default();
        }
    }

    /// Whether a backend is slow because of its load, as far as that is known.
    pub(super) fn slowness(&mut self, known: &BackendRecord, figures: &ReplicaView) -> Slowness {
        let now = self.plane.clock.now();
        let memory = self.memory.entry(known.name.clone()).or_default();
        let mut answered = 0;
        for pop in &figures.fleet.pops {
            let counts = pop.total.total_since(now - SPAN);
            answered += counts.requests.saturating_sub(counts.overloads);
        }
        let refused = figures.metered.total_since(now - SPAN);
        let refused = refused.requests.saturating_sub(refused.overloads);
        let seconds = SPAN.as_secs_f64();
        // Older agents do not report usual latencies.
        if figures.timed == 0 {
            return Slowness::None;
        }
        let each = |all_us: u64| Duration::from_micros(all_us / figures.timed);
        let flow = Flow {
            in_flight: figures.waiting as f64,
            answered: answered as f64 / seconds,
            refused: refused as f64 / seconds,
            took: each(figures.took_us),
            usual: each(figures.usual_us),
        };
        if known.breaker.is_metered_for_slowness() {
            // Another replica may have started to meter it.
            memory.queue.go_on(flow, now);
        }
        memory.queue.look(flow, now)
    }

    /// Whether slow calls may open it. Not while load may be the cause, which is metered and
    /// moved elsewhere; nor for a single POP by learned latencies, as its agents prefer other
    /// regions already.
    pub(super) fn may_open_for_slowness(
        verdict: &mut Verdict,
        slowness: Slowness,
        policy: &BreakerPolicy,
    ) {
        if verdict.evidence.rule != TripReason::SlowCallRate {
            return;
        }
        if matches!(slowness, Slowness::Unclear | Slowness::Load(_)) {
            verdict.fleet = false;
            verdict.pops.clear();
        }
        if policy.slow_call_duration.is_none() {
            verdict.pops.clear();
        }
    }

    /// Meters a backend that queues excess requests.
    pub(super) async fn meter_slowness(
        &mut self,
        known: &mut BackendRecord,
        policy: &BreakerPolicy,
        figures: &ReplicaView,
        slowness: Slowness,
    ) -> Result<(), StoreError> {
        let share = match slowness {
            Slowness::Load(share) => share,
            _ if known.breaker.is_metered_for_slowness() => 1.0,
            _ => return Ok(()),
        };
        // Only one replica meters, or they would keep correcting each other.
        if !self.plane.peers.is_first(&self.plane.name) {
            return Ok(());
        }
        for _ in 0..ATTEMPTS {
            let held = known.breaker.throttle.map_or(1.0, |held| held.admission);
            let moved = (share - held).abs() >= SHARE_STEP.max(held / 20.0);
            if !moved && share < 1.0 {
                break;
            }
            let now = self.plane.clock.now();
            let load = figures.load(&[], known.breaker.evidence_since(), now);
            let input = Input::Meter {
                admission: share,
                load: &load,
            };
            match known.attempt(&self.plane, policy, input, now).await? {
                Attempt::Lost => {}
                Attempt::Unchanged(_) | Attempt::Done(_) => break,
            }
        }
        Ok(())
    }
}
