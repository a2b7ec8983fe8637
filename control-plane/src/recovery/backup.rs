//! Gives agents a backup of all decisions, such as the configuration, overrides and revocations, so
//! that they can be restored if the store and all replicas lose them.
//!
//! If a connecting agent holds a backup that this replica has not seen, the agent uploads the
//! backup and the replica merges it. Restoring needs no coordination or vote, because backups can
//! be merged in any order. Merging an old backup changes nothing, because the end of a decision is
//! recorded too. Replicas sign the backups, so an agent can withhold decisions but cannot forge
//! them.

mod kinds;
pub(crate) mod receipts;
mod signing;
pub(crate) mod stream;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use fleet_rules::AgentId;
use futures_util::{
    StreamExt,
    stream::{BoxStream, select_all},
};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::{store::Command, v1};
use tokio::sync::{Semaphore, watch};
use tokio_stream::wrappers::WatchStream;

use self::kinds::Kind;
use super::{RecoveryContext, overrides, revoked_commands};
use crate::{
    auth,
    state::{
        commands, config,
        events::report_recovery,
        journal::{self, Record},
        lost_decisions,
        shutdown::pause,
    },
};

/// The maximum total size of a backup's contents, in bytes. It leaves room for the signer's
/// certificates, because the whole backup must fit into one message from an agent.
const MOST_BYTES: usize = (4 << 20) - (64 << 10);

/// The number of already merged backups that this replica remembers by their digests. Forgetting
/// one is harmless, because an agent that holds it is merely asked to upload it again.
const KNOWN: usize = 256;

/// The maximum number of agents that are asked for their backup at once. Most agents hold the same
/// backup, so once one has uploaded it, the others need not be asked.
const ASKED_AT_ONCE: usize = 4;

/// The delay between a change to the decisions and the creation of a new backup. The delay lets the
/// change itself reach agents first, and combines several changes into one backup.
const DELAY: Duration = Duration::from_millis(200);

/// The backups that this replica has created or merged.
#[derive(Debug)]
pub(crate) struct Backups {
    /// The newest backup, which is sent to agents. It is `None` until this replica knows the
    /// fleet's identity and has read the stored decisions.
    newest: watch::Sender<Option<Arc<v1::Backup>>>,
    /// What this replica remembers about merged and created backups. The lock is held while a
    /// backup is created, so that an older backup never replaces a newer one.
    state: Mutex<State>,
    asking: Semaphore,
    /// The number of the newest backup that an agent has confirmed.
    received: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    /// The digests of the backups that have already been merged into the newest backup, most recent
    /// first.
    known: VecDeque<Outline>,
    /// The kinds of decisions that did not fit into the newest backup.
    left_out: Vec<Kind>,
    /// The numbers and digests of the last backups that this replica has created, most recent first.
    made: VecDeque<(u64, Vec<u8>)>,
}

/// The digests of a backup and of its parts.
#[derive(Debug, Clone, Default)]
struct Outline {
    digest: Vec<u8>,
    parts: Vec<Vec<u8>>,
}

impl Outline {
    fn of(backup: &v1::Backup) -> Self {
        Self {
            digest: backup.digest.clone(),
            parts: backup
                .parts
                .iter()
                .map(|part| part.digest.clone())
                .collect(),
        }
    }
}

impl Default for Backups {
    fn default() -> Self {
        Self {
            newest: watch::Sender::default(),
            state: Mutex::default(),
            asking: Semaphore::new(ASKED_AT_ONCE),
            received: watch::Sender::default(),
        }
    }
}

impl Backups {
    /// Looks up the backup with this `digest` among those that have already been merged. Returns
    /// the digests of that backup and its parts, or `None` if the backup is unknown. An empty
    /// digest, which an agent without a backup sends, counts as already merged.
    fn known(&self, digest: &[u8]) -> Option<Outline> {
        let known = self
            .state
            .lock()
            .known
            .iter()
            .find(|known| known.digest == digest)
            .cloned();
        known.or_else(|| digest.is_empty().then(Outline::default))
    }

    /// Returns a problem for `rampctl status` if some decisions do not fit into the backup.
    pub(crate) fn problem(&self) -> Option<String> {
        let left_out = &self.state.lock().left_out;
        (!left_out.is_empty()).then(|| {
            format!(
                "agents' backups are limited to 4 MiB, so they do not include {}",
                kinds::in_words(left_out)
            )
        })
    }
}

impl State {
    fn remember(&mut self, backup: &v1::Backup) {
        self.known.retain(|known| known.digest != backup.digest);
        self.known.truncate(KNOWN - 1);
        self.known.push_front(Outline::of(backup));
    }
}

