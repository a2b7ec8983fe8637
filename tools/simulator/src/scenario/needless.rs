//! Decides when a request has no reason to leave its first region. A real standby lags, has a cold
//! cache or has its own state, so such a move counts as a loss.
//!
//! A sticky client that changes its endpoint loses its session, so that counts as a move too.
//!
//! The rule looks only at the scenario, so it is the same for every gateway.

use std::ops::Range;

use super::{
    Scenario,
    partial::{SLOW_BY, Scope, Symptom},
    trouble::{Fault, Trouble, Who},
};

/// The longest pause, in seconds, that a healthy service may make.
const HEALTHY_PAUSE: f64 = 2.0;

/// After a fault, requests may stay away for as long as it lasted, and at least this many seconds.
const LEAST_RETURN: f64 = 5.0;

impl Scenario {
    /// Returns the periods in which requests have a reason to leave `region`.
    pub(crate) fn reasons_to_leave(&self, region: usize) -> Vec<Range<f64>> {
        let periods = self.troubles.iter().filter(|one| self.harms(one, region));
        let periods = periods.map(|trouble| self.with_return(trouble));
        periods
            .chain(self.is_too_small(1.0).then_some(0.0..f64::INFINITY))
            .collect()
    }

    /// Returns the periods in which `region` may not serve writes. It still serves them if it is merely
    /// slow or full, or has a working endpoint.
    pub(crate) fn reasons_to_move_writes(&self, region: usize) -> Vec<Range<f64>> {
        use Fault::*;
        let is_whole = |scope: Scope| (0..self.endpoints).all(|endpoint| scope.covers(endpoint));
        let is_too_late = |work: f64| work >= self.deadline;
        let fails_writes = |trouble: &&Trouble| match trouble.fault {
            Errors { .. } | Hang | BlackHole | Pauses { who: Who::All, .. } => true,
            BadEndpoint { .. } | Crash | Pauses { .. } | Poison { .. } => self.endpoints == 1,
            Down { scope, .. } => is_whole(scope),
            Partial(partial) => {
                is_whole(partial.scope)
                    && (partial.symptom != Symptom::Slow || is_too_late(SLOW_BY))
            }
            Slow { times } => is_too_late(times * self.mean_work()),
            _ => false,
        };
        let periods = self
            .troubles
            .iter()
            .filter(|one| self.harms(one, region))
            .filter(fails_writes);
        periods.map(|trouble| self.with_return(trouble)).collect()
    }

    /// Returns the periods in which sticky clients of `region` have a reason to change their endpoint.
    pub(crate) fn reasons_to_change_endpoint(&self, region: usize) -> Vec<Range<f64>> {
        let changes = self.troubles.iter().filter(|trouble| {
            matches!(
                trouble.fault,
                Fault::Deployments { .. }
                    | Fault::Replacement { .. }
                    | Fault::Restarts { .. }
                    | Fault::ScaleDown { .. }
                    | Fault::ScaleOut { .. }
            )
        });
        let changes = changes.map(|trouble| self.start_of(trouble)..f64::INFINITY);
        changes.chain(self.reasons_to_leave(region)).collect()
    }

    /// Returns the period of a fault, and of the return afterwards.
    fn with_return(&self, trouble: &Trouble) -> Range<f64> {
        let start = self.start_of(trouble);
        start..start + trouble.lasts + trouble.lasts.max(LEAST_RETURN)
    }

    /// Returns whether the normal demand exceeds this `share` of the capacity.
    fn is_too_small(&self, share: f64) -> bool {
        self.capacity > 0.0 && self.normal_load() * self.busiest() > share * self.capacity
    }

    fn harms(&self, trouble: &Trouble, region: usize) -> bool {
        use Fault::*;
        let is_here = trouble.reaches(region);
        let is_too_long = |pause: f64| pause > HEALTHY_PAUSE || pause >= self.deadline;
        match trouble.fault {
            Hang => is_here && is_too_long(trouble.lasts),
            Pauses { pause, .. } => is_here && is_too_long(pause),
            Errors { .. }
            | BadEndpoint { .. }
            | Crash
            | BadUrl { .. }
            | Partial(_)
            | Slow { .. }
            | CacheMisses { .. }
            | Route { .. }
            | Down { .. }
            | Unready { .. }
            | BlackHole => is_here,
            ScaleDown { to, .. } => self.is_too_small(to as f64 / self.endpoints as f64),
            Restarts { .. } => is_here && self.is_too_small(1.0 - 1.0 / self.endpoints as f64),
            // These requests reach every region.
            Crowd { .. } | Spikes { .. } | Trace { .. } | Batch { .. } | Poison { .. } => true,
            Resize { times } => is_here && self.is_too_small(times),
            ScaleOut { .. }
            | Abuse { .. }
            | Mistakes { .. }
            | Scan { .. }
            | Reports { .. }
            | Lull
            | Pollers { .. }
            | PlaneUnreachable
            | PlaneRestart
            | NewAgents
            | Process(_)
            | Store(_)
            | Replacement { .. }
            | Deployments { .. } => false,
        }
    }
}
