//! What a replica knows about the fleet, and shares with the other replicas through the store: the
//! configuration, the journal, the event log, the connected agents and the other replicas.

pub(crate) mod agent_copies;
pub(crate) mod clock;
pub(crate) mod commands;
pub(crate) mod config;
pub(crate) mod endpoint_drains;
pub(crate) mod events;
pub(crate) mod feed;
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

use std::sync::{Arc, OnceLock, Weak};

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

/// This part's data.
pub struct StateContext {
    /// The name of this replica.
    pub(crate) name: ReplicaId,
    /// The time that all replicas share.
    pub(crate) clock: Clock,
    /// The store. Await its calls through [`store_calls`].
    pub(crate) store: Arc<dyn Store>,
    /// The store's address, without credentials.
    pub(crate) store_name: String,
    /// Whether the store is available.
    pub(crate) store_up: watch::Sender<bool>,
    /// What this replica remembers about earlier calls to the store.
    pub(crate) store_history: StoreHistory,
    /// This replica's isolation, or `None` while it uses the shared store.
    pub(crate) isolation: watch::Sender<Option<Arc<Isolation>>>,
    /// The status that this replica sends to its agents.
    pub(crate) replica_status: watch::Sender<Arc<v1::ReplicaStatus>>,
    /// The region that this replica runs in, or an empty string if that is unknown.
    pub(crate) region: String,
    /// The active configuration, for tasks that wait for a change.
    pub(crate) active_config: watch::Sender<Option<Arc<ActiveConfig>>>,
    /// The locks that order changes to the configuration.
    pub(crate) config_locks: ConfigLocks,
    /// The fleet's random name, or `None` until it has been read from the store.
    pub(crate) fleet_identity: watch::Sender<Option<Arc<Identity>>>,
    /// The records that replicas share and merge.
    pub(crate) journal: Journal,
    /// The agents connected to this replica.
    pub(crate) sessions: Sessions,
    /// The other replicas and their agents.
    pub(crate) peers: Peers,
    /// The decisions that agents already had when they connected.
    pub(crate) agent_copies: AgentCopies,
    /// The failed trial requests that no outage record includes yet.
    pub(crate) failed_trials: FailedTrials,
    /// This replica's own counters.
    pub(crate) metrics: Metrics,
    /// Whether the process is shutting down.
    pub(crate) shutting_down: watch::Sender<bool>,
    /// The parts above, which register themselves when they are created.
    pub(crate) follower: OnceLock<Weak<dyn Follower>>,
}

impl StateContext {
    pub(crate) fn new(
        name: ReplicaId,
        store: Arc<dyn Store>,
        store_name: String,
        region: String,
    ) -> Arc<Self> {
        Arc::new(Self {
            name,
            clock: Clock::new(),
            store,
            store_name,
            store_up: watch::Sender::new(true),
            store_history: StoreHistory::default(),
            isolation: watch::Sender::default(),
            replica_status: watch::Sender::default(),
            region,
            active_config: watch::Sender::default(),
            config_locks: ConfigLocks::default(),
            fleet_identity: watch::Sender::default(),
            journal: Journal::default(),
            sessions: Sessions::default(),
            peers: Peers::default(),
            agent_copies: AgentCopies::default(),
            failed_trials: FailedTrials::default(),
            metrics: Metrics::default(),
            shutting_down: watch::Sender::default(),
            follower: OnceLock::new(),
        })
    }

    /// Returns the active configuration, or `None` until one has been loaded.
    pub(crate) fn config(&self) -> Option<Arc<ActiveConfig>> {
        self.active_config.borrow().clone()
    }

    fn follower(&self) -> Option<Arc<dyn Follower>> {
        self.follower.get()?.upgrade()
    }
}

/// The changes of state that the parts above must follow before any task sees them.
pub(crate) trait Follower: Send + Sync {
    /// Switches every part to a new configuration. The parts forget the backends and services that
    /// were removed, and evaluate all others again.
    fn switch_config(&self, config: Arc<ActiveConfig>);

    /// Tells the agents that the store has become available or unavailable.
    fn announce_store_availability(&self, is_available: bool);
}
