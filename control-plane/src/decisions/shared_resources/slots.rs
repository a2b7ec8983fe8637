//! Enforces a backend's `limits.fleet_concurrency` by dividing the limit into slots, each of which
//! allows one request in flight. Slots are divided first among replicas and then among each
//! replica's agents.
//!
//! A slot is granted only after its previous holder has released it. An agent has released a slot
//! once it has confirmed a smaller grant and has fewer requests in flight.
//!
//! Each replica writes a claim to the store, which is the number of slots that it uses, and
//! releases slots by writing a smaller claim. The replica reads the other replicas' claims in the
//! same atomic step, so if two replicas claim the same slot, at least the second one notices.
//!
//! A replica that cannot read the claims instead takes an equal share for each of its agents, as
//! the agents themselves would if they were cut off. A replica that shuts down releases the slots
//! that its agents are not using, so that the agents can get slots from the next replica.

mod numbers;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_rules::{BackendName, Timestamp, shed::ShedKey, slots};
use rampmeter_api::{store::SlotsSnapshot, v1};

use super::Others;
use crate::{state::sessions::Session, store::ReplicaId};

/// How long an agent keeps a leftover concurrency slot before the slot passes to another agent.
/// This applies when demand exceeds the limit. For example, 10 slots for 3 busy agents leave one
/// over, which the agents hold in turn.
const TURN: Duration = Duration::from_millis(500);

/// The inputs for one round of dividing the backends' concurrency limits among replicas and agents.
pub(super) struct Round<'a> {
    pub(super) me: &'a ReplicaId,
    /// This replica's agents, including those that recently disconnected unexpectedly.
    pub(super) sessions: &'a [Arc<Session>],
    /// The number of agents across all replicas.
    pub(super) agents_known: u32,
    /// Whether this replica is cut off from the store, and so cannot read how much of each
    /// concurrency limit the other replicas have claimed.
    pub(super) is_partitioned: bool,
    pub(super) now: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct Slots(BTreeMap<BackendName, Pool>);

/// This replica's part of one backend's fleet-wide concurrency limit. The limit is counted in
/// slots, each of which allows one request in flight.
#[derive(Debug, Default)]
struct Pool {
    limit: u32,
    /// The agents among which this replica divides its part of the concurrency limit, keyed by
    /// session number.
    holders: BTreeMap<u64, Holder>,
    /// The part of the concurrency limit that is set aside for agents that have lost their
    /// connection to the control plane. Those agents may still be sending requests to the backend.
    reserved: u32,
    /// Three parts of the concurrency limit: `part` is this replica's fair share, `claimed` is what
    /// this replica has claimed in the store, and `usable` is the part of that claim that no other
    /// replica has also claimed.
    part: u32,
    claimed: u32,
    usable: u32,
}

/// How many concurrent requests to a backend one agent wants, and how many it has been granted.
#[derive(Debug, Default)]
struct Holder {
    wanted: u32,
    /// The number of requests in flight that the agent last reported.
    in_flight: u32,
    /// The number of concurrency slots that the agent may still be using. This can exceed its
    /// latest grant until the agent confirms that it has released the extra slots.
    occupied: u32,
    /// The number of concurrent requests that the agent was last granted. `sequence` numbers the
    /// grants and is 0 before the first grant.
    granted: u32,
    alone: u32,
    sequence: u64,
    /// Whether the agent ties its slots to endpoints, and the [`numbers`] of the slots that it holds.
    uses_numbers: bool,
    numbers: Vec<u32>,
    /// Whether the agent needs a new grant.
    is_changed: bool,
}

impl Round<'_> {
    fn live(&self) -> impl Iterator<Item = &Arc<Session>> {
        self.obeying().filter(|session| !session.is_gone())
    }

    fn obeying(&self) -> impl Iterator<Item = &Arc<Session>> {
        let all = self.sessions.iter();
        all.filter(|session| session.kind.can().reads_fleet_file)
    }

    /// Returns a pseudo-random rank for a replica or agent, which decides who gets the remainder
    /// when a concurrency limit does not divide evenly. The ranks change once per `TURN` interval,
    /// so that the remainder rotates.
    fn rank(&self, name: &str) -> u64 {
        let turn = self.now.as_millis() / TURN.as_millis() as u64;
        let name = ShedKey::of(name.as_bytes());
        name.position(name, turn).to_bits()
    }
}

