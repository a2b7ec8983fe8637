//! Keeps the items of earlier releases available under their released paths and signatures. Each
//! alias or wrapper is documented at the item that it forwards to.

pub mod access;
pub mod adapters;
pub mod agents;
pub mod board;
pub mod clock;
pub mod config;
pub mod decide;
pub mod events;
pub mod figures;
mod log_targets;
mod methods;
pub mod metrics;
mod metrics_page;
pub mod peers;
pub(crate) mod plane;
pub mod quota;
pub mod status;
mod unwind_safety;

use breaker_core::Timestamp;
use bytes::Bytes;

use crate::decisions::published;

pub use self::{
    agents::{accept, adoption, stream, table, wire},
    decide::{candidate, commit, coordinator, drills, probes, settle},
    log_targets::with_moved_log_targets,
};
pub use crate::api::{health, http, services};

impl published::PublishedDecisions {
    /// Returns the encoded decisions that have changed after sequence number `since`, and the new
    /// sequence number. This is a compatibility wrapper for [`Self::news`],
    /// which new code should use.
    pub fn frame(&self, since: Option<u64>, now: Timestamp) -> Option<(Bytes, u64)> {
        let told = since.map(published::Position::all_of);
        let news = self.news(told, published::Changes::All, now);
        news.map(|(frame, told)| (frame, told.sequence()))
    }
}

pub mod budget {
    use breaker_core::{BackendName, Timestamp};

    use crate::aggregation::snapshots;

    pub fn may_open(board: &snapshots::Snapshots, name: &BackendName, now: Timestamp) -> bool {
        board.may_open(name, now)
    }
}
