//! What a replica tells the others about itself and its agents.

use std::time::Duration;

use breaker_core::{AgentId, PopId, Timestamp};

/// A replica's report about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Presence {
    /// Version of its software.
    pub version: String,
    /// The agents it serves.
    pub agents: Vec<AgentPresence>,
    /// The fleet file on its disk.
    pub file: FileStanding,
    /// Fingerprint of the authority that it signs with; empty without TLS.
    pub authority: String,
}

/// How a replica's fleet file stands to the configuration in force.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileStanding {
    /// Where it is; empty without one.
    pub path: String,
    /// Why it is not what is in force; empty if it is.
    pub problem: String,
}

/// One agent, as its replica knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AgentPresence {
    /// Its id.
    pub agent: AgentId,
    /// Unique for each start of its process.
    pub instance: String,
    /// Its POP.
    pub pop: PopId,
    /// Version of its software.
    pub version: String,
    /// Where it serves.
    pub address: String,
    /// Since when, by the store's clock.
    pub connected: Timestamp,
    /// When its last message arrived.
    pub heard: Timestamp,
    /// Round trip to it.
    pub round_trip: Duration,
    /// It applied all decisions.
    pub in_sync: bool,
    /// The fleet file it runs on.
    pub config_revision: u64,
    /// Why it did not apply a newer one; empty if it did.
    pub config_error: String,
}
