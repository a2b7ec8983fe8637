//! Lets configuration changes wait in order, without parsing their files again.
//!
//! The queue holds only positions. A waiting client repeats its call, and its change is applied only
//! during a call. Its token is therefore checked again, and the change of a client that has given up
//! is never applied. Replicas share the front of their queues, so that the order holds across them.

mod order;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use fleet_config::reach::Reach;
use fleet_rules::Timestamp;
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::{
    store::UsageSnapshot,
    v1::{self, RolloutState},
};
use tokio::{sync::watch, time::Instant};

use self::order::{Claim, Running};
use super::describe::is_in_background;
use crate::decisions::DecisionContext;

pub(crate) use self::order::Wait;

/// The maximum number of rollouts that run side by side.
const MAX_RUNNING: usize = 8;

/// The maximum number of queued changes, and the maximum for one team, which keeps a team from
/// filling the queue. Urgent changes are counted separately.
const MAX_QUEUED: usize = 500;
const MAX_OF_TEAM: usize = 16;

/// The number of queued changes that a replica tells the other replicas about.
const SHARED: usize = 32;

/// How long a change holds up later ones while its client is expected to call again.
const RETURNS_WITHIN: Duration = Duration::from_secs(3);

/// How long the change of a late client keeps its position.
const KEPT_FOR: Duration = Duration::from_mins(1);

/// How often a waiting call looks for progress that wakes nobody, such as a client that gave up.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The number of times that a change may run out of time before it is rejected.
const MAX_OVERRUNS: u32 = 5;

/// The changes that wait at this replica, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    entries: Mutex<Vec<Entry>>,
    /// Wakes the waiting calls when another call ends.
    moved: watch::Sender<()>,
    /// The number of times that a change was allowed to parse its files.
    #[cfg(test)]
    turns: Mutex<usize>,
}

/// Describes a change to the queue.
#[derive(Debug)]
pub(crate) struct Applicant {
    /// Identifies the change across its client's calls.
    pub(crate) key: String,
    /// The owners that the client is limited to.
    pub(crate) teams: Option<BTreeSet<String>>,
    /// Whether the change skips the stages, and therefore goes before the changes that do not.
    pub(crate) is_urgent: bool,
    /// Whether the client calls again every second. Other clients wait for a rollout to finish.
    pub(crate) polls: bool,
    /// The time after which the change must not be stored, because its client might not get the
    /// response any more.
    pub(crate) store_by: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    applicant: Applicant,
    since: Timestamp,
    claim: Claim,
    /// The number of calls in progress.
    calls: usize,
    /// The last time at which the client called, or had a reason to call.
    seen: Instant,
    /// The running rollouts that a client which does not poll may be waiting for.
    follows: Vec<String>,
    /// The digest of the submitted files, while no running rollout has the same.
    input_digest: Option<String>,
    overruns: u32,
}

impl Entry {
    fn is_present(&self) -> bool {
        self.calls > 0 || self.seen.elapsed() < RETURNS_WITHIN
    }
}

/// One call's hold on a position in the queue. Dropping the ticket gives up the position.
pub(crate) struct Ticket<'c> {
    ctx: &'c DecisionContext,
    queue: &'c Queue,
    key: String,
    store_by: Option<Instant>,
    phase: Mutex<Phase>,
    /// Whether an earlier call left the change in the queue.
    pub(crate) has_waited: bool,
    is_kept: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Waiting,
    Processing,
    Storing,
}

fn running(ctx: &DecisionContext) -> Vec<Running> {
    let running = super::all(&ctx.journal, |one| {
        one.is_open() || (one.is_watched() && !is_in_background(one))
    });
    let running = running.into_iter().map(|one| Running {
        reach: (ctx.rollouts.plan(&one.id).ok()).map(|plan| plan.scope.reach.clone()),
        is_paused: one.state() == RolloutState::Paused,
        id: one.id,
        input_digest: one.input_digest,
    });
    running.collect()
}

/// Returns the changes at other replicas that arrived before the time `own`.
fn earlier_elsewhere(ctx: &DecisionContext, own: Timestamp) -> Vec<(Timestamp, Claim)> {
    let shared = ctx
        .shared_resources
        .of_others(|usage| Some(usage.queued_changes.clone()));
    let mut earlier = Vec::new();
    for (replica, encoded) in shared {
        for change in encoded
            .iter()
            .flat_map(|bytes| v1::QueuedChange::decode(&bytes[..]))
        {
            let since = Timestamp::from_millis(change.since_ms);
            if (since, &replica) >= (own, &ctx.name) {
                continue;
            }
            let mut reach = Reach {
                is_fleet_wide: change.is_fleet_wide,
                ..Default::default()
            };
            let owners = change.owners.into_iter();
            reach.owners = BTreeSet::from_iter(owners.map(|of| (!of.is_empty()).then_some(of)));
            let claim = Claim {
                reach: Some(Arc::new(reach)),
                blocked_by: change.blocked_by,
                wants_turn: false,
            };
            earlier.push((since, claim));
        }
    }
    earlier
}

