//! Tracks the demand on each quota and the requests admitted under it. Both are exponentially
//! weighted rates that follow a change within about two seconds.

use std::{
    collections::{BTreeMap, HashMap},
    ops::AddAssign,
    time::Duration,
};

use fleet_rules::{AgentId, Timestamp, ids::ServiceName};
use parking_lot::Mutex;
use rampmeter_api::v1;

use super::{
    Noted, SPAN,
    intake::BUDGET,
    services::{REPORTED_WITHIN, covers},
};

/// The time constant of the moving averages of quota demand. About 90% of a change shows within two
/// seconds. That is fast enough for each agent's share of a quota to follow a shift in demand, and
/// slow enough that the share does not jump with each once-per-second report.
const FORGET: Duration = Duration::from_secs(1);

/// The longest period over which the requests in a quota report are assumed to have arrived, unless
/// the report states a longer period. Agents with demand normally report at least once per second.
const COVERS: Duration = Duration::from_secs(1);

/// The shortest period over which the requests in a quota report are assumed to have arrived, even
/// if the report follows the previous one more quickly.
const COVERS_LEAST: Duration = Duration::from_millis(20);

/// How long an agent may report no requests for a quota before its measured rate starts to decay.
/// This is the normal report interval of one second, plus a margin for network delay.
const DUE: Duration = Duration::from_millis(1_200);

/// The maximum number of (agent, quota key) pairs tracked for one service. Each pair costs a few
/// hundred bytes, and an update of the agent's share every second. For keys beyond the limit,
/// agents admit requests at the fallback rate that they use without a control plane.
const KEYS: usize = 10_000;

/// The maximum number of quota keys tracked for one agent and service, so that a single agent
/// cannot use up the whole limit.
const KEYS_OF_AGENT: usize = 2_000;

/// The rate, in requests per second, below which a quota key is no longer tracked.
const NOTHING: f64 = 0.01;

/// The highest demand accepted from one agent, in requests per second.
const RATE_LIMIT: f64 = (BUDGET / SPAN.as_secs()) as f64;

/// The request rates that this replica's agents report for each service's quota (fleet-wide rate
/// limit).
#[derive(Debug, Default)]
pub(crate) struct QuotaStatistics(Mutex<HashMap<ServiceName, QuotaDemand>>);

#[derive(Debug, Default)]
struct QuotaDemand {
    agents: BTreeMap<AgentId, AgentDemand>,
}

#[derive(Debug, Default)]
struct AgentDemand {
    reported: Timestamp,
    keys: BTreeMap<u64, Rates>,
}

/// One agent's demand on one quota, in requests a second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Rates {
    /// The rate of all requests, whether admitted or not.
    pub wanted: f64,
    /// The rate of requests that the quota admitted.
    pub admitted: f64,
    /// The time at which the rates were last updated.
    at: Timestamp,
    /// The requests that the agent has reported for this quota key since `QuotaStatistics::demand` was last
    /// called.
    pub(crate) unread: QuotaCounts,
}

/// The demand on one quota key, per agent.
pub(crate) type OfKey = BTreeMap<AgentId, Rates>;

impl QuotaStatistics {
    /// Records the quota usage in one agent's report, received at `now`. `known` must return true
    /// for services that have a quota.
    pub(crate) fn record(
        &self,
        agent: &AgentId,
        report: &v1::Report,
        known: impl Fn(&ServiceName) -> bool,
        now: Timestamp,
    ) -> Noted {
        let mut cut = Noted::default();
        for wire in report.services.iter().filter(|s| !s.quotas.is_empty()) {
            let Some(name) = ServiceName::new(&wire.service).ok().filter(&known) else {
                // Skip this service without noting a problem. Either its quota was just removed, or
                // its name is unknown, which is already counted elsewhere.
                continue;
            };
            let mut services = self.0.lock();
            let of_service = services.entry(name).or_default();
            of_service.record(agent, wire, covers(report), now, &mut cut);
        }
        cut
    }

    /// Returns each agent's demand on each quota key of a service. An agent's rates are computed as
    /// of its last message, whose time `last_message` supplies. Agents for which `last_message`
    /// returns `None` are removed.
    pub(crate) fn demand(
        &self,
        service: &ServiceName,
        last_message: impl Fn(&AgentId) -> Option<Timestamp>,
    ) -> BTreeMap<u64, OfKey> {
        let mut keys = BTreeMap::<u64, OfKey>::new();
        let mut services = self.0.lock();
        let Some(of_service) = services.get_mut(service) else {
            return keys;
        };
        of_service.agents.retain(|agent, of_agent| {
            let Some(last_message) = last_message(agent) else {
                return false;
            };
            of_agent.keys.retain(|key, rates| {
                let now = rates.as_of(last_message);
                rates.unread = QuotaCounts::default();
                let some = now.wanted >= NOTHING;
                if some {
                    keys.entry(*key).or_default().insert(agent.clone(), now);
                }
                some
            });
            !of_agent.keys.is_empty()
        });
        keys
    }