impl Slots {
    pub(super) fn record(&mut self, session: &Session, wire: &v1::SlotsReport) {
        let pool = self.0.get_mut(wire.backend.as_str());
        let Some(holder) = pool.and_then(|pool| pool.holders.get_mut(&session.number)) else {
            return;
        };
        holder.wanted = wire.wanted;
        holder.in_flight = wire.in_flight;
        holder.uses_numbers = wire.uses_numbers;
        if wire.sequence == holder.sequence {
            holder
                .numbers
                .retain(|number| wire.numbers.contains(number));
            // Cap the reported number of requests in flight, so that an agent cannot occupy more of
            // the concurrency limit than it was granted.
            holder.occupied = wire.in_flight.min(holder.occupied).max(holder.granted);
        }
    }

    /// Computes how much of each backend's concurrency limit this replica claims, given the last
    /// known claims of the other replicas (`others`).
    pub(super) fn claim(
        &mut self,
        limits: &[(BackendName, u32)],
        round: &Round<'_>,
        others: &Others,
    ) -> Vec<SlotsSnapshot> {
        let mut before = std::mem::take(&mut self.0);
        let claim = |(name, limit): &(BackendName, u32)| {
            let mut pool = before.remove(name).unwrap_or_default();
            pool.limit = *limit;
            let snapshot = pool.claim(name, round, others);
            self.0.insert(name.clone(), pool);
            snapshot
        };
        limits.iter().map(claim).collect()
    }

    /// Releases the unused part of this replica's share of each concurrency limit during shutdown.
    /// Returns the shares that the replica still claims, which cover requests that may be in
    /// flight. Those claims expire together with the replica's usage data in the store.
    pub(super) fn release(&mut self) -> Vec<SlotsSnapshot> {
        let pools = std::mem::take(&mut self.0).into_iter();
        let claims = pools.map(|(name, pool)| {
            let holders = pool.holders.values();
            let used =
                sum(holders.map(|holder| holder.in_flight.max(holder.wanted).min(holder.occupied)));

            SlotsSnapshot {
                backend: name.to_string(),
                claimed: used.saturating_add(pool.reserved),
                ..Default::default()
            }
        });
        claims.collect()
    }

    /// Grants concurrency slots to agents, up to the number that this replica has claimed in the
    /// store. `others` holds the other replicas' claims, or is `None` if they could not be read. In
    /// that case, this replica keeps its previous slots until the failure has lasted long enough to
    /// count as a network partition.
    pub(super) fn grant(&mut self, round: &Round<'_>, others: Option<&Others>) {
        for (name, pool) in &mut self.0 {
            match others {
                Some(others) => pool.usable = pool.claimed.min(pool.unclaimed(name, others)),
                None if round.is_partitioned => {
                    pool.part = pool.equal_parts(round);
                    pool.usable = pool.part;
                }
                None => pool.usable = pool.usable.min(pool.claimed),
            }
            pool.divide(round);
            pool.send_grants(name, round, others.unwrap_or_default());
        }
    }
}

fn claims<'a>(
    name: &'a BackendName,
    others: &'a Others,
) -> impl Iterator<Item = (&'a ReplicaId, &'a SlotsSnapshot)> {
    others.iter().filter_map(move |(replica, snapshot)| {
        let mut slots = snapshot.slots.iter();
        Some((replica, slots.find(|slots| slots.backend == name.as_str())?))
    })
}

fn sum(counts: impl Iterator<Item = u32>) -> u32 {
    counts.fold(0, u32::saturating_add)
}

impl Pool {
    fn alone(&self, round: &Round<'_>) -> u32 {
        let own = u32::try_from(round.sessions.len()).unwrap_or(u32::MAX);
        slots::alone(self.limit, round.agents_known.max(own))
    }

    /// Returns how many concurrent requests this replica's agents may have in total if the
    /// backend's limit is divided equally among all agents in the fleet. Each agent gets at least
    /// one request, but the total never exceeds the limit.
    fn equal_parts(&self, round: &Round<'_>) -> u32 {
        let own = sum(round.obeying().map(|_| 1));
        let parts = self.limit.saturating_mul(own) / round.agents_known.max(1);
        parts.max(own * self.alone(round)).min(self.limit)
    }

    fn unclaimed(&self, name: &BackendName, others: &Others) -> u32 {
        let claimed = sum(claims(name, others).map(|(_, claim)| claim.claimed));
        self.limit.saturating_sub(claimed)
    }

