//! Predicts what the loss of a region does to a service's writes. This module does no I/O.

use fleet_rules::{
    ids::RegionName,
    moves::Usable,
    plan::{PlanInput, RegionOrder, whole::WriteRegions},
};

/// A service's write regions, and what would move them.
#[derive(Debug, Clone)]
pub(super) struct Writes {
    pub(super) regions: WriteRegions,
    pub(super) mover: Mover,
}

/// What would move the writes out of the region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mover {
    Operator,
    RoleCheck,
    Drain,
    /// The region is drained, but the writes follow only the role check.
    RoleCheckDuringDrain,
}

impl Writes {
    fn orders_of<'a>(&'a self, region: &'a str) -> impl Iterator<Item = &'a RegionOrder> + Clone {
        let all = self.regions.of.iter();
        all.filter_map(move |(order, at)| (order[*at].as_str() == region).then_some(order))
    }

    pub(super) fn go_to(&self, region: &str) -> bool {
        self.orders_of(region).next().is_some()
    }

    /// Returns whether the writes would be rejected until they are moved.
    pub(super) fn wait(&self) -> bool {
        matches!(self.mover, Mover::Operator | Mover::RoleCheck)
    }

    /// Returns the write regions after the writes have left `lost` for the region that most of their
    /// POPs list. POPs that do not list that region get no write region.
    pub(super) fn moved_from(&self, lost: &str, input: &PlanInput) -> WriteRegions {
        let orders = self.orders_of(lost);
        let takes = |name: &&RegionName| {
            name.as_str() != lost
                && input
                    .regions
                    .get(*name)
                    .is_some_and(|one| one.admission > 0.0 && !one.drained)
        };
        let lacking = |name: &&RegionName| orders.clone().filter(|o| !o.contains(name)).count();
        let target = orders.clone().flatten().filter(takes).min_by_key(lacking);
        let mut moved = self.regions.clone();
        for order in orders {
            match order.iter().position(|name| Some(name) == target) {
                Some(at) => moved.of.insert(order.clone(), at),
                None => moved.of.remove(order),
            };
        }
        moved
    }

    /// Says what happens until the writes have moved.
    pub(super) fn in_words(&self) -> String {
        let is_down = self.mover != Mover::RoleCheckDuringDrain;
        let what = match self.regions.interchangeable.usable_regions(true, is_down) {
            Usable::All => "writes",
            Usable::WriteRegion => "reads and writes",
        };
        match self.mover {
            Mover::Operator => format!("{what} get 503 until an operator moves them"),
            Mover::RoleCheck => {
                format!("{what} get 503 until another region passes the role check")
            }
            Mover::Drain => "the drain moves the writes too".to_owned(),
            Mover::RoleCheckDuringDrain => {
                format!("{what} stay until another region passes the role check")
            }
        }
    }
}
