//! The loop that grants quota leases. A lease permits one agent to admit a certain rate for a
//! limited time. Each pass of the loop updates every quota's token bucket from the agents' reports,
//! computes each agent's rate, and sends only the leases that changed or are about to expire.
//!
//! The loop knows which agents' reports may be late. After an agent, its stream or this replica has
//! stalled, several seconds of requests are reported at once and must not be mistaken for a burst.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use fleet_rules::{
    AgentId, Timestamp,
    ids::ServiceName,
    quota::{Claim, alone},
};
use futures_util::future::join_all;
use prost::Message;

use super::{
    QuotaEvent,
    bucket::{self, Bucket},
    demand::{claim, sum},
    exhaustion::{self, QuotaRejections},
    fair::{of_replica, split},
    participants::Participants,
};
use crate::{
    aggregation::statistics::quotas::{OfKey, QuotaCounts},
    decisions::DecisionContext,
    state::{
        events,
        sessions::{
            Session,
            quota_leases::{Lease, QuotaName},
        },
        shutdown::until_set,
    },
    store::{QuotaView, ReplicaId},
};

/// The longest interval between two passes of the loop that grants quota leases to agents. With few
/// leases the interval is shorter: [`SPACING`] plus `FOR_EACH_LEASE` per lease.
pub(super) const EVERY: Duration = Duration::from_millis(500);
const FOR_EACH_LEASE: Duration = Duration::from_micros(200);

/// The maximum number of quota leases (rate allowances) per service that are sent to idle agents.
/// An idle agent needs a lease too, because a client that is over its quota could otherwise switch
/// to that agent and get the quota's whole rate there.
const IDLE_LEASES: usize = 20_000;

/// The shortest interval between two passes of the loop that grants quota leases to agents. When an
/// agent connects or disconnects, the next pass runs after this delay.
const SPACING: Duration = Duration::from_millis(100);

/// How long an agent's quota lease (its share of the rate) stays valid after the agent was last
/// heard from: two heartbeat intervals. An agent that is silent for longer may be cut off from the
/// control plane but still be sending requests.
pub(super) const VALID: Duration = Duration::from_secs(2);

/// An agent's quota lease is renewed when it has this much time left, even if its rate has not
/// changed. This leaves time for two passes of the granting loop before the lease expires.
const RENEW: Duration = Duration::from_secs(1);

/// If an agent's share of a quota changes by more than this fraction, the agent is sent a new lease
/// immediately. Smaller changes wait for the lease's next renewal.
const CHANGED: f64 = 0.01;

/// The delay before a replica starts to use an increase in its share of a quota. The other replicas
/// need this time to reduce their shares, because they sync once per second and then update their
/// leases within [`EVERY`].
const SEEN_AFTER: Duration = Duration::from_millis(1_500);

/// The maximum number of quota events written for one service within the period
/// [`exhaustion::EVENT_GAP`]. Without this limit, a quota that applies separately to each key (such as
/// each client) could produce thousands of events.
///
/// [`exhaustion::EVENT_GAP`]: crate::decisions::quotas::exhaustion::EVENT_GAP
const EVENTS: usize = 20;

/// Grants quota leases (time-limited shares of each quota's rate) to this replica's agents until
/// the process exits.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let mut granting = Granting {
        ctx: ctx.clone(),
        services: BTreeMap::new(),
        late: LateAgents::default(),
    };
    loop {
        granting.pass().await;
        let every = granting.interval();
        tokio::select! {
            biased;
            () = until_set(&ctx.shutting_down) => return,
            () = tokio::time::sleep(every) => {}
            () = ctx.sessions.moved.notified() => tokio::time::sleep(SPACING).await,
        }
    }
}

struct Granting {
    ctx: Arc<DecisionContext>,
    services: BTreeMap<ServiceName, ServiceGrants>,
    late: LateAgents,
}

#[derive(Default)]
struct ServiceGrants {
    keys: BTreeMap<u64, QuotaState>,
    /// The times of the service's recent quota events, oldest first. Used to limit how many events
    /// are written.
    events: VecDeque<Timestamp>,
}

