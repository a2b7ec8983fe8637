//! Holds one backend's adaptive concurrency limit at this replica, and divides it among the agents
//! that use the backend.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use breaker_core::{
    BackendName, Timestamp,
    backpressure::{
        Bulkhead, Cap, Demand, DemandTracker, Grant, Holders, LearnedState, Limit, LimitAlgorithm,
        LimitInputs, STEP_MS,
    },
    breaker::StateName,
    report_requests::pace::hot_reports,
    reporting::CALM,
    rules::{Exception, Mechanism},
    waits::Ages,
};
use rampmeter_api::v1;

use crate::{
    aggregation::{AggregationContext, snapshots::Snapshots},
    decisions::leader,
    state::{config, sessions::Session},
    store::ReplicaId,
};

/// The initial period in which a replica takes over a backend's concurrency limit from its agents,
/// instead of learning the limit again. The period begins when the replica starts tracking the
/// backend. During it, the limit is set to the sum of the limits that connecting agents already
/// have.
const YOUNG: Duration = Duration::from_secs(5);

/// How long an agent's longest response time is remembered. Within this period, only a longer
/// response time replaces the remembered one. After the period, any new response time replaces it.
const WITNESSED_FOR: Duration = Duration::from_secs(2);

/// How long after its last report an agent still counts as using the backend.
const USES_FOR: Duration = Duration::from_secs(30);

/// An agent's share of a concurrency limit is sent again only if one of its values has changed by
/// more than this fraction.
const CHANGED: f64 = 0.05;

/// The threshold for sharing a backend's demand with other replicas while no concurrency limit is
/// active. The demand is shared if the mean number of requests in flight is at least this value.
const SHARED_FROM: f64 = 1.0;

#[derive(Debug, Default)]
pub(super) struct Pool {
    pub(super) algorithm: LimitAlgorithm,
    /// The agents that use the backend, keyed by session number.
    users: BTreeMap<u64, User>,
    /// What was last sent to each agent, keyed by session number.
    granted: BTreeMap<u64, Granted>,
    demand: Demand,
    pub(super) limit: Option<Limit>,
    pub(super) bulkhead: Bulkhead,
    /// The cap on a client or route, which this replica sets for its own agents.
    pub(super) cap: Option<Cap>,
    /// One request under `cap`, if an agent has reported one.
    pub(super) capped: Option<v1::CappedRequest>,
    /// Whether the other replicas copy this replica's limit, instead of the reverse.
    pub(super) leads: bool,
    /// Whether the backend gets no limit, because it only [waits](crate::decisions::downstream) for another.
    pub(super) is_spared: bool,
    /// The last time that the backend was used by an agent that cannot enforce a concurrency limit.
    pub(super) unlimited_at: Option<Timestamp>,
    /// The sum of the concurrency limits that agents already had when they connected. The sum is
    /// kept until it has been passed to the limit algorithm as a starting value.
    restored: Option<LearnedState>,
    made: Timestamp,
    decided: Timestamp,
    hot_at: Timestamp,
}

#[derive(Debug, Clone, Copy)]
struct Granted {
    share: Option<Grant>,
    replaces_throttle: bool,
    cap: Option<Cap>,
    at: Timestamp,
}

#[derive(Debug, Default)]
struct User {
    holders: Holders,
    meter: DemandTracker,
    /// The offset between the agent's and this replica's numbering of measurement intervals
    /// (steps). The agent reports a request's step when the request starts and again when it ends.
    /// The offset is rarely changed, because both reports must map to the same step at this
    /// replica.
    offset: u64,
    reported: Timestamp,
    is_hot: bool,
    endpoints: u32,
    /// The number of endpoints that the agent finds not running, and the number of all endpoints.
    endpoints_down: (u32, u32),
    /// The longest response time among the agent's recently completed requests. `longest_at` is
    /// when the agent reported that response time.
    longest: Duration,
    longest_at: Timestamp,
    /// The time at which the agent's oldest request in flight was sent.
    waits_since: Timestamp,
    /// The mean number of the agent's requests in flight, which is its use of the backend's time.
    in_flight: f64,
    /// The URL and group that took most of that time when the agent last had a queue, with their share.
    heavy: Option<((u64, u32), f32)>,
}

