//! Agents keep a backup of what was decided, for the day when the store and all replicas have forgotten it.
//!
//! Copies of a decision merge in any order, and its end is a decision, too. So restoring needs no moment and no vote:
//! an agent that connects with a backup which this replica does not know hands it in, and it is merged. An old one
//! changes nothing. Replicas sign backups, so an agent can withhold what was decided, but cannot make anything up.

mod kinds;
pub(crate) mod losses;
mod signing;
pub(crate) mod stream;

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use breaker_core::{AgentId, Timestamp};
use futures_util::{
    StreamExt,
    stream::{BoxStream, select_all},
};
use prost::Message;
use rampmeter_api::v1;
use tokio::sync::{Semaphore, watch};
use tokio_stream::wrappers::WatchStream;

use self::kinds::Kind;
use crate::{
    access, config, events, journal, orders,
    plane::{Plane, pause},
    store::About,
};

/// Most bytes of all parts: with the certificates they must fit into an agent's message.
const MOST_BYTES: usize = (4 << 20) - (64 << 10);

/// Backups whose digests are remembered. One that is forgotten is only asked for again.
const KNOWN: usize = 256;

/// Agents that are asked at a time. Most hold the same, so the others need not be asked afterwards.
const ASKED_AT_ONCE: usize = 4;

/// From a change to its backup: the change itself reaches agents first, and several make one backup.
const DELAY: Duration = Duration::from_millis(200);

/// A replica's backups.
#[derive(Debug)]
pub(crate) struct Backups {
    /// `None` until the fleet is known and the journal is read.
    newest: watch::Sender<Option<Arc<v1::Backup>>>,
    /// Locked while one is made, so that no older one replaces a newer one.
    state: Mutex<State>,
    asking: Semaphore,
}

#[derive(Debug, Default)]
struct State {
    /// Backups that are merged into the newest, without their records; the latest first.
    known: VecDeque<Outline>,
    /// Kinds that the newest has no room for.
    left_out: Vec<Kind>,
    /// See [`losses::note_beginning`].
    began: Option<Timestamp>,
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
        }
    }
}

impl Backups {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The backup with this digest, if it has no news. An agent without one names an empty digest.
    fn known(&self, digest: &[u8]) -> Option<Outline> {
        let known = self
            .state()
            .known
            .iter()
            .find(|known| known.digest == digest)
            .cloned();
        known.or_else(|| digest.is_empty().then(Outline::default))
    }

    /// A sentence for `status`, if agents cannot keep everything.
    pub(crate) fn problem(&self) -> Option<String> {
        let left_out = &self.state().left_out;
        (!left_out.is_empty()).then(|| {
            format!(
                "agents' backups hold 4 MiB, and have no room for {}",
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

/// Makes a backup after each change, until the process ends.
pub(crate) async fn run(plane: Arc<Plane>) {
    fn changes<T: Clone + Send + Sync + 'static>(of: watch::Receiver<T>) -> BoxStream<'static, ()> {
        WatchStream::new(of).map(drop).boxed()
    }
    let mut all = select_all([
        changes(plane.identity.subscribe()),
        changes(plane.fleet.subscribe()),
        changes(plane.access.record.subscribe()),
        changes(plane.journal.decisions_changed.subscribe()),
    ]);
    all.extend(plane.access.pki.as_ref().map(|pki| changes(pki.changes())));
    let sources = all.len();
    let mut all = all.ready_chunks(sources);
    while all.next().await.is_some() {
        // Agents that come back wait for the first.
        let is_first = plane.backups.newest.borrow().is_none();
        if !is_first && !pause(&plane, DELAY).await {
            return;
        }
        make(&plane);
    }
}

/// Makes a backup of what this replica knows now, for all its agents.
fn make(plane: &Plane) {
    let mut state = plane.backups.state();
    let identity = plane.identity.borrow().clone();
    let Some(identity) = identity.filter(|_| plane.journal.lock().is_read) else {
        return;
    };
    let mut backup = v1::Backup::default();
    backup.fleet.clone_from(&identity.fleet);
    state.left_out.clear();
    // The configuration is the largest, and the first to be left out.
    for kind in Kind::all(plane).into_iter().rev() {
        let part = kind.save(plane);
        match backup.encoded_len() + part.encoded_len() <= MOST_BYTES {
            true => backup.parts.push(part),
            false => state.left_out.push(kind),
        }
    }
    signing::sign(&plane.access, &mut backup);
    state.remember(&backup);
    plane.backups.newest.send_if_modified(|newest| {
        let is_same = |newest: &Arc<v1::Backup>| {
            (&newest.digest, &newest.certificate) == (&backup.digest, &backup.certificate)
        };
        let is_new = !newest.as_ref().is_some_and(is_same);
        *newest = Some(Arc::new(backup));
        is_new
    });
}

/// Merges what an agent has handed in.
async fn restore(plane: &Plane, agent: &AgentId, backup: &v1::Backup) {
    // What this replica has just not read yet is not lost. While the store is away, its own copies stand.
    let _ = tokio::join!(
        config::refresh(plane),
        access::sync(plane),
        journal::catch_up(plane)
    );
    let is_named = plane
        .identity
        .borrow()
        .as_ref()
        .is_some_and(|own| own.fleet == backup.fleet);
    if !is_named
        && !kinds::config_with_staged(backup)
            .is_some_and(|copy| config::is_same_fleet(plane, &copy))
    {
        return;
    }
    let lacking = || {
        Vec::from_iter(
            Kind::all(plane)
                .into_iter()
                .filter(|kind| kind.lacks(plane, backup)),
        )
    };
    let mut lost = lacking();
    let checked = match is_named || plane.access.pki.is_some() {
        true => signing::check(&plane.access, backup),
        false => Err(
            "it names another fleet, and without --pki nothing shows that it is this one"
                .to_owned(),
        ),
    };
    if checked.is_ok() {
        for kind in Kind::all(plane) {
            kind.restore(plane, backup).await;
        }
        journal::announce(plane);
        orders::reconcile(plane).await;
        make(plane);
        plane.backups.state().remember(backup);
        let remaining = lacking();
        let restored = Vec::from_iter(lost.extract_if(.., |kind| !remaining.contains(kind)));
        if !restored.is_empty() {
            report(
                plane,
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
        .unwrap_or_else(|| "this control plane cannot read it".to_owned());
    for kind in lost {
        let text = format!(
            "the store lacks changes of {kind}, and the backup of agent {agent} cannot restore them ({why}): make them again"
        );
        losses::report(plane, kind.name(), text).await;
    }
}

/// Logs what was lost or restored, and writes an event. Released clients know no kind for it, and a new epoch's is the
/// nearest.
pub(crate) async fn report(plane: &Plane, summary: String) {
    tracing::warn!("{summary}");
    let event = events::stamp(plane, None, None).event(v1::EventKind::EpochStarted, summary);
    plane
        .append(About::Fleet, vec![event.encode_to_vec().into()])
        .await;
}

#[cfg(test)]
mod tests;
