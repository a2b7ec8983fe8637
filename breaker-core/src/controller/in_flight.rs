//! How many requests were in flight lately. Errors come at once and answers late, so the requests that
//! have ended say little about those that were sent.

use std::collections::VecDeque;

use super::HOT;
use crate::{
    throttle::{LONGEST, Load},
    time::Timestamp,
};

/// Requests in flight over the longest span of a load.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct InFlight {
    /// Oldest first, and [`HOT`] or more apart.
    earlier: VecDeque<(Timestamp, u32)>,
    latest: u32,
}

impl InFlight {
    pub(super) fn record(&mut self, requests: u64, now: Timestamp) {
        self.latest = requests.try_into().unwrap_or(u32::MAX);
        // The clock may have jumped back.
        self.earlier
            .retain(|(at, _)| *at <= now && now.since(*at) <= LONGEST);
        let is_due = |(at, _): &(Timestamp, u32)| now.since(*at) >= HOT;
        if self.earlier.back().is_none_or(is_due) {
            self.earlier.push_back((now, self.latest));
        }
    }

    /// How many more they are than at this time; negative: fewer.
    pub(super) fn grown_since(&self, from: Timestamp) -> i64 {
        let first = self.earlier.iter().find(|(at, _)| *at + HOT >= from);
        first.map_or(0, |(_, before)| i64::from(self.latest) - i64::from(*before))
    }

    /// The load by requests that were sent, from those that have `ended`.
    pub(super) fn as_sent(&self, ended: Load, now: Timestamp) -> Load {
        let grown = self.grown_since(now - ended.span);
        let accepted = ended.accepted.saturating_add_signed(grown);
        let with_them = |all: u64| all.saturating_sub(ended.accepted).saturating_add(accepted);
        Load {
            wanted: with_them(ended.wanted),
            tried: with_them(ended.tried),
            accepted,
            ..ended
        }
    }
}
