//! Limits the demand that a single agent can report.
//!
//! A plan sheds demand that does not fit, so an agent that reports too much would cause other
//! agents' requests to be refused. Reports cannot be verified, and a really busy agent must
//! count, or the remaining regions would be overrun. Three values do not depend on its report:
//!
//! * the room in the regions beside the others' demand: using it takes nothing from others;
//! * the recent demand of all agents together: it may have moved to this one, and stays when
//!   a region dies. It follows within a minute or so, so a service that really grows by one
//!   agent alone is followed a tenth a minute;
//! * twice the average demand of the others.
//!
//! The largest of them is the limit. So while all regions are healthy, one report sheds
//! nothing, and when a region fails, the busiest agent counts in full, as before.

use std::time::Duration;

use breaker_core::Timestamp;

/// Time constant of recent demand.
const LATELY: Duration = Duration::from_secs(60);

/// One agent's report may raise demand to this many times the recent demand.
const GROWS: f64 = 1.1;

/// An agent may want this many times the others' average demand.
const BUSY: f64 = 2.0;

/// A few requests vary much by chance: it may want three standard deviations more, up to so many requests.
const BY_CHANCE: f64 = 12.0;

/// What is known of a service's demand over all replicas, in requests a second.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Known {
    /// What the regions take now, from all agents.
    pub fits: f64,
    /// What is wanted now.
    pub wanted: f64,
    /// What the plan in force was made for.
    pub planned: f64,
    /// Agents that report.
    pub agents: u32,
}

/// The average demand of about the last minute.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecentDemand(Option<(f64, Timestamp)>);

impl RecentDemand {
    /// Follows demand. It begins with the plan, which outlives a replica.
    pub(super) fn follow(&mut self, known: &Known, now: Timestamp) -> f64 {
        let (before, at) = self.0.unwrap_or((known.planned.max(known.wanted), now));
        let weight = 1.0 - (-now.since(at).as_secs_f64() / LATELY.as_secs_f64()).exp();
        let lately = before + weight * (known.wanted - before);
        self.0 = Some((lately, now));
        lately
    }
}

/// The most demand that is accepted from an agent that wanted `own` at the last look, as part
/// of `known.wanted`.
pub(super) fn believed(known: &Known, lately: f64, own: f64) -> f64 {
    let others = (known.wanted - own).max(0.0);
    if others <= 0.0 {
        return f64::INFINITY;
    }
    let average = others / f64::from(known.agents.saturating_sub(1).max(1));
    let free = known.fits.max(GROWS * lately) - others;
    free.max(BUSY * average)
}

/// The most requests that are believed where so many are expected.
pub(super) fn with_chance(expected: f64) -> f64 {
    expected + (3.0 * expected.sqrt()).min(BY_CHANCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALM: Known = Known {
        fits: 480.0,
        wanted: 50.0,
        planned: 50.0,
        agents: 5,
    };

    #[test]
    fn one_agents_claim_sheds_nothing_of_others_while_the_regions_are_well() {
        let believed = believed(&CALM, 50.0, 0.0);
        assert!(50.0 + believed <= CALM.fits, "{believed}");
    }

    #[test]
    fn the_busiest_agent_counts_in_full_when_a_region_dies() {
        // 250 of 300 requests a second are its own; half of the regions is left.
        let died = Known {
            fits: 240.0,
            wanted: 300.0,
            ..CALM
        };
        let mut lately = RecentDemand::default();
        let lately = lately.follow(&died, Timestamp::default());
        assert!(believed(&died, lately, 250.0) >= 250.0);
        // Its clients move to another agent, which had none.
        let moved = Known {
            wanted: 50.0,
            ..died
        };
        assert!(believed(&moved, lately, 0.0) >= 250.0);
    }

    #[test]
    fn a_rush_at_all_agents_counts_in_full() {
        // Four agents go from 100 to 175 a second each; 480 fit.
        let rush = Known {
            wanted: 700.0,
            agents: 4,
            ..CALM
        };
        assert!(believed(&rush, 400.0, 175.0) >= 175.0);
    }

    #[test]
    fn the_only_agent_with_callers_takes_nothing_from_anybody() {
        assert!(believed(&CALM, 50.0, 50.0).is_infinite());
    }

    #[test]
    fn lasting_demand_is_accepted_slowly() {
        let mut lately = RecentDemand::default();
        lately.follow(&CALM, Timestamp::default());
        let claimed = Known {
            wanted: 480.0,
            ..CALM
        };
        let soon = lately.follow(&claimed, Timestamp::from_millis(10_000));
        assert!(soon < 125.0, "{soon}");
        let later = lately.follow(&claimed, Timestamp::from_millis(600_000));
        assert!((475.0..480.1).contains(&later), "{later}");
    }
}
