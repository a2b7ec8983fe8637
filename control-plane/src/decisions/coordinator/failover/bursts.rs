//! Keeps the failover plan from shedding for a burst that has already ended.
//!
//! Demand is an average of the last seconds, so a burst shows in it when its requests are already
//! queued. Shedding would then reject only the clients who come after the burst.

use fleet_rules::Timestamp;

use super::demand_floor::RECOUNTED_WITHIN;
use crate::state::isolation::Demand;

#[derive(Debug, Default)]
pub(super) struct BurstFilter {
    /// The last demand without an excess.
    earlier: Demand,
    excess_since: Option<Timestamp>,
}

impl BurstFilter {
    /// Replaces `demand` with the earlier demand, until its excess has outlasted the average.
    pub(super) fn apply(&mut self, demand: &mut Demand, is_excess: bool, now: Timestamp) {
        if !is_excess {
            self.excess_since = None;
            self.earlier.clone_from(demand);
        } else if now.since(*self.excess_since.get_or_insert(now)) < RECOUNTED_WITHIN
            && self.earlier.keys().eq(demand.keys())
        {
            demand.clone_from(&self.earlier);
        }
    }
}

#[cfg(test)]
mod tests {
    use fleet_rules::{ByPriority, ids::RegionName};

    use super::*;

    /// Returns the demand that is planned for, given one measurement per second and a capacity of 32.
    fn planned<const N: usize>(measured: [u8; N]) -> [u8; N] {
        let order = vec![RegionName::new("east").expect("a name")];
        let mut filter = BurstFilter::default();
        let mut now = 0;
        measured.map(|rate| {
            let mut demand =
                Demand::from([(order.clone(), ByPriority([0.0, 0.0, rate.into(), 0.0]))]);
            now += 1000;
            filter.apply(&mut demand, rate > 32, Timestamp::from_millis(now));
            demand[&order].total() as u8
        })
    }

    #[test]
    fn bursts_are_not_planned_for() {
        assert_eq!(
            planned([8, 40, 51, 51, 40, 9, 51, 51, 51, 8]),
            [8, 8, 8, 8, 8, 9, 9, 9, 9, 8]
        );
    }

    #[test]
    fn an_excess_is_planned_for_if_it_lasts_or_nothing_else_is_known() {
        assert_eq!(planned([8, 40, 60, 60, 60, 60]), [8, 8, 8, 8, 8, 60]);
        assert_eq!(planned([60]), [60]);
    }
}
