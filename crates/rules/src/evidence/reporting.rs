//! Decides when an agent reports on a backend or service. Reports are infrequent in steady state to
//! keep load low, and faster during faults so that decisions are quick.
//!
//! | rate | when | how often |
//! |---|---|---|
//! | calm | in steady state | once per second, for all backends together ([`SteadyStateSchedule`]) |
//! | hot | after a failure, and while traffic is restricted | every 100 ms |
//! | prompt | after the control plane asks for reports | every 20 ms slot, or less often if empty |
//! | expedited | a failure is not yet reported ([`Urgency`]) | immediately, within a budget ([`Pace`]) |

use std::time::Duration;

use crate::{
    time::Timestamp,
    window::{Counts, SLOT},
};

/// The default interval between an agent's reports to the control plane in steady state. The
/// control plane can set a different interval.
pub const CALM: Duration = Duration::from_secs(1);

/// The default interval between an agent's reports to the control plane during a fault. The control
/// plane can set a different interval.
pub const HOT: Duration = Duration::from_millis(100);

/// An agent drops request counts that it has not reported after this long, because the control
/// plane does not evaluate older outcomes.
pub const MAX_AGE: Duration = Duration::from_secs(10);

/// How long an agent keeps reporting at the faster rate after a failure.
const HOT_FOR: Duration = Duration::from_secs(10);

/// After the control plane asks for immediate reports, an agent reports every 20 ms for this long.
const PROMPT_FOR: Duration = Duration::from_secs(1);

/// After the control plane asks for immediate reports, an agent with no traffic sends an empty
/// report at this interval. Otherwise the control plane could not tell whether the agent had no
/// traffic or its report is late.
const EMPTY_EVERY: Duration = Duration::from_millis(100);

/// The minimum time between two immediate failure reports.
const MIN_GAP: Duration = SLOT;

/// The maximum number of immediate failure reports that an agent sends per second, averaged over
/// time.
const URGENT_RATE: f64 = 10.0;

/// The maximum number of immediate failure reports that an agent may send in one burst.
const URGENT_BURST: f64 = 5.0;

/// Decides when an agent next reports one backend's or service's request outcomes to the control
/// plane.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReportSchedule {
    urgent: bool,
    hot_until: Timestamp,
    prompt_until: Timestamp,
    sent: Timestamp,
}

impl ReportSchedule {
    /// Records a failed request. The agent then reports to the control plane immediately, and
    /// switches to its faster reporting rate.
    pub fn failed(&mut self, now: Timestamp) {
        self.hurry();
        self.heat(now);
    }

    /// Records that the agent rejected a request. The first rejection is reported immediately, and
    /// later ones at the faster reporting rate.
    pub fn refused(&mut self, now: Timestamp) {
        if !self.is_hot(now) {
            self.hurry();
        }
        self.heat(now);
    }

    /// Switches to the faster reporting rate that is used during faults, for the next `HOT_FOR`.
    pub fn heat(&mut self, now: Timestamp) {
        self.hot_until = now + HOT_FOR;
    }

    /// Returns whether the faster reporting rate applies because of a recent fault.
    pub fn is_hot(&self, now: Timestamp) -> bool {
        now < self.hot_until
    }

    /// Marks the next report to the control plane as urgent, so that it is sent without waiting for
    /// the regular interval.
    pub fn hurry(&mut self) {
        self.urgent = true;
    }

    /// Returns whether the agent must report to the control plane now, without waiting for the
    /// regular interval.
    pub fn is_urgent(&self) -> bool {
        self.urgent
    }

    /// Records that the control plane asked for immediate reports. For the next second, the agent
    /// reports at its highest rate.
    pub fn asked(&mut self, now: Timestamp) {
        self.prompt_until = now + PROMPT_FOR;
        self.heat(now);
        self.sent = Timestamp::default();
    }

    /// Returns whether the control plane's last request for immediate reports still applies.
    pub fn is_prompt(&self, now: Timestamp) -> bool {
        now < self.prompt_until
    }

