//! Reads and merges the record of a service's write region, which replicas and agents both hold.

use std::{cmp::Reverse, time::Duration};

use prost::Message;

use crate::{convert::from_timestamp, v1};

impl v1::WriteRegion {
    /// Returns the switch that holds the service's writes, if there is one.
    pub fn running_switch(&self) -> Option<&v1::WriteSwitch> {
        let switch = self.switch.as_ref()?;
        (!switch.cancelled && switch.term() > self.term()).then_some(switch)
    }

    /// Returns the term of the placement that the writes follow.
    pub fn term(&self) -> u64 {
        self.placement.as_ref().map_or(0, |placed| placed.term)
    }

    /// Merges another copy of the record into this one, and returns whether that changed it. The
    /// result does not depend on the order in which copies arrive.
    ///
    /// The placement and the switch are merged separately. A cancelled switch therefore never
    /// brings back a placement, even if its replica had missed a move.
    pub fn join(&mut self, other: Self) -> bool {
        let switch_rank = |switch: &v1::WriteSwitch| {
            let target = switch.target.as_ref().map(rank);
            (target, !switch.outcome.is_empty(), switch.encode_to_vec())
        };
        let is_moved = other.placement.as_ref().map(rank) > self.placement.as_ref().map(rank);
        let is_switched =
            other.switch.as_ref().map(switch_rank) > self.switch.as_ref().map(switch_rank);
        if is_moved {
            self.placement = other.placement;
        }
        if is_switched {
            self.switch = other.switch;
        }
        is_moved || is_switched
    }
}

/// Orders placements. Within a term the older one wins, so that the first placement of a replica
/// which has lost its store yields to the fleet's.
fn rank(placement: &v1::WritePlacement) -> impl Ord + use<> {
    let created = placement.create_time.as_ref().and_then(from_timestamp);
    (placement.term, Reverse(created), placement.encode_to_vec())
}

impl v1::WritePlacement {
    /// Returns the write region of the POPs whose first region is `first`.
    pub fn region_of<'a>(&'a self, first: &'a str) -> &'a str {
        if !self.region.is_empty() {
            return &self.region;
        }
        let moved = self.moves.iter().find(|one| one.first_region == first);
        moved.map_or(first, |moved| &moved.region)
    }
}

impl v1::WriteSwitch {
    /// Returns the term of the switch's target, which identifies the switch.
    pub fn term(&self) -> u64 {
        self.target.as_ref().map_or(0, |target| target.term)
    }

    /// Returns the longest time for which the switch may run.
    pub fn longest(&self) -> Duration {
        let timeout = self.timeout.and_then(|timeout| timeout.try_into().ok());
        timeout.unwrap_or_default()
    }
}

impl v1::RoleClaims {
    /// Returns whether `region` passes the role check.
    pub fn has(&self, region: &str) -> bool {
        self.claiming_regions.iter().any(|one| one == region)
    }

    /// Returns the region that passes the role check, if there is exactly one.
    pub fn only_claimant(&self) -> Option<&str> {
        match &self.claiming_regions[..] {
            [only] => Some(only),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use fleet_rules::Timestamp;

    use super::*;
    use crate::convert::timestamp;

    fn placed(term: u64, region: &str, created_ms: u64) -> v1::WritePlacement {
        v1::WritePlacement {
            term,
            region: region.to_owned(),
            create_time: Some(timestamp(Timestamp::from_millis(created_ms))),
            ..Default::default()
        }
    }

    fn record(placement: v1::WritePlacement, switch: Option<(u64, bool)>) -> v1::WriteRegion {
        let switch = switch.map(|(term, cancelled)| v1::WriteSwitch {
            target: Some(placed(term, "south", term)),
            cancelled,
            outcome: if cancelled { "cancelled" } else { "" }.to_owned(),
            ..Default::default()
        });
        v1::WriteRegion {
            service: "shop".to_owned(),
            placement: Some(placement),
            switch,
        }
    }

    fn joined(a: &v1::WriteRegion, b: &v1::WriteRegion) -> v1::WriteRegion {
        let (mut forward, mut backward) = (a.clone(), b.clone());
        forward.join(b.clone());
        backward.join(a.clone());
        assert_eq!(forward, backward);
        assert!(!backward.join(b.clone()));
        forward
    }

    #[test]
    fn a_replica_that_starts_empty_does_not_replace_the_first_placement() {
        let first = record(placed(0, "east", 10), None);
        assert_eq!(joined(&first, &record(placed(0, "west", 20), None)), first);
    }

    #[test]
    fn a_later_cancelled_switch_does_not_undo_a_move_that_its_replica_missed() {
        let moved = record(placed(5, "west", 5), None);
        let both = joined(&moved, &record(placed(0, "east", 1), Some((9, true))));
        assert_eq!(both.placement, moved.placement);
        assert_eq!(both.running_switch(), None);
    }

    #[test]
    fn a_switch_runs_until_it_is_completed_or_cancelled() {
        let running = record(placed(0, "east", 1), Some((9, false)));
        assert!(running.running_switch().is_some());
        for ended in [
            record(placed(9, "south", 9), None),
            record(placed(0, "east", 1), Some((9, true))),
        ] {
            assert_eq!(joined(&running, &ended).running_switch(), None);
        }
    }
}
