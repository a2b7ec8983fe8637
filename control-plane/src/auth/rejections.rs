//! Counts, lists and logs rejected calls. The list and the log rate are bounded, because anyone who
//! can reach the port can cause rejections.

use std::{
    collections::VecDeque,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

use super::Peer;
use crate::state::metrics::Counter;

/// The maximum number of rejected agents that are listed. The oldest entry is dropped first.
const LISTED: usize = 100;

/// How long a rejected agent stays listed after its last attempt.
const LISTED_FOR: Duration = Duration::from_hours(1);

/// The minimum time between two log lines about rejected calls, so that unauthorised clients cannot
/// flood the log.
const LOG_EVERY: Duration = Duration::from_secs(1);

/// A client that tried to connect as an agent and was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedClient {
    /// The client's IP address.
    pub address: String,
    /// The agent name that the client claimed, or empty if it was rejected before giving one.
    pub name: String,
    /// The reason for the most recent rejection.
    pub reason: String,
    /// The number of rejected attempts.
    pub attempts: u64,
    /// The time of the most recent attempt.
    pub last: SystemTime,
}

/// The calls that this replica has rejected.
#[derive(Debug, Default)]
pub struct Rejections {
    /// The total number of rejected calls.
    pub total: Counter,
    noted: Mutex<RejectionLog>,
}

#[derive(Debug, Default)]
struct RejectionLog {
    /// The clients that recently tried to connect as agents and were rejected, oldest first.
    agents: VecDeque<RejectedClient>,
    logged: Option<Instant>,
    unlogged: u64,
}

impl Rejections {
    /// Records a rejected call. `name` is the agent name that the client claimed, if any.
    pub fn note(&self, peer: &Peer, path: &str, name: &str, reason: &str) {
        self.total.add(1);
        let mut noted = self.noted.lock();
        let is_agent = path.contains("AgentService")
            || path.starts_with("/envoy.")
            || path.ends_with("/Join")
            || path.ends_with("/Renew");
        if is_agent {
            noted.list(peer, name, reason);
        }
        if noted.logged.is_some_and(|at| at.elapsed() < LOG_EVERY) {
            noted.unlogged += 1;
            return;
        }
        noted.logged = Some(Instant::now());
        let others = std::mem::take(&mut noted.unlogged);
        drop(noted);
        let call = path.rsplit('/').next().unwrap_or_default();
        tracing::warn!(
            address = peer.shown(),
            call,
            name,
            others,
            "rejected a call: {reason}"
        );
    }

    /// Returns the agents that were rejected within the last hour, most recent first.
    pub fn agents(&self, now: SystemTime) -> Vec<RejectedClient> {
        let noted = self.noted.lock();
        let latest = noted.agents.iter().rev();
        let is_recent = |caller: &&RejectedClient| {
            now.duration_since(caller.last).unwrap_or_default() < LISTED_FOR
        };
        latest.take_while(is_recent).cloned().collect()
    }
}

impl RejectionLog {
    fn list(&mut self, peer: &Peer, name: &str, reason: &str) {
        let address = peer
            .ip()
            .map_or_else(|| "unknown".to_owned(), |ip| ip.to_string());
        let is_it = |caller: &RejectedClient| caller.address == address && caller.name == name;
        let before = self.agents.iter().position(is_it);
        let before = before.and_then(|at| self.agents.remove(at));
        if self.agents.len() >= LISTED {
            self.agents.pop_front();
        }
        self.agents.push_back(RejectedClient {
            address,
            name: name.to_owned(),
            reason: reason.to_owned(),
            attempts: before.map_or(0, |caller| caller.attempts) + 1,
            last: SystemTime::now(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::Proof;

    #[test]
    fn refused_agents_are_listed_once_each_with_the_latest_reason() {
        let refusals = Rejections::default();
        let peer = |last: u8| Peer {
            address: Some(([10, 0, 0, last], 1).into()),
            proof: Proof::Nothing,
        };
        let connect = "/rampmeter.v1.AgentService/Connect";
        refusals.note(&peer(1), connect, "edge-1", "early");
        refusals.note(&peer(2), connect, "edge-2", "other");
        refusals.note(&peer(1), connect, "edge-1", "late");
        refusals.note(
            &peer(3),
            "/rampmeter.v1.FleetService/GetFleet",
            "",
            "no agent",
        );
        let listed = refusals.agents(SystemTime::now());
        let short: Vec<_> = listed
            .iter()
            .map(|c| (&*c.name, &*c.reason, c.attempts))
            .collect();
        assert_eq!(short, [("edge-1", "late", 2), ("edge-2", "other", 1)]);
        assert_eq!(refusals.total.get(), 4);
        for n in 0..=255 {
            refusals.note(&peer(n), connect, "", "flood");
        }
        assert_eq!(refusals.agents(SystemTime::now()).len(), LISTED);
    }
}
