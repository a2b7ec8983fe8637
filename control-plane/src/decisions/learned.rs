//! Keeps what the fleet has learned in the journal, so that it survives restarts.
//!
//! Every replica learns limits, capacities, ejections, moved kinds of request and spent quotas from the agents' reports. A
//! replica that has missed reports cannot learn the same, because a protection hides the fault that caused it.
//! The senior replica therefore saves each topic whenever it changes, and the others merge what it saves.
//! Another replica saves only a decision that the senior one has missed.

use std::{sync::Arc, time::Duration};

use fleet_rules::Timestamp;
use rampmeter_api::store::Learned;

use super::DecisionContext;
use crate::state::{config::ActiveConfig, isolation, journal::Record, shutdown::pause};

/// The interval at which the journal is checked for records to merge.
const EVERY: Duration = Duration::from_millis(200);

/// The shortest interval between two writes of a topic, and the further time for each byte of the last one.
const SAVED_EVERY: Duration = Duration::from_secs(2);
const FOR_EACH_BYTE: Duration = Duration::from_micros(20);

/// The senior replica's record includes a change within this time, unless that replica has missed it.
pub(super) const SAVED_WITHIN: Duration = Duration::from_secs(5);

/// The time in which the task that owns a topic takes in a record.
const MERGED_WITHIN: Duration = Duration::from_secs(1);

/// The age at which a record is written again although it has not changed, and the age at which it no longer
/// says what is wrong with a backend.
const CONFIRMED_EVERY: Duration = Duration::from_secs(20);
const OUTDATED_AFTER: Duration = Duration::from_secs(60);

/// One kind of learned state.
struct Topic {
    name: &'static str,
    /// Whether a record stays true however old it is.
    lasts: bool,
    /// Returns the encoded state, which is empty if nothing has been learned.
    save: fn(&DecisionContext, &ActiveConfig) -> Vec<u8>,
    /// Merges another replica's state into this one's.
    restore: fn(&DecisionContext, &ActiveConfig, &[u8]),
    /// Returns when this replica last changed the state, if every replica decides on it by itself.
    changed: Option<fn(&DecisionContext) -> Timestamp>,
}

const TOPICS: [Topic; 5] = [
    Topic {
        name: "limits",
        lasts: false,
        save: |ctx, _| ctx.concurrency_limits.save(),
        restore: |ctx, fleet, body| ctx.concurrency_limits.restore(fleet, body),
        changed: None,
    },
    Topic {
        name: "capacities",
        lasts: true,
        save: |ctx, _| ctx.concurrency_limits.save_capacities(),
        restore: |ctx, fleet, body| ctx.concurrency_limits.restore_capacities(fleet, body),
        changed: None,
    },
    Topic {
        name: "ejections",
        lasts: false,
        save: |ctx, _| ctx.ejections.snapshot(false),
        restore: |ctx, _, body| ctx.ejections.restore(body, ctx.clock.now()),
        changed: None,
    },
    Topic {
        name: "kinds",
        lasts: false,
        save: |ctx, _| ctx.moved_kinds.save(),
        restore: |ctx, _, body| ctx.moved_kinds.restore(body),
        changed: Some(|ctx| ctx.moved_kinds.changed()),
    },
    Topic {
        name: "quotas",
        lasts: true,
        save: |ctx, fleet| ctx.quotas.spent.save(fleet),
        restore: |ctx, fleet, body| ctx.quotas.spent.restore(fleet, body, ctx.clock.now()),
        changed: None,
    },
];

/// What this replica last did with one topic.
#[derive(Default, Clone, Copy)]
struct Progress {
    /// The time of the last record that was merged or written.
    known: Timestamp,
    /// When a record was last merged, and when the state was last saved.
    merged: Timestamp,
    saved: Timestamp,
}

/// Merges and saves all topics until the process shuts down, and saves them once more then.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let ctx = ctx.as_ref();
    let mut all = [Progress::default(); TOPICS.len()];
    let mut is_running = true;
    while is_running {
        is_running = pause(ctx, EVERY).await;
        let Some(fleet) = ctx.config().filter(|_| ctx.journal.lock().is_read) else {
            continue;
        };
        for (topic, progress) in TOPICS.iter().zip(&mut all) {
            topic.merge(ctx, &fleet, progress);
            topic.write(ctx, &fleet, progress, !is_running);
        }
    }
}

impl Topic {
    fn merge(&self, ctx: &DecisionContext, fleet: &ActiveConfig, progress: &mut Progress) {
        let now = ctx.clock.now();
        let is_new = |record: &&Learned| record.time() != progress.known;
        let record = ctx
            .journal
            .lock()
            .learned
            .get(self.name)
            .filter(is_new)
            .cloned();
        let Some(record) = record else { return };
        (progress.known, progress.merged) = (record.time(), now);
        if self.lasts || now.since(record.time()) < OUTDATED_AFTER {
            (self.restore)(ctx, fleet, &record.body);
        }
    }

    fn write(
        &self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        progress: &mut Progress,
        is_last: bool,
    ) {
        let now = ctx.clock.now();
        let bytes = ctx
            .journal
            .lock()
            .learned
            .get(self.name)
            .map_or(0, |record| record.body.len());
        let is_due =
            is_last || now.since(progress.saved) >= SAVED_EVERY + FOR_EACH_BYTE * bytes as u32;
        let knows_more = self.changed.is_some_and(|changed| {
            let at = changed(ctx);
            at > progress.known && now.since(at) > SAVED_WITHIN
        });
        if !is_due
            || now.since(progress.merged) < MERGED_WITHIN
            || isolation::is_isolated(ctx)
            || !(knows_more || ctx.concurrency_limits.is_senior(&ctx.name, now))
        {
            return;
        }
        progress.saved = now;
        let mut record = Learned {
            body: (self.save)(ctx, fleet),
            ..Default::default()
        };
        let table = &mut ctx.journal.lock().learned;
        let stored = table.get(self.name).map_or(&[][..], |stored| &stored.body);
        let is_aging =
            !self.lasts && !stored.is_empty() && now.since(progress.known) >= CONFIRMED_EVERY;
        if record.body != stored || is_aging {
            progress.known = now.max(progress.known + Duration::from_millis(1));
            (record.topic, record.time_ms) = (self.name.to_owned(), progress.known.as_millis());
            table.put(record);
        }
    }
}
