//! Caps the demand that is accepted from a single agent's reports.
//!
//! A failover plan sheds the demand that exceeds the regions' capacity, so an agent that reports
//! too much would cause other agents' requests to be rejected. Reports cannot be verified. However,
//! an agent that really is busy must count in full, or a failover would overload the remaining
//! regions. The cap is therefore the largest of three values, none of which depends on the agent's
//! current report:
//!
//! * The capacity left in the regions after the other agents' demand. Using it takes nothing from
//!   other agents.
//! * The recent average demand of all agents together, because all of that traffic may have moved
//!   to this agent. Unlike capacity, this value does not drop when a region fails. The average
//!   follows real demand within about a minute, so the accepted demand of a single agent can grow
//!   by about 10% per minute.
//! * Twice the average demand of the other agents.
//!
//! As a result, a single report cannot cause shedding while all regions are healthy, and the
//! busiest agent still counts in full when a region fails.

use std::time::Duration;

use fleet_rules::Timestamp;

/// The time constant of the moving average of a service's demand.
const LATELY: Duration = Duration::from_secs(60);

/// The cap on how far one agent's report can raise a service's demand, as a multiple of the
/// service's recent average demand.
const GROWS: f64 = 1.1;

/// The factor by which one agent's demand may exceed the average demand of the other agents.
const BUSY: f64 = 2.0;

/// The maximum number of extra requests that an agent may report above its plausible demand, to
/// allow for random variation. Small counts vary a lot, so the allowance is three standard
/// deviations, up to this maximum.
const BY_CHANCE: f64 = 12.0;

/// A service's demand and capacity across all replicas, in requests per second.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct FleetDemand {
    /// The total rate that the service's regions can currently accept.
    pub fits: f64,
    /// The current demand of all agents.
    pub wanted: f64,
    /// The demand for which the active failover plan was computed.
    pub planned: f64,
    /// The number of agents that are reporting.
    pub agents: u32,
}

/// A service's moving average of demand over about the last minute, in requests per second, and
/// when it was last updated.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecentDemand(Option<(f64, Timestamp)>);

impl RecentDemand {
    /// Updates the moving average of a service's demand, and returns the new average. The first
    /// value is the current demand, or the demand that the failover plan was made for if that is
    /// higher. The plan is used because it survives a restart of the replica.
    pub(super) fn follow(&mut self, known: &FleetDemand, now: Timestamp) -> f64 {
        let (before, at) = self.0.unwrap_or((known.planned.max(known.wanted), now));
        let weight = 1.0 - (-now.since(at).as_secs_f64() / LATELY.as_secs_f64()).exp();
        let lately = before + weight * (known.wanted - before);
        self.0 = Some((lately, now));
        lately
    }
}

/// Returns the highest demand, in requests per second, that is plausible for one agent to report.
/// `own` is the agent's part of `known.wanted` at the last evaluation, and `lately` is the
/// service's recent average demand.
pub(super) fn believed(known: &FleetDemand, lately: f64, own: f64) -> f64 {
    let others = (known.wanted - own).max(0.0);
    // `known.wanted` and `own` were read at different times, so they can differ with only one agent.
    if others <= 0.0 || known.agents == 1 {
        return f64::INFINITY;
    }
    let average = others / f64::from(known.agents.saturating_sub(1).max(1));
    let free = known.fits.max(GROWS * lately) - others;
    free.max(BUSY * average)
}

/// Adds a margin for random variation to an expected number of requests.
pub(super) fn with_chance(expected: f64) -> f64 {
    expected + (3.0 * expected.sqrt()).min(BY_CHANCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALM: FleetDemand = FleetDemand {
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
        // One agent has 250 of the 300 requests per second, and half of the capacity is left.
        let died = FleetDemand {
            fits: 240.0,
            wanted: 300.0,
            ..CALM
        };
        let mut lately = RecentDemand::default();
        let lately = lately.follow(&died, Timestamp::default());
        assert!(believed(&died, lately, 250.0) >= 250.0);
        // The busy agent's clients move to an agent that had no traffic.
        let moved = FleetDemand {
            wanted: 50.0,
            ..died
        };
        assert!(believed(&moved, lately, 0.0) >= 250.0);
    }

    #[test]
    fn a_rush_at_all_agents_counts_in_full() {
        // Four agents go from 100 to 175 requests per second each, and the capacity is 480.
        let rush = FleetDemand {
            wanted: 700.0,
            agents: 4,
            ..CALM
        };
        assert!(believed(&rush, 400.0, 175.0) >= 175.0);
    }

    #[test]
    fn the_only_agent_with_callers_takes_nothing_from_anybody() {
        assert!(believed(&CALM, 50.0, 50.0).is_infinite());
        let single = FleetDemand { agents: 1, ..CALM };
        assert!(believed(&single, 50.0, 49.0).is_infinite());
    }

    #[test]
    fn lasting_demand_is_accepted_slowly() {
        let mut lately = RecentDemand::default();
        lately.follow(&CALM, Timestamp::default());
        let claimed = FleetDemand {
            wanted: 480.0,
            ..CALM
        };
        let soon = lately.follow(&claimed, Timestamp::from_millis(10_000));
        assert!(soon < 125.0, "{soon}");
        let later = lately.follow(&claimed, Timestamp::from_millis(600_000));
        assert!((475.0..480.1).contains(&later), "{later}");
    }
}
