//! Decides on one backend's concurrency limit and cap, from the requests of all replicas' agents,
//! and sends each agent its share.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_rules::{
    BackendName, Timestamp,
    backpressure::{
        Bulkhead, Cap, Capacity, DemandTracker, Estimates, Grant, Holders, LearnedState, Limit,
        LimitAlgorithm, LimitInputs, Step,
    },
    breaker::StateName,
    report_requests::pace::hot_reports,
    reporting::CALM,
    rules::{Exception, Mechanism},
    steering::DrillState,
};
use rampmeter_api::{precision::coarse, v1};

use super::{
    coverage::Coverage,
    peers::{Peer, Peers},
    reported::Reported,
    seconds,
    users::{self, USES_FOR, Users},
};
use crate::{
    aggregation::{AggregationContext, snapshots::Snapshots},
    state::{config, sessions::Session},
    store::ReplicaId,
};

/// The initial period in which a replica takes over a backend's concurrency limit from its agents,
/// instead of learning the limit again. The period begins when the replica starts tracking the
/// backend. During it, the limit is set to the sum of the limits that connecting agents already
/// have.
const YOUNG: Duration = Duration::from_secs(5);

/// Without a limit or a request in flight, a backend's requests are forwarded from this rate per second.
const FORWARDED_FROM: f64 = 0.05;

/// How often the snapshot of a healthy backend without new requests is forwarded.
const FORWARDED_AGAIN_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Pool {
    pub(super) algorithm: LimitAlgorithm,
    pub(super) users: Users,
    pub(super) grants: Grants,
    pub(super) peers: Peers,
    /// What this replica's agents had reported at the last decision.
    own: Reported,
    /// The group of the URL that takes more than half of the backend's time, with the URL's share.
    pub(super) heavy_url: Option<(u32, f64)>,
    pub(super) limit: Option<Limit>,
    /// The latest number of endpoints that agents have reported, or 0. It is kept only where it scales something.
    endpoints: u32,
    pub(super) bulkhead: Bulkhead,
    /// The cap on a client or route.
    pub(super) cap: Option<Cap>,
    /// One request under `cap`, if an agent has reported one.
    pub(super) capped: Option<v1::CappedRequest>,
    /// Whether the other replicas copy this replica's limit, instead of the reverse.
    pub(super) leads: bool,
    /// Whether the backend gets no limit, because it only [waits](crate::decisions::downstream) for another.
    pub(super) is_spared: bool,
    /// The last time that the backend was used by an agent that cannot enforce a concurrency limit.
    pub(super) unlimited_at: Option<Timestamp>,
    /// The sum of the limits that this replica's agents already had when they connected.
    brought: Option<LearnedState>,
    /// The limit with the agents' latest additions, until the algorithm has adopted it.
    restored: Option<LearnedState>,
    /// The estimates that the journal had when this replica started.
    pub(super) inherited: Option<Estimates>,
    /// Whether the limit came from another replica, in which case it includes what agents bring.
    has_followed: bool,
    /// The requests of the capped key that have arrived since the last decision.
    capped_arrivals: u32,
    unforwarded: Unforwarded,
    made: Option<Timestamp>,
    decided: Timestamp,
    /// When an agent last said that it reports often: at this replica, and at any replica.
    own_hot_at: Timestamp,
    hot_at: Timestamp,
}

/// What this replica's agents have reported since the last forwarded snapshot.
#[derive(Debug, Default)]
struct Unforwarded {
    steps: BTreeMap<u64, Step>,
    capped_arrivals: u32,
    /// The number and the time of that snapshot.
    sequence: u64,
    since: Timestamp,
}

impl Pool {
    /// Takes in an agent's report. `is_forwarded` says whether other replicas need it too.
    pub(super) fn record(
        &mut self,
        session: &Session,
        (waits, flow): (&v1::WaitsReport, &v1::FlowReport),
        is_forwarded: bool,
        now: Timestamp,
    ) {
        let is_young = self.is_young(now);
        if let Some(own) = flow.own_limit.map(LearnedState::from)
            && is_young
            && !self.users.0.contains_key(&session.number)
        {
            let before = self.brought.map_or(0.0, |brought| brought.slots);
            self.brought.insert(own).slots += before;
            self.restore(own);
        }
        let user = self.users.0.entry(session.number).or_default();
        for (at, step) in user.record(waits, flow, now) {
            self.algorithm.record(at, step);
            if is_forwarded {
                *self.unforwarded.steps.entry(at).or_default() += step;
            }
        }
        let arrivals = &mut self.unforwarded.capped_arrivals;
        *arrivals = arrivals.saturating_add(flow.capped_arrivals);
        if flow.is_hot {
            self.own_hot_at = now;
        }
        self.take_in(flow, now);
    }

