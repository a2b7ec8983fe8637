//! Moves a breaker into a new state, fleet-wide or for one POP, and records the transition as an
//! event.

use std::time::Duration;

use super::{Opening, RAMP_FLOOR, Stepping};
use crate::{
    breaker::{BreakerEvent, Circuit, Ramp, StateName, TrialLease},
    evidence::{Evidence, TripReason},
    ids::PopId,
    policy::Mode,
    rules::Mechanism,
    time::Timestamp,
};

impl Stepping<'_> {
    pub(super) fn reopen(
        &mut self,
        pop: Option<&PopId>,
        reason: TripReason,
        evidence: Option<&Evidence>,
        opening: Opening,
    ) {
        let before = self.next.circuit(pop).map_or(0, Circuit::trips);
        // A failed trial request normally keeps the breaker open for longer the next time. Skip
        // that increase for the early trials of a short outage, and if no other region can serve,
        // because a trial then costs nothing: the request would have been rejected anyway.
        let again = self.policy.tests_early() && reason == TripReason::TrialFailed;
        let trips = before.saturating_sub(u32::from(again));
        let doublings = if trips > 0 && Mechanism::LongerOpen.decides() {
            trips
        } else {
            0
        };
        let mut until = self.now + opening.duration(self.policy, doublings);
        if !self.policy.tries_side_by_side() {
            // Keep the breaker open until every permission to send a trial request (lease) has
            // expired, so that one round of trials does not overlap the next.
            let circuits = self.next.circuits();
            let out = circuits.flat_map(|(_, circuit)| circuit.leases());
            until = out.map(|lease| lease.expires).fold(until, Timestamp::max);
        }
        if pop.is_none() {
            self.next.pops.clear();
        }
        if reason != TripReason::TrialFailed {
            self.next.slow = reason == TripReason::SlowCallRate;
        }
        let open = Circuit::Open {
            since: self.now,
            until,
            trips: trips.saturating_add(1),
        };
        self.enter(pop, open, Some(reason), evidence);
    }

    pub(super) fn close(&mut self, pop: Option<&PopId>) {
        self.close_within(pop, self.policy.ramp_duration);
    }

    pub(super) fn close_within(&mut self, pop: Option<&PopId>, duration: Duration) {
        let (trips, last_open) = match self.next.circuit(pop) {
            Some(Circuit::HalfOpen {
                trips, last_open, ..
            }) => (*trips, *last_open),
            Some(Circuit::Open { since, trips, .. }) => (*trips, self.now.since(*since)),
            Some(Circuit::Closed { .. }) | None => return,
        };
        self.next.failed_trials.clear();
        self.next.slow = false;
        let closed = Circuit::Closed {
            since: self.now,
            // The recovery ramp admits the share `RAMP_FLOOR` from the start. Hold it there for as
            // long as rising from zero would have taken, so that the whole ramp still lasts
            // `duration`.
            ramp: (!duration.is_zero() && Mechanism::Ramp.decides()).then(|| Ramp {
                from: RAMP_FLOOR,
                from_at: self.now + duration.mul_f64(RAMP_FLOOR),
                duration,
            }),
            trips,
            last_open,
            served: Duration::ZERO,
            served_at: self.now,
        };
        self.enter(pop, closed, None, None);
    }

    pub(super) fn enter(
        &mut self,
        pop: Option<&PopId>,
        circuit: Circuit,
        reason: Option<TripReason>,
        evidence: Option<&Evidence>,
    ) {
        let from = self
            .next
            .circuit(pop)
            .map_or(StateName::Closed, Circuit::state);
        let to = circuit.state();
        match pop {
            None => self.next.fleet = circuit,
            Some(pop) => {
                self.next.pops.insert(pop.clone(), circuit);
            }
        }
        let shadow = self.next.mode(self.policy) == Mode::Shadow;
        match (reason, evidence) {
            (Some(reason), Some(evidence)) if shadow => self.happened(BreakerEvent::ShadowTrip {
                pop: pop.cloned(),
                reason,
                evidence: evidence.clone(),
                limited: false,
            }),
            _ => self.transition(pop, from, to, reason, evidence),
        }
    }

    pub(super) fn transition(
        &mut self,
        pop: Option<&PopId>,
        from: StateName,
        to: StateName,
        reason: Option<TripReason>,
        evidence: Option<&Evidence>,
    ) {
        let next = match (&self.next.over, reason) {
            (Some(over), Some(TripReason::Override)) => Some(over.expires),
            _ => self.next.circuit(pop).and_then(|c| c.changes_at()),
        };
        self.happened(BreakerEvent::Transition {
            pop: pop.cloned(),
            from,
            to,
            reason,
            evidence: evidence.cloned(),
            next,
        });
    }
}

pub(super) fn half_open(
    now: Timestamp,
    trips: u32,
    last_open: Duration,
    leases: Vec<TrialLease>,
) -> Circuit {
    Circuit::HalfOpen {
        since: now,
        trips,
        last_open,
        successes: 0,
        tried: leases.iter().map(|lease| lease.agent.clone()).collect(),
        leases,
    }
}
