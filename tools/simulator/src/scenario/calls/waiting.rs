//! Generates the requests that wait by design: long polls and watches.
//!
//! Each of the users' writes creates a task, which ends the oldest poll. A poll's duration therefore
//! depends on the work that arrives, and not on the backend.

use std::ops::Range;

use fastrand::Rng;

use super::{Call, Caller, Fault, Kind, POLL, Path, Scenario, WATCH};

/// The seconds after which a poll ends without a task.
const LONGEST: f64 = 50.0;

/// A worker's timeout for a poll, in seconds.
const DEADLINE: f64 = 70.0;

/// The seconds from the end of a poll to the same worker's next one.
const TASK_TAKES: f64 = 0.02;

/// The user number of the first waiting client, which is beyond that of any other client.
const FIRST_USER: u32 = 1000;

struct Worker {
    /// The start of the worker's next poll.
    asks_at: f64,
    leaves_at: f64,
}

/// Returns the polls that wait for the writes among `calls`, which are ordered by time.
pub(super) fn polls(scenario: &Scenario, calls: &[Call]) -> Vec<Call> {
    let writes = calls.iter().filter(|call| !call.kind.method.is_safe());
    let mut tasks = writes.map(|call| call.at).peekable();
    let mut workers = workers(scenario);
    let mut polls = Vec::new();
    loop {
        let present =
            (workers.iter_mut().enumerate()).filter(|(_, one)| one.asks_at < one.leaves_at);
        let Some((nth, worker)) = present.min_by(|(_, a), (_, b)| a.asks_at.total_cmp(&b.asks_at))
        else {
            return polls;
        };
        let at = worker.asks_at;
        let latest = (at + LONGEST).min(scenario.end);
        let end = tasks
            .next_if(|task| *task <= latest)
            .unwrap_or(latest)
            .max(at);
        worker.asks_at = end + TASK_TAKES;
        polls.push(waiting(scenario, &POLL, nth, at..end, DEADLINE));
    }
}

fn workers(scenario: &Scenario) -> Vec<Worker> {
    let more = scenario
        .troubles
        .iter()
        .filter_map(|trouble| match trouble.fault {
            Fault::Pollers { more } => Some((more, scenario.start_of(trouble), trouble.lasts)),
            _ => None,
        });
    let shifts = more.chain([(scenario.pollers, 0.0, scenario.end)]);
    let workers = shifts.flat_map(|(count, start, lasts)| {
        (0..count).map(move |_| Worker {
            asks_at: start,
            leaves_at: scenario.end.min(start + lasts),
        })
    });
    workers.collect()
}

/// Returns the watchers' streams. Each lasts 20 to 40 s, and the next one follows at once.
pub(super) fn watches(scenario: &Scenario, rng: &mut Rng) -> Vec<Call> {
    let mut watches = Vec::new();
    for nth in 0..scenario.watchers as usize {
        let mut at = 5.0 * rng.f64();
        while at < scenario.end {
            let end = (at + 20.0 + 20.0 * rng.f64()).min(scenario.end);
            let deadline = end - at + scenario.deadline;
            watches.push(waiting(scenario, &WATCH, nth, at..end, deadline));
            at = end;
        }
    }
    watches
}

/// Returns a request of the `nth` waiting client, which is meant to stay open `during` that period.
fn waiting(
    scenario: &Scenario,
    kind: &'static Kind,
    nth: usize,
    during: Range<f64>,
    deadline: f64,
) -> Call {
    Call {
        number: 0,
        at: during.start,
        caller: Caller::User,
        user: FIRST_USER + nth as u32,
        agent: nth % scenario.agents,
        kind,
        path: Path::OfKind,
        work: during.end - during.start,
        coldness: 1.0,
        priority: "normal",
        deadline,
        upload: 0.0,
        expense: 1.0,
        reads_back: false,
        source: 0,
    }
}
