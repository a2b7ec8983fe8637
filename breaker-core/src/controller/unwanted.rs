//! HALF_OPEN circuits with too little demand for leases: nobody knows which agent gets the next request. Health checks try
//! them instead. Without checks they close, and the next request is the trial: its failure opens them again.

use std::{collections::BTreeMap, time::Duration};

use super::{CANDIDATES_TOLD, Observations};
use crate::{
    breaker::{Breaker, StateName},
    ids::PopId,
    policy::BreakerPolicy,
    time::Timestamp,
    vantage::run::QUIET,
};

/// Leases get at least this time to decide, while agents report.
const UNWANTED_FOR: Duration = Duration::from_secs(10);

/// Since when each circuit has been unwanted; `None` is the fleet's.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Unwanted(BTreeMap<Option<PopId>, Timestamp>);

impl Unwanted {
    /// Missing reports, as after a start, do not count as little demand.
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

    /// Circuits for which successful probes count as trials. Requests are preferred, as a passing check does not prove that they succeed.
    pub(super) fn tried_by_probes(
        &self,
        breaker: &Breaker,
        observed: &Observations<'_>,
        policy: &BreakerPolicy,
        now: Timestamp,
    ) -> Vec<Option<PopId>> {
        match observed.check_interval {
            None => Vec::new(),
            Some(_) if observed.has_no_demand() => breaker.wants_trial(policy, now),
            Some(_) => self.for_long(breaker, policy, now),
        }
    }

    /// Circuits that close without a trial.
    pub(super) fn to_close(
        &self,
        breaker: &Breaker,
        observed: &Observations<'_>,
        policy: &BreakerPolicy,
        now: Timestamp,
    ) -> Vec<Option<PopId>> {
        match observed.check_interval {
            None => self.for_long(breaker, policy, now),
            Some(_) => Vec::new(),
        }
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

/// A POP's circuit also counts as unwanted while none of its agents has demand. A full list of agents may lack some.
fn is_wanted(pop: Option<&PopId>, observed: &Observations<'_>) -> bool {
    let wanting = observed.wanting;
    let is_among =
        |pop: &PopId| wanting.len() >= CANDIDATES_TOLD || wanting.iter().any(|c| c.pop == *pop);
    observed
        .demand
        .is_none_or(|demand| demand > QUIET / 2.0 && pop.is_none_or(is_among))
}