fn seconds(time: Timestamp) -> f64 {
    time.as_millis() as f64 / 1e3
}

impl Pool {
    pub(super) fn new(now: Timestamp) -> Self {
        Self {
            made: now,
            ..Self::default()
        }
    }

    pub(super) fn record(
        &mut self,
        session: &Session,
        waits: &v1::WaitsReport,
        flow: v1::FlowReport,
        now: Timestamp,
    ) {
        if let Some(own) = flow.own_limit.map(LearnedState::from)
            && now.since(self.made) < YOUNG
            && !self.users.contains_key(&session.number)
        {
            let known = self.restored.or(self.limit.map(|limit| limit.memory));
            self.restored.insert(own).places += known.map_or(0.0, |known| known.places);
        }
        let user = self.users.entry(session.number).or_default();
        let newest = now.as_millis() / STEP_MS + 1;
        if flow.now.wrapping_add(user.offset).abs_diff(newest) > CALM.as_millis() as u64 / STEP_MS {
            user.offset = newest.wrapping_sub(flow.now);
        }
        for step in &flow.steps {
            self.algorithm.record(
                flow.now
                    .wrapping_add(user.offset)
                    .saturating_sub(step.age.into()),
                step.into(),
            );
        }
        user.meter.add((&flow).into(), seconds(now));
        user.reported = now;
        user.is_hot = flow.is_hot;
        user.endpoints = flow.endpoints;
        user.endpoints_down = (flow.endpoints_down, flow.endpoints_listed);
        user.holders = flow.holders();
        self.bulkhead.count_arrivals(flow.capped_arrivals.into());
        let mut capped = [self.capped, flow.capped].into_iter().flatten();
        self.capped = capped.find(|one| self.cap.is_some_and(|cap| cap.key == one.key));
        user.waits_since = now - Ages::from_counts(waits.waiting.iter().copied()).longest();
        let ended = flow
            .steps
            .iter()
            .flat_map(|step| [(step.answered, step.speed), (step.lost, step.lost_speed)]);
        let longest = ended
            .filter_map(|(count, speed)| Duration::try_from_secs_f32(count as f32 / speed).ok())
            .max();
        if let Some(longest) = longest.filter(|longest| {
            *longest >= user.longest || now.since(user.longest_at) > WITNESSED_FOR
        }) {
            user.longest = longest;
            user.longest_at = now;
        }
        if flow.is_hot {
            self.hot_at = now;
        }
        if flow.waiting.iter().any(|count| *count > 0) {
            let kind = (flow.heavy_url, flow.heavy_group);
            user.heavy = (flow.heavy_url != 0).then_some((kind, flow.heavy_share.clamp(0.0, 1.0)));
        }
    }

    pub(super) fn needs_share(&self, now: Timestamp) -> bool {
        self.users.is_empty() || self.unlimited_at.is_some_and(|at| now.since(at) < USES_FOR)
    }

    pub(super) fn register(&self, name: &BackendName) -> Option<v1::LimitRegister> {
        (self.limit.is_some() || self.demand.mean_in_flight >= SHARED_FROM).then(|| {
            let mut register = v1::LimitRegister::from(self.demand);
            register.backend = name.to_string();
            register.memory = Some(self.algorithm.memory().into());
            register
        })
    }

