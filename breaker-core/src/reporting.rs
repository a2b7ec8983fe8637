//! When an agent reports on a backend or a service.
//!
//! | rate | when | how often |
//! |---|---|---|
//! | calm | nothing is wrong | once a second, all together ([`CalmRound`]) |
//! | hot | after a failure, and while admission is below 1 | every 100 ms |
//! | prompt | after the control plane asked | every slot; empty reports too, less often |
//! | expedited | a failure is not yet reported ([`Urgency`]) | at once, within a budget ([`Pace`]) |

use std::time::Duration;

use crate::{
    time::Timestamp,
    window::{Counts, SLOT},
};

/// The interval of calm reports, unless the control plane names another.
pub const CALM: Duration = Duration::from_secs(1);

/// The interval of hot reports, unless the control plane names another.
pub const HOT: Duration = Duration::from_millis(100);

/// Older counts are dropped: the control plane's window does not reach further back.
pub const MAX_AGE: Duration = Duration::from_secs(10);

/// How long reports stay hot after a failure.
const HOT_FOR: Duration = Duration::from_secs(10);

/// After the control plane asks, reports are sent every slot for this long.
const PROMPT_FOR: Duration = Duration::from_secs(1);

/// Empty ones are sent this often, since a missing report would be ambiguous.
const EMPTY_EVERY: Duration = Duration::from_millis(100);

/// Least time between expedited reports.
const MIN_GAP: Duration = SLOT;

/// Expedited reports a second, in the long run.
const URGENT_RATE: f64 = 10.0;

/// Expedited reports at once.
const URGENT_BURST: f64 = 5.0;

/// When to report one backend or service.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rhythm {
    urgent: bool,
    hot_until: Timestamp,
    prompt_until: Timestamp,
    sent: Timestamp,
}

impl Rhythm {
    /// Notes a failure: it is reported at once, and reports turn hot.
    pub fn failed(&mut self, now: Timestamp) {
        self.hurry();
        self.heat(now);
    }

    /// Notes that the agent refused a caller. The first refusal is reported at once, later ones
    /// at the hot rate.
    pub fn refused(&mut self, now: Timestamp) {
        if !self.is_hot(now) {
            self.hurry();
        }
        self.heat(now);
    }

    /// Makes reports hot for a while.
    pub fn heat(&mut self, now: Timestamp) {
        self.hot_until = now + HOT_FOR;
    }

    /// Whether reports are hot.
    pub fn is_hot(&self, now: Timestamp) -> bool {
        now < self.hot_until
    }

    /// Requests an expedited report.
    pub fn hurry(&mut self) {
        self.urgent = true;
    }

    /// Whether an expedited report is due.
    pub fn is_urgent(&self) -> bool {
        self.urgent
    }

    /// The control plane asked for prompt reports.
    pub fn asked(&mut self, now: Timestamp) {
        self.prompt_until = now + PROMPT_FOR;
        self.heat(now);
        self.sent = Timestamp::default();
    }

    /// Whether prompt reports are on.
    pub fn is_prompt(&self, now: Timestamp) -> bool {
        now < self.prompt_until
    }

    /// Moves the next regular report a whole interval away. An agent does so when it changes
    /// state: thousands of agents obey a decision at once, while others still wait for it.
    pub fn put_off(&mut self, now: Timestamp) {
        self.sent = now;
    }

    /// Whether a regular report of counts is due. `calm`: nothing is wrong. `intervals` are the
    /// calm and the hot one.
    pub fn is_due(&self, now: Timestamp, calm: bool, intervals: (Duration, Duration)) -> bool {
        let calm_at = calm.then(|| after(self.sent, intervals.0));
        self.due_at(now, calm_at, intervals.1) <= now
    }

    /// The first time from `from` on at which a regular report of counts is due. `calm_at` is
    /// when a calm report is due; `None`: something is wrong, so the `hot` interval applies.
    #[inline]
    pub fn due_at(&self, from: Timestamp, calm_at: Option<Timestamp>, hot: Duration) -> Timestamp {
        let prompt = from.max(self.sent + SLOT);
        if self.is_prompt(prompt) {
            return prompt;
        }
        let from = from.max(self.prompt_until);
        let hot = from.max(after(self.sent, hot));
        match calm_at {
            Some(calm_at) if !self.is_hot(hot) => from.max(self.hot_until).max(calm_at),
            _ => hot,
        }
    }

    /// The first time from `from` on at which a report is due although it has no counts.
    #[inline]
    pub fn empty_due_at(&self, from: Timestamp) -> Option<Timestamp> {
        let due = from.max(self.sent + EMPTY_EVERY);
        self.is_prompt(due).then_some(due)
    }

    /// Time of the last report.
    pub fn told_at(&self) -> Timestamp {
        self.sent
    }

    /// Records that a report was sent.
    pub fn told(&mut self, now: Timestamp) {
        self.urgent = false;
        self.sent = now;
    }
}

/// The first millisecond at which a whole `interval` has passed since `start`.
#[inline]
fn after(start: Timestamp, interval: Duration) -> Timestamp {
    let seconds = interval.as_secs().saturating_mul(1000);
    let millis = seconds.saturating_add(interval.subsec_nanos().div_ceil(1_000_000).into());
    Timestamp::from_millis(start.as_millis().saturating_add(millis))
}

/// When an agent reports on all its calm backends and services, which share one message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CalmRound {
    next: Timestamp,
}

impl CalmRound {
    /// When the next round is due.
    pub fn due_at(&self) -> Timestamp {
        self.next
    }

    /// Records a report. If the round was due, the next one follows after `interval`.
    pub fn told(&mut self, now: Timestamp, interval: Duration) {
        if self.next <= now {
            self.next = after(now, interval);
        }
    }
}

/// Decides which outcomes of a backend are reported at once: failures, overloads, and more slow
/// calls than by chance.
#[derive(Debug, Clone, Copy, Default)]
pub struct Urgency {
    /// Recent requests, and the slow calls among them. Both fade.
    requests: f64,
    slow: f64,
    at: Timestamp,
}

impl Urgency {
    /// How long requests and slow calls count.
    const LASTS: Duration = Duration::from_secs(5);

    /// Notes new outcomes, and returns whether they are urgent.
    pub fn note(&mut self, now: Timestamp, counts: Counts) -> bool {
        let fades = (-now.since(self.at).as_secs_f64() / Self::LASTS.as_secs_f64()).exp();
        self.requests = self.requests * fades + counts.requests as f64;
        self.slow = self.slow * fades + counts.slow as f64;
        self.at = now;
        let slow = counts.slow > 0 && self.slow >= 2.0 && self.slow * 5.0 >= self.requests;
        slow || counts.failures + counts.overloads > 0
    }
}

/// Limits expedited reports: a token bucket with a least distance.
#[derive(Debug)]
pub struct Pace {
    tokens: f64,
    filled: Timestamp,
    last: Option<Timestamp>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            tokens: URGENT_BURST,
            filled: Timestamp::default(),
            last: None,
        }
    }
}

impl Pace {
    /// Takes a token for an expedited report, if one may be sent now.
    pub fn allow(&mut self, now: Timestamp) -> bool {
        let earned = now.since(self.filled).as_secs_f64() * URGENT_RATE;
        self.tokens = (self.tokens + earned).min(URGENT_BURST);
        self.filled = self.filled.max(now);
        let apart = self.last.is_none_or(|last| now.since(last) >= MIN_GAP);
        let allowed = apart && self.tokens >= 1.0;
        if allowed {
            self.tokens -= 1.0;
            self.last = Some(now);
        }
        allowed
    }
}
