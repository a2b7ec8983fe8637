//! Holds the endpoints that the fleet has ejected, as [`fleet_rules::endpoints::fleet`] decides.
//!
//! Every replica has all agents' statistics, but only one decides: the first by name among those
//! that have agents. Each replica shares its copy of the decisions and adopts any newer copy, so
//! another can take over at any time. The [journal](super::learned) has a copy for when all restart.

mod evaluate;
mod faulty;
mod listing;
mod log;
mod snapshot;
mod words;

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{
    BackendName, Timestamp,
    endpoints::fleet::{Ejected, Ejections},
    traffic::HISTORY,
};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::{convert::duration, v1};
use tokio::sync::watch;

pub(crate) use self::{
    evaluate::run,
    faulty::{Faulty, faulty, has_recovered, near_misses},
    words::evidence,
};
use super::shared_resources::Others;
use crate::{state::sessions::AgentIdentity, store::ReplicaId};

/// How long an agent applies an ejection that is not confirmed, and how often it is confirmed.
const VALID_FOR: Duration = Duration::from_secs(30);
const CONFIRMED_EVERY: Duration = Duration::from_secs(10);

/// How long a question waits for an agent's stream that is busy.
const ASKED_FOR: Duration = Duration::from_secs(1);

/// How long a replica that cannot read the others' copies waits before it decides for itself.
const LEADER_COUNTS_FOR: Duration = Duration::from_millis(2500);

/// The fleet's ejections.
#[derive(Debug, Default)]
pub(crate) struct FleetEjections {
    state: Mutex<State>,
    /// The sequence number of the latest news for agents.
    news: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    backends: BTreeMap<BackendName, Decided>,
    /// The backends about which agents were asked lately, with the sequence number and the time.
    suspected: BTreeMap<BackendName, (u64, Timestamp)>,
    /// The time until which another replica is known to decide.
    follows_until: Timestamp,
}

/// The decisions about one backend.
#[derive(Debug, Clone, Default, PartialEq)]
struct Decided {
    ejections: Ejections,
    /// The address of each endpoint in `ejections`.
    addresses: BTreeMap<u64, String>,
    /// The time of the last change, which orders the replicas' copies.
    changed: Timestamp,
    /// The sequence number under which agents were last told, and the time of that.
    told: (u64, Timestamp),
}

impl Decided {
    fn out(&self) -> impl Iterator<Item = (&str, &Ejected)> {
        let all = self.ejections.endpoints.iter();
        let out = all.filter(|(_, one)| one.is_out());
        out.map(|(key, one)| (self.address(*key), one))
    }

    fn address(&self, key: u64) -> &str {
        self.addresses.get(&key).map_or("", String::as_str)
    }

    fn for_agent(&self, who: &AgentIdentity, now: Timestamp) -> Vec<v1::EjectedEndpoint> {
        let all = self.ejections.endpoints.iter();
        let applying = all.filter(|(_, one)| {
            one.scope.includes(&who.pop) && (one.is_out() || one.returns_in(now).is_some())
        });
        let wires = applying.map(|(key, one)| {
            let trial = one.trials.running.as_ref();
            let trial = trial.filter(|trial| one.is_out() && trial.agent == who.agent);

            v1::EjectedEndpoint {
                key: *key,
                reason: one.outlier.reason.as_str().to_owned(),
                returns_in: one.returns_in(now).map(duration),
                trial: trial.map_or(0, |trial| trial.at.as_millis()),
            }
        });
        wires.collect()
    }
}