    fn occupied(&self) -> u32 {
        sum(self.holders.values().map(|holder| holder.occupied)).saturating_add(self.reserved)
    }

    fn claim(&mut self, name: &BackendName, round: &Round<'_>, others: &Others) -> SlotsSnapshot {
        let mut before = std::mem::take(&mut self.holders);
        let holder = |s: &Arc<Session>| (s.number, before.remove(&s.number).unwrap_or_default());
        self.holders = round.live().map(holder).collect();
        let lost = round.obeying().filter(|s| s.is_gone());
        let alone = self.alone(round);
        // Reserve part of the concurrency limit for agents that have lost their connection, because
        // they may still be sending requests. Reserve at most half of the limit, because those
        // agents may instead be dead.
        self.reserved = sum(lost.map(|_| alone)).min(self.limit / 2);
        let mut own = SlotsSnapshot {
            backend: name.to_string(),
            agents: u32::try_from(self.holders.len()).unwrap_or(u32::MAX),
            wanted: sum(self.holders.values().map(|holder| holder.wanted))
                .saturating_add(self.reserved),
            ..Default::default()
        };

        let mut all: Vec<_> = claims(name, others).chain([(round.me, &own)]).collect();
        all.retain(|(_, claim)| claim.agents > 0 || claim.wanted > 0);
        let is_short = sum(all.iter().map(|(_, claim)| claim.wanted)) > self.limit;
        all.sort_by_key(|(replica, _)| (is_short.then(|| round.rank(replica.as_str())), *replica));
        let wanted: Vec<u32> = all.iter().map(|(_, claim)| claim.wanted).collect();
        let mut parts = all.iter().zip(slots::divide(self.limit, &wanted));
        self.part = parts
            .find(|((replica, _), _)| *replica == round.me)
            .map_or(0, |(_, part)| part);
        self.claimed = self
            .part
            .min(self.unclaimed(name, others))
            .max(self.occupied());
        own.claimed = self.claimed;
        own.numbers = self
            .holders
            .values()
            .flat_map(|holder| &holder.numbers)
            .copied()
            .collect();
        own
    }

    fn divide(&mut self, round: &Round<'_>) {
        let mut free = self.usable.saturating_sub(self.occupied());
        let alone = self.alone(round);
        let total = self.part.min(self.usable).saturating_sub(self.reserved);
        let is_short = sum(self.holders.values().map(|holder| holder.wanted)) > total;
        let holders = round
            .live()
            .filter_map(|s| Some((s, self.holders.get(&s.number)?)));
        let mut holders: Vec<_> = holders.collect();
        holders.sort_by_cached_key(|(session, holder)| {
            if is_short {
                round.rank(session.who.agent.as_str())
            } else {
                // There are enough concurrency slots for all agents. Give the spare slots to agents
                // that already hold spare ones, so that slots do not move needlessly.
                u64::from(u32::MAX - holder.granted.saturating_sub(holder.wanted))
            }
        });
        let (sessions, wanted): (Vec<_>, Vec<_>) =
            holders.iter().map(|(s, h)| (*s, h.wanted)).unzip();
        for (session, part) in sessions.into_iter().zip(slots::divide(total, &wanted)) {
            let Some(holder) = self.holders.get_mut(&session.number) else {
                continue;
            };
            let granted = part.min(holder.occupied.saturating_add(free));
            free -= granted.saturating_sub(holder.occupied);
            holder.occupied = holder.occupied.max(granted);
            holder.is_changed |=
                holder.sequence == 0 || (granted, alone) != (holder.granted, holder.alone);
            holder.granted = granted;
            holder.alone = alone;
        }
    }

    fn send_grants(&mut self, name: &BackendName, round: &Round<'_>, others: &Others) {
        let others =
            claims(name, others).map(|(replica, claim)| (&*claim.numbers, replica < round.me));
        numbers::assign(
            &mut Vec::from_iter(self.holders.values_mut()),
            self.limit,
            others,
        );
        for session in round.live() {
            if let Some(holder) = self.holders.get_mut(&session.number)
                && std::mem::take(&mut holder.is_changed)
            {
                holder.sequence += 1;
                let mut grant = v1::SlotGrant {
                    backend: name.to_string(),
                    sequence: holder.sequence,
                    slots: holder.granted,
                    slots_alone: holder.alone,
                    ..Default::default()
                };
                grant.numbers.clone_from(&holder.numbers);
                session.allowances.put_slots(grant);
            }
        }
    }
}

#[cfg(test)]
mod tests;
