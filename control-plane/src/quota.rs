//! Fleet quotas. While a caller is within its quota (`bucket.rs`), each agent's lease is the whole rate. Once
//! it is not, each agent gets a fair part (`fair.rs`), and replicas split the rate by the demand they report
//! to each other.
//!
//! Those parts add up to the rate, also while agents come, go and are cut off. A lease
//! expires when its agent was silent for `granting::VALID`, which both ends know. From then on a
//! part gives way to the fallback rate, which is reserved before the rest is split. An agent that
//! leaves normally frees its part at once. A replica takes a larger part only after the others
//! had time to see why.
//!
//! Without the store, a replica takes the others to use what they last did, but never its own agents' equal
//! parts. Those are also what it splits for a caller above its quota.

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