/// The state of the quota for one key (such as one client), kept between passes of the loop that
/// grants agents their shares.
#[derive(Default)]
struct QuotaState {
    /// The shares of the quota's rate that this replica has recently been entitled to, each with
    /// its time, oldest first. The smallest one applies, so that an increase takes effect only
    /// after a delay.
    parts: VecDeque<(Timestamp, f64)>,
    given: BTreeMap<AgentId, SentLease>,
    refusals: QuotaRejections,
    bucket: Bucket,
    /// The part of the quota, in requests per second, that the last pass reserved for silent
    /// agents, because they may still be admitting requests at their fallback rate.
    reserved: f64,
    /// For each agent, the number of requests that it could have admitted at the rates granted to
    /// it. The agent's reported count is capped at this number, so that it cannot use up the other
    /// agents' quota by over-reporting.
    credits: BTreeMap<AgentId, f64>,
}

/// A quota lease that has been sent to an agent, with the number of the stream that carried it and
/// the time it was sent.
#[derive(Clone, Copy)]
struct SentLease {
    stream: u64,
    at: Timestamp,
    lease: Lease,
}

/// The quota leases that one pass of the granting loop has produced but not yet queued for sending,
/// grouped by agent.
type Outbox = BTreeMap<AgentId, Vec<(QuotaName, Lease)>>;

/// The result of one pass of the granting loop for one quota key: the demand, the rate granted to
/// agents, and the rate reserved for silent agents.
#[derive(Default)]
struct QuotaPass {
    view: QuotaView,
    granted: f64,
    reserved: f64,
}

impl Granting {
    fn interval(&self) -> Duration {
        let quotas = self
            .services
            .values()
            .flat_map(|service| service.keys.values());
        match quotas.map(|quota| quota.given.len()).sum::<usize>() {
            0 => EVERY,
            leases => EVERY.min(SPACING + FOR_EACH_LEASE.mul_f64(leases as f64)),
        }
    }

    async fn pass(&mut self) {
        let ctx = self.ctx.clone();
        let Some(fleet) = ctx.config() else { return };
        let mut services = fleet.file.services.values();
        if self.services.is_empty() && !services.any(|service| service.quota.is_some()) {
            return;
        }
        let crew = Participants::of(ctx.as_ref());
        let agents = crew
            .own
            .iter()
            .map(|(agent, session)| (agent, session.is_silent(crew.now, VALID)));
        self.late.check(agents, crew.now);
        let mut outbox = Outbox::new();
        let mut news = Vec::new();
        for (name, service) in &fleet.file.services {
            if let Some(throttle) = &service.quota {
                self.serve(name, throttle, &crew, &mut outbox, &mut news);
            }
        }
        let has_quota = |name: &ServiceName| {
            let service = fleet.file.services.get(name);
            service.is_some_and(|s| s.quota.is_some())
        };
        self.services.retain(|name, _| has_quota(name));
        ctx.quotas.retain(has_quota);
        ctx.statistics.quotas.retain(has_quota);
        for (agent, leases) in outbox {
            ctx.metrics.quota_grants.add(leases.len() as u64);
            if let Some(session) = crew.own.get(&agent) {
                session.quotas.put(leases);
            }
        }
        // Write the quota events to the store concurrently. If they were written one by one, a
        // hanging store would delay this loop until the agents' quota leases expire.
        let append = |(service, event)| events::append(ctx.as_ref(), service, vec![event]);
        join_all(news.into_iter().map(append)).await;
    }

