//! Collects an agent's attempts at one backend, or its responses for one service, and decides when each
//! row is reported.
//!
//! | row | when it is reported |
//! |---|---|
//! | with a fault | at once |
//! | of an endpoint that the control plane watches | at once, but once per hot interval at most |
//! | recently used, when the control plane asks or starts to watch | at once |
//! | any other | after 5 to 60 s, oldest first, within a budget of bytes |
//!
//! Other agents' successes therefore reach the control plane later than failures do. The control
//! plane can compare the endpoints' numbers of faults at any time, but must ask before it trusts a
//! failure rate.

use std::{collections::BTreeMap, time::Duration};

use super::{Attempt, End, MAX_SUBJECTS, Row, Subject};
use crate::{
    Timestamp,
    reporting::{HOT, MAX_AGE},
    window::SLOT,
};

/// The approximate maximum size of one backend's rows in one report, in bytes.
pub const MAX_BYTES: usize = 24 * 1024;

/// The shortest and longest time for which rows without faults are collected. The time grows with
/// the fleet, to bound the control plane's work.
const OFTEN: Duration = Duration::from_secs(5);
const SELDOM: Duration = Duration::from_secs(60);

/// Rows without faults may add one byte to reports for this many bytes of the backend's other
/// statistics, however many endpoints and routes the backend has.
const BUDGET_DIVISOR: usize = 2;

/// How long the control plane's list of watched endpoints applies.
const WATCHED_FOR: Duration = Duration::from_secs(60);

/// The maximum number of endpoints that are watched at a time.
const MAX_WATCHED: usize = 1024;

/// A newly watched endpoint is compared with the rows that were used within this time.
const SIBLINGS_WITHIN: Duration = Duration::from_secs(10);

/// A request for immediate reports covers the rows that were used within this time. Older rows
/// would delay the breaker decision for which the control plane usually asks.
const ASKED_WITHIN: Duration = Duration::from_secs(2);

/// After the control plane's question about a suspect, new rows are reported every [`SLOT`] for this long.
const ANSWERED_FOR: Duration = Duration::from_secs(1);

/// Slow calls are urgent if they are at least one in this many of a row's attempts. A few calls are
/// always slow by chance.
const SLOW_ONE_IN: u32 = 5;

/// One agent's attempts at one backend that have not been reported yet.
#[derive(Debug, Default)]
pub struct Unreported {
    rows: BTreeMap<Subject, Collected>,
    /// The watched endpoints, sorted.
    watched: Vec<u64>,
    watched_until: Timestamp,
    /// When a row last got a fault or was asked for, unless all such rows have been reported.
    urgent_at: Option<Timestamp>,
    answers_until: Timestamp,
    /// Whether a watched endpoint has a row.
    has_watched: bool,
    /// When urgent or watched rows were last taken.
    hurried_at: Timestamp,
    /// When the current period of collecting rows without faults began.
    collects_since: Timestamp,
    /// When the latest attempt ended.
    used: Timestamp,
    /// The number of bytes that rows without faults may still use.
    budget: usize,
}

#[derive(Debug)]
struct Collected {
    row: Row,
    is_urgent: bool,
}

impl Unreported {
    /// Adds an attempt that stands for `weight` attempts to the row of its endpoint. The tower layer
    /// sees only attempts, so they also count for its route, whose key is 0.
    pub fn add(&mut self, attempt: &Attempt, weight: u32) {
        let endpoint = Subject::Endpoint(attempt.endpoint);
        self.has_watched |= self.is_watched(endpoint, attempt.at);
        self.add_to(endpoint, attempt, weight);
        if attempt.route == 0 {
            self.add_response(attempt, weight);
        }
    }

    /// Adds a response that stands for `weight` responses to the row of its route.
    pub fn add_response(&mut self, response: &Attempt, weight: u32) {
        self.add_to(
            Subject::Route(response.route, response.method),
            response,
            weight,
        );
    }

    fn add_to(&mut self, subject: Subject, attempt: &Attempt, weight: u32) {
        if self.rows.is_empty() {
            self.collects_since = attempt.at;
        }
        self.used = self.used.max(attempt.at);
        if self.rows.len() >= MAX_SUBJECTS && !self.rows.contains_key(&subject) {
            return;
        }
        let collected = self.rows.entry(subject).or_insert_with(|| Collected {
            row: Row::new(subject, attempt.at),
            is_urgent: false,
        });
        collected.row.add(attempt, weight);
        let tally = &collected.row.summary.tally;
        let is_chance = || tally.slow.saturating_mul(SLOW_ONE_IN) < tally.requests();
        let is_urgent = match attempt.end {
            End::Failed(_) | End::Refused | End::Overdue => true,
            _ => attempt.is_fault() && !is_chance(),
        };
        if is_urgent {
            collected.is_urgent = true;
            self.urgent_at = Some(attempt.at);
        }
    }

    /// Replaces the list of endpoints that the control plane watches.
    pub fn watch(&mut self, endpoints: &[u64], now: Timestamp) {
        let endpoints = &endpoints[..endpoints.len().min(MAX_WATCHED)];
        let is_new = |key: &u64| !self.is_watched(Subject::Endpoint(*key), now);
        let has_new = endpoints.iter().any(is_new);
        self.watched = endpoints.to_vec();
        self.watched.sort_unstable();
        self.watched_until = now + WATCHED_FOR;
        if has_new {
            self.has_watched = self.rows.keys().any(|row| self.is_watched(*row, now));
            self.hurry(SIBLINGS_WITHIN, now);
        }
    }

