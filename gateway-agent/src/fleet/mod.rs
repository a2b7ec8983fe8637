//! The control side: receives the fleet's decisions, sends reports, and runs local breakers for
//! when the fleet cannot act.

pub mod apply;
pub mod control;
pub mod credentials;
mod diversions;
pub mod drive;
pub mod link;
pub mod local;
mod messages;
mod queue;
mod reachability;
mod regions;
pub mod report;
mod session;
pub mod steered;
pub mod stream;
mod usage;
pub mod watched;
