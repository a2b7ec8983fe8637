//! Grants and expires trial leases (an agent's permission to send one trial request), and applies
//! the results of trial requests to a breaker.

use std::time::Duration;

use super::{Opening, Stepping};
use crate::{
    breaker::{BreakerEvent, Circuit, TrialLease, TrialOutcome},
    evidence::TripReason,
    ids::PopId,
    time::Timestamp,
};

/// The maximum number of agents that a breaker remembers as having been chosen for a trial request.
/// The oldest entry is dropped first. The limit bounds the list while the breaker stays HALF_OPEN
/// for lack of requests.
const MAX_TRIED: usize = 64;

impl Stepping<'_> {
    pub(super) fn lose_leases(&mut self) {
        let mut lost = Vec::new();
        for circuit in self.next.circuits_mut() {
            if let Circuit::HalfOpen { leases, .. } = circuit {
                lost.extend(leases.extract_if(.., |lease| lease.expires <= self.now));
            }
        }
        for lease in lost {
            self.happened(BreakerEvent::TrialLost(lease));
        }
    }

    pub(super) fn grant(&mut self, pop: Option<PopId>, lease: TrialLease) {
        let wanted = self.next.wants_trial(self.policy, self.now).contains(&pop);
        let fits = pop.as_ref().is_none_or(|pop| lease.pop == *pop) && lease.expires > self.now;
        let Some(Circuit::HalfOpen { leases, tried, .. }) = self.next.circuit_mut(pop.as_ref())
        else {
            return;
        };
        if !wanted || !fits {
            return;
        }
        tried.retain(|agent| *agent != lease.agent);
        if tried.len() == MAX_TRIED {
            tried.remove(0);
        }
        tried.push(lease.agent.clone());
        leases.push(lease.clone());
        self.happened(BreakerEvent::TrialGranted(lease));
    }

    pub(super) fn end_trial(&mut self, id: &str, outcome: TrialOutcome, opening: Opening) {
        let Some((pop, lease)) = self.take_lease(id) else {
            return;
        };
        if outcome == TrialOutcome::Failed {
            let failed = &mut self.next.failed_trials;
            failed.retain(|agent| *agent != lease.agent);
            if failed.len() == MAX_TRIED {
                failed.remove(0);
            }
            failed.push(lease.agent.clone());
        }
        self.happened(BreakerEvent::TrialEnded(lease, outcome));
        match outcome {
            TrialOutcome::Succeeded => self.trial_succeeded(pop.as_ref()),
            TrialOutcome::Failed => {
                self.reopen(pop.as_ref(), TripReason::TrialFailed, None, opening);
            }
            TrialOutcome::Returned => {}
        }
    }

    /// Counts a successful health check as a successful trial request, at most once per `interval`.
    /// The first check may count as soon as the breaker is HALF_OPEN, the second after one
    /// interval, and so on.
    ///
    /// A check that several replicas report therefore counts only once. The breaker also closes no
    /// faster when many agents run health checks than when one agent does.
    pub(super) fn probe_as_trial(
        &mut self,
        pop: Option<PopId>,
        succeeded: Timestamp,
        interval: Duration,
    ) {
        let wanted = self.next.wants_trial(self.policy, self.now).contains(&pop);
        let Some(Circuit::HalfOpen {
            since,
            successes,
            leases,
            ..
        }) = self.next.circuit(pop.as_ref())
        else {
            return;
        };
        let fresh = succeeded > *since + interval.saturating_mul(*successes);
        // Count a successful health check towards closing the breaker only if no trial request is
        // outstanding, because a real request is better evidence.
        if wanted && fresh && leases.is_empty() {
            self.happened(BreakerEvent::ProbeSucceeded { pop: pop.clone() });
            self.trial_succeeded(pop.as_ref());
        }
    }

    /// Closes a HALF_OPEN breaker whose backend has too few requests to run trials. The breaker
    /// must have been HALF_OPEN for `open_duration`, because a low-traffic service may still get a
    /// request in that time.
    pub(super) fn close_unwanted(&mut self, pop: Option<&PopId>) {
        let wanted = self.next.wants_trial(self.policy, self.now);
        if let Some(Circuit::HalfOpen { since, leases, .. }) = self.next.circuit(pop)
            && leases.is_empty()
            && wanted.contains(&pop.cloned())
            && self.now.since(*since) >= self.policy.open_duration
        {
            self.close_within(pop, Duration::ZERO);
        }
    }

    fn take_lease(&mut self, id: &str) -> Option<(Option<PopId>, TrialLease)> {
        let scopes: Vec<Option<PopId>> =
            self.next.circuits().map(|(pop, _)| pop.cloned()).collect();
        scopes.into_iter().find_map(|pop| {
            let Some(Circuit::HalfOpen { leases, .. }) = self.next.circuit_mut(pop.as_ref()) else {
                return None;
            };
            let at = leases.iter().position(|lease| lease.id == id)?;
            Some((pop, leases.remove(at)))
        })
    }

    fn trial_succeeded(&mut self, pop: Option<&PopId>) {
        let needed = self.policy.half_open_successes;
        if let Some(Circuit::HalfOpen { successes, .. }) = self.next.circuit_mut(pop) {
            *successes += 1;
            if *successes >= needed {
                self.close(pop);
            }
        }
    }
}
