//! Handles HALF_OPEN breakers whose backends get too little traffic for trial requests. The code
//! calls these breakers "unwanted".
//!
//! With little traffic, nobody can predict which agent gets the next request. Health checks then
//! serve as trials. Without health checks the breaker closes, and the next request acts as the
//! trial: if that request fails, the breaker opens again.

use std::{collections::BTreeMap, time::Duration};

use super::{CANDIDATES_TOLD, Observations};
use crate::{
    breaker::{Breaker, StateName},
    ids::PopId,
    policy::BreakerPolicy,
    rules::Exception,
    time::Timestamp,
    verdict::streak::QUIET,
};

/// How long a HALF_OPEN breaker with little traffic waits for a trial request. After this time,
/// health checks count as trials. If the backend has no health checks, the breaker closes instead.
/// The time only counts while at least half of the agents are reporting.
const UNWANTED_FOR: Duration = Duration::from_secs(10);

/// For each HALF_OPEN breaker with too little traffic for trial requests, the time at which that
/// shortage began. The key is the point of presence (POP), or `None` for the fleet-wide breaker.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct LowTraffic(BTreeMap<Option<PopId>, Timestamp>);

impl LowTraffic {
    /// Updates which HALF_OPEN breakers have too little traffic for trial requests. Missing reports
    /// from agents, for example after a restart, do not count as low traffic.
    pub(super) fn update(
        &mut self,
        breaker: &Breaker,
        observed: &Observations<'_>,
        now: Timestamp,
    ) {
        let view = observed.view;
        let is_covered = view.agents_known > 0 && 2 * view.agents_reporting >= view.agents_known;
        let circuits = breaker.circuits().filter(|(pop, circuit)| {
            is_covered && circuit.state() == StateName::HalfOpen && !is_wanted(*pop, observed)
        });
        self.0 = circuits
            .map(|(pop, _)| {
                (
                    pop.cloned(),
                    self.0.get(&pop.cloned()).copied().unwrap_or(now),
                )
            })
            .collect();
    }

    /// Returns the breakers that have so little traffic that successful health checks count as
    /// trial requests. Real requests are preferred where possible, because a passing check does not
    /// prove that requests succeed.
    pub(super) fn tried_by_probes(
        &self,
        breaker: &Breaker,
        observed: &Observations<'_>,
        policy: &BreakerPolicy,
        now: Timestamp,
    ) -> Vec<Option<PopId>> {
        let mut circuits = match observed.check_interval {
            None => Vec::new(),
            Some(_) if observed.has_no_demand() => breaker.wants_trial(policy, now),
            Some(_) => self.for_long(breaker, policy, now),
        };
        circuits.retain(|_| Exception::ChecksAsTrials.decides());
        circuits
    }

    /// Returns the HALF_OPEN breakers that should close without a trial request, because they have
    /// too little traffic and no health checks.
    pub(super) fn to_close(
        &self,
        breaker: &Breaker,
        observed: &Observations<'_>,
        policy: &BreakerPolicy,
        now: Timestamp,
    ) -> Vec<Option<PopId>> {
        let mut circuits = match observed.check_interval {
            None => self.for_long(breaker, policy, now),
            Some(_) => Vec::new(),
        };
        circuits.retain(|_| Exception::NoTraffic.decides());
        circuits
    }

    fn for_long(
        &self,
        breaker: &Breaker,
        policy: &BreakerPolicy,
        now: Timestamp,
    ) -> Vec<Option<PopId>> {
        let mut circuits = breaker.wants_trial(policy, now);
        circuits.retain(|pop| {
            self.0
                .get(pop)
                .is_some_and(|since| now.since(*since) >= UNWANTED_FOR)
        });
        circuits
    }
}

/// Returns whether a HALF_OPEN breaker gets enough traffic to test the backend with a trial request
/// soon.
///
/// For the breaker of a point of presence (POP), an agent in that POP must also have requests. Such
/// an agent is assumed to exist if the list of agents with requests is full, because the agent may
/// have been left out.
fn is_wanted(pop: Option<&PopId>, observed: &Observations<'_>) -> bool {
    let wanting = observed.wanting;
    let is_among =
        |pop: &PopId| wanting.len() >= CANDIDATES_TOLD || wanting.iter().any(|c| c.pop == *pop);
    observed
        .demand
        .is_none_or(|demand| demand > QUIET / 2.0 && pop.is_none_or(is_among))
}
