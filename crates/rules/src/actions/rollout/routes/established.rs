//! Remembers which clients an agent usually serves on each route. A rollout can then tell a client
//! that a change locks out from one that is new or was already failing.

use std::collections::BTreeMap;

/// The table has `2^SLOT_BITS` slots. Clients that share a slot compete for it, and the busiest wins.
const SLOT_BITS: u32 = 14;

/// The limit of a score in both directions, which bounds how long old responses matter.
const MAX_SCORE: i8 = 8;

#[derive(Debug, Default)]
pub(super) struct EstablishedClients(BTreeMap<u16, Slot>);

#[derive(Debug, Default)]
struct Slot {
    tag: u32,
    /// The number of served requests minus the number of errors.
    score: i8,
}

/// Returns the slot for a client of a route, and the tag that tells it from other clients there.
fn locate(route: u64, client: u64) -> (u16, u32) {
    let hash = (route.rotate_left(32) ^ client).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (
        (hash >> (u64::BITS - SLOT_BITS)) as u16,
        (hash >> 16) as u32,
    )
}

impl EstablishedClients {
    pub(super) fn record(&mut self, route: u64, client: u64, is_served: bool) {
        let (at, tag) = locate(route, client);
        let slot = self.0.entry(at).or_default();
        if slot.tag != tag && slot.score != 0 {
            slot.score -= slot.score.signum();
            return;
        }
        let step = if is_served { 1 } else { -1 };
        slot.tag = tag;
        slot.score = (slot.score + step).clamp(-MAX_SCORE, MAX_SCORE);
    }

    /// Returns whether most of the client's latest requests on the route were served.
    pub(super) fn contains(&self, route: u64, client: u64) -> bool {
        let (at, tag) = locate(route, client);
        let slot = self.0.get(&at);
        slot.is_some_and(|slot| slot.tag == tag && slot.score > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_client_stays_established_among_many_that_come_once() {
        let mut clients = EstablishedClients::default();
        let mut dice = fastrand::Rng::with_seed(1);
        for round in 0..1000 {
            clients.record(7, 1, true);
            clients.record(7, 2, round % 4 == 0);
            (0..100).for_each(|_| clients.record(7, dice.u64(..), true));
        }
        assert!(clients.contains(7, 1) && clients.0.len() <= 1 << SLOT_BITS);
        assert!(!clients.contains(7, 2) && !clients.contains(7, 3) && !clients.contains(8, 1));
    }
}
