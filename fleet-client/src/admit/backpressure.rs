//! Limits the requests in flight to a backend, and queues the excess at the agent, where requests
//! can still be reordered, diverted or rejected. [`breaker_core::backpressure`] computes the limit.
//!
//! * `places` counts and times the requests in flight under the learned concurrency limit.
//! * `slots` holds this agent's share of a configured `fleet_concurrency`.
//! * `queue` holds the requests that are waiting under either limit.
//! * `lines` and `weights` decide the order of queued requests.
//! * `waiting` takes one request through the queue.

mod lines;
pub(crate) mod places;
pub(crate) mod queue;
pub(crate) mod slots;
mod waiting;
mod weights;

pub use self::{places::KeptPlace, waiting::Waiter};