    fn serve(
        &mut self,
        name: &ServiceName,
        quota: &fleet_config::Quota,
        crew: &Participants,
        outbox: &mut Outbox,
        news: &mut Vec<(ServiceName, Bytes)>,
    ) {
        let ctx = &self.ctx;
        let of_service = self.services.entry(name.clone()).or_default();
        for (key, spent) in ctx.quotas.spent.take_restored(name) {
            let bucket = &mut of_service.keys.entry(key).or_default().bucket;
            bucket.spent = bucket.spent.max(spent);
        }
        let last_message = |agent: &AgentId| crew.own.get(agent).map(|s| s.heard().min(crew.now));
        let mut demand = ctx.statistics.quotas.demand(name, last_message);
        let mut counts = of_service.count_own(&demand, quota, &self.late, crew.now);
        let own = counts.iter().map(|(key, own)| (*key, *own, quota.rate));
        for (key, more) in ctx.shared_resources.exchange_quotas(name, own) {
            *counts.entry(key).or_default() += more;
        }
        of_service.add_idle(&mut demand, quota, crew);
        let others = ctx.quotas.others(name);
        let asked = others.is_some() || !crew.accompanied;
        let others = others.unwrap_or_default();
        let mut views = BTreeMap::new();
        let mut granted = 0.0;
        let mut reserved = 0.0;
        for key in of_service.keys.keys().chain(counts.keys()) {
            demand.entry(*key).or_default();
        }
        for (key, of_key) in &demand {
            let of_quota = of_service.keys.entry(*key).or_default();
            let others = others.get(key).map_or(&[][..], Vec::as_slice);
            let mut counted = counts.get(key).copied().unwrap_or_default();
            let seconds = of_quota.bucket.elapsed(crew.now);
            let pass = Pass {
                quota: (name, *key),
                rate: quota.rate,
                crew,
                others,
                asked,
            };
            let elsewhere = pass.uncounted(|replica| ctx.shared_resources.is_shared_by(replica));
            // Add estimates for the requests that nobody has counted: those at replicas that share
            // no exact counts, and those at agents that are cut off. A cut-off agent sends no
            // reports, so assume that it uses the rate reserved for it.
            counted += QuotaCounts {
                wanted: (elsewhere.wanted + of_quota.reserved) * seconds,
                admitted: (elsewhere.admitted + of_quota.reserved) * seconds,
            };
            of_quota.bucket.count(counted, quota, crew.now);
            let factor = of_quota.bucket.factor(quota);
            let found = of_quota.grant(&pass, factor, of_key, outbox);
            granted += found.granted;
            reserved += found.reserved;
            // Every replica tracks the quota's rejections, so that each knows which events have
            // been written. Only the replica whose name sorts first writes the events.
            let total = sum(others.iter().map(|(_, v)| v).chain([&found.view]));
            let checked = of_quota.refusals.check(total, crew.now);
            let due = checked.filter(|_| is_first(&ctx.name, others));
            if let Some((rates, due)) = due.filter(|_| of_service.has_room_for_event(crew.now)) {
                news.push((name.clone(), log_event(ctx.as_ref(), &pass, rates, due)));
            }
            if found.view.agents > 0 {
                views.insert(*key, found.view);
            }
        }
        of_service.keys.retain(|key, of_quota| {
            views.contains_key(key)
                || !of_quota.bucket.is_full()
                || !of_quota.refusals.is_over(crew.now)
        });
        ctx.quotas.show(name, views, granted, reserved);
        let spent = of_service
            .keys
            .iter()
            .map(|(key, of_quota)| (*key, of_quota.bucket.spent));
        ctx.quotas.spent.show(name, quota.rate, spent, crew.now);
    }
}

impl ServiceGrants {
    /// Returns the numbers of requests that this replica's agents received and admitted since the
    /// last pass of the granting loop, by quota key.
    fn count_own(
        &mut self,
        demand: &BTreeMap<u64, OfKey>,
        quota: &fleet_config::Quota,
        late: &LateAgents,
        now: Timestamp,
    ) -> BTreeMap<u64, QuotaCounts> {
        let count = |(key, agents): (&u64, &OfKey)| {
            let of_quota = self.keys.entry(*key).or_default();
            (*key, of_quota.count_own(agents, quota, late, now))
        };
        demand.iter().map(count).collect()
    }

    /// Adds empty entries to `demand` for idle agents that need a quota lease despite having no
    /// requests. Leases are granted only to agents listed in `demand`.
    fn add_idle(
        &self,
        demand: &mut BTreeMap<u64, OfKey>,
        quota: &fleet_config::Quota,
        crew: &Participants,
    ) {
        let mut add = |key: u64, agent: &AgentId| {
            demand
                .entry(key)
                .or_default()
                .entry(agent.clone())
                .or_default();
        };
        // Add every agent under quota key 0, because each needs the lease for that key: it sets the
        // rate for clients that have no lease of their own.
        crew.own.keys().for_each(|agent| add(0, agent));
        let mut room = IDLE_LEASES / crew.own.len().max(1);
        for (key, of_quota) in &self.keys {
            let is_split = of_quota.bucket.factor(quota).is_some();
            if is_split && room > 0 {
                room -= 1;
                crew.own.keys().for_each(|agent| add(*key, agent));
            } else if !is_split {
                // This client is within its quota again, so add the agents whose lease still limits
                // the client to part of the quota's rate. Those agents need a new lease for the
                // whole rate.
                let parts = of_quota
                    .given
                    .iter()
                    .filter(|(_, given)| given.lease.rate < quota.rate);
                let parts = parts.filter(|(agent, _)| crew.own.contains_key(*agent));
                parts.for_each(|(agent, _)| add(*key, agent));
            }
        }
    }

