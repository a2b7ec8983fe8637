//! Generates the long polls of workers that wait for tasks. Each of the users' writes creates a task,
//! which ends the oldest poll. A poll's duration therefore depends on the work that arrives, and not
//! on the backend.

use super::{
    World,
    calls::{Call, Caller, POLL},
    paths::Path,
    trouble::Fault,
};

/// The seconds after which a poll ends without a task.
const LONGEST: f64 = 50.0;

/// A worker's timeout for a poll, in seconds.
const DEADLINE: f64 = 70.0;

/// The seconds from the end of a poll to the same worker's next one.
const TASK_TAKES: f64 = 0.02;

/// The user number of the first worker, which is beyond that of any other client.
const FIRST_USER: u32 = 1000;

struct Worker {
    /// The start of the worker's next poll.
    asks_at: f64,
    leaves_at: f64,
}

/// Returns the polls that wait for the writes among `calls`, which are ordered by time.
pub(super) fn of(world: &World, calls: &[Call]) -> Vec<Call> {
    let writes = calls.iter().filter(|call| !call.kind.method.is_safe());
    let mut tasks = writes.map(|call| call.at).peekable();
    let mut workers = workers(world);
    let mut polls = Vec::new();
    loop {
        let present =
            (workers.iter_mut().enumerate()).filter(|(_, one)| one.asks_at < one.leaves_at);
        let Some((nth, worker)) = present.min_by(|(_, a), (_, b)| a.asks_at.total_cmp(&b.asks_at))
        else {
            return polls;
        };
        let at = worker.asks_at;
        let latest = (at + LONGEST).min(world.end);
        let end = tasks
            .next_if(|task| *task <= latest)
            .unwrap_or(latest)
            .max(at);
        worker.asks_at = end + TASK_TAKES;
        polls.push(Call {
            number: 0,
            at,
            caller: Caller::User,
            user: FIRST_USER + nth as u32,
            agent: nth % world.agents,
            kind: &POLL,
            path: Path::OfKind,
            work: end - at,
            coldness: 1.0,
            priority: "normal",
            deadline: DEADLINE,
            upload: 0.0,
            expense: 1.0,
            reads_back: false,
            source: 0,
        });
    }
}

fn workers(world: &World) -> Vec<Worker> {
    let more = world
        .troubles
        .iter()
        .filter_map(|trouble| match trouble.fault {
            Fault::Pollers { more } => Some((more, world.start_of(trouble), trouble.lasts)),
            _ => None,
        });
    let shifts = more.chain([(world.pollers, 0.0, world.end)]);
    let workers = shifts.flat_map(|(count, start, lasts)| {
        (0..count).map(move |_| Worker {
            asks_at: start,
            leaves_at: world.end.min(start + lasts),
        })
    });
    workers.collect()
}