/// Expects the clients whose rollouts have finished, and forgets the clients that have given up.
fn sweep(entries: &mut Vec<Entry>, running: &[Running]) {
    entries.retain_mut(|entry| {
        let followed = entry.follows.len();
        let is_running = |id: &String| running.iter().any(|one| one.id == *id);
        entry.follows.retain(is_running);
        if entry.follows.len() < followed {
            entry.seen = Instant::now();
        }
        // If another client has started the same change, check again and join its rollout.
        let has_started = |own: &mut String| running.iter().any(|one| one.input_digest == *own);
        if entry.input_digest.take_if(has_started).is_some() {
            entry.claim = Claim::default();
        }
        entry.calls > 0 || !entry.follows.is_empty() || entry.seen.elapsed() < KEPT_FOR
    });
}

/// Makes room for a new entry, if necessary by removing the newest one whose client is absent.
fn make_room(entries: &mut Vec<Entry>, new: &Applicant) -> Result<(), Wait> {
    let of_team = new.teams.as_ref().map(|teams| (Some(teams), MAX_OF_TEAM));
    for (teams, most) in of_team.into_iter().chain([(None, MAX_QUEUED)]) {
        let counts = |entry: &Entry| {
            entry.applicant.is_urgent == new.is_urgent
                && (teams.is_none() || entry.applicant.teams.as_ref() == teams)
        };
        if entries.iter().filter(|entry| counts(entry)).count() >= most {
            let absent = entries
                .iter()
                .rposition(|entry| counts(entry) && !entry.is_present());
            entries.remove(absent.ok_or(Wait::Room)?);
        }
    }
    Ok(())
}

impl Queue {
    /// Adds a change to the queue, or returns to the position that it already has.
    pub(crate) fn enter<'c>(
        &'c self,
        ctx: &'c DecisionContext,
        applicant: Applicant,
    ) -> Result<Ticket<'c>, Wait> {
        let (key, store_by) = (applicant.key.clone(), applicant.store_by);
        let mut entries = self.entries.lock();
        let known = entries.iter_mut().find(|entry| entry.applicant.key == key);
        let has_waited = known.is_some();
        if let Some(entry) = known {
            entry.calls += 1;
        } else {
            make_room(&mut entries, &applicant)?;
            let at = entries.partition_point(|one| one.applicant.is_urgent >= applicant.is_urgent);
            let entry = Entry {
                applicant,
                since: ctx.clock.now(),
                claim: Claim::default(),
                calls: 1,
                seen: Instant::now(),
                follows: Vec::new(),
                input_digest: None,
                overruns: 0,
            };
            entries.insert(at, entry);
        }
        Ok(Ticket {
            ctx,
            queue: self,
            key,
            store_by,
            phase: Mutex::new(Phase::Waiting),
            has_waited,
            is_kept: false,
        })
    }

    /// Updates the queue from the rollouts that are running now.
    pub(super) fn follow(&self, ctx: &DecisionContext) {
        let running = running(ctx);
        sweep(&mut self.entries.lock(), &running);
    }

    /// Adds the first changes that wait for a rollout to this replica's message for other replicas.
    pub(super) fn share(&self, usage: &mut UsageSnapshot) {
        let entries = self.entries.lock();
        let present = entries.iter().filter(|entry| entry.is_present());
        let encoded = present.filter_map(|entry| {
            let reach = entry.claim.reach.as_ref()?;
            let mut change = v1::QueuedChange {
                since_ms: entry.since.as_millis(),
                ..Default::default()
            };
            let owners = reach.owners.iter().cloned();
            change.owners = owners.map(Option::unwrap_or_default).collect();
            change.is_fleet_wide = reach.is_fleet_wide;
            change.blocked_by.clone_from(&entry.claim.blocked_by);
            Some(change.encode_to_vec())
        });
        usage.queued_changes.extend(encoded.take(SHARED));
    }
}

