//! Tracks the load that backends report about themselves, and derives a limit on their request rate
//! from it. The failover plan treats that limit as the backend's capacity and moves or sheds the
//! excess, so breakers are not involved.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{AgentId, BackendName, Timestamp, ids::ServiceName, load::LoadLimiter};
use rampmeter_api::{store::LoadSnapshot, v1};

use super::Others;
use crate::store::ReplicaId;

/// How long a backend's load value, as relayed by one agent, stays valid if no newer value replaces
/// it.
const VALID: Duration = Duration::from_secs(2);

/// The time constant with which the count of a backend's responses decays, so that the count
/// reflects the recent response rate.
const FADES: Duration = Duration::from_millis(1500);

/// The maximum number of backend responses that are counted from one agent's load report.
const MOST_ANSWERS: u64 = 1_000_000;

/// The load that a backend reports about itself, and the limit on its requests per second that is
/// derived from that load.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct LoadLimit {
    pub(crate) load: f64,
    pub(crate) full_at: f64,
    pub(crate) rate: f64,
}

#[derive(Debug, Default)]
pub(super) struct Loads {
    own: BTreeMap<BackendName, BackendLoad>,
    limits: BTreeMap<BackendName, LoadLimit>,
}

#[derive(Debug)]
struct BackendLoad {
    full_at: f64,
    /// For each agent, the mean load that the backend announced to that agent, and the time at
    /// which the agent reported it.
    loads: BTreeMap<AgentId, (f64, Timestamp)>,
    /// Decaying sums of the number of responses and of the seconds in which they arrived. Their
    /// ratio is the response rate.
    answers: (f64, f64),
    faded: Timestamp,
    reported: Timestamp,
    limiter: LoadLimiter,
    /// The load that the backend reports about itself, averaged over the agents of all replicas at
    /// the last exchange.
    load: f64,
}

impl Loads {
    pub(super) fn record(
        &mut self,
        (name, full_at): (BackendName, f64),
        agent: &AgentId,
        wire: &v1::LoadReport,
        now: Timestamp,
    ) {
        let of_backend = self.own.entry(name).or_insert_with(|| BackendLoad {
            full_at,
            loads: BTreeMap::new(),
            answers: (0.0, 0.0),
            faded: now - Duration::from_millis(wire.covers_ms.into()).min(VALID),
            reported: now,
            limiter: LoadLimiter::default(),
            load: 0.0,
        });
        of_backend.fade(now);
        of_backend.full_at = full_at;
        of_backend.reported = now;
        of_backend.answers.0 += wire.answers.min(MOST_ANSWERS) as f64;
        if let Some(load) = wire.load.filter(|load| load.is_finite() && *load >= 0.0) {
            of_backend.loads.insert(agent.clone(), (load, now));
        }
    }

    pub(super) fn limit(&self, name: &BackendName) -> Option<LoadLimit> {
        self.limits.get(name).copied()
    }

    /// Returns each backend's self-reported load, to share with other replicas. Expired load values
    /// are dropped first.
    pub(super) fn snapshot(&mut self, now: Timestamp) -> Vec<LoadSnapshot> {
        self.own.retain(|_, of_backend| {
            of_backend.fade(now);
            of_backend.loads.retain(|_, (_, at)| now.since(*at) < VALID);
            now.since(of_backend.reported) < 5 * VALID
        });
        let all = self.own.iter();
        all.map(|(name, own)| own.snapshot(name)).collect()
    }

