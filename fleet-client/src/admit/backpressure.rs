//! Requests wait at the agent, not in the backend. [`breaker_core::backpressure`] finds the limit.
//!
//! | module | what |
//! |---|---|
//! | `places` | counts requests in flight against the learned limit, and times them |
//! | `slots` | this agent's part of a configured `fleet_concurrency` |
//! | `queue` | the requests that wait for a place or a slot |
//! | `lines`, `weights` | their order |
//! | `waiting` | one request's way through the queue |

mod lines;
pub(crate) mod places;
pub(crate) mod queue;
pub(crate) mod slots;
mod waiting;
mod weights;

pub use self::{places::KeptPlace, waiting::Waiter};
