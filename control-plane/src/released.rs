//! Keeps public items available under the paths and names of the first release, so that programs
//! written against it still compile.

use breaker_core::{BackendName, Timestamp};
use bytes::Bytes;

pub use crate::{
    agents::{accept, adoption, stream, table, wire},
    api::{health, http, services},
    decide::{candidate, commit, coordinator, drills, probes, settle},
};

impl table::Table {
    /// Returns the encoded decisions that have changed after sequence number `since`, and the new
    /// sequence number. This is a compatibility wrapper for [`Table::news`](table::Table::news),
    /// which new code should use.
    pub fn frame(&self, since: Option<u64>, now: Timestamp) -> Option<(Bytes, u64)> {
        let told = since.map(table::Position::all_of);
        let news = self.news(told, table::Changes::All, now);
        news.map(|(frame, told)| (frame, told.sequence()))
    }
}

/// Compatibility wrappers for functions that have moved to [`crate::board::Board`].
pub mod budget {
    use super::*;
    use crate::board;

    /// Returns whether the breaker of the backend `name` may open. This is a compatibility wrapper
    /// for [`board::Board::may_open`], which new code should use.
    pub fn may_open(board: &board::Board, name: &BackendName, now: Timestamp) -> bool {
        board.may_open(name, now)
    }
}
