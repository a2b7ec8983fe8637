//! Tracks the recent number of requests in flight.
//!
//! Errors return immediately while successful responses take longer. Counting only completed
//! requests would therefore overstate the error rate, so the requests in flight are used to correct
//! it.

use std::collections::VecDeque;

use super::HOT;
use crate::{
    throttle::{LONGEST, Load},
    time::Timestamp,
};

/// A history of the number of requests in flight, covering the longest period over which load is
/// measured.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct InFlight {
    /// Past samples of the number of requests in flight, each with its time. The samples are oldest
    /// first and at least [`HOT`] apart.
    earlier: VecDeque<(Timestamp, u32)>,
    latest: u32,
}

impl InFlight {
    pub(super) fn record(&mut self, requests: u64, now: Timestamp) {
        self.latest = requests.try_into().unwrap_or(u32::MAX);
        // Drop samples that are too old, and samples dated in the future, which exist if the clock
        // has jumped back.
        self.earlier
            .retain(|(at, _)| *at <= now && now.since(*at) <= LONGEST);
        let is_due = |(at, _): &(Timestamp, u32)| now.since(*at) >= HOT;
        if self.earlier.back().is_none_or(is_due) {
            self.earlier.push_back((now, self.latest));
        }
    }

    /// Returns the change in the number of requests in flight since `from`. The result is negative
    /// if the number fell.
    pub(super) fn grown_since(&self, from: Timestamp) -> i64 {
        let first = self.earlier.iter().find(|(at, _)| *at + HOT >= from);
        first.map_or(0, |(_, before)| i64::from(self.latest) - i64::from(*before))
    }

    /// Adjusts load statistics that count only completed requests, so that they cover all requests
    /// sent. Any growth in the number of requests in flight is counted as accepted by the backend,
    /// because rejections return immediately.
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
