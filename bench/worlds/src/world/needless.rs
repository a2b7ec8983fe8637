//! Decides when a request has no reason to leave its first region. A real standby lags, has a cold
//! cache or has its own state, so such a move counts as a loss.
//!
//! The rule looks only at the scenario, so it is the same for every gateway.

use std::ops::Range;

use super::{
    World,
    trouble::{Fault, Trouble},
};

/// The longest pause, in seconds, that a healthy service may make.
const HEALTHY_PAUSE: f64 = 2.0;

/// After a fault, requests may stay away for as long as it lasted, and at least this many seconds.
const LEAST_RETURN: f64 = 5.0;

impl World {
    /// Returns the periods in which requests have a reason to leave `region`.
    pub(crate) fn reasons_to_leave(&self, region: usize) -> Vec<Range<f64>> {
        let is_too_small = self.capacity > 0.0 && self.rate * self.busiest() > self.capacity;
        let periods = self.troubles.iter().filter(|one| self.harms(one, region));
        let periods = periods.map(|trouble| {
            let start = self.start_of(trouble);
            start..start + trouble.lasts + trouble.lasts.max(LEAST_RETURN)
        });
        periods
            .chain(is_too_small.then_some(0.0..f64::INFINITY))
            .collect()
    }

    fn harms(&self, trouble: &Trouble, region: usize) -> bool {
        use Fault::*;
        let is_here = region == 0 || trouble.everywhere;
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
            | BlackHole => is_here,
            // More demand reaches every region.
            Crowd { .. } | Spikes { .. } | Trace { .. } | Batch { .. } => true,
            Growth
            | ScaleOut { .. }
            | Abuse { .. }
            | Mistakes { .. }
            | Lull
            | Pollers { .. }
            | PlaneAway
            | PlaneRestart
            | NewAgents
            | Deployments { .. } => false,
        }
    }
}
