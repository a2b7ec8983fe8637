//! The state of an isolated replica, which has lost its store and decides for its own agents.
//!
//! While a replica is isolated, `store_calls` sends breaker records, failover plans and events to a
//! store in this process. The configuration still needs the shared store.
//! `recovery/isolation.rs` begins and ends the isolation.

use std::{collections::BTreeMap, sync::Arc};

use fleet_rules::{ByPriority, PopId, ids::ServiceName, plan::RegionOrder};
use tokio::sync::RwLock;

use super::StateContext;
use crate::store::memory::MemoryStore;

/// A service's requests per second, for each region order that POPs have.
pub(crate) type Demand = BTreeMap<RegionOrder, ByPriority>;

/// What a replica keeps for the length of one isolation.
pub(crate) struct Isolation {
    /// The store that takes the shared store's place.
    pub(crate) store: MemoryStore,
    /// Shared by writes to `store`, and exclusive while it is merged into the shared store. A
    /// decision that was made during the merge would otherwise be undone.
    pub(crate) merging: RwLock<()>,
    /// The number of agents in each POP of the whole fleet when the store was lost.
    pub(crate) population: BTreeMap<PopId, u32>,
    /// The whole fleet's demand when the store was lost.
    pub(crate) demand: BTreeMap<ServiceName, Demand>,
}

/// Returns the current isolation, or `None` if this replica uses the shared store.
pub(crate) fn current(ctx: &StateContext) -> Option<Arc<Isolation>> {
    ctx.isolation.borrow().clone()
}

pub(crate) fn is_isolated(ctx: &StateContext) -> bool {
    ctx.isolation.borrow().is_some()
}

/// Returns whether this replica evaluates its agents' reports, with or without the shared store.
pub(crate) fn is_deciding(ctx: &StateContext) -> bool {
    is_isolated(ctx) || *ctx.store_up.borrow()
}

/// Returns the number of agents at an isolated replica, and the number in the whole fleet.
pub(crate) fn agent_counts(ctx: &StateContext) -> Option<(u32, u32)> {
    let before: u32 = current(ctx)?.population.values().sum();
    let own = ctx.sessions.connected().len() as u32;
    Some((own, before.max(own)))
}

/// Returns the warning that operators see while this replica is isolated.
pub(crate) fn warning(ctx: &StateContext) -> Option<String> {
    let (own, all) = agent_counts(ctx)?;
    Some(format!(
        "partial view: replica {} cannot reach the store, so it shows and controls only its own \
         agents ({own} of the {all} last known)",
        ctx.name
    ))
}
