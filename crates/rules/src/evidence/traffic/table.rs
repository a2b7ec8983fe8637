//! Holds a backend's recent statistics: by POP and second for decisions, and in longer slots for people.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::{Attempt, Fault, MAX_SUBJECTS, Method, Row, Subject, Summary, Tally};
use crate::{PopId, Timestamp};

/// How long a [`Record`] keeps its counts for each second.
pub const WINDOW: Duration = Duration::from_secs(30);

/// How long faults, status codes and latencies are kept.
pub const HISTORY: Duration = Duration::from_secs(300);

/// Status codes and latencies are kept in slots of this many seconds.
const SLOT_SECONDS: u64 = 15;

/// The usual length of a [`Period`], and the shortest time that a rate is computed over.
const USUAL_PERIOD: Duration = Duration::from_secs(60);
const SHORTEST_PERIOD: Duration = Duration::from_secs(5);

/// A [`Period`] is at least this many times as long as rows are delayed.
const DELAYS_PER_PERIOD: u32 = 3;

/// The number of faults that a [`Record`] keeps.
pub const MAX_FAULTS: usize = 16;

/// The maximum number of POPs whose statistics are kept for one subject.
const MAX_POPS: usize = 1024;

/// One backend's recent statistics. A subject without an entry is unknown, not healthy: it may have
/// had no traffic, or only traffic from agents that are too old to report it.
#[derive(Debug, Clone, Default)]
pub struct Table(BTreeMap<Subject, Entry>);

impl Table {
    /// Adds an agent's own attempt to the record of its endpoint.
    pub fn record(&mut self, pop: &PopId, attempt: &Attempt) {
        let subject = Subject::Endpoint(attempt.endpoint);
        let entry = self.entry(subject, attempt.is_fault(), attempt.at);
        if let Some(record) = entry.and_then(|entry| entry.record(pop)) {
            record.count(second(attempt.at), Tally::of(attempt, 1));
            record.note(attempt.served_at(), attempt.fault().as_slice());
        }
    }

    /// Adds a row that an agent in `pop` has reported.
    pub fn add(&mut self, pop: &PopId, row: &Row, now: Timestamp) {
        if now.since(row.last) >= HISTORY {
            return;
        }
        let has_faults = !row.faults.is_empty();
        let Some(entry) = self.entry(row.subject, has_faults, row.last) else {
            return;
        };
        entry.address = row.address.or(entry.address);
        entry.first = Some(entry.first.map_or(row.first, |first| first.min(row.first)));
        entry.delay = now.since(row.first);
        slot(&mut entry.summaries, slot_of(row.last), slot_count()).merge(&row.summary);
        let matters = has_faults || now.since(row.last) < WINDOW || entry.pop(pop).is_some();
        if matters && let Some(record) = entry.record(pop) {
            record.spread(row, second(now - WINDOW));
            record.note(row.last_served, &row.faults);
        }
    }

    /// Returns the entry for a subject that had an attempt at `at`. In a full table, only a subject
    /// with a fault gets an entry, which replaces the one that has been unused for longest.
    fn entry(&mut self, subject: Subject, has_faults: bool, at: Timestamp) -> Option<&mut Entry> {
        if self.0.len() >= MAX_SUBJECTS && !self.0.contains_key(&subject) {
            let entries = has_faults.then(|| self.0.iter())?;
            let (&stalest, _) = entries.min_by_key(|(_, entry)| entry.used)?;
            self.0.remove(&stalest);
        }
        let entry = self.0.entry(subject).or_default();
        entry.used = entry.used.max(at);
        Some(entry)
    }

    /// Drops the statistics that are too old.
    pub fn expire(&mut self, now: Timestamp) {
        self.0.retain(|_, entry| {
            entry.pops.retain_mut(|(_, record)| record.expire(now));
            entry
                .summaries
                .retain(|(at, _)| *at >= slot_of(now - HISTORY));
            now.since(entry.used) < HISTORY
        });
    }

    /// Records that an agent counts the endpoint with this `key` as new.
    pub fn mark_new(&mut self, key: u64, now: Timestamp) {
        if let Some(entry) = self.0.get_mut(&Subject::Endpoint(key)) {
            entry.new_at = Some(now);
        }
    }

    /// Drops everything that is known about a subject.
    pub fn forget(&mut self, subject: Subject) {
        self.0.remove(&subject);
    }

