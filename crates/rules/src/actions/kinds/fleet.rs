//! Moves failing kinds of request for the whole fleet, and schedules their test requests.
//!
//! Agents report failures at once and successes late, which would make every kind look bad. When a
//! backend's failures rise, the control plane therefore *traces* it: all agents report a sample of
//! their outcomes, good and bad alike, and the rule runs on those.

use std::time::Duration;

use super::{End, Evidence, Failing, MAX_MOVED, Outcome, Rule};
use crate::{BreakerPolicy, Timestamp};

/// The number of recent failures above which a backend is traced.
const TRACED_ABOVE: f64 = 2.0;

/// How long a trace lasts after its start, and after the last failure of a suspected kind.
const TRACED_FOR: Duration = Duration::from_secs(10);

/// How long failures must double before a backend is traced again, so that a steady rate of errors
/// causes few traces.
const RESTS_FOR: Duration = Duration::from_secs(300);

/// The time in which the number of agents that may send a test request doubles.
const DOUBLES_IN: Duration = Duration::from_millis(500);

/// The number of outcomes that the whole fleet reports for a backend in one report interval.
const FLEET_SAMPLE: usize = 512;

/// The maximum number of outcomes that one agent samples for a backend in one report interval.
pub const MAX_SAMPLE: usize = 32;

/// Returns the number of outcomes that each of `agents` samples in one report interval.
pub fn sample_size(agents: u32) -> usize {
    (FLEET_SAMPLE / agents.max(1) as usize).clamp(2, MAX_SAMPLE)
}

/// Returns how long after a test is due an agent may send it. `position` is that agent's random
/// position in `[0, 1)`.
///
/// About one agent may test at first, and ever more until a result arrives. A test therefore takes
/// few requests, however large the fleet is and however rare the kind.
pub fn turn(position: f64, agents: u32) -> Duration {
    DOUBLES_IN.mul_f64((position * f64::from(agents)).max(1.0).log2())
}

/// A kind that has moved away from a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    /// The hash of the URL, or the number of the group.
    pub kind: u64,
    /// The group that the kind is or belongs to.
    pub group: u32,
    /// When the next test request is due.
    pub test_at: Timestamp,
}

/// A change that operators are told about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A kind has moved.
    Moved(Failing),
    /// A kind has returned, because its test request was served.
    Served(Move),
    /// A kind has returned, because no request came to test it.
    Unused(Move),
}

/// What a decision needs to know besides the outcomes.
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    /// The backend's breaker settings.
    pub policy: &'a BreakerPolicy,
    /// The kinds that have moved away from the service's other backends.
    pub elsewhere: &'a [u64],
    /// The number of agents in the fleet.
    pub agents: u32,
    /// The time within which an agent's outcome arrives.
    pub delay: Duration,
    /// The current time.
    pub now: Timestamp,
}

/// The fleet's decisions about the kinds of request at one backend.
#[derive(Debug, Default)]
pub struct Kinds {
    evidence: Evidence,
    moves: Vec<Move>,
    traced_until: Option<Timestamp>,
    /// The backend's number of failures, which fades over the breaker's window.
    recent: f64,
    updated: Timestamp,
    /// The value of `recent` that the last trace left unexplained, and when that trace ended.
    usual: (f64, Timestamp),
}

impl Kinds {
    /// Returns the kinds that have moved.
    pub fn moves(&self) -> &[Move] {
        &self.moves
    }

    /// Replaces the moves with those of another replica. A test that is overdue becomes due `now`.
    pub fn adopt(&mut self, moves: impl IntoIterator<Item = Move>, now: Timestamp) {
        let due = |one: Move| Move {
            test_at: one.test_at.max(now),
            ..one
        };
        self.moves = moves.into_iter().take(MAX_MOVED).map(due).collect();
        self.traced_until = Some(now + TRACED_FOR);
    }

