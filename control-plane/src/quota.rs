//! Enforces fleet-wide quotas (rate limits) by leasing a rate to each agent.
//!
//! While a client is within its quota (`bucket.rs`), every agent's lease is the whole rate. Once
//! the client exceeds it, each agent gets a fair share (`fair.rs`), and replicas divide the rate
//! according to the demand that they report to each other.
//!
//! The shares add up to the rate even while agents join, leave or are cut off. A lease expires when
//! its agent has been silent for `granting::VALID`, which both sides know. The agent then drops to
//! the fallback rate, which is reserved before the rest is divided. An agent that shuts down
//! cleanly frees its share immediately. A replica increases its share only after the other replicas
//! have had time to see the demand that justifies it.
//!
//! While the store is unreachable, a replica assumes that the other replicas keep using what they
//! last reported, but it always keeps an equal share of the rate for each of its own agents. For a
//! client that is over its quota, the replica divides just those equal shares.

mod bucket;
mod crew;
mod fair;
mod granting;
mod late;
mod refusing;
mod shown;
mod slot;

pub use granting::run;
pub use refusing::News;
pub(crate) use shown::add_metrics;
pub use shown::{Quotas, Views, status, write};
pub use slot::{Lease, Slot};