    /// Returns whether nothing is known.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the recent period that people should look at. It lasts a minute, or longer if
    /// agents report so seldom that a minute would leave out much of the traffic.
    pub fn period(&self, now: Timestamp) -> Period {
        let delay = self.0.values().map(|entry| entry.delay).max();
        let delay = delay.unwrap_or_default();
        let wanted = (delay * DELAYS_PER_PERIOD).clamp(USUAL_PERIOD, HISTORY);
        let first = self.0.values().filter_map(|entry| entry.first).min();
        let from = slot_start(now - wanted).max(first.unwrap_or_default());
        Period {
            from,
            length: now.since(from).max(SHORTEST_PERIOD),
            delay,
        }
    }

    /// Returns the statistics of a subject, or `None` if it is unknown.
    pub fn get(&self, subject: Subject) -> Option<&Entry> {
        self.0.get(&subject)
    }

    /// Returns the statistics of each endpoint, with the hash of its address.
    pub fn endpoints(&self) -> impl Iterator<Item = (u64, &Entry)> + Clone {
        self.0.iter().map_while(|(subject, entry)| match subject {
            Subject::Endpoint(key) => Some((*key, entry)),
            Subject::Route(..) => None,
        })
    }

    /// Returns the statistics of each route and method.
    pub fn routes(&self) -> impl Iterator<Item = ((u64, Method), &Entry)> + Clone {
        self.0.iter().filter_map(|(subject, entry)| match subject {
            Subject::Endpoint(_) => None,
            Subject::Route(key, method) => Some(((*key, *method), entry)),
        })
    }
}

/// A recent period of a [`Table`], which ends now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Period {
    /// The start of the period, for [`Entry::summary`].
    pub from: Timestamp,
    /// The time by which counts are divided to get rates. It is never zero.
    pub length: Duration,
    /// The longest time for which an agent has lately kept an attempt before reporting it.
    pub delay: Duration,
}

impl Period {
    /// Leaves out a time whose reports are missing, so that it does not lower the rates.
    #[must_use]
    pub fn without(self, unseen: Duration) -> Self {
        Self {
            length: self.length.saturating_sub(unseen).max(SHORTEST_PERIOD),
            ..self
        }
    }
}

/// The statistics of one endpoint, or of one route and method.
#[derive(Debug, Clone, Default)]
pub struct Entry {
    address: Option<SocketAddr>,
    /// When the latest attempt ended.
    used: Timestamp,
    /// The record of each POP, sorted by name.
    pops: Vec<(PopId, Record)>,
    summaries: Vec<(u64, Summary)>,
    /// When the earliest reported attempt ended.
    first: Option<Timestamp>,
    /// The age of the oldest attempt in the latest row, when that row arrived.
    delay: Duration,
    /// When an agent last said that the endpoint is new.
    new_at: Option<Timestamp>,
}

impl Entry {
    /// Returns whether the endpoint has only just been added or restarted, according to a recent report.
    pub fn is_new(&self, now: Timestamp) -> bool {
        self.new_at
            .is_some_and(|at| now.since(at) < SHORTEST_PERIOD)
    }

    /// Returns the endpoint's address, if an agent has reported it.
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// Returns the record of each POP that has recent attempts or faults.
    pub fn pops(&self) -> impl Iterator<Item = (&PopId, &Record)> + Clone {
        self.pops.iter().map(|(pop, record)| (pop, record))
    }

    /// Returns the record of one POP.
    pub fn pop(&self, pop: &PopId) -> Option<&Record> {
        Some(&self.pops[self.find(pop).ok()?].1)
    }

    /// Returns the sum of [`Record::since`] over all POPs.
    pub fn since(&self, from: Timestamp) -> Tally {
        let mut sum = Tally::default();
        self.pops()
            .for_each(|(_, record)| sum += record.since(from));
        sum
    }

    /// Returns the outcomes, status codes and latencies that agents have reported, from
    /// [`slot_start`] of `from` on.
    pub fn summary(&self, from: Timestamp) -> Summary {
        let mut sum = Summary::default();
        let slots = self.summaries.iter().filter(|(at, _)| *at >= slot_of(from));
        slots.for_each(|(_, summary)| sum.merge(summary));
        sum
    }

    fn find(&self, pop: &PopId) -> Result<usize, usize> {
        self.pops.binary_search_by(|(known, _)| known.cmp(pop))
    }

    fn record(&mut self, pop: &PopId) -> Option<&mut Record> {
        let at = match self.find(pop) {
            Ok(at) => at,
            Err(_) if self.pops.len() >= MAX_POPS => return None,
            Err(at) => {
                self.pops.insert(at, (pop.clone(), Record::default()));
                at
            }
        };
        Some(&mut self.pops[at].1)
    }
}