    /// Updates each backend's rate limit from the load seen across all replicas, and returns the
    /// services whose limits changed. Every replica computes a limit, but all of them use the limit
    /// of the replica whose name sorts first, so that their failover plans agree.
    pub(super) fn learn(
        &mut self,
        me: &ReplicaId,
        others: &Others,
        now: Timestamp,
    ) -> Vec<ServiceName> {
        let mut snapshots = BTreeMap::<String, Vec<(&ReplicaId, LoadSnapshot)>>::new();
        for (replica, snapshot) in others {
            for load in &snapshot.loads {
                let of_backend = snapshots.entry(load.backend.clone()).or_default();
                of_backend.push((replica, load.clone()));
            }
        }
        for (name, own) in &mut self.own {
            let all = snapshots.entry(name.to_string()).or_default();
            let mine = own.snapshot(name);
            own.follow(all.iter().map(|(_, load)| load).chain([&mine]), now);
            all.push((me, own.snapshot(name)));
        }
        let limits = snapshots.iter().filter_map(|(name, all)| {
            let (_, first) = all.iter().min_by_key(|(replica, _)| *replica)?;
            let limit = LoadLimit {
                load: first.fleet_load,
                full_at: first.full_at,
                rate: first.limit_rps.filter(|rate| *rate > 0.0)?,
            };
            Some((BackendName::parse(name).ok()?, limit))
        });
        let before = std::mem::replace(&mut self.limits, limits.collect());
        let names = before.keys().chain(self.limits.keys());
        let changed = names.filter(|name| before.get(*name) != self.limits.get(*name));
        changed
            .filter_map(|name| ServiceName::new(name.service()).ok())
            .collect()
    }
}

impl BackendLoad {
    fn fade(&mut self, now: Timestamp) {
        let over = now.since(std::mem::replace(&mut self.faded, now));
        let left = (-over.div_duration_f64(FADES)).exp();
        let (answers, seconds) = self.answers;
        self.answers = (
            answers * left,
            seconds * left + (1.0 - left) * FADES.as_secs_f64(),
        );
    }

    fn snapshot(&self, name: &BackendName) -> LoadSnapshot {
        // Use the median, so that a single agent among several cannot skew the load.
        let mut loads: Vec<f64> = self.loads.values().map(|(load, _)| *load).collect();
        loads.sort_by(f64::total_cmp);

        LoadSnapshot {
            backend: name.to_string(),
            load: loads
                .get(loads.len().saturating_sub(1) / 2)
                .copied()
                .unwrap_or_default(),
            agents: u32::try_from(loads.len()).unwrap_or(u32::MAX),
            answers_rps: self.answers.0 / self.answers.1.max(0.1),
            fleet_load: self.load,
            full_at: self.full_at,
            limit_rps: self.limiter.limit(),
        }
    }

    fn follow<'a>(&mut self, replicas: impl Iterator<Item = &'a LoadSnapshot>, now: Timestamp) {
        let mut sum = 0.0;
        let mut agents = 0.0;
        let mut answers = 0.0;
        for replica in replicas {
            sum += replica.load * f64::from(replica.agents);
            agents += f64::from(replica.agents);
            answers += replica.answers_rps;
        }
        // Average the backend's self-reported load over all agents. If no agent has received a load
        // value, the load counts as zero.
        self.load = sum / f64::max(agents, 1.0);
        self.limiter.follow(self.load / self.full_at, answers, now);
    }
}

#[cfg(test)]
mod tests {
    use rampmeter_api::store::UsageSnapshot;

    use super::*;

    const NOW: Timestamp = Timestamp::from_millis(1_000_000);

    fn east() -> BackendName {
        BackendName::parse("pay/east").unwrap()
    }

    fn reported(loads: &[f64]) -> Loads {
        let mut all = Loads::default();
        for (n, load) in loads.iter().enumerate() {
            let wire = v1::LoadReport {
                load: Some(*load),
                answers: 10,
                covers_ms: 250,
                ..Default::default()
            };
            all.record(
                (east(), 0.9),
                &AgentId::new(&format!("a{n}")).unwrap(),
                &wire,
                NOW,
            );
        }
        all.learn(&ReplicaId::new("one"), &[], NOW);
        all
    }

    #[test]
    fn one_of_several_agents_sets_no_limit() {
        assert_eq!(reported(&[0.2, 1e9]).limit(&east()), None);
        assert!(reported(&[1.0, 1.0, 0.0]).limit(&east()).is_some());
    }

    #[test]
    fn a_replica_without_agents_plans_with_the_limit_of_the_other() {
        let mut one = reported(&[1.2]);
        let mut other = Loads::default();
        let snapshot = UsageSnapshot {
            loads: one.snapshot(NOW),
            ..Default::default()
        };
        let changed = other.learn(
            &ReplicaId::new("another"),
            &[(ReplicaId::new("one"), snapshot)],
            NOW,
        );
        assert_eq!(changed, [ServiceName::new("pay").unwrap()]);
        assert_eq!(other.limit(&east()), one.limit(&east()));
    }
}