    /// Drops services that have no quota any more.
    pub(crate) fn retain(&self, keep: impl Fn(&ServiceName) -> bool) {
        self.0.lock().retain(|name, _| keep(name));
    }
}

impl QuotaDemand {
    fn record(
        &mut self,
        agent: &AgentId,
        wire: &v1::ServiceReport,
        said: Duration,
        now: Timestamp,
        cut: &mut Noted,
    ) {
        let mut room = KEYS.saturating_sub(self.agents.values().map(|a| a.keys.len()).sum());
        let of_agent = self.agents.entry(agent.clone()).or_default();
        let covers = if said > REPORTED_WITHIN {
            said
        } else {
            now.since(of_agent.reported).clamp(COVERS_LEAST, COVERS)
        };
        of_agent.reported = now;
        for quota in &wire.quotas {
            let full = room == 0 || of_agent.keys.len() >= KEYS_OF_AGENT;
            if full && !of_agent.keys.contains_key(&quota.key_hash) {
                cut.note(|| format!("{}: too many quota keys; one was ignored", wire.service));
                continue;
            }
            let rates = of_agent.keys.entry(quota.key_hash).or_insert_with(|| {
                room -= 1;
                Rates::default()
            });
            rates.record(quota, covers, now, &wire.service, cut);
        }
    }
}

impl Rates {
    fn record(
        &mut self,
        wire: &v1::QuotaReport,
        covers: Duration,
        now: Timestamp,
        service: &str,
        cut: &mut Noted,
    ) {
        let most = (RATE_LIMIT * covers.as_secs_f64()) as u64;
        let wanted = wire.wanted.min(most);
        let admitted = wire.admitted.min(wanted);
        if (wanted, admitted) != (wire.wanted, wire.admitted) {
            let said = (wire.wanted, wire.admitted);
            cut.note(|| {
                format!(
                    "{service}: the counts of received and admitted requests {said:?} were \
                     capped at {:?}",
                    (wanted, admitted)
                )
            });
        }
        // Before adding this report, decay the rates over the time between the quota key's previous
        // report and the start of this report's period, because the key had no requests then.
        self.fade(now.since(self.at).saturating_sub(covers));
        let weight = 1.0 - faded(covers);
        let blend = |rate: &mut f64, count: u64| {
            *rate += weight * (count as f64 / covers.as_secs_f64() - *rate);
        };
        blend(&mut self.wanted, wanted);
        blend(&mut self.admitted, admitted);
        self.at = now;
        // If a delayed report covers a long period, count only the share of its requests that are
        // recent, so that they do not look like a burst.
        let recent = REPORTED_WITHIN.div_duration_f64(covers).min(1.0);
        self.unread += QuotaCounts {
            wanted: recent * wanted as f64,
            admitted: recent * admitted as f64,
        };
    }

    /// Returns the rates at the time of the agent's last message. If the agent is silent, its rates
    /// stay as they were. If it keeps sending messages that report no demand, they decay to zero.
    fn as_of(self, last_message: Timestamp) -> Self {
        let mut now = self;
        now.fade(last_message.since(self.at).saturating_sub(DUE));
        now
    }

    fn fade(&mut self, over: Duration) {
        let left = faded(over);
        self.wanted *= left;
        self.admitted *= left;
    }
}

/// Returns the fraction to which a moving average of the request rate decays if there are no
/// requests for the duration `over`.
fn faded(over: Duration) -> f64 {
    (-over.as_secs_f64() / FORGET.as_secs_f64()).exp()
}

/// The number of requests received, and the number admitted, for one quota key (the value by which
/// a quota groups requests).
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct QuotaCounts {
    pub(crate) wanted: f64,
    pub(crate) admitted: f64,
}

