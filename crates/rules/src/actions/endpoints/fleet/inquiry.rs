//! Decides when the control plane asks agents for their successful requests.
//!
//! Agents report faults at once and successes slowly, so every endpoint with a fault looks bad at
//! first. An endpoint is ejected only while the answers to a recent question are complete.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use crate::Timestamp;

/// How long the control plane relies on the prompt reports that follow a question. Agents send them
/// for a second.
const ANSWERED_FOR: Duration = Duration::from_millis(800);

/// The number of questions about one suspect that need no pause. The pause then doubles from 1 s to
/// `LONGEST_PAUSE`, so that an endpoint with a few errors does not keep all agents reporting.
const FREE_QUESTIONS: u32 = 5;
const LONGEST_PAUSE: Duration = Duration::from_secs(16);

/// The time after which the questions about an endpoint are forgotten.
const REMEMBERED: Duration = Duration::from_secs(60);

/// What a question is about. Each suspect has its own pauses, so the regular questions about an
/// ejection do not delay the decision that further POPs must avoid the endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suspect {
    /// The endpoint with this key may have to be ejected.
    Endpoint(u64),
    /// The ejection of the endpoint with this key may not help.
    Ejection(u64),
}

/// One replica's recent questions about a backend.
#[derive(Debug, Default)]
pub struct Inquiry {
    /// The period in which the successes are known.
    complete: Range<Timestamp>,
    /// For each suspect, the time of the last question and the number of questions.
    asked: BTreeMap<Suspect, (Timestamp, u32)>,
}

impl Inquiry {
    /// Returns whether to ask now. `suspects` gives each suspect with the time of its latest
    /// fault, and the agents' reports take `wait` to arrive.
    pub fn ask(
        &mut self,
        suspects: &[(Suspect, Timestamp)],
        wait: impl FnOnce() -> Duration,
        now: Timestamp,
    ) -> bool {
        self.asked.retain(|_, (at, _)| now.since(*at) < REMEMBERED);
        if now < self.complete.end {
            return false;
        }
        let mut is_due = false;
        for (key, _) in suspects.iter().filter(|(_, at)| *at >= self.complete.end) {
            let (at, times) = self.asked.entry(*key).or_insert((now, 0));
            let pause = times
                .checked_sub(FREE_QUESTIONS)
                .map(|more| 1 << more.min(8));
            if now.since(*at) >= Duration::from_secs(pause.unwrap_or(0)).min(LONGEST_PAUSE) {
                (*at, *times) = (now, *times + 1);
                is_due = true;
            }
        }
        if is_due {
            self.complete = now + wait()..now + ANSWERED_FOR;
        }
        is_due
    }

    /// Returns whether the agents' successes are known at `now`.
    pub fn is_answered(&self, now: Timestamp) -> bool {
        self.complete.contains(&now)
    }

    /// Returns the time at which the requested reports will be complete, if they are still awaited.
    pub fn answered_at(&self, now: Timestamp) -> Option<Timestamp> {
        (now < self.complete.start).then_some(self.complete.start)
    }

    /// Returns whether no recent request for reports is remembered.
    pub fn is_idle(&self, now: Timestamp) -> bool {
        now >= self.complete.end + REMEMBERED || self.asked.is_empty()
    }

    /// Returns whether reports are still arriving, or a newer fault needs another request for them.
    pub fn is_open(&self, suspects: &[(Suspect, Timestamp)], now: Timestamp) -> bool {
        now < self.complete.end || suspects.iter().any(|(_, at)| *at >= self.complete.end)
    }
}
