//! Limits the requests in flight to a backend, and queues the excess at the agent, where requests
//! can still be reordered, diverted or rejected. [`fleet_rules::backpressure`] computes the limit.
//!
//! * `learned_slots` counts and times the requests in flight under the learned concurrency limit.
//! * `fleet_slots` holds this agent's share of a configured `fleet_concurrency`.
//! * `endpoint_slots` enforces a configured `endpoint_concurrency`.
//! * `bulkhead` enforces the cap on a client or route that occupies the backend.
//! * `queue` holds the requests that are waiting under any of these limits.
//! * `sub_queues` and `weights` decide the order of queued requests.
//! * `waiting` takes one request through the queue.

pub(crate) mod bulkhead;
pub(crate) mod endpoint_slots;
pub(crate) mod fleet_slots;
pub(crate) mod learned_slots;
pub(crate) mod queue;
mod sub_queues;
mod waiting;
mod weights;

pub use self::{
    learned_slots::{KeptSlot, StreamSlot},
    waiting::Waiter,
};
