//! Holds what the other replicas have reported about one backend, and adds it to this replica's figures.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{Timestamp, backpressure::Demand};
use rampmeter_api::v1;

use super::{
    coverage::{CURRENT_FOR, Coverage},
    reported::Reported,
};
use crate::{decisions::leader, store::ReplicaId};

/// How long a forwarded register counts while its replica is current. A calm backend has one per second,
/// which waits for an exchange at both replicas.
const FORWARDED_COUNTS_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<ReplicaId, Peer>);

#[derive(Debug, Clone, Default)]
pub(super) struct Peer {
    pub(super) snapshot: v1::LimitSnapshot,
    /// When the register arrived.
    at: Timestamp,
    /// The replica's share of the backend's traffic when it last counted.
    share: f64,
    /// Whether the register counted at the last decision.
    counts: bool,
}

/// The whole fleet's use of a backend.
#[derive(Debug, Default)]
pub(super) struct Fleet {
    /// The agents whose requests reach this replica.
    pub(super) measured: Reported,
    /// The demand of all other agents, which is reported by older replicas or presumed.
    pub(super) unmeasured: Demand,
    /// The share of the fleet's demand that is presumed.
    pub(super) unseen_share: f64,
    /// Whether a replica has stopped reporting requests that are still in flight.
    pub(super) has_lost_requests: bool,
}

impl Peer {
    /// Returns whether the register came with the agents' requests.
    pub(super) const fn forwards(&self) -> bool {
        self.snapshot.sequence > 0
    }

    fn is_fresh(&self, name: &ReplicaId, coverage: &Coverage, now: Timestamp) -> bool {
        if self.forwards() {
            now.since(self.at) < FORWARDED_COUNTS_FOR && coverage.seniority(name, now).is_some()
        } else {
            now.since(self.at) < CURRENT_FOR
        }
    }
}

impl Peers {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, replica: &ReplicaId) -> Option<&Peer> {
        self.0.get(replica)
    }

    pub(super) fn insert(
        &mut self,
        replica: &ReplicaId,
        snapshot: v1::LimitSnapshot,
        now: Timestamp,
    ) {
        let peer = self.0.entry(replica.clone()).or_default();
        (peer.snapshot, peer.at) = (snapshot, now);
    }

    /// Takes in a register that is repeated in every snapshot. It counts only if it has changed, as a running
    /// replica's rates always do, and if the replica forwards nothing better.
    pub(super) fn insert_repeated(
        &mut self,
        replica: &ReplicaId,
        snapshot: v1::LimitSnapshot,
        now: Timestamp,
    ) {
        let is_better = |known: &Peer| {
            known.snapshot == snapshot
                || (known.forwards() && now.since(known.at) < FORWARDED_COUNTS_FOR)
        };
        if !self.0.get(replica).is_some_and(is_better) {
            self.insert(replica, snapshot, now);
        }
    }

    /// Adds the other replicas' agents to this replica's `own`. Unseen agents are presumed to keep their share
    /// of the traffic.
    pub(super) fn add_to(&mut self, own: &Reported, coverage: &Coverage, now: Timestamp) -> Fleet {
        let mut fleet = Fleet {
            measured: own.clone(),
            ..Fleet::default()
        };
        let mut lapsed = None;
        self.0.retain(|name, peer| {
            let counts = peer.is_fresh(name, coverage, now);
            let has_lapsed = std::mem::replace(&mut peer.counts, counts) && !counts;
            fleet.has_lost_requests |=
                has_lapsed && peer.forwards() && peer.snapshot.in_flight > 0.0;
            if counts && peer.forwards() {
                fleet.measured.add(&Reported::read(&peer.snapshot));
            } else if counts {
                fleet.unmeasured += Demand::from(&peer.snapshot);
            } else if coverage.misses(name, now) {
                *lapsed.get_or_insert(0.0) += peer.share;
            } else {
                return false;
            }
            true
        });
        let mut seen = fleet.measured.demand;
        seen += fleet.unmeasured;
        let unseen = lapsed.map_or(0.0, |share| coverage.unseen_share(share));
        for peer in self
            .0
            .values_mut()
            .filter(|peer| peer.counts && seen.rate() > 0.0)
        {
            peer.share = (1.0 - unseen) * Demand::from(&peer.snapshot).rate() / seen.rate();
        }
        fleet.unmeasured += seen.times(unseen / (1.0 - unseen));
        fleet.unseen_share = unseen;
        fleet
    }

    /// Returns the replica whose limit this one adopts, or `None` if this one sets the limit.
    ///
    /// The senior replica leads, because the others have missed something since. Beside replicas of an older
    /// version, all use that version's choice.
    pub(super) fn leader(
        &self,
        (me, own): (&ReplicaId, &Reported),
        coverage: &Coverage,
        now: Timestamp,
    ) -> Option<&Peer> {
        let peers = self.0.iter().filter(|(_, peer)| peer.counts);
        let chosen = if coverage.has_older {
            let loads = peers.map(|(name, peer)| (name, f64::from(peer.snapshot.mean_in_flight)));
            leader::choose(loads.chain([(me, own.demand.mean_in_flight)]))
        } else {
            let ranks = peers.filter_map(|(name, _)| Some((coverage.seniority(name, now)?, name)));
            ranks
                .chain([(coverage.senior_since, me)])
                .min()
                .map(|(_, name)| name)
        };
        self.0.get(chosen?)
    }
}
