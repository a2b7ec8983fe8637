//! The statistics of a backend's traffic by endpoint, and of a service's by route and method.
//!
//! A request makes one [`Attempt`] at each endpoint that it tries. For its route it counts once, with
//! the response that the client got, even if the agent made that response itself. An agent sums both
//! into [`Row`]s, and [`Unreported`] decides when they are reported. A [`Table`] holds the recent
//! statistics of one agent or of the whole fleet, so that the same rules can read both.
//!
//! Routes come from the fleet file, and URLs and clients appear only as hashes in a few recent
//! [`Fault`]s. Clients therefore cannot make any of this grow by inventing paths.

mod summary;
mod table;
mod unreported;

use std::{net::SocketAddr, time::Duration};

pub use self::{
    summary::{LATENCY_BUCKETS, Summary, Tally},
    table::{Entry, HISTORY, MAX_FAULTS, Period, Record, Table, WINDOW, slot_start},
    unreported::{MAX_BYTES, Unreported},
};
use crate::{FailureKind, Timestamp};

/// The maximum number of subjects that are tracked for one backend.
pub const MAX_SUBJECTS: usize = 4096;

/// The maximum number of faults that one [`Row`] describes. Its tally counts all of them.
pub const FAULTS_PER_ROW: usize = 8;

/// A request's HTTP method. Uncommon methods share one value, because clients can invent them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "the variants are the methods' names")]
pub enum Method {
    Get,
    Head,
    Post,
    Put,
    Patch,
    Delete,
    Options,
    #[default]
    Other,
}

impl Method {
    /// All methods, in the order of their numbers.
    pub const ALL: [Self; 8] = [
        Self::Get,
        Self::Head,
        Self::Post,
        Self::Put,
        Self::Patch,
        Self::Delete,
        Self::Options,
        Self::Other,
    ];

    /// Returns the method with the given name.
    pub fn of(name: &str) -> Self {
        let known = Self::ALL.into_iter().find(|method| method.as_str() == name);
        known.unwrap_or_default()
    }

    /// Returns the method's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Head => "HEAD",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Patch => "PATCH",
            Self::Delete => "DELETE",
            Self::Options => "OPTIONS",
            Self::Other => "OTHER",
        }
    }

    /// Returns whether requests with this method may change data.
    pub const fn is_write(self) -> bool {
        !matches!(self, Self::Get | Self::Head | Self::Options)
    }
}

/// How an attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The endpoint served the request.
    Served,
    /// The endpoint blamed the request, for example with 404.
    ClientError,
    /// The endpoint, or the path to it, failed.
    Failed(FailureKind),
    /// The endpoint rejected the request as overloaded.
    Refused,
    /// The client left before the response began.
    Abandoned,
    /// The response is overdue. The attempt is still in flight, and is recorded again when it ends.
    Overdue,
}

/// What a set of statistics is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Subject {
    /// The endpoint whose address has this [hash](crate::endpoints::key_of).
    Endpoint(u64),
    /// The requests with one method on the route with this key. The key is 0 for the tower layer,
    /// which has no routes.
    Route(u64, Method),
}

/// One attempt to have a request served by one endpoint. In a route's row, it is the whole request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    /// The hash of the endpoint's address.
    pub endpoint: u64,
    /// The key of the request's route.
    pub route: u64,
    /// The request's method.
    pub method: Method,
    /// The response's status code, or 0 if there was no response.
    pub status: u16,
    /// How the attempt ended.
    pub end: End,
    /// When the attempt began.
    pub began: Timestamp,
    /// When the attempt ended or became overdue.
    pub at: Timestamp,
    /// The wait for response headers, without connecting. `None` if it could not be measured.
    pub latency: Option<Duration>,
    /// Whether the response was slow for this kind of request.
    pub slow: bool,
    /// Whether the attempt has already been recorded as [`End::Overdue`].
    pub was_overdue: bool,
    /// The hash of the request's method and path, without identifiers.
    pub url: u64,
    /// The hash that identifies the client.
    pub client: u64,
}

impl Attempt {
    /// Returns whether this is news of a failed, rejected, overdue or slow attempt. An attempt is a
    /// fault only once, even if it fails after it was overdue.
    pub fn is_fault(&self) -> bool {
        match self.end {
            _ if self.was_overdue => false,
            End::Failed(_) | End::Refused | End::Overdue => true,
            End::Served => self.slow,
            End::ClientError | End::Abandoned => false,
        }
    }

    fn fault(&self) -> Option<Fault> {
        self.is_fault().then_some(Fault {
            at: self.at,
            began: self.began,
            end: self.end,
            agent: 0,
            client: self.client,
            url: self.url,
        })
    }

    /// Returns when the attempt began, if it shows that the endpoint worked at that time.
    fn served_at(&self) -> Option<Timestamp> {
        (self.end == End::Served && !self.slow && !self.was_overdue).then_some(self.began)
    }
}

/// A failed, rejected, overdue or slow attempt, with who saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// When the attempt ended or became overdue.
    pub at: Timestamp,
    /// When the attempt began.
    pub began: Timestamp,
    /// How the attempt ended. [`End::Served`] means that it was slow.
    pub end: End,
    /// The hash of the agent's name, or 0 in an agent's own statistics.
    pub agent: u64,
    /// The hash that identifies the client.
    pub client: u64,
    /// The hash of the request's method and path, without identifiers.
    pub url: u64,
}

/// One agent's attempts for one subject, between two reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The endpoint or route that the attempts went to.
    pub subject: Subject,
    /// The endpoint's address, if it is known.
    pub address: Option<SocketAddr>,
    /// When the first of the attempts ended.
    pub first: Timestamp,
    /// When the last of the attempts ended.
    pub last: Timestamp,
    /// When the latest attempt that was served in time began.
    pub last_served: Option<Timestamp>,
    /// The client and URL of that attempt, if they are known.
    pub served_to: Option<(u64, u64)>,
    /// The counts of the attempts.
    pub summary: Summary,
    /// The latest faults, oldest first.
    pub faults: Vec<Fault>,
}

impl Row {
    /// Creates a row without attempts.
    pub fn new(subject: Subject, at: Timestamp) -> Self {
        Self {
            subject,
            address: None,
            first: at,
            last: at,
            last_served: None,
            served_to: None,
            summary: Summary::default(),
            faults: Vec::new(),
        }
    }

    /// Adds an attempt that stands for `weight` attempts.
    pub fn add(&mut self, attempt: &Attempt, weight: u32) {
        self.last = self.last.max(attempt.at);
        if attempt.served_at() >= self.last_served.or(Some(attempt.began)) {
            self.last_served = attempt.served_at();
            self.served_to = Some((attempt.client, attempt.url));
        }
        self.summary.count(attempt, weight);
        if let Some(fault) = attempt.fault() {
            if self.faults.len() == FAULTS_PER_ROW {
                self.faults.remove(0);
            }
            self.faults.push(fault);
        }
    }
}

#[cfg(test)]
mod tests;