    /// Takes in a snapshot that another replica has forwarded.
    pub(super) fn learn(
        &mut self,
        replica: &ReplicaId,
        snapshot: v1::LimitSnapshot,
        now: Timestamp,
    ) {
        let before = self.peers.get(replica).map(|peer| &peer.snapshot);
        if before.is_some_and(|before| before.sequence + 1 != snapshot.sequence) {
            self.algorithm.forget_requests(seconds(now));
        }
        let known = before.and_then(|before| before.brought).unwrap_or_default();
        if let Some(mut brought) = snapshot.brought.map(LearnedState::from)
            && self.is_young(now)
        {
            brought.slots -= f64::from(known.places);
            if brought.slots > 0.0 {
                self.restore(brought);
            }
        }
        if let Some(flow) = &snapshot.flow {
            for (at, step) in users::steps(flow, flow.now) {
                self.algorithm.record(at, step);
            }
            self.take_in(flow, now);
        }
        self.peers.insert(replica, snapshot, now);
    }

    fn take_in(&mut self, flow: &v1::FlowReport, now: Timestamp) {
        self.capped_arrivals = self.capped_arrivals.saturating_add(flow.capped_arrivals);
        let mut capped = [self.capped, flow.capped].into_iter().flatten();
        self.capped = capped.find(|one| self.cap.is_some_and(|cap| cap.key == one.key));
        if flow.is_hot {
            self.hot_at = now;
        }
    }

    /// Returns whether the first report about the backend arrived less than [`YOUNG`] ago.
    fn is_young(&mut self, now: Timestamp) -> bool {
        now.since(*self.made.get_or_insert(now)) < YOUNG
    }

    /// Adds what agents have brought to the limit.
    fn restore(&mut self, brought: LearnedState) {
        if !self.has_followed {
            let known = self.restored.or(self.limit.map(|limit| limit.memory));
            self.restored.insert(brought).slots += known.map_or(0.0, |known| known.slots);
        }
    }

    pub(super) fn needs_share(&self, now: Timestamp) -> bool {
        self.users.0.is_empty() || self.unlimited_at.is_some_and(|at| now.since(at) < USES_FOR)
    }

    /// Returns whether the backend is restricted, or an agent at any replica reports a problem with it.
    pub(super) fn is_hot(&self, now: Timestamp) -> bool {
        self.is_restricted() || now.since(self.hot_at) <= CALM
    }

    /// Returns what the other replicas need of the decision that has just been made, or `None` if this
    /// replica has no part in the backend.
    pub(super) fn forward(
        &mut self,
        name: &BackendName,
        now: Timestamp,
    ) -> Option<v1::LimitSnapshot> {
        let (steps, demand) = (std::mem::take(&mut self.unforwarded.steps), self.own.demand);
        let is_due = self.is_hot(now) || now.since(self.unforwarded.since) >= FORWARDED_AGAIN_AFTER;
        let has_news = !steps.is_empty() || demand.in_flight > 0.0 || self.is_restricted();
        let is_renewed = is_due && demand.rate() >= FORWARDED_FROM;
        if !has_news && !is_renewed {
            return None;
        }
        self.unforwarded.sequence += 1;
        self.unforwarded.since = now;
        let mut snapshot = v1::LimitSnapshot::from(demand);
        snapshot.backend = name.to_string();
        snapshot.memory = Some(self.algorithm.memory().into());
        snapshot.sequence = self.unforwarded.sequence;
        snapshot.estimates = self.limit.map(|_| self.algorithm.estimates().into());
        snapshot.brought = self
            .brought
            .filter(|_| self.made.is_some_and(|made| now.since(made) < 2 * YOUNG))
            .map(Into::into);
        if let Some(cap) = self.cap {
            (snapshot.capped_key, snapshot.capped_admitted) = (cap.key, cap.admitted as f32);
            snapshot.capped_slots = self.bulkhead.slots() as f32;
        }
        let flow = snapshot.flow.insert(v1::FlowReport::default());
        flow.now = steps.last_key_value().map_or(0, |(at, _)| *at);
        for (at, step) in steps {
            let mut wire = v1::FlowStep::from(step);
            wire.age = u32::try_from(flow.now - at).unwrap_or(u32::MAX);
            flow.steps.push(wire);
        }
        flow.is_hot = now.since(self.own_hot_at) <= CALM;
        flow.capped_arrivals = std::mem::take(&mut self.unforwarded.capped_arrivals);
        flow.capped = self.capped;
        self.own.write(&mut snapshot);
        if !self.is_restricted() {
            round(&mut snapshot);
        }
        Some(snapshot)
    }

