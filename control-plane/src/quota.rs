//! Fleet quotas. While a caller is within its quota (`bucket.rs`), each agent's lease is the whole rate. Once
//! it is not, each agent gets a fair part (`fair.rs`), and replicas split the rate by the demand they report
//! to each other.
//!
//! Those parts add up to the rate, also while agents come, go and are cut off. A lease
//! expires when its agent was silent for `granting::VALID`, which both ends know. From then on the
//! agent uses its fallback rate, which is reserved before the rest is split. An agent that
//! leaves normally frees its part at once. A replica takes a larger part only after the others
//! had time to see why.

mod bucket;
mod fair;
mod granting;
mod refusing;
mod shown;
mod slot;

pub use granting::run;
pub use refusing::News;
pub(crate) use shown::add_metrics;
pub use shown::{Quotas, Views, status, write};
pub use slot::{Lease, Slot};
