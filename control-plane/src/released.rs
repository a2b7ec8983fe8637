//! Where items were at the first release, for programs written against it.

use breaker_core::{BackendName, Timestamp};
use bytes::Bytes;

pub use crate::{
    agents::{accept, adoption, stream, table, wire},
    api::{health, http, services},
    decide::{candidate, commit, coordinator, drills, probes, settle},
};

impl table::Table {
    /// Now [`Table::news`](table::Table::news).
    pub fn frame(&self, since: Option<u64>, now: Timestamp) -> Option<(Bytes, u64)> {
        let told = since.map(table::Position::all_of);
        let news = self.news(told, table::Changes::All, now);
        news.map(|(frame, told)| (frame, told.sequence()))
    }
}

/// Now [`crate::board::Board`].
pub mod budget {
    use super::*;
    use crate::board;

    /// Now [`board::Board::may_open`].
    pub fn may_open(board: &board::Board, name: &BackendName, now: Timestamp) -> bool {
        board.may_open(name, now)
    }
}
