//! Enforces fleet-wide quotas (rate limits). Each agent gets a lease: permission to admit a certain
//! rate for a limited time.
//!
//! While a client is within its quota (`bucket.rs`), every agent may admit the quota's whole rate.
//! Once the client exceeds the quota, each agent gets a fair share (`fair.rs`), and replicas divide
//! the rate according to the demand that they report to each other.
//!
//! The shares add up to the quota's rate even while agents join, leave or are cut off:
//!
//! * A lease expires when its agent has been silent for `granting::VALID`, a duration that agent
//!   and replica both know. The agent then drops to a fallback rate, so the replica sets that rate
//!   aside before dividing the rest.
//! * An agent that shuts down cleanly frees its share immediately.
//! * A replica increases its share only after the other replicas have had time to see its higher
//!   demand and reduce their shares.
//!
//! While the store is unreachable, a replica assumes that the other replicas keep using what they
//! last reported. However, the replica always keeps at least an equal share for each of its own
//! agents: with 2 of the fleet's 10 agents, it keeps 20% of the rate. For a client that is over its
//! quota, the replica divides only that minimum among its agents.

mod bucket;
mod demand;
pub(crate) mod exhaustion;
mod fair;
mod granting;
mod participants;
mod spent;

pub(crate) use self::demand::Quotas;
pub(crate) use self::demand::add_metrics;
pub(crate) use self::demand::status;
pub(crate) use self::exhaustion::QuotaEvent;
pub(crate) use self::granting::run;