impl FleetEjections {
    /// Returns a receiver that is notified when [`Self::news`] has something for agents.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.news.subscribe()
    }

    /// Returns the ejections that an agent has not been sent since the sequence number `sent`, which
    /// is then advanced.
    pub(crate) fn news(
        &self,
        who: &AgentIdentity,
        sent: &mut u64,
        now: Timestamp,
    ) -> Option<v1::Ejections> {
        let state = self.state.lock();
        let since = std::mem::replace(sent, *self.news.borrow());
        let mut message = v1::Ejections {
            valid_for: Some(duration(VALID_FOR)),
            ..Default::default()
        };
        for (name, decided) in state.backends.iter().filter(|(_, d)| d.told.0 > since) {
            let wire = v1::BackendEjections {
                backend: name.to_string(),
                endpoints: decided.for_agent(who, now),
            };
            message.backends.push(wire);
        }
        let suspected = state.suspected.iter().filter(|(_, (at, _))| *at > since);
        message.suspected = suspected.map(|(name, _)| name.to_string()).collect();
        (!message.backends.is_empty() || !message.suspected.is_empty()).then_some(message)
    }

    /// Asks this replica's agents for all their attempts at a backend.
    fn ask(&self, name: &BackendName, now: Timestamp) {
        let state = &mut *self.state.lock();
        self.news.send_modify(|sequence| {
            *sequence += 1;
            state.suspected.insert(name.clone(), (*sequence, now));
        });
    }

    /// Returns whether this replica decides on ejections. It also records the events that every
    /// replica finds in the statistics by endpoint and route, so that each is recorded once.
    pub(crate) fn leads(&self, now: Timestamp) -> bool {
        now >= self.state.lock().follows_until
    }

    /// Returns the number of a backend's endpoints that at least one POP avoids.
    pub(crate) fn count(&self, name: &BackendName) -> usize {
        let state = self.state.lock();
        state.backends.get(name).map_or(0, |one| one.out().count())
    }

    /// Describes a backend's ejected endpoints, in sentences that each begin with a space.
    pub(crate) fn explain(&self, name: &BackendName, now: Timestamp) -> String {
        let state = self.state.lock();
        let decided = state.backends.get(name);
        decided.map_or_else(String::new, |decided| words::sentences(decided, now))
    }

    /// Returns this replica's encoded copy for the other replicas.
    pub(super) fn snapshot(&self, has_agents: bool) -> Vec<u8> {
        let mut wire = v1::EjectionsSnapshot {
            has_agents,
            ..Default::default()
        };
        let backends = &self.state.lock().backends;
        wire.backends = backends.iter().map(snapshot::write).collect();
        wire.encode_to_vec()
    }

    /// Adopts the other replicas' newer copies, and finds out whether one of them decides.
    pub(super) fn learn(&self, me: &ReplicaId, has_agents: bool, others: &Others, now: Timestamp) {
        let state = &mut *self.state.lock();
        state.follows_until = now;
        for (replica, usage) in others {
            let wire = v1::EjectionsSnapshot::decode(&*usage.ejections).unwrap_or_default();
            if wire.has_agents && (replica < me || !has_agents) {
                state.follows_until = now + LEADER_COUNTS_FOR;
            }
            self.merge(state, wire, now);
        }
    }

    /// Adopts the newer copies in a [saved](super::learned) snapshot.
    pub(super) fn restore(&self, body: &[u8], now: Timestamp) {
        let wire = v1::EjectionsSnapshot::decode(body).unwrap_or_default();
        self.merge(&mut self.state.lock(), wire, now);
    }

    fn merge(&self, state: &mut State, wire: v1::EjectionsSnapshot, now: Timestamp) {
        for (name, copy) in wire.backends.into_iter().filter_map(snapshot::read) {
            let is_newer = match state.backends.get(&name) {
                Some(own) => copy.changed > own.changed,
                None => !copy.ejections.endpoints.is_empty(),
            };
            if is_newer {
                self.publish(state, name, copy, now);
            }
        }
    }

    fn publish(&self, state: &mut State, name: BackendName, mut decided: Decided, now: Timestamp) {
        self.news.send_modify(|sequence| {
            *sequence += 1;
            decided.told = (*sequence, now);
        });
        state.backends.insert(name, decided);
    }

    /// Confirms the lasting ejections to agents, and forgets what is no longer needed. Returns the
    /// backends that have an ejection to test or to forget.
    fn confirm(&self, is_known: impl Fn(&BackendName) -> bool, now: Timestamp) -> Vec<BackendName> {
        let state = &mut *self.state.lock();
        state.suspected.retain(|_, (_, at)| now < *at + ASKED_FOR);
        // An empty list is kept until every agent has received it, or has let its own expire.
        state.backends.retain(|name, one| {
            is_known(name) && (!one.addresses.is_empty() || now < one.changed + VALID_FOR)
        });
        let due = state
            .backends
            .iter()
            .filter(|(_, one)| now >= one.told.1 + CONFIRMED_EVERY && one.out().next().is_some());
        for (name, one) in Vec::from_iter(due.map(|(name, one)| (name.clone(), one.clone()))) {
            self.publish(state, name, one, now);
        }
        let used = state.backends.iter();
        let used = used.filter(|(_, one)| {
            one.out().next().is_some()
                || (!one.addresses.is_empty() && now >= one.changed + HISTORY)
        });
        used.map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests;