    /// Postpones the next regular report by a whole interval. Agents call this when a breaker
    /// changes state. Otherwise thousands of agents would report at once, and delay the control
    /// plane in sending the decision to the remaining agents.
    pub fn put_off(&mut self, now: Timestamp) {
        self.sent = now;
    }

    /// Returns whether a regular report is due. `calm` is true in steady state. `intervals` holds
    /// the report intervals for steady state and for faults.
    pub fn is_due(&self, now: Timestamp, calm: bool, intervals: (Duration, Duration)) -> bool {
        let calm_at = calm.then(|| after(self.sent, intervals.0));
        self.due_at(now, calm_at, intervals.1) <= now
    }

    /// Returns when the next regular report to the control plane is due, no earlier than `from`. In
    /// steady state, `calm_at` is the time of the next steady-state report. During a fault,
    /// `calm_at` is `None` and reports are `hot` apart.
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

    /// Returns when the agent must send a report even if it has had no traffic. The time is no
    /// earlier than `from`. Returns `None` unless the control plane has recently asked for
    /// immediate reports.
    #[inline]
    pub fn empty_due_at(&self, from: Timestamp) -> Option<Timestamp> {
        let due = from.max(self.sent + EMPTY_EVERY);
        self.is_prompt(due).then_some(due)
    }

    /// Returns the time of the last report.
    pub fn told_at(&self) -> Timestamp {
        self.sent
    }

    /// Records that a report was sent.
    pub fn told(&mut self, now: Timestamp) {
        self.urgent = false;
        self.sent = now;
    }
}

/// Returns `start + interval`, rounded up to a whole millisecond so that the full interval has
/// passed by then.
#[inline]
fn after(start: Timestamp, interval: Duration) -> Timestamp {
    let seconds = interval.as_secs().saturating_mul(1000);
    let millis = seconds.saturating_add(interval.subsec_nanos().div_ceil(1_000_000).into());
    Timestamp::from_millis(start.as_millis().saturating_add(millis))
}

/// The schedule for an agent's steady-state report, which covers all healthy backends and services
/// in one message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SteadyStateSchedule {
    next: Timestamp,
}

impl SteadyStateSchedule {
    /// Returns when the next steady-state report is due.
    pub fn due_at(&self) -> Timestamp {
        self.next
    }

    /// Records that a report was sent. If the steady-state report was due, schedules the next one
    /// after `interval`.
    pub fn told(&mut self, now: Timestamp, interval: Duration) {
        if self.next <= now {
            self.next = after(now, interval);
        }
    }
}

/// Decides whether an agent reports a backend's request outcomes immediately. Failures and overload
/// responses are always urgent. Slow calls are urgent only if they are too frequent to be chance.
#[derive(Debug, Clone, Copy, Default)]
pub struct Urgency {
    /// Decaying counts of recent requests (`requests`) and of the slow calls among them (`slow`).
    requests: f64,
    slow: f64,
    at: Timestamp,
}

impl Urgency {
    /// How long a request counts when deciding whether slow calls are frequent enough to report
    /// immediately. This is the time constant of an exponential decay.
    const LASTS: Duration = Duration::from_secs(5);

    /// Records new outcomes, and returns whether they should be reported immediately.
    pub fn note(&mut self, now: Timestamp, counts: Counts) -> bool {
        let fades = (-now.since(self.at).as_secs_f64() / Self::LASTS.as_secs_f64()).exp();
        self.requests = self.requests * fades + counts.requests as f64;
        self.slow = self.slow * fades + counts.slow as f64;
        self.at = now;
        let slow = counts.slow > 0 && self.slow >= 2.0 && self.slow * 5.0 >= self.requests;
        slow || counts.failures + counts.overloads > 0
    }
}

/// Rate-limits immediate failure reports, using a token bucket and a minimum gap between reports.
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
    /// Returns whether the rate limit allows an immediate failure report now. If so, counts the
    /// report against the limit.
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

#[cfg(test)]
mod tests;