    /// Returns whether a decision is due: always while the backend is restricted, after `pause` while it
    /// [is hot](Self::is_hot), and otherwise once per regular report interval.
    pub(super) fn is_due(&self, pause: Duration, now: Timestamp) -> bool {
        let is_idle = self.users.0.is_empty() && self.peers.is_empty();
        let pause = if self.is_hot(now) { pause } else { CALM };
        self.is_restricted() || (!is_idle && now.since(self.decided) >= pause)
    }

    /// Recomputes the backend's concurrency limit and cap.
    pub(super) fn decide(
        &mut self,
        ctx: &AggregationContext,
        name: &BackendName,
        coverage: &Coverage,
        now: Timestamp,
    ) {
        self.decided = now;
        let hot = hot_reports(ctx.sessions.count());
        self.own = self.users.sum(hot, self.limit.is_some(), now);
        let fleet = self.peers.add_to(&self.own, coverage, now);
        if fleet.has_lost_requests {
            self.algorithm.forget_requests(seconds(now));
        }
        let measured = &fleet.measured;
        let mut terms = LimitInputs::default();
        (terms.own, terms.others) = (measured.demand, fleet.unmeasured);
        terms.is_partial = fleet.unseen_share > 0.0;
        terms.lag = measured
            .heard
            .map_or(0.0, |heard| now.since(heard).as_secs_f64());
        terms.confirmed = measured.longest.0[1].map(|wait| wait.as_secs_f64());
        let [most_down, confirmed_down] = measured.endpoints_down.0;
        terms.endpoints_down = confirmed_down.or(most_down).unwrap_or_default();
        if self.limit.is_some() || self.algorithm.capacity().is_some() {
            terms.endpoints = measured.median_endpoints();
            self.endpoints = Some(terms.endpoints)
                .filter(|count| *count > 0)
                .unwrap_or(self.endpoints);
        }
        terms.is_capped = self.cap.is_some();
        terms.in_drill = self.limit.is_some() && has_drill(ctx, name);
        terms.target = config::latency_target(ctx, name).map(|target| target.as_secs_f64());
        terms.patience = ctx.snapshots.queue(name).patience;
        terms.unix = seconds(now);
        let seen = ctx.snapshots.get(name);
        terms.is_down = seen.is_some_and(|seen| seen.breaker.fleet.state() != StateName::Closed);
        let leader = self.peers.leader(&ctx.name, coverage, now).cloned();
        self.set_limit(terms, leader.as_ref(), now);
        let heaviest = measured.heaviest().filter(|(_, share)| *share > 0.5);
        self.heavy_url = heaviest.map(|((_, group), share)| (group, share));
        self.set_cap(
            fleet.measured.holders,
            fleet.unseen_share,
            leader.as_ref(),
            now,
        );
    }

    fn set_limit(&mut self, mut terms: LimitInputs, leader: Option<&Peer>, now: Timestamp) {
        self.leads = leader.is_none();
        let leader = leader.map(|peer| &peer.snapshot);
        let memory = leader
            .and_then(|snapshot| snapshot.memory)
            .map(LearnedState::from);
        self.has_followed |= memory.is_some_and(|memory| memory.is_limiting);
        let restored = self.restored.take();
        terms.leader = memory.or(restored);
        if self.is_spared && Exception::LimitedCallee.decides() {
            let learned = terms.leader.get_or_insert(self.algorithm.memory());
            learned.is_limiting = false;
        }
        self.limit = self
            .algorithm
            .decide(&terms, seconds(now))
            .filter(|_| Mechanism::FleetLimit.decides());
        if !self.is_young(now) {
            self.inherited = None;
        }
        let estimates = leader
            .and_then(|snapshot| snapshot.estimates.as_ref())
            .map(Estimates::from);
        // Without a restored limit, the estimates of an earlier overload apply only in their steady state.
        let inherited = self
            .inherited
            .filter(|_| restored.is_some() || self.limit.is_none());
        if let Some(estimates) = estimates.or(inherited) {
            self.algorithm.adopt(estimates);
        }
    }

