//! What a backend's last outcomes at such proxies say, beside its breaker.

use std::time::Duration;

use crate::time::Timestamp;

/// So many failures in a row, over this time, show that a backend serves nobody. One that is only overloaded serves
/// some request in every second.
const DOWN_FAILURES: u64 = 20;
const DOWN_FOR: Duration = Duration::from_secs(1);

/// A sample of outcomes is judged once it has this size and this length.
const SAMPLE_SIZE: u64 = 5;
const SAMPLE_TIME: Duration = Duration::from_secs(1);

/// The share of a sample that a backend which is well serves.
const WELL: f64 = 0.9;

/// A backend is full if requests take so many times as long as usual, and so many seconds more.
const FULL_FACTOR: f64 = 2.0;
const FULL_EXTRA_SECONDS: f64 = 0.05;

/// The part of its way to a sample's time that the usual time goes: downwards, and upwards.
const USUAL_FALLS_BY: f64 = 0.5;
const USUAL_RISES_BY: f64 = 0.01;

/// How much of its room an overrun backend regains in a second.
const ROOM_REGAINED: f64 = 0.05;

/// A backend counts as full, or as overrun, for this time after its last such sample.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);

/// How the requests of one report ended.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Ends {
    /// With an answer that is no failure.
    pub served: u64,
    /// With a failure or an overload.
    pub failed: u64,
    /// Their clients left first.
    pub gone: u64,
    /// The time that requests were in flight, all together.
    pub waited: Duration,
}

impl Ends {
    fn count(&self) -> u64 {
        self.served
            .saturating_add(self.failed)
            .saturating_add(self.gone)
    }
}

/// A backend's recent outcomes.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Recent {
    /// Since it last served a request, with the time of the first and of the last.
    failures: (u64, Timestamp, Timestamp),
    /// A trial has had to wait since then.
    keeps_waiting: bool,
    /// Outcomes that are not judged yet, and the time of the first.
    sample: (Ends, Timestamp),
    is_well: bool,
    /// Seconds that a request usually takes.
    usual: Option<f64>,
    full: Option<Timestamp>,
    /// When most of its callers last left unanswered, and the room that it had then.
    overrun: Option<(Timestamp, f64)>,
}

impl Recent {
    /// Adds one report.
    pub fn record(&mut self, ends: Ends, now: Timestamp) {
        let (count, first, _) = self.failures;
        if ends.served > 0 {
            (self.failures.0, self.keeps_waiting) = (0, false);
        } else if ends.failed > 0 {
            let first = if count == 0 { now } else { first };
            self.failures = (count.saturating_add(ends.failed), first, now);
        }

        let (sum, since) = &mut self.sample;
        *since = if sum.count() == 0 { now } else { *since };
        sum.served = sum.served.saturating_add(ends.served);
        sum.failed = sum.failed.saturating_add(ends.failed);
        sum.gone = sum.gone.saturating_add(ends.gone);
        sum.waited = sum.waited.saturating_add(ends.waited);
        if sum.count() >= SAMPLE_SIZE && now.since(*since) >= SAMPLE_TIME {
            let sample = std::mem::take(sum);
            self.judge(sample, now);
        }
    }

    /// Notes a trial that did not fail at once: requests may be served by now, or after a wait.
    pub fn record_waiting_trial(&mut self) {
        self.keeps_waiting = true;
    }

    fn judge(&mut self, sample: Ends, now: Timestamp) {
        let count = sample.count() as f64;
        self.is_well = sample.served as f64 >= WELL * count;
        if sample.gone > sample.count() / 2 {
            (self.overrun, self.full) = (Some((now, self.room(now) / 2.0)), Some(now));
        }
        let took = sample.waited.as_secs_f64() / count;
        if self
            .usual
            .is_some_and(|usual| took > FULL_FACTOR * usual + FULL_EXTRA_SECONDS)
        {
            self.full = Some(now);
        }
        if self.is_well {
            let usual = self.usual.get_or_insert(took);
            let follows = if took < *usual {
                USUAL_FALLS_BY
            } else {
                USUAL_RISES_BY
            };
            *usual += follows * (took - *usual);
        }
    }

    /// Whether requests have lately waited there, so that it cannot replace another region for long.
    pub fn is_full(&self, now: Timestamp) -> bool {
        self.full.is_some_and(|at| now.since(at) < REMEMBERED_FOR)
    }

    /// Whether it fails every request, and at once.
    pub(super) fn is_down(&self) -> bool {
        let (count, first, last) = self.failures;
        count >= DOWN_FAILURES && last.since(first) >= DOWN_FOR && !self.keeps_waiting
    }

    pub(super) fn is_well(&self) -> bool {
        self.is_well
    }

    pub(super) fn was_overrun(&self, now: Timestamp) -> bool {
        self.overrun
            .is_some_and(|(at, _)| now.since(at) < REMEMBERED_FOR)
    }

    /// The share that it takes of the requests that would move to it.
    pub(super) fn room(&self, now: Timestamp) -> f64 {
        self.overrun.map_or(1.0, |(at, room)| {
            (room + ROOM_REGAINED * now.since(at).as_secs_f64()).min(1.0)
        })
    }
}
