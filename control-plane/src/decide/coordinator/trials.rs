//! Trial leases. They are granted by compare-and-swap in the breaker's record, so the policy's
//! limit holds whatever crashes. Any replica that receives an outcome ends the lease.

use std::time::Duration;

use super::Coordinator;
use crate::{
    agents::Grant,
    clock::jitter,
    config::Fleet,
    decide::commit::{ATTEMPTS, Attempt, BackendRecord},
    figures::CANDIDATES_TOLD,
    plane::TrialAnswer,
    store::{ReplicaView, StoreError},
};
use breaker_core::{
    BreakerPolicy, PopId, TrialLease,
    breaker::{Input, TrialOutcome, choose_trial},
};

/// Time without demand, while agents report, after which a HALF_OPEN breaker closes.
const UNWANTED_FOR: Duration = Duration::from_secs(10);

/// Whether an agent of this POP, or any, wants the backend. A full list of candidates may lack
/// some, so then every POP counts.
fn is_wanted(pop: Option<&PopId>, figures: &ReplicaView) -> bool {
    let candidates = &figures.candidates;
    match pop {
        None => figures.demand_milli > 0,
        Some(pop) => {
            candidates.len() >= CANDIDATES_TOLD || candidates.iter().any(|c| c.pop == *pop)
        }
    }
}

impl Coordinator {
    /// Takes leases back from agents that do not use them, which would keep a recovered backend
    /// open until the lease expires.
    pub(super) fn take_back_trials(&mut self, known: &BackendRecord, policy: &BreakerPolicy) {
        let leases = known.breaker.circuits().flat_map(|(_, c)| c.leases());
        for lease in leases {
            let granted = lease.expires - policy.trial_timeout;
            let figures = &self.plane.figures;
            if figures.is_idle(&known.name, &lease.agent, granted) {
                let trials = self.trials.entry(known.name.clone()).or_default();
                trials.push(TrialAnswer {
                    backend: known.name.clone(),
                    lease: lease.id.clone(),
                    outcome: TrialOutcome::Returned,
                    slow: false,
                });
            }
        }
    }

    /// Applies outcomes of trials. Those without a lease are ignored.
    pub(super) async fn end_trials(
        &mut self,
        known: &mut BackendRecord,
        policy: &BreakerPolicy,
        figures: &ReplicaView,
    ) -> Result<(), StoreError> {
        while let Some(answer) = self.trials.get_mut(&known.name).and_then(Vec::pop) {
            for attempt in 1..=ATTEMPTS {
                let slow = answer.slow && answer.outcome == TrialOutcome::Succeeded;
                let input = match slow {
                    true => Input::SlowTrial {
                        lease: &answer.lease,
                        jitter: jitter(),
                    },
                    false => Input::Trial {
                        lease: &answer.lease,
                        outcome: answer.outcome,
                        retry_after: figures.retry_after(),
                        jitter: jitter(),
                    },
                };
                let now = self.plane.clock.now();
                match known.attempt(&self.plane, policy, input, now).await {
                    Ok(Attempt::Unchanged(_) | Attempt::Done(_)) => break,
                    Ok(Attempt::Lost) if attempt < ATTEMPTS => {}
                    lost_or_failed => {
                        // Kept for the next look.
                        let trials = self.trials.entry(known.name.clone()).or_default();
                        trials.push(answer);
                        return lost_or_failed.map(drop);
                    }
                }
            }
        }
        Ok(())
    }

    /// Grants possible trials to agents of this replica. Other replicas do the same for theirs;
    /// one commit wins.
    pub(super) async fn grant_trials(
        &mut self,
        known: &mut BackendRecord,
        policy: &BreakerPolicy,
    ) -> Result<(), StoreError> {
        for _ in 0..ATTEMPTS {
            let now = self.plane.clock.now();
            let wanting = known.breaker.wants_trial(policy, now);
            if wanting.is_empty() {
                return Ok(());
            }
            let mut candidates = self.plane.figures.candidates(&known.name, now);
            candidates.retain(|c| self.plane.agents.get(&c.agent).is_some());
            let chosen = wanting.into_iter().find_map(|pop| {
                let spared = self.spare(known, pop.as_ref(), &candidates, policy, now);
                let chosen = choose_trial(&known.breaker, pop.as_ref(), &spared)?;
                Some((pop, chosen.clone()))
            });
            let Some((pop, chosen)) = chosen else {
                return Ok(());
            };
            let lease = TrialLease {
                id: uuid::Uuid::new_v4().to_string(),
                agent: chosen.agent,
                pop: chosen.pop,
                expires: now + policy.trial_timeout,
            };
            let input = Input::Grant {
                pop,
                lease: lease.clone(),
            };
            match known.attempt(&self.plane, policy, input, now).await? {
                Attempt::Done(_) => self.send(known, &lease),
                Attempt::Unchanged(_) => return Ok(()),
                Attempt::Lost => {}
            }
        }
        Ok(())
    }

    /// Closes HALF_OPEN breakers without demand at any replica, so that a standby region is
    /// available when needed. With health checks, these decide instead. Missing reports, as
    /// after a start, do not count as no demand.
    pub(super) async fn close_unwanted(
        &mut self,
        known: &mut BackendRecord,
        policy: &BreakerPolicy,
        fleet: &Fleet,
        figures: &ReplicaView,
    ) -> Result<(), StoreError> {
        let service = fleet.config.backend(&known.name);
        let is_checked = service.is_some_and(|(service, _)| service.health_check.is_some());
        let now = self.plane.clock.now();
        let view = &figures.fleet;
        let covered = view.agents_known > 0 && 2 * view.agents_reporting >= view.agents_known;
        let mut unwanted = match is_checked || !covered {
            true => Vec::new(),
            false => known.breaker.wants_trial(policy, now),
        };
        unwanted.retain(|pop| !is_wanted(pop.as_ref(), figures));
        let memory = self.memory.entry(known.name.clone()).or_default();
        memory.unwanted.retain(|pop, _| unwanted.contains(pop));
        for pop in unwanted {
            let since = *memory.unwanted.entry(pop.clone()).or_insert(now);
            if now.since(since) >= UNWANTED_FOR {
                let input = Input::Unwanted { pop };
                known.attempt(&self.plane, policy, input, now).await?;
            }
        }
        Ok(())
    }

    fn send(&self, known: &BackendRecord, lease: &TrialLease) {
        self.plane.metrics.trials.add(1);
        let grant = Grant {
            backend: known.name.clone(),
            lease: lease.id.clone(),
            expires: lease.expires,
        };
        let session = self.plane.agents.get(&lease.agent);
        let sent = session.is_some_and(|s| s.grants.try_send(grant).is_ok());
        if !sent {
            // Its lease runs out, then another agent gets one.
            tracing::warn!(agent = %lease.agent, backend = %known.name, "a trial lease found no agent");
        }
    }
}
