//! The outcome of each generated request, as its client saw it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

/// The record of one generated request.
#[derive(Debug, Clone)]
pub struct Record {
    /// The name of the target that the request was sent to.
    pub target: Arc<str>,
    /// The name of the simulated client, or an empty string if there is none.
    pub caller: Arc<str>,
    /// The time when the request was sent.
    pub at: Instant,
    /// The time from sending the request until its response headers arrived or the client gave up.
    pub latency: Duration,
    /// The outcome of the request.
    pub answered: Answered,
    /// The response's `Retry-After` header, in seconds.
    pub retry_after: Option<u64>,
    /// The response's `x-rampmeter` header, which is present if the gateway generated the response.
    pub rampmeter: Option<String>,
}

/// The outcome of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answered {
    /// A response with this HTTP status arrived.
    Status(u16),
    /// The connection could not be established.
    Refused,
    /// The connection closed before a response arrived.
    Broken,
    /// No response arrived within the timeout.
    TimedOut,
    /// The request was never sent, because too many were already in flight.
    Overrun,
}

impl Record {
    /// Returns whether a backend served the request: the status is below 500, and the gateway did
    /// not generate the response.
    pub fn is_served(&self) -> bool {
        matches!(self.answered, Answered::Status(code) if code < 500) && self.rampmeter.is_none()
    }

    /// Returns whether the gateway rejected the request with 503, without contacting a backend.
    pub fn is_refused(&self) -> bool {
        self.answered == Answered::Status(503) && self.rampmeter.is_some()
    }

    /// Returns whether the request failed, which means that it was neither served nor rejected by
    /// the gateway.
    pub fn is_failed(&self) -> bool {
        !self.is_served() && !self.is_refused()
    }

    /// Returns one part of the `x-rampmeter` header: `reason`, `backend` or `decision`.
    pub fn field(&self, name: &str) -> Option<&str> {
        let fields = self.rampmeter.as_deref()?.split(';');
        fields
            .filter_map(|field| field.trim().split_once('='))
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value)
    }
}

/// The numbers of requests that were served, rejected and failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// The number of requests that a backend served. See [`Record::is_served`].
    pub served: u64,
    /// The number of requests that the gateway rejected. See [`Record::is_refused`].
    pub refused: u64,
    /// The number of requests that failed. See [`Record::is_failed`].
    pub failed: u64,
}

impl Tally {
    /// Counts `records` by outcome.
    pub fn of<'a>(records: impl IntoIterator<Item = &'a Record>) -> Self {
        let mut tally = Self::default();
        for record in records {
            match (record.is_served(), record.is_refused()) {
                (true, _) => tally.served += 1,
                (_, true) => tally.refused += 1,
                _ => tally.failed += 1,
            }
        }
        tally
    }

    /// Returns the total number of requests.
    pub fn total(&self) -> u64 {
        self.served + self.refused + self.failed
    }
}