/// Creates a new backup for agents whenever the fleet's decisions change, until the process shuts
/// down.
pub(crate) async fn run(ctx: Arc<RecoveryContext>) {
    fn changes<T: Clone + Send + Sync + 'static>(of: watch::Receiver<T>) -> BoxStream<'static, ()> {
        WatchStream::new(of).map(drop).boxed()
    }
    let mut all = select_all([
        changes(ctx.fleet_identity.subscribe()),
        changes(ctx.active_config.subscribe()),
        changes(ctx.auth.access.record.subscribe()),
        changes(ctx.journal.decisions_changed.subscribe()),
    ]);
    all.extend(
        ctx.auth
            .access
            .pki
            .as_ref()
            .map(|pki| changes(pki.changes())),
    );
    let sources = all.len();
    let mut all = all.ready_chunks(sources);
    while all.next().await.is_some() {
        // Create the first backup without delay, because reconnecting agents wait for it.
        let is_first = ctx.backups.newest.borrow().is_none();
        if !is_first && !pause(ctx.as_ref(), DELAY).await {
            return;
        }
        make(ctx.as_ref());
    }
}

/// Creates a backup of this replica's current decisions, and publishes it to all its agents.
fn make(ctx: &RecoveryContext) {
    let mut state = ctx.backups.state.lock();
    let identity = ctx.fleet_identity.borrow().clone();
    let Some(identity) = identity.filter(|_| ctx.journal.lock().is_read) else {
        return;
    };
    let mut backup = v1::Backup::default();
    backup.fleet.clone_from(&identity.fleet);
    state.left_out.clear();
    // Add the parts in reverse order, so that the configuration comes last. The configuration is
    // the largest part, so it is the first to be left out if the backup gets too large.
    for kind in Kind::all(&ctx.journal).into_iter().rev() {
        let part = kind.save(&ctx.auth);
        if backup.encoded_len() + part.encoded_len() <= MOST_BYTES {
            backup.parts.push(part);
        } else {
            state.left_out.push(kind);
        }
    }
    signing::sign(&ctx.auth.access, &mut backup);
    state.remember(&backup);
    state.number(&backup);
    ctx.backups.newest.send_if_modified(|newest| {
        let is_same = |newest: &Arc<v1::Backup>| {
            (&newest.digest, &newest.certificate) == (&backup.digest, &backup.certificate)
        };
        let is_new = !newest.as_ref().is_some_and(is_same);
        *newest = Some(Arc::new(backup));
        is_new
    });
}

/// Verifies and merges a backup that an agent uploaded, and reports what was restored or lost.
pub(super) async fn restore(ctx: &RecoveryContext, agent: &AgentId, backup: &v1::Backup) {
    // Sync with the store first, so that changes that this replica has not read yet are not
    // mistaken for lost ones. If the store is unreachable, compare the backup with what this
    // replica already has.
    let _ = tokio::join!(
        config::refresh(ctx),
        auth::sync(&ctx.auth),
        journal::catch_up(ctx)
    );
    let is_named = ctx
        .fleet_identity
        .borrow()
        .as_ref()
        .is_some_and(|own| own.fleet == backup.fleet);
    if !is_named
        && !kinds::config_with_staged(backup).is_some_and(|copy| config::is_same_fleet(ctx, &copy))
    {
        return;
    }
    let lacking = |backup: &v1::Backup| {
        Vec::from_iter(
            Kind::all(&ctx.journal)
                .into_iter()
                .filter(|kind| kind.lacks(&ctx.auth, backup)),
        )
    };
    let mut lost = lacking(backup);
    let checked = if is_named || ctx.auth.access.pki.is_some() {
        signing::check(&ctx.auth.access, backup)
    } else {
        Err(
            "the backup has another fleet's identity, and without --pki it cannot be verified as \
             this fleet's"
                .to_owned(),
        )
    };
    if checked.is_ok() {
        let checked = without_revoked_commands(ctx, backup).await;
        for kind in Kind::all(&ctx.journal) {
            kind.restore(&ctx.auth, &checked).await;
        }
        revoked_commands::drop_revoked(ctx).await;
        journal::announce(ctx);
        overrides::reconcile(ctx).await;
        make(ctx);
        ctx.backups.state.lock().remember(backup);
        let remaining = lacking(&checked);
        let restored = Vec::from_iter(lost.extract_if(.., |kind| !remaining.contains(kind)));
        if !restored.is_empty() {
            report_recovery(
                ctx,
                format!(
                    "restored from the backup of agent {agent}: {}",
                    kinds::in_words(&restored)
                ),
            )
            .await;
        }
    }
    let why = checked
        .err()
        .unwrap_or_else(|| "this control plane cannot read the backup".to_owned());
    for kind in lost {
        let text = format!(
            "the store has lost changes to {kind}, and the backup of agent {agent} cannot \
             restore them ({why}): repeat those changes"
        );
        lost_decisions::report(ctx, kind.name(), text).await;
    }
}

/// Merges a backup's commands and revocations, and returns the backup without the results of the
/// commands that are dropped.
async fn without_revoked_commands(ctx: &RecoveryContext, backup: &v1::Backup) -> v1::Backup {
    for kind in [Kind::Revocations, Kind::Journal(Command::KIND)] {
        kind.restore(&ctx.auth, backup).await;
    }
    revoked_commands::mark(ctx);
    let mut backup = backup.clone();
    let tables = &mut *ctx.journal.lock();
    commands::note_replaced(tables);
    for part in &mut backup.parts {
        commands::undo_dropped_in(&tables.commands, part);
    }
    backup
}

#[cfg(test)]
pub(super) mod tests;
