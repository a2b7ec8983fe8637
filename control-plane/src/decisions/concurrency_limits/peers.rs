//! Holds what the other replicas have reported about one backend, and adds it to this replica's figures.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{Timestamp, backpressure::Demand};
use rampmeter_api::v1;

use super::{coverage::Coverage, reported::Reported};
use crate::store::ReplicaId;

/// How long another replica's snapshot is used. For a calm backend, a replica sends one snapshot per second,
/// and the sender and the reader can each delay it by another second.
const FORWARDED_COUNTS_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<ReplicaId, Peer>);

#[derive(Debug, Clone, Default)]
pub(super) struct Peer {
    pub(super) snapshot: v1::LimitSnapshot,
    /// When the snapshot arrived.
    at: Timestamp,
    /// The replica's share of the backend's traffic when it last counted.
    share: f64,
    /// Whether the snapshot counted at the last decision.
    counts: bool,
}

/// The whole fleet's use of a backend.
#[derive(Debug, Default)]
pub(super) struct Fleet {
    /// The agents whose requests reach this replica.
    pub(super) measured: Reported,
    /// The presumed demand of all other agents.
    pub(super) unmeasured: Demand,
    /// The share of the fleet's demand that is presumed.
    pub(super) unseen_share: f64,
    /// Whether a replica has stopped reporting requests that are still in flight.
    pub(super) has_lost_requests: bool,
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

    /// Adds the other replicas' agents to this replica's `own`. Unseen agents are presumed to keep their share
    /// of the traffic.
    pub(super) fn add_to(&mut self, own: &Reported, coverage: &Coverage, now: Timestamp) -> Fleet {
        let mut fleet = Fleet {
            measured: own.clone(),
            ..Fleet::default()
        };
        let mut lapsed = None;
        self.0.retain(|name, peer| {
            let counts = now.since(peer.at) < FORWARDED_COUNTS_FOR
                && coverage.seniority(name, now).is_some();
            let has_lapsed = std::mem::replace(&mut peer.counts, counts) && !counts;
            fleet.has_lost_requests |= has_lapsed && peer.snapshot.in_flight > 0.0;
            if counts {
                fleet.measured.add(&Reported::read(&peer.snapshot));
            } else if coverage.misses(name, now) {
                *lapsed.get_or_insert(0.0) += peer.share;
            } else {
                return false;
            }
            true
        });
        let seen = fleet.measured.demand;
        let unseen = lapsed.map_or(0.0, |share| coverage.unseen_share(share));
        for peer in self
            .0
            .values_mut()
            .filter(|peer| peer.counts && seen.rate() > 0.0)
        {
            peer.share = (1.0 - unseen) * Demand::from(&peer.snapshot).rate() / seen.rate();
        }
        fleet.unmeasured = seen.times(unseen / (1.0 - unseen));
        fleet.unseen_share = unseen;
        fleet
    }

    /// Returns the replica whose limit this one adopts, or `None` if this one sets the limit.
    ///
    /// The senior replica leads, because the others have missed something since.
    pub(super) fn leader(
        &self,
        me: &ReplicaId,
        coverage: &Coverage,
        now: Timestamp,
    ) -> Option<&Peer> {
        let peers = self.0.iter().filter(|(_, peer)| peer.counts);
        let ranks = peers.filter_map(|(name, _)| Some((coverage.seniority(name, now)?, name)));
        let (_, senior) = ranks.chain([(coverage.senior_since, me)]).min()?;
        self.0.get(senior)
    }
}