impl Ticket<'_> {
    fn edit<T>(&self, edit: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let mut entries = self.queue.entries.lock();
        let mut all = entries.iter_mut();
        all.find(|entry| entry.applicant.key == self.key).map(edit)
    }

    /// Returns what the change waits for now. `wants_turn` is false if it is being processed.
    fn wait(&self, wants_turn: bool) -> Option<Wait> {
        let running = running(self.ctx);
        let since = self.edit(|entry| entry.since)?;
        let mut earlier = earlier_elsewhere(self.ctx, since);
        let mut entries = self.queue.entries.lock();
        sweep(&mut entries, &running);
        let at = entries
            .iter()
            .position(|one| one.applicant.key == self.key)?;
        let present = entries[..at].iter().filter(|entry| entry.is_present());
        earlier.extend(present.map(|entry| {
            let mut claim = entry.claim.clone();
            // An unchecked change could overlap any later one, so its client is waited for.
            claim.wants_turn = entry.calls > 0 || claim.reach.is_none();
            (entry.since, claim)
        }));
        earlier.sort_by_key(|(since, _)| *since);
        let earlier = Vec::from_iter(earlier.into_iter().map(|(_, claim)| claim));
        let own = &mut entries[at].claim;
        own.wants_turn = wants_turn;
        let wait = order::wait_of(own, &earlier, &running, MAX_RUNNING);
        if let Some(Wait::Overlap(id)) = &wait {
            own.blocked_by.clone_from(id);
        }
        wait
    }

    /// Waits until the change may be processed. Fails at once if the change waits for a rollout, and
    /// at the time `until` if it still waits for its turn.
    pub(crate) async fn turn(&self, until: Option<Instant>) -> Result<(), Wait> {
        let mut moved = self.queue.moved.subscribe();
        while let Some(wait) = self.wait(true) {
            let next = Instant::now() + CHECK_EVERY;
            if wait != Wait::Turn || until.is_some_and(|until| until <= Instant::now()) {
                return Err(wait);
            }
            let next = until.map_or(next, |until| until.min(next));
            let _ = tokio::time::timeout_at(next, moved.changed()).await;
        }
        *self.phase.lock() = Phase::Processing;
        #[cfg(test)]
        {
            *self.queue.turns.lock() += 1;
        }
        Ok(())
    }

    /// Records what the change's rollout could affect, and fails if the rollout cannot start yet.
    pub(super) fn admit(&self, reach: Reach, input_digest: &str) -> Result<(), Wait> {
        let is_new = running(self.ctx)
            .iter()
            .all(|one| one.input_digest != input_digest);
        self.edit(|entry| {
            entry.claim.reach = Some(Arc::new(reach));
            entry.input_digest = is_new.then(|| input_digest.to_owned());
        });
        self.wait(false).map_or(Ok(()), Err)
    }

    /// Records that the change cannot be combined with a running rollout.
    pub(super) fn block(&self, id: String) -> Wait {
        self.edit(|entry| entry.claim.blocked_by.clone_from(&id));
        Wait::Overlap(id)
    }

    /// Must be called just before the change is stored. Fails if there is no time left for that.
    pub(crate) fn begin_storing(&self) -> Result<(), Wait> {
        if self.store_by.is_some_and(|time| time <= Instant::now()) {
            return Err(Wait::Turn);
        }
        *self.phase.lock() = Phase::Storing;
        Ok(())
    }

    /// Runs `work`, which processes the change. Returns `None` if the time is up before `work` has
    /// begun to store the change.
    pub(crate) async fn in_time<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = std::pin::pin!(work);
        if let Some(time) = self.store_by {
            match tokio::time::timeout_at(time, &mut work).await {
                Ok(done) => return Some(done),
                Err(_) if *self.phase.lock() != Phase::Storing => return None,
                Err(_) => {}
            }
        }
        Some(work.await)
    }

    /// Records that the change ran out of time, and returns whether it may try again.
    pub(crate) fn note_overrun(&self) -> bool {
        let overruns = self.edit(|entry| {
            entry.overruns += 1;
            entry.overruns
        });
        overruns < Some(MAX_OVERRUNS)
    }

    /// Returns the number of earlier changes in this replica's queue.
    pub(crate) fn position(&self) -> usize {
        let entries = self.queue.entries.lock();
        let earlier = entries
            .iter()
            .take_while(|one| one.applicant.key != self.key);
        earlier.filter(|entry| entry.is_present()).count()
    }

    /// Ends the call, but keeps the position for the client's next call.
    pub(crate) fn keep(mut self) {
        let ids = Vec::from_iter(running(self.ctx).into_iter().map(|one| one.id));
        self.edit(|entry| {
            entry.seen = Instant::now();
            entry.follows = if entry.applicant.polls {
                Vec::new()
            } else {
                ids
            };
        });
        self.is_kept = true;
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.queue.entries.lock().retain_mut(|entry| {
            let is_own = entry.applicant.key == self.key;
            entry.calls -= usize::from(is_own);
            !is_own || self.is_kept || entry.calls > 0
        });
        if *self.phase.get_mut() != Phase::Waiting || !self.is_kept {
            self.queue.moved.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests;