    /// Returns whether agents must report a sample of their outcomes.
    pub fn is_traced(&self) -> bool {
        self.traced_until.is_some()
    }

    /// Returns whether there is nothing left to remember.
    pub fn is_idle(&self) -> bool {
        !self.is_traced() && self.recent < 0.1
    }

    /// Takes in the number of `failures` and the sampled `outcomes` that have arrived since the last
    /// call, and returns what has changed.
    pub fn update(
        &mut self,
        failures: u32,
        outcomes: &[Outcome],
        context: &Context<'_>,
    ) -> Vec<Change> {
        let now = context.now;
        let is_rising = self.count(failures, context);
        let is_needed = !self.moves.is_empty()
            || !context.elsewhere.is_empty()
            || outcomes.iter().any(|outcome| outcome.end.is_confirmed());
        if is_needed || (is_rising && !self.is_traced()) {
            self.traced_until = Some(now + TRACED_FOR);
        }
        let Some(traced_until) = self.traced_until else {
            return Vec::new();
        };
        let mut changes = Vec::new();
        for outcome in outcomes {
            if self
                .moves
                .iter()
                .any(|one| outcome.kinds().contains(&one.kind))
            {
                self.tested(outcome, context, &mut changes);
            } else {
                self.evidence.add(outcome, now);
            }
        }
        let pause = context.policy.open_duration;
        let unused_after = pause + turn(1.0, context.agents) + context.delay;
        let unused = self
            .moves
            .extract_if(.., |one| now.since(one.test_at) >= unused_after);
        changes.extend(unused.map(Change::Unused));
        let rule = Rule {
            policy: context.policy,
            elsewhere: context.elsewhere,
            fleet: Some(now - context.delay),
        };
        let room = MAX_MOVED - self.moves.len();
        let mut found = self.evidence.take_failing(&rule);
        // The evidence can be complete for a kind that has just been adopted from another replica.
        found.retain(|failing| self.moves.iter().all(|one| one.kind != failing.kind));
        for failing in found.into_iter().take(room) {
            self.moves.push(Move {
                kind: failing.kind,
                group: failing.group,
                test_at: now + pause,
            });
            changes.push(Change::Moved(failing));
        }
        let is_over = now >= traced_until && self.moves.is_empty();
        if is_over && self.evidence.has_suspect(&rule, now - TRACED_FOR) {
            self.traced_until = Some(now + TRACED_FOR);
        } else if is_over {
            (self.traced_until, self.evidence) = Default::default();
            self.usual = (self.recent, now);
        }
        changes
    }

    /// Counts failures, and returns whether there are more than usual.
    fn count(&mut self, failures: u32, context: &Context<'_>) -> bool {
        let passed = context
            .now
            .since(std::mem::replace(&mut self.updated, context.now));
        let fades = passed.div_duration_f64(context.policy.window);
        self.recent = self.recent * (-fades).exp() + f64::from(failures);
        let (usual, since) = &mut self.usual;
        *usual = if context.now.since(*since) < RESTS_FOR {
            usual.min(2.0 * self.recent)
        } else {
            0.0
        };
        self.recent > TRACED_ABOVE.max(2.0 * *usual)
    }

    /// Treats the outcome of a moved kind as the result of its test. Replicas schedule a test at
    /// slightly different times, so a result counts from half a pause before it is due.
    fn tested(&mut self, outcome: &Outcome, context: &Context<'_>, changes: &mut Vec<Change>) {
        let pause = context.policy.open_duration;
        let is_tested = |one: &Move| {
            outcome.kinds().contains(&one.kind) && one.test_at.since(context.now) <= pause / 2
        };
        if outcome.end == End::Served {
            changes.extend(
                self.moves
                    .extract_if(.., |one| is_tested(one))
                    .map(Change::Served),
            );
        }
        for failed in self.moves.iter_mut().filter(|one| is_tested(one)) {
            failed.test_at = context.now + pause;
        }
    }
}
