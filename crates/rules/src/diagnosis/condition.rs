//! Says which condition a backend is in, given that its requests fail or are slow. The breaker and the
//! moves of reads, at the control plane and at each agent, all act on this one answer.

use std::time::Duration;

use crate::{
    evidence::{CONVICT_SCORE, Rule, TripReason},
    queue::QueueState,
    time::Timestamp,
    window::{SLOT, Window, slot_start},
};

/// The shortest wait after which agents report a request as overdue.
pub(crate) const NOTICED: Duration = Duration::from_secs(1);

/// A slowdown shorter than this may be a pause.
pub(crate) const PAUSE: Duration = Duration::from_secs(2);

/// A backend that has responded to nobody for this long is down. A shorter silence may be the start of
/// a slowdown, whose first responses are still to come.
const SILENT_FOR: Duration = Duration::from_millis(4500);

/// The latest requests are those of the last second, or this many if there were fewer.
const LATEST_REQUESTS: u64 = 3;

/// The condition of a backend. The first one that fits applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    /// The fault is over.
    Recovered,
    /// The backend has been slow for no longer than a garbage collection takes.
    Paused,
    /// The backend still serves, but gets more requests than normal.
    Overloaded,
    /// Requests fail in runs, but the backend still serves or works on others.
    Flaky,
    /// Requests fail or get no response.
    Down,
    /// The backend is slow because it has only just returned.
    Starting,
    /// The backend serves its requests late.
    Slow,
}

/// The evidence from which a condition follows.
pub(crate) struct Signs<'a> {
    /// The rule that the requests have come closest to breaking.
    pub(crate) symptom: &'a Rule,
    /// When the symptom began.
    pub(crate) onset: Timestamp,
    /// The outcomes at the POPs that have the symptom.
    pub(crate) outcomes: &'a Window,
    pub(crate) queue: QueueState,
    /// Whether the fleet file says what is slow. Every such call then counts, however brief the slowdown.
    pub(crate) has_fixed_threshold: bool,
    /// Whether the failures are the excess of an overload.
    pub(crate) fails_excess: bool,
    /// Whether the failures are error responses of a backend that has been working, and has no standby.
    pub(crate) may_be_provoked: bool,
    /// The time for which the backend has responded to nobody.
    pub(crate) silent_for: Duration,
    pub(crate) is_starting: bool,
    pub(crate) now: Timestamp,
}

impl Signs<'_> {
    pub(crate) fn condition(&self) -> Condition {
        match self.symptom.reason {
            TripReason::SlowCallRate => self.of_slow_backend(),
            _ if self.has_only_old_timeouts() => Condition::Recovered,
            TripReason::FailureRate if self.fails_excess => Condition::Overloaded,
            TripReason::FailureRate if self.is_flaky() => Condition::Flaky,
            _ if self.has_extra_errors() => Condition::Flaky,
            _ => Condition::Down,
        }
    }

    fn of_slow_backend(&self) -> Condition {
        let (queue, is_learned) = (&self.queue, !self.has_fixed_threshold);
        let served = self.outcomes.last_served();
        // A slowdown lasts until its last slow call, or for as long as nothing is served after that.
        let last_slow = self.outcomes.last_slow().filter(|at| served >= Some(*at));
        let lasted = last_slow.unwrap_or(self.now).since(self.onset);
        // A spike or a cold start delays responses, but does not stop them.
        let responds = served >= Some(self.onset);
        if is_learned && is_quick(self.outcomes, self.now) {
            Condition::Recovered
        } else if is_learned && lasted < PAUSE {
            Condition::Paused
        } else if responds && (queue.is_crowded || (is_learned && queue.is_slow_by_demand)) {
            Condition::Overloaded
        } else if is_down_after(self.silent_for, queue) {
            Condition::Down
        } else if is_learned && responds && self.is_starting {
            Condition::Starting
        } else {
            Condition::Slow
        }
    }

    /// Returns whether too few requests have failed since the first failure of the last second. Errors
    /// return at once and successes later, so requests that outlast the errors count as successes.
    fn is_flaky(&self) -> bool {
        let failing = self
            .outcomes
            .slots()
            .filter(|(_, counts)| counts.failures > 0);
        let first = failing
            .map(|(index, _)| slot_start(index))
            .find(|at| *at >= self.now - NOTICED);
        let from = first.unwrap_or(self.now).min(self.onset);
        let [seen, later] = [from, from + SLOT].map(|at| self.outcomes.total_since(at));
        // The successes in the first slot may be from before the fault.
        let requests = later.requests + seen.failures - later.failures;
        let pending = self
            .queue
            .outlasts_failures
            .map_or(0.0, |_| self.queue.waiting);
        (seen.failures as f64) < self.symptom.intolerable * (requests as f64 + pending)
    }

    /// Returns whether the failures are error responses to extra requests, such as a scanner's.
    fn has_extra_errors(&self) -> bool {
        let failures = self.outcomes.total_since(self.onset).failures as f64;
        let lasted = self.now.since(self.onset).max(SLOT).as_secs_f64();
        self.may_be_provoked && self.queue.serves_beside(failures / lasted, self.now)
    }

    /// Returns whether the failures are only the timeouts of a fault that is over.
    ///
    /// A timeout says how the backend was when the request was sent. Once the backend serves again,
    /// the evidence must therefore hold with the requests that are becoming overdue now, in place
    /// of those that were overdue already. It does if the backend keeps losing requests.
    fn has_only_old_timeouts(&self) -> bool {
        let (rule, seen) = (self.symptom, self.outcomes.seen_since(self.onset));
        let requests = seen.as_slow().requests;
        let prompt = rule.bad_of(seen.counts).saturating_sub(seen.late);
        let bad = prompt.saturating_add(seen.overdue);
        let holds = rule.nats(requests, bad) >= CONVICT_SCORE
            && bad as f64 >= rule.intolerable * requests as f64;
        seen.late > 0 && self.outcomes.last_served() >= Some(self.onset - NOTICED) && !holds
    }
}

/// Returns whether a backend is down, given the time for which it has responded to nobody. A backend
/// that is known to be slow has longer gaps between its responses.
pub(crate) fn is_down_after(silent_for: Duration, queue: &QueueState) -> bool {
    silent_for >= SILENT_FOR && silent_for.as_secs_f64() >= 2.0 * queue.slower_by
}

/// Returns whether most of the latest requests were served in their normal time.
pub(crate) fn is_quick(window: &Window, now: Timestamp) -> bool {
    let (mut requests, mut bad) = (0_u64, 0_u64);
    for (index, seen) in window.seen().rev() {
        if requests >= LATEST_REQUESTS && now.since(slot_start(index)) >= NOTICED {
            break;
        }
        let counts = seen.as_slow();
        requests = requests.saturating_add(counts.requests);
        bad = bad.saturating_add(counts.slow.max(counts.failures + counts.overloads));
    }
    requests >= LATEST_REQUESTS && bad < requests.div_ceil(2)
}