    /// Handles the control plane's request for an immediate report.
    pub fn asked(&mut self, now: Timestamp) {
        self.hurry(ASKED_WITHIN, now);
    }

    /// Makes all rows due for a second, because the control plane suspects an endpoint and must not
    /// overlook any of its successes.
    pub fn suspected(&mut self, now: Timestamp) {
        self.hurry(Duration::MAX, now);
        self.answers_until = now + ANSWERED_FOR;
        self.hurried_at = Timestamp::default();
    }

    /// Returns whether the control plane has just asked about a suspect.
    pub fn is_answering(&self, now: Timestamp) -> bool {
        now < self.answers_until
    }

    /// Returns whether that question needs another report now.
    pub fn owes_answer(&self, now: Timestamp) -> bool {
        self.is_answering(now) && !self.rows.is_empty() && now >= self.hurried_at + SLOT
    }

    fn hurry(&mut self, within: Duration, now: Timestamp) {
        for collected in self.rows.values_mut() {
            if now.since(collected.row.last) <= within {
                collected.is_urgent = true;
                self.urgent_at = Some(now);
            }
        }
    }

    fn is_watched(&self, subject: Subject, now: Timestamp) -> bool {
        now < self.watched_until
            && matches!(subject, Subject::Endpoint(key) if self.watched.binary_search(&key).is_ok())
    }

    /// Returns whether some rows must be reported soon, even if the backend has no other news.
    pub fn is_awake(&self, now: Timestamp) -> bool {
        let watched = self.has_watched && now < self.watched_until;
        let is_urgent = self.urgent_at.is_some_and(|at| now.since(at) < MAX_AGE);
        watched || is_urgent || self.is_answering(now)
    }

    /// Returns whether some rows must be reported now. `hot` is the fleet's short report interval.
    pub fn is_urgent(&self, now: Timestamp, hot: Duration) -> bool {
        self.urgent_at.is_some() || (self.has_watched && now.since(self.hurried_at) >= hot)
    }

    /// Returns whether rows are left over from traffic that has stopped, so that no regular report
    /// will carry them.
    pub fn is_left_over(&self, now: Timestamp, hot: Duration) -> bool {
        let idle = now.since(self.used);
        let fits = || self.rows.values().map(|c| size(&c.row)).sum::<usize>() <= self.budget;
        !self.rows.is_empty() && idle >= interval(hot) && (idle >= SELDOM || fits())
    }

    /// Removes and returns the rows that are due. `beside` is the size in bytes of the backend's
    /// other statistics in the same report, which determines the budget for rows without faults.
    pub fn take(&mut self, now: Timestamp, hot: Duration, beside: usize) -> Vec<Row> {
        self.budget = (self.budget + beside / BUDGET_DIVISOR).min(MAX_BYTES);
        if now.since(self.used) >= SELDOM {
            self.budget = MAX_BYTES;
        }
        if self.is_answering(now) {
            self.hurry(Duration::MAX, now);
        }
        let mut rows = Vec::new();
        if self.is_urgent(now, hot) {
            rows = self.take_urgent(now);
        }
        let room = MAX_BYTES.saturating_sub(rows.iter().map(size).sum());
        let calm = self.take_calm(now, hot, room).into_iter();
        rows.extend(calm.map(|row| Row {
            served_to: None,
            ..row
        }));
        rows
    }

    fn take_urgent(&mut self, now: Timestamp) -> Vec<Row> {
        let due = self.rows.iter();
        let due = due.filter(|(subject, c)| c.is_urgent || self.is_watched(**subject, now));
        let due = Vec::from_iter(due.map(|(subject, c)| (c.row.first, *subject)));
        let all = due.len();
        let rows = self.take_oldest(due, MAX_BYTES);
        self.urgent_at = (rows.len() < all).then_some(now);
        self.has_watched = false;
        self.hurried_at = now;
        rows
    }

    fn take_calm(&mut self, now: Timestamp, hot: Duration, room: usize) -> Vec<Row> {
        if now.since(self.collects_since) < interval(hot) {
            return Vec::new();
        }
        self.collects_since = now;
        let due = self.rows.iter().map(|(subject, c)| (c.row.first, *subject));
        let rows = self.take_oldest(due.collect(), self.budget.min(room));
        self.budget -= rows.iter().map(size).sum::<usize>();
        rows
    }

    /// Removes as many of the rows in `due` as fit into `room` bytes, oldest first.
    fn take_oldest(&mut self, mut due: Vec<(Timestamp, Subject)>, mut room: usize) -> Vec<Row> {
        due.sort_unstable();
        let rows = due.into_iter().map_while(|(_, subject)| {
            room = room.checked_sub(size(&self.rows.get(&subject)?.row))?;
            Some(self.rows.remove(&subject)?.row)
        });
        rows.collect()
    }
}

/// Returns the time for which rows without faults are collected. The control plane lengthens `hot`
/// as the fleet grows.
fn interval(hot: Duration) -> Duration {
    let factor = hot.div_duration_f64(HOT).powi(2);
    OFTEN.mul_f64(factor.clamp(1.0, SELDOM.div_duration_f64(OFTEN)))
}

/// Estimates the encoded size of a row, in bytes.
fn size(row: &Row) -> usize {
    let summary = &row.summary;
    36 + 4 * summary.statuses().len() + 3 * summary.latencies().len() + 30 * row.faults.len()
}
