//! Fleet quotas: each agent gets a fair part of a service's rate (`fair.rs`) as a lease that
//! must be renewed. Replicas split the rate by the demand they report to each other.
//!
//! Leases add up to the rate at most, also while agents come, go and are cut off. A lease
//! expires when its agent was silent for `granting::VALID`, which both ends know. From then on the
//! agent uses its fallback rate, which is reserved before the rest is split. An agent that
//! leaves normally frees its part at once. A replica takes a larger part only after the others
//! had time to see why.

mod fair;
mod granting;
mod refusing;
mod shown;
mod slot;

pub use granting::run;
pub use refusing::News;
pub use shown::{Quotas, Views, status, write};
pub use slot::{Lease, Slot};