/// The recent attempts for one subject, as one POP saw them.
#[derive(Debug, Clone, Default)]
pub struct Record {
    seconds: Vec<(u64, Tally)>,
    faults: Vec<Fault>,
    last_served: Option<Timestamp>,
}

impl Record {
    /// Returns the counts from the start of the second that contains `from`, within [`WINDOW`].
    pub fn since(&self, from: Timestamp) -> Tally {
        let mut sum = Tally::default();
        let seconds = self.seconds.iter().filter(|(at, _)| *at >= second(from));
        seconds.for_each(|(_, tally)| sum += *tally);
        sum
    }

    /// Returns the latest faults, oldest first.
    pub fn faults(&self) -> &[Fault] {
        &self.faults
    }

    /// Returns when the latest attempt that was served in time began.
    pub fn last_served(&self) -> Option<Timestamp> {
        self.last_served
    }

    fn count(&mut self, second: u64, tally: Tally) {
        if tally != Tally::default() {
            *slot(&mut self.seconds, second, WINDOW.as_secs() as usize + 1) += tally;
        }
    }

    fn note(&mut self, served: Option<Timestamp>, faults: &[Fault]) {
        self.last_served = self.last_served.max(served);
        for fault in faults {
            let at = self.faults.partition_point(|known| known.at <= fault.at);
            self.faults.insert(at, *fault);
            if self.faults.len() > MAX_FAULTS {
                self.faults.remove(0);
            }
        }
    }

    /// Counts a row's attempts in the seconds from `oldest` on. Errors are reported at once, so
    /// they belong to the row's last second. The other attempts may have been collected for a
    /// minute, and are spread over that time, so that old successes do not hide new failures.
    fn spread(&mut self, row: &Row, oldest: u64) {
        let all = row.summary.tally;
        let errors = Tally {
            failed: all.failed,
            refused: all.refused,
            overdue: all.overdue,
            late: all.late,
            ..Tally::default()
        };
        let ends_in_error = errors != Tally::default() && all.slow == 0;
        let until = row.last_served.filter(|_| ends_in_error);
        let first = second(row.first);
        let last = second(until.unwrap_or(row.last)).max(first);
        for at in first.max(oldest)..=last {
            let share = |count: u32| {
                let before = |at: u64| u64::from(count) * (at - first) / (last + 1 - first);
                (before(at + 1) - before(at)) as u32
            };
            let served = share(all.served);
            let tally = Tally {
                served,
                client_errors: share(all.client_errors),
                abandoned: share(all.abandoned),
                slow: share(all.slow),
                latency_us: (all.latency_us / u64::from(all.served.max(1))) * u64::from(served),
                ..Tally::default()
            };
            self.count(at, tally);
        }
        if second(row.last) >= oldest {
            self.count(second(row.last), errors);
        }
    }

    /// Drops what is too old, and returns whether anything is left.
    fn expire(&mut self, now: Timestamp) -> bool {
        self.seconds.retain(|(at, _)| *at >= second(now - WINDOW));
        self.faults.retain(|fault| now.since(fault.at) < HISTORY);
        !self.seconds.is_empty() || !self.faults.is_empty()
    }
}

/// Returns the slot with the given number in a sorted list, and adds it if it is missing. The oldest
/// slot makes room if the list already has `most` slots.
fn slot<T: Default>(slots: &mut Vec<(u64, T)>, number: u64, most: usize) -> &mut T {
    let find = |slots: &[(u64, T)]| slots.iter().rposition(|(at, _)| *at <= number);
    if let Some(at) = find(slots).filter(|at| slots[*at].0 == number) {
        return &mut slots[at].1;
    }
    if slots.len() >= most {
        slots.remove(0);
    }
    let at = find(slots).map_or(0, |before| before + 1);
    // Most subjects of a large fleet have only one or two slots.
    slots.reserve_exact(1);
    slots.insert(at, (number, T::default()));
    &mut slots[at].1
}

const fn second(at: Timestamp) -> u64 {
    at.as_millis() / 1000
}

const fn slot_of(at: Timestamp) -> u64 {
    second(at) / SLOT_SECONDS
}

const fn slot_count() -> usize {
    (HISTORY.as_secs() / SLOT_SECONDS) as usize + 1
}

/// Returns the start of the slot of status codes and latencies that contains `at`.
pub const fn slot_start(at: Timestamp) -> Timestamp {
    Timestamp::from_millis(slot_of(at) * SLOT_SECONDS * 1000)
}
