//! The presence record that each replica writes to the store, so that other replicas know about it
//! and its agents.

use std::time::Duration;

use fleet_rules::{AgentId, PopId, Timestamp};

/// A replica's description of itself and its agents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Presence {
    /// The replica's software version.
    pub version: String,
    /// The agents that the replica serves.
    pub agents: Vec<AgentPresence>,
    /// The status of the fleet file on the replica's disk.
    pub file: FileStanding,
    /// The fingerprint of the CA that the replica signs certificates with, or an empty string if
    /// TLS is off.
    pub authority: String,
    /// How long the replica's oldest due evaluation or unread decision has been waiting.
    pub behind: Duration,
}

/// The status of the fleet file on a replica's disk: where the file is, and whether it is the
/// active configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileStanding {
    /// The path of the fleet file, or an empty string if the replica has none.
    pub path: String,
    /// The reason why the fleet file on the replica's disk is not the active configuration, or an
    /// empty string if the file is active.
    pub problem: String,
}

/// One agent, as listed in its replica's presence record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentPresence {
    /// The agent's ID.
    pub agent: AgentId,
    /// An ID that is unique for each start of the agent's process.
    pub instance: String,
    /// The POP that the agent belongs to.
    pub pop: PopId,
    /// The agent's software version.
    pub version: String,
    /// The address on which the agent serves requests.
    pub address: String,
    /// The time at which the agent connected, on the store's clock.
    pub connected: Timestamp,
    /// The time at which the agent's last message arrived.
    pub heard: Timestamp,
    /// The round-trip time between the replica and the agent.
    pub round_trip: Duration,
    /// Whether the agent has applied all current decisions.
    pub in_sync: bool,
    /// The revision of the fleet file that the agent is using.
    pub config_revision: u64,
    /// The reason why the agent did not apply a newer revision of the fleet file, or an empty
    /// string if there was no error.
    pub config_error: String,
}
