//! Counts the access log lines and spans that were written or lost. All cores share these counters.
//! Request handling updates them only when a log line or span is lost.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use agent_core::admit::counts::errors::Errors;

/// A counter that only increases.
#[derive(Debug, Default)]
pub(crate) struct Count(AtomicU64);

impl Count {
    pub(crate) fn add(&self, more: u64) {
        self.0.fetch_add(more, Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// Telemetry counters for all cores together, since the agent started.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// The number of access log lines written successfully.
    pub(crate) lines_written: Count,
    /// The number of access log lines lost because the queue was full or the file could not be
    /// written.
    pub(crate) lines_dropped: Count,
    /// The number of failed requests that were not logged because of the rate limit on failure
    /// logs.
    pub(crate) lines_suppressed: Count,
    /// The number of spans that the collector accepted.
    pub(crate) spans_exported: Count,
    /// The number of spans lost because the queue was full or the collector did not accept them.
    pub(crate) spans_dropped: Count,
    /// Counts of the errors that the agent generated before a request was matched to a service.
    pub(crate) errors: Errors,
}