    /// Recomputes the backend's concurrency limit. This happens on every call while a limit is
    /// active or agents report problems. At other times it happens only once per regular report
    /// interval.
    pub(super) fn decide(
        &mut self,
        ctx: &dyn AggregationContext,
        name: &BackendName,
        others: &[(&ReplicaId, &v1::LimitRegister)],
        now: Timestamp,
    ) {
        let is_idle = self.users.is_empty() && others.is_empty();
        if !self.is_restricted()
            && (is_idle || (now.since(self.hot_at) > CALM && now.since(self.decided) < CALM))
        {
            return;
        }
        self.decided = now;
        let mut terms = self.sum_users(hot_reports(ctx.sessions().count()), now);
        self.demand = terms.own;
        for (_, register) in others {
            terms.others += Demand::from(*register);
        }
        terms.target = config::tuning(ctx, name)
            .latency_target
            .map(|target| target.as_secs_f64());
        terms.patience = ctx.snapshots().queue(name).patience;
        terms.unix = seconds(now);
        let seen = ctx.snapshots().get(name);
        terms.is_down = seen.is_some_and(|seen| seen.breaker.fleet.state() != StateName::Closed);
        if self.limit.is_some() {
            terms.endpoints = self.endpoints();
        }
        let loads = others
            .iter()
            .map(|(replica, register)| (*replica, f64::from(register.mean_in_flight)));
        let chosen = leader::choose(loads.chain([(ctx.name(), self.demand.mean_in_flight)]));
        let followed = others.iter().find(|(replica, _)| Some(*replica) == chosen);
        self.leads = followed.is_none();
        let memory = followed.and_then(|(_, register)| register.memory);
        terms.leader = memory.map(LearnedState::from).or(self.restored.take());
        if self.is_spared && Exception::LimitedCallee.decides() {
            let learned = terms.leader.get_or_insert(self.algorithm.memory());
            learned.is_limiting = false;
        }
        self.limit = self
            .algorithm
            .decide(&terms, seconds(now))
            .filter(|_| Mechanism::FleetLimit.decides());
        let mut holders = Holders::default();
        let is_current = |user: &&User| now.since(user.reported) < WITNESSED_FOR;
        for user in self.users.values().filter(is_current) {
            holders.add(&user.holders);
        }
        self.cap = (self.bulkhead).decide(&holders, self.limit.as_ref(), seconds(now));
        (self.capped).take_if(|one| self.cap.is_none_or(|cap| cap.key != one.key));
    }

    /// Returns whether the backend has a limit or a cap.
    pub(super) const fn is_restricted(&self) -> bool {
        self.limit.is_some() || self.cap.is_some()
    }

    /// Returns the limit if requests are reaching it.
    pub(super) fn reached_limit(&self) -> Option<Limit> {
        self.limit.filter(|limit| {
            limit.share < 1.0
                || limit.demand.waiting > 0.0
                || limit.demand.in_flight + 1.0 > limit.memory.places
        })
    }

    /// Returns the group of the URL that takes more than half of the backend's time, with the URL's
    /// share. One agent's traffic may be unlike the fleet's, so each agent counts by the time that it
    /// uses.
    pub(super) fn heavy_url(&self) -> Option<(u32, f64)> {
        let all: f64 = self.users.values().map(|user| user.in_flight).sum();
        let mut shares = BTreeMap::<_, f64>::new();
        for user in self.users.values() {
            if let Some((kind, share)) = user.heavy {
                *shares.entry(kind).or_default() += f64::from(share) * user.in_flight / all;
            }
        }
        let ((_, group), share) = shares.into_iter().find(|(_, share)| *share > 0.5)?;
        Some((group, share))
    }

    /// Returns the median of the numbers of endpoints that agents report, or 0 if no agent reports one.
    fn endpoints(&self) -> u32 {
        let counts = self.users.values().map(|user| user.endpoints);
        let mut counts = Vec::from_iter(counts.filter(|count| *count > 0));
        counts.sort_unstable();
        counts
            .get(counts.len().saturating_sub(1) / 2)
            .copied()
            .unwrap_or(0)
    }

    fn sum_users(&mut self, hot: Duration, now: Timestamp) -> LimitInputs {
        let mut terms = LimitInputs::default();
        let mut longest = [None; 2];
        let mut down = [None; 2];
        self.users
            .retain(|_, user| now.since(user.reported) < USES_FOR);
        for user in self.users.values_mut() {
            let demand = user.meter.demand(seconds(now));
            let mut waited = user.longest;
            terms.own += demand;
            user.in_flight = demand.mean_in_flight;
            user.heavy.take_if(|_| self.limit.is_none());
            if demand.in_flight > 0.0 {
                let lag = now
                    .since(user.reported)
                    .min(if user.is_hot { hot } else { CALM });
                terms.lag = terms.lag.max(lag.as_secs_f64());
                waited = waited.max((now - lag).since(user.waits_since));
            }
            // Ignore the wait times of an agent without recent requests, because such an agent
            // cannot confirm how long the backend takes to respond.
            let own = (demand.agents > CHANGED).then_some(waited);
            longest = two_highest(longest, own);
            down = two_highest(down, Some(user.endpoints_down));
        }
        terms.endpoints_down = down[1].or(down[0]).unwrap_or_default();
        terms.confirmed = longest[1].map(|wait| wait.as_secs_f64());
        terms
    }