    fn has_room_for_event(&mut self, now: Timestamp) -> bool {
        self.events
            .retain(|event| now.since(*event) < exhaustion::EVENT_GAP);
        let room = self.events.len() < EVENTS;
        if room {
            self.events.push_back(now);
        }
        room
    }
}

/// The inputs that one pass of the granting loop needs to divide the rate of one quota key among
/// the agents.
struct Pass<'a> {
    quota: (&'a ServiceName, u64),
    rate: f64,
    crew: &'a Participants,
    /// The demand that other replicas report for this quota key.
    others: &'a [(ReplicaId, QuotaView)],
    /// Whether the other replicas' demand is known.
    asked: bool,
}

impl Pass<'_> {
    fn alone(&self) -> f64 {
        alone(self.rate, self.crew.known)
    }

    /// Estimates the quota's demand and admitted rate at the other replicas that provide no exact
    /// request counts, using the rates that they last shared. Exact counts are missing in two
    /// cases:
    ///
    /// * The replica's counts have not arrived yet.
    /// * The store is unreachable, which affects all replicas. The estimate is then capped, because
    ///   the other replicas' agents may have moved to this replica.
    fn uncounted(&self, shares_counts: impl Fn(&ReplicaId) -> bool) -> QuotaCounts {
        let is_partitioned = self.crew.is_partitioned;
        let others = self
            .others
            .iter()
            .filter(|(replica, _)| is_partitioned || !shares_counts(replica));
        let last = sum(others.map(|(_, view)| view));
        let most = if is_partitioned {
            self.rate - self.crew.equal_parts(self.rate)
        } else {
            f64::INFINITY
        };
        QuotaCounts {
            wanted: last.wanted.min(most),
            admitted: last.admitted.min(most),
        }
    }
}

impl QuotaState {
    fn count_own(
        &mut self,
        demand: &OfKey,
        quota: &fleet_config::Quota,
        late: &LateAgents,
        now: Timestamp,
    ) -> QuotaCounts {
        let most = bucket::size(quota) + quota.rate;
        let seconds = self.bucket.elapsed(now);
        self.credits.retain(|agent, _| demand.contains_key(agent));
        let mut sum = QuotaCounts::default();
        for (agent, rates) in demand {
            let lease = self
                .given
                .get(agent)
                .map_or(quota.rate, |given| given.lease.rate);
            let credit = self.credits.entry(agent.clone()).or_insert(most);
            *credit = most.min(*credit + lease * seconds);
            let mut admitted = rates.unread.admitted.min(*credit);
            *credit -= admitted;
            if late.has(agent) {
                admitted -= self.bucket.take_unused(admitted, quota);
            }
            sum += QuotaCounts {
                admitted,
                ..rates.unread
            };
        }
        sum
    }

    /// Computes the quota leases of this replica's agents, and puts those that are new, changed or
    /// due for renewal into the outbox. `factor` (from [`Bucket::factor`]) scales the rate that the
    /// agents share. If `factor` is `None`, each agent may use the whole rate.
    fn grant(
        &mut self,
        pass: &Pass<'_>,
        factor: Option<f64>,
        demand: &OfKey,
        outbox: &mut Outbox,
    ) -> QuotaPass {
        let now = pass.crew.now;
        self.given.retain(|_, given| given.lease.expires > now);
        let mut found = QuotaPass::default();
        let mut live = Vec::new();
        for (agent, rates) in demand {
            found.view.wanted += rates.wanted;
            found.view.admitted += rates.admitted;
            found.view.agents += u32::from(pass.quota.1 == 0 || rates.wanted > 0.0);
            match pass.crew.own.get(agent) {
                Some(session) if !session.is_silent(now, VALID) => live.push(LiveAgent {
                    session,
                    wanted: rates.wanted,
                    unconfirmed: self.unconfirmed(session),
                }),
                // The agent has been silent for so long that its quota lease has expired. It may
                // still be admitting requests at its fallback rate, so reserve that rate.
                Some(_) | None => found.reserved += pass.alone(),
            }
        }
        // If this replica has any agents for this quota, claim at least one agent's share of the
        // rate even without demand, so that the first requests can be admitted.
        let agents = found.view.agents.max(u32::from(!demand.is_empty()));
        let part = self.part(
            pass,
            Claim {
                agents,
                ..claim(&found.view)
            },
        );
        self.reserved = found.reserved;
        let parts = split_live(factor.unwrap_or(1.0) * part, found.reserved, &live);
        for (live, part) in live.iter().zip(parts) {
            found.granted += part;
            let rate = factor.map_or(pass.rate, |_| part.min(pass.rate));
            self.offer(pass, live.session, rate, outbox);
        }
        found
    }