    fn set_cap(
        &mut self,
        mut holders: Holders,
        unseen_share: f64,
        leader: Option<&Peer>,
        now: Timestamp,
    ) {
        let factor = (1.0 - unseen_share).recip();
        holders.scale(factor);
        self.bulkhead
            .count_arrivals(factor * f64::from(std::mem::take(&mut self.capped_arrivals)));
        self.cap = self
            .bulkhead
            .decide(&holders, self.limit.as_ref(), seconds(now));
        if let Some(leader) = leader {
            let capped = leader.snapshot.cap();
            self.bulkhead
                .follow(capped.map(|(cap, slots)| (cap.key, slots)), seconds(now));
            self.cap = capped.map(|(cap, _)| cap);
        }
        (self.capped).take_if(|one| self.cap.is_none_or(|cap| cap.key != one.key));
    }

    /// Returns the measured capacity, scaled to the present number of endpoints.
    pub(super) fn capacity(&self) -> Option<Capacity> {
        Some(self.algorithm.capacity()?.with_endpoints(self.endpoints))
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
                || limit.demand.in_flight + 1.0 > limit.memory.slots
        })
    }
}

/// Rounds a snapshot's rates and estimates, so that it compresses better.
fn round(snapshot: &mut v1::LimitSnapshot) {
    let rates = snapshot.wanted.iter_mut().chain(&mut snapshot.need);
    let means = [
        &mut snapshot.answered,
        &mut snapshot.mean_in_flight,
        &mut snapshot.agents,
    ];
    let memory = snapshot.memory.iter_mut();
    let memory = memory.flat_map(|one| [&mut one.places, &mut one.base_seconds]);
    for figure in rates.chain(means).chain(memory) {
        *figure = coarse((*figure).into()) as f32;
    }
}

fn has_drill(ctx: &AggregationContext, name: &BackendName) -> bool {
    let service = ctx.snapshots.services.get(name.service());
    service.is_some_and(|seen| {
        let drill = seen.steering.drill.as_ref();
        drill.is_some_and(|drill| drill.state == DrillState::Running)
    })
}

/// An agent's share of a concurrency limit is sent again only if one of its values has changed by
/// more than this fraction.
const CHANGED: f64 = 0.05;

/// What was last sent to each agent, keyed by session number.
#[derive(Debug, Default)]
pub(super) struct Grants(BTreeMap<u64, Granted>);

#[derive(Debug, Clone, Copy)]
struct Granted {
    share: Option<Grant>,
    replaces_throttle: bool,
    cap: Option<Cap>,
    at: Timestamp,
}

impl Pool {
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
        self.users.0.retain(|number, _| live.contains(number));
        let is_throttled = snapshots
            .get(name)
            .is_some_and(|seen| seen.breaker.is_throttled_as_slow());
        let replaces_throttle = is_throttled || self.limit.is_some_and(|limit| limit.share < 1.0);
        let mut before = std::mem::take(&mut self.grants.0);
        let idle = DemandTracker::default();
        for session in sessions {
            let user = self.users.0.get(&session.number);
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
                self.grants.0.insert(session.number, last.unwrap_or(sent));
            }
        }
    }
}

fn is_alike(a: &Grant, b: &Grant) -> bool {
    let figures = |grant: &Grant| {
        [
            grant.slots,
            grant.probes,
            grant.latency,
            grant.client_timeout.unwrap_or(0.0),
        ]
        .into_iter()
        .chain(grant.chance)
        .chain(grant.served)
        .chain(grant.rejected)
    };
    figures(a)
        .zip(figures(b))
        .all(|(a, b)| (a - b).abs() <= CHANGED * a.max(CHANGED) && (a == 1.0) == (b == 1.0))
}