    /// Sends each agent its share of the backend's concurrency limit, if that share has changed.
    /// Agents that are currently idle also get a share, because together they may receive most of
    /// the requests.
    pub(super) fn grant(
        &mut self,
        snapshots: &Snapshots,
        name: &BackendName,
        sessions: &[Arc<Session>],
        now: Timestamp,
    ) {
        let live = BTreeSet::from_iter(sessions.iter().map(|session| session.number));
        self.users.retain(|number, _| live.contains(number));
        let is_metered = snapshots
            .get(name)
            .is_some_and(|seen| seen.breaker.is_metered_for_slowness());
        let replaces_throttle = is_metered || self.limit.is_some_and(|limit| limit.share < 1.0);
        let mut before = std::mem::take(&mut self.granted);
        let idle = DemandTracker::default();
        for session in sessions {
            let user = self.users.get(&session.number);
            let grant = self
                .limit
                .map(|limit| limit.grant(user.map_or(&idle, |user| &user.meter)));
            let stands = |last: &Granted| {
                let may_lag = user.is_none() && now.since(last.at) < CALM;
                let same_share = match (last.share, grant) {
                    (Some(last), Some(grant)) => may_lag || is_alike(&last, &grant),
                    (last, grant) => last == grant,
                };
                let [was, is] = [last.cap, self.cap].map(Option::unwrap_or_default);
                let same_cap = was.key == is.key
                    && (was.admitted - is.admitted).abs() <= CHANGED * was.admitted;
                last.replaces_throttle == replaces_throttle && same_share && same_cap
            };
            let last = before.remove(&session.number).filter(stands);
            if last.is_none() {
                let mut wire = grant.map(v1::LimitGrant::from).unwrap_or_default();
                wire.backend = name.to_string();
                wire.replaces_throttle = replaces_throttle;
                if let Some(cap) = self.cap {
                    (wire.capped_key, wire.capped_admitted) = (cap.key, cap.admitted as f32);
                }
                session.allowances.put_limit(Some(wire));
            }
            let sent = Granted {
                share: grant,
                replaces_throttle,
                cap: self.cap,
                at: now,
            };
            if self.is_restricted() {
                self.granted.insert(session.number, last.unwrap_or(sent));
            }
        }
    }
}

/// Adds `value` to the two highest values so far. The second is one that two agents confirm.
fn two_highest<T: Ord + Copy>([first, second]: [T; 2], value: T) -> [T; 2] {
    [first.max(value), second.max(first.min(value))]
}

fn is_alike(a: &Grant, b: &Grant) -> bool {
    let figures = |grant: &Grant| {
        [
            grant.places,
            grant.reserve,
            grant.probes,
            grant.latency,
            grant.client_timeout.unwrap_or(0.0),
        ]
        .into_iter()
        .chain(grant.chance)
        .chain(grant.served)
    };
    figures(a)
        .zip(figures(b))
        .all(|(a, b)| (a - b).abs() <= CHANGED * a.max(CHANGED) && (a == 1.0) == (b == 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_named_only_if_it_dominates_the_time_of_all_agents_together() {
        let named = |in_flight: [f64; 2]| {
            let mut pool = Pool::default();
            let heavy = [None, Some(((1, 7), 0.75))];
            for (number, (in_flight, heavy)) in (0..).zip(in_flight.into_iter().zip(heavy)) {
                let user = User {
                    in_flight,
                    heavy,
                    ..User::default()
                };
                pool.users.insert(number, user);
            }
            pool.heavy_url()
                .map(|(group, share)| format!("{group} {share:.2}"))
        };
        assert_eq!(named([9.0, 1.0]), None);
        assert_eq!(named([2.0, 8.0]).as_deref(), Some("7 0.60"));
        assert_eq!(named([0.0, 0.0]), None);
    }
}
