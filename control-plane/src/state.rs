//! What a replica knows about the fleet, and shares with the other replicas through the store: the
//! configuration, the journal, the event log, the connected agents and the other replicas.

pub(crate) mod agent_copies;
pub(crate) mod clock;
pub(crate) mod commands;
pub(crate) mod config;
pub(crate) mod endpoint_drains;
pub(crate) mod events;
pub(crate) mod forwarding;
pub(crate) mod hosts;
pub(crate) mod isolation;
pub(crate) mod journal;
pub(crate) mod known_replicas;
pub(crate) mod lost_decisions;
pub(crate) mod metrics;
pub(crate) mod peers;
pub(crate) mod problem;
pub(crate) mod replica_status;
pub(crate) mod sessions;
pub(crate) mod shutdown;
pub(crate) mod store_calls;
pub(crate) mod stores;
pub(crate) mod tasks;

use std::sync::Arc;

use rampmeter_api::v1;
use tokio::sync::watch;

use self::{
    agent_copies::AgentCopies,
    clock::Clock,
    config::{ActiveConfig, ConfigLocks},
    events::FailedTrials,
    isolation::Isolation,
    journal::Journal,
    metrics::Metrics,
    peers::Peers,
    sessions::Sessions,
    store_calls::StoreHistory,
};
use crate::store::{Identity, ReplicaId, Store};

/// The handles that this part of the control plane needs.
pub(crate) trait StateContext: Send + Sync + 'static {
    /// The name of this replica.
    fn name(&self) -> &ReplicaId;
    /// The time that all replicas share.
    fn clock(&self) -> &Clock;
    /// The store. Await its calls through [`store_calls`].
    fn store(&self) -> &dyn Store;
    /// The store's address, without credentials.
    fn store_name(&self) -> &str;
    /// Whether the store is available.
    fn store_up(&self) -> &watch::Sender<bool>;
    /// What this replica remembers about earlier calls to the store.
    fn store_history(&self) -> &StoreHistory;
    /// This replica's isolation, or `None` while it uses the shared store.
    fn isolation(&self) -> &watch::Sender<Option<Arc<Isolation>>>;
    /// The status that this replica sends to its agents.
    fn replica_status(&self) -> &watch::Sender<Arc<v1::ReplicaStatus>>;
    /// The region that this replica runs in, or an empty string if that is unknown.
    fn region(&self) -> &str;
    /// The active configuration, for tasks that wait for a change.
    fn active_config(&self) -> &watch::Sender<Option<Arc<ActiveConfig>>>;
    /// The locks that order changes to the configuration.
    fn config_locks(&self) -> &ConfigLocks;
    /// The fleet's random name, or `None` until it has been read from the store.
    fn fleet_identity(&self) -> &watch::Sender<Option<Arc<Identity>>>;
    /// The records that replicas share and merge.
    fn journal(&self) -> &Journal;
    /// The agents connected to this replica.
    fn sessions(&self) -> &Sessions;
    /// The other replicas and their agents.
    fn peers(&self) -> &Peers;
    /// The decisions that agents already had when they connected.
    fn agent_copies(&self) -> &AgentCopies;
    /// The failed trial requests that no outage record includes yet.
    fn failed_trials(&self) -> &FailedTrials;
    /// This replica's own counters.
    fn metrics(&self) -> &Metrics;
    /// Whether the process is shutting down.
    fn shutting_down(&self) -> &watch::Sender<bool>;

    /// Returns the active configuration, or `None` until one has been loaded.
    fn config(&self) -> Option<Arc<ActiveConfig>> {
        self.active_config().borrow().clone()
    }

    /// Switches every part to a new configuration. The parts forget the backends and services that
    /// were removed, and evaluate all others again.
    fn switch_config(&self, config: Arc<ActiveConfig>);

    /// Tells the agents that the store has become available or unavailable.
    fn announce_store_availability(&self, is_available: bool);
}
