//! Records each request that reaches a scripted backend, with its arrival time. The demo and tests
//! use these receipts to measure how much traffic a backend really received.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// The maximum number of receipts kept. Each takes about 100 bytes, and this many cover a quarter
/// of an hour at 1,000 requests per second. Later requests are only counted.
const MAX_RECEIPTS: usize = 1_000_000;

/// The record of one request that reached the backend.
#[derive(Debug, Clone)]
pub struct Receipt {
    /// The time when the request headers had been read.
    pub at: Instant,
    /// The request method.
    pub method: http::Method,
    /// The request path, without the query.
    pub path: String,
    /// The name of the agent that forwarded the request, from the [`super::MARK`] header.
    pub mark: Option<String>,
    /// Whether the request received the scripted response instead of a plain 200.
    pub affected: bool,
    /// The number of requests in flight at the backend when this one arrived, including this one.
    pub outstanding: usize,
}

/// The receipts of all requests that reached a backend, oldest first.
#[derive(Debug, Default)]
pub struct Receipts {
    inner: Mutex<Kept>,
    outstanding: AtomicUsize,
}

/// A guard that counts a request as in flight until it is dropped.
#[derive(Debug)]
pub(super) struct Outstanding {
    /// The number of requests in flight when this one arrived, including this one.
    pub(super) count: usize,
    receipts: Arc<Receipts>,
}

impl Drop for Outstanding {
    fn drop(&mut self) {
        self.receipts.outstanding.fetch_sub(1, Relaxed);
    }
}

#[derive(Debug, Default)]
struct Kept {
    receipts: Vec<Receipt>,
    beyond: u64,
}

impl Receipts {
    /// Counts a request as outstanding until the returned guard is dropped.
    pub(super) fn arrive(self: &Arc<Self>) -> Outstanding {
        let count = 1 + self.outstanding.fetch_add(1, Relaxed);
        Outstanding {
            count,
            receipts: self.clone(),
        }
    }

    pub(super) fn keep(&self, receipt: Receipt) {
        let mut kept = self.inner.lock();
        if kept.receipts.len() < MAX_RECEIPTS {
            kept.receipts.push(receipt);
        } else {
            kept.beyond += 1;
        }
    }

    /// Returns the total number of requests received.
    pub fn count(&self) -> u64 {
        let kept = self.inner.lock();
        kept.receipts.len() as u64 + kept.beyond
    }

    /// Returns the receipts of requests that arrived at or after `start`.
    pub fn since(&self, start: Instant) -> Vec<Receipt> {
        let kept = self.inner.lock();
        let first = kept.receipts.partition_point(|receipt| receipt.at < start);
        kept.receipts[first..].to_vec()
    }

    /// Returns the number of requests that arrived at or after `start` and before `end`.
    pub fn between(&self, start: Instant, end: Instant) -> usize {
        let kept = self.inner.lock();
        let receipts = &kept.receipts;
        receipts
            .partition_point(|r| r.at < end)
            .saturating_sub(receipts.partition_point(|r| r.at < start))
    }

    /// Returns the number of requests in each whole second between `start` and `end`.
    pub fn per_second(&self, start: Instant, end: Instant) -> Vec<usize> {
        let seconds = end.saturating_duration_since(start).as_secs();
        let edge = |second| start + Duration::from_secs(second);
        (0..seconds)
            .map(|second| self.between(edge(second), edge(second + 1)))
            .collect()
    }
}