    /// Returns the rate of the agent's last quota lease if the agent has sent nothing since that
    /// lease was granted, and so may be cut off from the control plane. Returns `None` if the agent
    /// has been heard from since then, or has no lease.
    fn unconfirmed(&self, session: &Session) -> Option<f64> {
        let given = self.given.get(&session.who.agent)?;
        let confirmed = given.stream != session.number || session.heard() > given.at;
        (!confirmed).then_some(given.lease.rate)
    }

    fn offer(&mut self, pass: &Pass<'_>, session: &Session, rate: f64, outbox: &mut Outbox) {
        let agent = &session.who.agent;
        let now = pass.crew.now;
        let lease = Lease {
            rate,
            alone: pass.alone(),
            expires: session.heard() + VALID,
        };
        let given = self.given.get(agent);
        if given.is_some_and(|given| given.will_do(session.number, &lease, now)) {
            return;
        }
        let given = SentLease {
            stream: session.number,
            at: now,
            lease,
        };
        self.given.insert(agent.clone(), given);
        let (service, key) = pass.quota;
        let waiting = outbox.entry(agent.clone()).or_default();
        waiting.push(((service.clone(), key), lease));
    }

    /// Returns this replica's share of the quota's rate. A decrease applies immediately, but an
    /// increase applies only after [`SEEN_AFTER`], so that the other replicas can reduce their
    /// shares first. The share starts at the sum of the agents' fallback rates (the rates they use
    /// without a valid lease).
    fn part(&mut self, pass: &Pass<'_>, own: Claim) -> f64 {
        let now = pass.crew.now;
        let uncontested = if pass.crew.is_partitioned {
            Some(pass.crew.equal_parts(pass.rate))
        } else {
            (pass.others.is_empty() && pass.asked).then_some(pass.rate)
        };
        if let Some(part) = uncontested {
            self.parts = VecDeque::from([(now, part)]);
            return part;
        }
        let cautious = pass.alone() * f64::from(own.agents);
        if self.parts.is_empty() {
            self.parts.push_back((now, cautious));
        }
        if pass.asked {
            let others = pass.others.iter().map(|(_, view)| view);
            self.parts
                .push_back((now, of_replica(pass.rate, own, others)));
        }
        let old = |(at, _): &(Timestamp, f64)| now.since(*at) > SEEN_AFTER;
        while self.parts.len() > 1 && self.parts.front().is_some_and(old) {
            self.parts.pop_front();
        }
        let parts = self.parts.iter().map(|(_, part)| *part);
        parts.fold(f64::INFINITY, f64::min)
    }
}

/// An agent that has been heard from recently enough for its quota lease (its share of the rate) to
/// be valid.
struct LiveAgent<'a> {
    session: &'a Session,
    wanted: f64,
    /// The rate of the agent's last quota lease if the agent has sent nothing since that lease was
    /// granted, and so may be cut off from the control plane.
    unconfirmed: Option<f64>,
}

