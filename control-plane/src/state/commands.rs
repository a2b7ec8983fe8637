//! Records the changes that operators make while the store is unreachable, each with its credential
//! and the record that it replaced. `recovery/revoked_commands.rs` decides which of them to drop.
//!
//! A command's record travels with the change itself, in the journal and in agents' backups. Any
//! replica can therefore drop the change, even after the replica that accepted it has died.

use std::time::Duration;

use fleet_rules::Timestamp;
use rampmeter_api::{
    convert::timestamp,
    store::{Approval, Command, CommandState, Order},
    v1,
};

use super::{
    StateContext,
    journal::{self, Record, Table, Tables},
    peers::PRESENCE,
    store_calls,
};

/// The kinds of commands that do not replace a journal record.
pub(crate) const CREATED_TOKEN: &str = "created-token";
pub(crate) const STARTED_DRILL: &str = "started-drill";
pub(crate) const IRREVERSIBLE: &str = "irreversible";

/// A record counts as a command's result if it is at most this much newer than the command.
/// Replicas add 1 ms to a record's time whenever they confirm or expire the record.
const FOLLOW_UPS: Duration = Duration::from_millis(50);

tokio::task_local! {
    /// The method, author and credentials of the API call that the current task is handling.
    static CALL: Command;
}

/// Runs an API call's handler, and attributes its changes to the author in `call`.
pub(crate) async fn attribute<T>(call: Command, handler: impl Future<Output = T>) -> T {
    CALL.scope(call, handler).await
}

/// A journal record that commands replace.
pub(crate) trait Replaceable: Record {
    fn table(tables: &mut Tables) -> &mut Table<Self>;
    /// Returns a record with the same key that has no effect.
    fn cleared(&self) -> Self;
    /// Returns this record in the form in which it is restored, with the time `at`.
    fn restored(self, at: Timestamp) -> Self;
}

impl Replaceable for Order {
    fn table(tables: &mut Tables) -> &mut Table<Self> {
        &mut tables.orders
    }

    fn cleared(&self) -> Self {
        let mut order = self.clone();
        (order.drain, order.over) = (None, None);
        order
    }

    /// Without an epoch, the order is committed again instead of following the committed record.
    fn restored(mut self, at: Timestamp) -> Self {
        (self.epoch, self.revision, self.time_ms) = (0, 0, at.as_millis());
        self
    }
}

impl Replaceable for Approval {
    fn table(tables: &mut Tables) -> &mut Table<Self> {
        &mut tables.approvals
    }

    fn cleared(&self) -> Self {
        let mut approval = self.clone();
        approval.routes.clear();
        approval
    }

    fn restored(mut self, at: Timestamp) -> Self {
        self.time_ms = at.as_millis();
        self
    }
}

impl Replaceable for v1::EndpointDrain {
    fn table(tables: &mut Tables) -> &mut Table<Self> {
        &mut tables.endpoint_drains
    }

    fn cleared(&self) -> Self {
        let mut drain = self.clone();
        drain.expire_time = None;
        drain
    }

    fn restored(mut self, at: Timestamp) -> Self {
        self.update_time = Some(timestamp(at));
        self
    }
}

impl Replaceable for v1::Split {
    fn table(tables: &mut Tables) -> &mut Table<Self> {
        &mut tables.splits
    }

    fn cleared(&self) -> Self {
        let mut split = Self::default();
        split.service.clone_from(&self.service);
        split.target.clone_from(&self.target);
        split
    }

    fn restored(mut self, at: Timestamp) -> Self {
        self.update_time = Some(timestamp(at));
        self
    }
}

impl Replaceable for v1::Rollout {
    fn table(tables: &mut Tables) -> &mut Table<Self> {
        &mut tables.rollouts
    }

    fn cleared(&self) -> Self {
        let mut rollout = self.clone();
        rollout.set_state(v1::RolloutState::Paused);
        rollout
    }

    fn restored(mut self, at: Timestamp) -> Self {
        self.update_time = Some(timestamp(at));
        self
    }
}

/// Calls a generic function once for each type that implements [`Replaceable`].
macro_rules! for_each_kind {
    ($function:ident($($argument:expr),*)) => {
        $function::<Order>($($argument),*);
        $function::<Approval>($($argument),*);
        $function::<v1::EndpointDrain>($($argument),*);
        $function::<v1::Split>($($argument),*);
        $function::<v1::Rollout>($($argument),*);
    };
}

/// Starts the record of a change. Returns `None` if the store is reachable, or if the change was
/// not requested with a credential.
fn begin(ctx: &StateContext, kind: &str, target: String, at: Timestamp) -> Option<Command> {
    store_calls::unavailable_for(ctx)?;
    let mut command = CALL.try_with(Command::clone).ok()?;
    kind.clone_into(&mut command.kind);
    command.target = target;
    command.time_ms = at.as_millis();
    Some(command)
}

fn set_replaced<R: Replaceable>(command: &mut Command, replaced: R) {
    let at = replaced.time();
    command.replaced_ms = at.as_millis();
    command.replaced = replaced.restored(at).encode_to_vec();
}