impl AddAssign for QuotaCounts {
    fn add_assign(&mut self, more: Self) {
        self.wanted += more.wanted;
        self.admitted += more.admitted;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Timestamp = Timestamp::from_millis(1_000_000);

    fn agent(name: &str) -> AgentId {
        AgentId::new(name).expect("a valid name")
    }

    fn pay() -> ServiceName {
        ServiceName::new("pay").expect("a valid name")
    }

    fn report(
        quotas: &QuotaStatistics,
        name: &str,
        keys: impl Iterator<Item = (u64, u64)>,
        at: Timestamp,
    ) -> Noted {
        let quota = |(key_hash, wanted)| v1::QuotaReport {
            key_hash,
            wanted,
            admitted: wanted / 2,
        };
        let service = v1::ServiceReport {
            service: "pay".to_owned(),
            quotas: keys.map(quota).collect(),
            ..v1::ServiceReport::default()
        };
        let report = v1::Report {
            services: vec![service],
            ..v1::Report::default()
        };
        quotas.record(&agent(name), &report, |name| *name == pay(), at)
    }

    fn wanted(quotas: &QuotaStatistics, name: &str, key: u64, last_message: Timestamp) -> f64 {
        let demand = quotas.demand(&pay(), |_| Some(last_message));
        let rates = demand.get(&key).and_then(|of_key| of_key.get(&agent(name)));
        rates.map_or(0.0, |rates| rates.wanted)
    }

    /// Sends a report at the interval `every` for five seconds, and returns the time of the last
    /// one.
    fn steady(quotas: &QuotaStatistics, every: Duration, per_second: f64) -> Timestamp {
        let count = (per_second * every.as_secs_f64()) as u64;
        let reports = Duration::from_secs(5).div_duration_f64(every) as u32;
        let mut at = START;
        for _ in 0..reports {
            at = at + every;
            report(quotas, "a", [(0, count)].into_iter(), at);
        }
        at
    }

    #[test]
    fn steady_demand_is_seen_as_it_is_whatever_the_rate_of_reports() {
        for every in [20, 100, 500, 1000].map(Duration::from_millis) {
            let quotas = QuotaStatistics::default();
            let at = steady(&quotas, every, 100.0);
            let seen = wanted(&quotas, "a", 0, at + Duration::from_millis(900));
            assert!((98.0..=100.1).contains(&seen), "{seen} at {every:?}");
        }
    }

    #[test]
    fn an_agent_that_talks_but_reports_nothing_wants_nothing_soon() {
        let quotas = QuotaStatistics::default();
        let at = steady(&quotas, Duration::from_millis(100), 100.0);
        let seen = wanted(&quotas, "a", 0, at + Duration::from_secs(3));
        assert!(seen < 20.0, "{seen}");
        assert_eq!(wanted(&quotas, "a", 0, at + Duration::from_secs(30)), 0.0);
        assert!(
            quotas.0.lock()[&pay()].agents.is_empty(),
            "and is forgotten"
        );
    }

    #[test]
    fn a_key_left_out_of_reports_fades_while_others_stand() {
        let quotas = QuotaStatistics::default();
        let mut at = START;
        for second in 0..10 {
            at = at + Duration::from_secs(1);
            let keys = [(1, 50), (2, 50)].into_iter();
            report(&quotas, "a", keys.take(if second < 5 { 2 } else { 1 }), at);
        }
        assert!(wanted(&quotas, "a", 1, at) > 49.0);
        assert!(wanted(&quotas, "a", 2, at) < 2.0);
    }

    #[test]
    fn one_agent_cannot_crowd_out_the_others_and_what_is_left_out_is_counted() {
        let quotas = QuotaStatistics::default();
        let keys = |from: u64| (from..from + 3_000).map(|key| (key, 1));
        let cut = report(&quotas, "a", keys(1), START);
        assert_eq!(cut.count, 1_000);
        assert!(cut.first.contains("pay"), "{}", cut.first);
        for name in ["b", "c", "d", "e"] {
            assert_eq!(report(&quotas, name, keys(1), START).count, 1_000, "{name}");
        }
        assert_eq!(report(&quotas, "f", keys(1), START).count, 3_000, "full");
        let again = report(&quotas, "a", keys(1).take(10), START);
        assert_eq!(again.count, 0, "what is in stays in");
    }

    #[test]
    fn claims_that_cannot_be_true_are_cut() {
        let quotas = QuotaStatistics::default();
        let cut = report(&quotas, "a", [(0, u64::MAX)].into_iter(), START);
        assert_eq!(cut.count, 1, "{cut:?}");
        let seen = wanted(&quotas, "a", 0, START);
        assert!(seen <= RATE_LIMIT, "{seen}");
    }

    #[test]
    fn services_without_a_quota_and_agents_that_are_gone_leave_nothing() {
        let quotas = QuotaStatistics::default();
        report(&quotas, "a", [(0, 10)].into_iter(), START);
        assert!(quotas.demand(&pay(), |_| None).is_empty());
        assert!(quotas.0.lock()[&pay()].agents.is_empty());
        quotas.retain(|_| false);
        assert!(quotas.0.lock().is_empty());
    }
}