/// Divides `part`, this replica's share of the quota's rate, fairly among its agents. An agent that
/// has sent nothing since it was last granted a rate gets no more than that rate, because it may be
/// cut off. The remainder goes to the other agents.
fn split_live(part: f64, reserved: f64, live: &[LiveAgent<'_>]) -> Vec<f64> {
    let claims: Vec<_> = live.iter().map(|l| Claim::of_agent(l.wanted)).collect();
    let mut parts = split(part, reserved, &claims);
    let held = |part: f64, live: &LiveAgent<'_>| live.unconfirmed.filter(|held| *held < part);
    let stay: Vec<_> = parts.iter().zip(live).map(|(p, l)| held(*p, l)).collect();
    let others = claims.iter().zip(&stay).filter(|(_, stay)| stay.is_none());
    let others: Vec<_> = others.map(|(claim, _)| *claim).collect();
    if others.is_empty() {
        return parts;
    }
    let stayed: f64 = stay.iter().flatten().sum();
    let mut rest = split(part, reserved + stayed, &others).into_iter();
    for (part, stay) in parts.iter_mut().zip(stay) {
        *part = stay.or_else(|| rest.next()).unwrap_or_default();
    }
    parts
}

impl SentLease {
    /// Returns whether the quota lease that the agent already has is still good enough, so that
    /// `next` need not be sent. That requires its rates to be close to those of `next`, and its
    /// expiry to be far enough away.
    fn will_do(&self, stream: u64, next: &Lease, now: Timestamp) -> bool {
        let close = |now: f64, next: f64| (now - next).abs() <= CHANGED * now;
        let renewed = now.until(self.lease.expires) > RENEW || self.lease.expires >= next.expires;
        self.stream == stream
            && renewed
            && close(self.lease.rate, next.rate)
            && close(self.lease.alone, next.alone)
    }
}

/// Returns whether this replica is first by name among those that track a quota. Only that replica
/// writes the quota's events.
fn is_first(me: &ReplicaId, others: &[(ReplicaId, QuotaView)]) -> bool {
    others.iter().all(|(replica, _)| me < replica)
}

fn log_event(ctx: &DecisionContext, pass: &Pass<'_>, total: QuotaView, news: QuotaEvent) -> Bytes {
    let (service, key) = pass.quota;
    let event = exhaustion::of_quota(ctx, service, key, pass.rate, total, news);
    tracing::info!(
        %service, key, wanted = total.wanted, admitted = total.admitted, rate = pass.rate,
        kind = event.kind().as_str_name(), "{}", event.summary
    );
    Bytes::from(event.encode_to_vec())
}

/// If two passes of the loop that grants quota leases are further apart than this, the replica is
/// considered to have stalled, so agents' reports may arrive late. The value is twice the loop's
/// longest regular interval.
const STOOD_STILL: Duration = EVERY.saturating_mul(2);

/// The time that an agent needs after a stall to report the request counts that have piled up: one
/// and a half normal report intervals.
const CATCHES_UP: Duration = Duration::from_millis(1_500);

#[derive(Debug, Default)]
pub(super) struct LateAgents {
    /// The last time at which each agent was found to be stalled.
    agents: BTreeMap<AgentId, Timestamp>,
    checked: Option<Timestamp>,
}

impl LateAgents {
    /// Records which agents are stalled, so that their next reports are treated as late. An agent
    /// counts as stalled if it is silent or if this replica itself has stalled. Each item of
    /// `agents` is an agent and whether it is silent.
    pub(super) fn check<'a>(
        &mut self,
        agents: impl Iterator<Item = (&'a AgentId, bool)>,
        now: Timestamp,
    ) {
        let before = self.checked.replace(now);
        let stood_still = before.is_some_and(|before| now.since(before) > STOOD_STILL);
        let stalled = agents.filter(|(_, is_silent)| stood_still || *is_silent);
        self.agents
            .extend(stalled.map(|(agent, _)| (agent.clone(), now)));
        self.agents.retain(|_, at| now.since(*at) <= CATCHES_UP);
    }

    pub(super) fn has(&self, agent: &AgentId) -> bool {
        self.agents.contains_key(agent)
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod late_tests {
    use super::*;

    #[test]
    fn reports_are_late_for_a_moment_after_a_silence_or_a_stall_of_the_replica() {
        let agent = AgentId::new("a").unwrap();
        let mut late = LateAgents::default();
        let seconds = [10, 11, 12, 13, 16, 17, 18].into_iter().filter(|second| {
            let now = Timestamp::from_millis(1000 * second);
            late.check([(&agent, *second == 11)].into_iter(), now);
            late.has(&agent)
        });
        assert_eq!(Vec::from_iter(seconds), [11, 12, 16, 17]);
    }
}