/// Puts a record into the journal, and notes the command that it comes from.
pub(crate) fn put<R: Replaceable>(ctx: &StateContext, tables: &mut Tables, record: R) {
    let before = R::table(tables).get(&record.key()).cloned();
    note_change(ctx, tables, before, &record);
    R::table(tables).put(record);
}

/// Notes that the current command replaces the record `before` with `after`.
pub(crate) fn note_change<R: Replaceable>(
    ctx: &StateContext,
    tables: &mut Tables,
    before: Option<R>,
    after: &R,
) {
    let Some(mut command) = begin(ctx, R::KIND, after.key(), after.time()) else {
        return;
    };
    // Date an empty record before the outage, so that it loses to every command that this replica
    // has missed.
    let unseen = store_calls::unavailable_for(ctx).unwrap_or_default() + 5 * PRESENCE;
    let empty = || after.cleared().restored(after.time() - unseen);
    set_replaced(&mut command, before.unwrap_or_else(empty));
    tables.commands.put(command);
}

/// Notes a change of the current command that replaces no journal record. People who revoke
/// themselves are not noted, because that is no misuse of a revoked credential.
pub(crate) fn note(ctx: &StateContext, kind: &str, target: String) {
    if let Some(command) = begin(ctx, kind, target, ctx.clock.now())
        && command
            .credentials
            .iter()
            .all(|own| own.subject != command.target)
    {
        ctx.journal.lock().commands.put(command);
        journal::announce(ctx);
    }
}

pub(crate) fn is_dropped(command: &Command) -> bool {
    command.state() >= CommandState::Dropped
}

/// Updates what the commands of other replicas replace. Those replicas may have missed a record
/// that this replica holds, so call this function before merging the commands' results.
pub(crate) fn note_replaced(tables: &mut Tables) {
    fn of_kind<R: Replaceable>(tables: &mut Tables) {
        let all = tables.commands.all().filter(|one| one.kind == R::KIND);
        for mut command in Vec::from_iter(all.cloned()) {
            let missed = command.replaced_ms + 1..command.time_ms;
            let own = R::table(tables).get(&command.target);
            if let Some(own) = own.filter(|own| missed.contains(&own.time().as_millis())) {
                set_replaced(&mut command, own.clone());
                tables.commands.merge(command);
            }
        }
    }
    for_each_kind!(of_kind(tables));
}

/// Returns the dropped command that `record` is the result of, if there is one.
fn dropped_source<'a, R: Record>(commands: &'a Table<Command>, record: &R) -> Option<&'a Command> {
    let earlier = |one: &&Command| one.time() <= record.time();
    let all = commands.of(&format!("{} {}", R::KIND, record.key()));
    let latest = all.rev().find(earlier)?;
    (is_dropped(latest) && record.time().since(latest.time()) <= FOLLOW_UPS).then_some(latest)
}

/// Returns what `record` would be without the dropped commands, or `None` if it would be the same.
fn without_dropped<R: Record>(commands: &Table<Command>, record: &R) -> Option<R> {
    let replaced = |record: &R| {
        let before = R::decode(&dropped_source(commands, record)?.replaced[..]).ok()?;
        (before.time() < record.time()).then_some(before)
    };
    std::iter::successors(replaced(record), replaced).last()
}

/// Replaces the results of dropped commands with the records that those commands replaced.
pub(crate) fn undo_dropped(tables: &mut Tables, is_isolated: bool) {
    fn of_kind<R: Replaceable>(tables: &mut Tables, is_isolated: bool) {
        let dropped = |one: &&Command| one.kind == R::KIND && is_dropped(one);
        let targets = tables.commands.all().filter(dropped);
        for key in Vec::from_iter(targets.map(|one| one.target.clone())) {
            let Some(record) = R::table(tables).get(&key).cloned() else {
                continue;
            };
            let Some(source) = dropped_source(&tables.commands, &record) else {
                continue;
            };
            let Some(before) = without_dropped(&tables.commands, &record) else {
                continue;
            };
            if is_isolated && source.state() == CommandState::Dropped {
                // The old time lets a command that was given elsewhere during the outage win.
                R::table(tables).put(before);
            } else {
                // Other replicas may hold the result, so only a newer record can replace it.
                let later = source.time() + FOLLOW_UPS + Duration::from_millis(1);
                R::table(tables).merge(before.restored(later));
            }
        }
    }
    for_each_kind!(of_kind(tables, is_isolated));
}

/// Replaces the results of dropped commands in a part of an agent's backup.
pub(crate) fn undo_dropped_in(commands: &Table<Command>, part: &mut v1::BackupPart) {
    fn of_kind<R: Replaceable>(commands: &Table<Command>, part: &mut v1::BackupPart) {
        if part.kind != R::KIND {
            return;
        }
        for bytes in &mut part.records {
            let record = R::decode(&bytes[..]).ok();
            if let Some(before) = record.and_then(|record| without_dropped(commands, &record)) {
                *bytes = before.encode_to_vec();
            }
        }
    }
    for_each_kind!(of_kind(commands, part));
}
