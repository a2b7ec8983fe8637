//! Tracks which replicas' agents this replica sees, and which replica has seen the whole fleet for longest.
//!
//! A replica is *current* while its snapshots arrive, and has *lapsed* afterwards. It may have died, or one
//! of the two may have lost the store. Its agents go on sending requests in either case, so they count as
//! unseen until they appear at a current replica.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::Timestamp;
use rampmeter_api::v1;

use crate::store::ReplicaId;

/// The age at which a replica's snapshot is stale. Replicas write and read snapshots at least once a second.
pub(super) const CURRENT_FOR: Duration = Duration::from_millis(2500);

/// The time after its start from which a replica earns seniority, because it must first learn from the others.
const LEARNS_FOR: Duration = Duration::from_secs(10);

/// The largest share of a backend's traffic that is presumed to be unseen.
const MOST_UNSEEN: f64 = 0.99;

#[derive(Debug, Default)]
pub(super) struct Coverage {
    replicas: BTreeMap<ReplicaId, Replica>,
    /// When the snapshots were last read.
    read_at: Timestamp,
    /// The time since which this replica has read them without a gap.
    pub(super) senior_since: Timestamp,
    /// The number of agents in the fleet, of those that are unseen, and of those at lapsed replicas.
    known: u32,
    unseen: u32,
    lapsed: u32,
}

#[derive(Debug, Clone, Copy)]
struct Replica {
    written_ms: u64,
    /// When the snapshot was written, but no later than when it was first read.
    at: Timestamp,
    senior_since: Timestamp,
    agents: u32,
}

impl Coverage {
    /// Returns the seniority of this replica, which has been running for `uptime`. After a gap, the seniority
    /// begins anew.
    pub(super) fn senior_since(&self, uptime: Duration, now: Timestamp) -> Timestamp {
        if now.since(self.read_at) < CURRENT_FOR {
            return self.senior_since;
        }
        // After an outage of the store, the replica that saw most agents knows best.
        let unseen = f64::from(self.unseen) / f64::from(self.known.max(1));
        (now + CURRENT_FOR.mul_f64(unseen)).max(now - uptime + LEARNS_FOR)
    }

    /// Notes that the snapshots have been read.
    pub(super) fn note_read(&mut self, uptime: Duration, now: Timestamp) {
        (self.senior_since, self.read_at) = (self.senior_since(uptime, now), now);
    }

    /// Returns whether another replica is current, or has lapsed with agents that are still unseen.
    pub(super) fn has_others(&self) -> bool {
        !self.replicas.is_empty()
    }

    pub(super) fn learn(&mut self, name: &ReplicaId, exchange: &v1::LimitExchange, now: Timestamp) {
        if self
            .replicas
            .get(name)
            .is_none_or(|known| known.written_ms != exchange.time_ms)
        {
            let replica = Replica {
                written_ms: exchange.time_ms,
                at: Timestamp::from_millis(exchange.time_ms).min(now),
                senior_since: Timestamp::from_millis(exchange.senior_since_ms),
                agents: exchange.agents,
            };
            self.replicas.insert(name.clone(), replica);
        }
    }

    /// Counts the unseen agents, given the number in the whole fleet and that at this replica.
    pub(super) fn count(&mut self, known: u32, own: u32, now: Timestamp) {
        let is_current = |replica: &Replica| now.since(replica.at) < CURRENT_FOR;
        let agents = |current: bool| {
            let selected = self
                .replicas
                .values()
                .filter(|one| is_current(one) == current);
            selected.fold(0, |sum, one| one.agents.saturating_add(sum))
        };
        let seen = agents(true).saturating_add(own);
        self.lapsed = agents(false).min(known);
        self.known = known;
        self.unseen = known.saturating_sub(seen);
        if self.unseen == 0 || self.lapsed == 0 {
            (self.unseen, self.lapsed) = (0, 0);
            self.replicas.retain(|_, replica| is_current(replica));
        }
    }

    /// Returns since when a current replica has seen the whole fleet, or `None` if it is not current.
    pub(super) fn seniority(&self, name: &ReplicaId, now: Timestamp) -> Option<Timestamp> {
        let replica = self.replicas.get(name)?;
        (now.since(replica.at) < CURRENT_FOR).then_some(replica.senior_since)
    }

    /// Returns whether a replica has lapsed, and some agents are unseen.
    pub(super) fn misses(&self, name: &ReplicaId, now: Timestamp) -> bool {
        self.replicas.contains_key(name) && self.seniority(name, now).is_none()
    }

    /// Returns whether the replica `me` has read the snapshots for longer than any other current one.
    pub(super) fn is_senior(&self, me: &ReplicaId, now: Timestamp) -> bool {
        let is_junior = |name| {
            self.seniority(name, now)
                .is_none_or(|since| (self.senior_since, me) < (since, name))
        };
        now.since(self.read_at) < CURRENT_FOR && self.replicas.keys().all(is_junior)
    }

    /// Returns the share of a backend's traffic that comes from unseen agents, if the lapsed replicas' agents
    /// sent the share `lapsed`.
    pub(super) fn unseen_share(&self, lapsed: f64) -> f64 {
        let [known, unseen, agents] = [self.known, self.unseen, self.lapsed].map(f64::from);
        let share = if unseen <= agents {
            lapsed * unseen / agents.max(1.0)
        } else {
            // Further agents have left this replica.
            lapsed + (1.0 - lapsed) * (unseen - agents) / (known - agents)
        };
        share.clamp(0.0, MOST_UNSEEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_millis(1_000_000 + 1000 * seconds)
    }

    /// Reads the snapshot of the replica "b", which has four agents and started at second 0.
    fn read(coverage: &mut Coverage, started: u64, second: u64) {
        let exchange = v1::LimitExchange {
            time_ms: at(second).as_millis(),
            senior_since_ms: at(10).as_millis(),
            agents: 4,
            ..Default::default()
        };
        coverage.note_read(Duration::from_secs(second - started), at(second));
        coverage.learn(&ReplicaId::new("b"), &exchange, at(second));
        coverage.count(6, 2, at(second));
    }

    #[test]
    fn a_lapsed_replicas_traffic_is_presumed_until_its_agents_arrive() {
        let mut coverage = Coverage::default();
        read(&mut coverage, 0, 1);
        assert_eq!(coverage.unseen_share(0.0), 0.0);
        let shares = [2, 1, 4, 6, 2].map(|own| {
            coverage.count(6, own, at(9));
            coverage.unseen_share(0.5)
        });
        assert_eq!(shares, [0.5, 0.75, 0.25, 0.0, 0.0]);
    }

    #[test]
    fn a_replica_that_starts_or_returns_is_junior_whatever_its_name() {
        let is_senior = |started, seconds: &[u64]| {
            let mut coverage = Coverage::default();
            seconds
                .iter()
                .for_each(|second| read(&mut coverage, started, *second));
            coverage.is_senior(&ReplicaId::new("a"), at(seconds[seconds.len() - 1]))
        };
        assert!(is_senior(0, &[0, 2, 4, 6, 8, 10, 12]));
        assert!(!is_senior(0, &[0, 2, 12]));
        assert!(!is_senior(3, &[3, 4]));
    }
}
