//! What makes the writing half send, besides decisions. Each source is polled only after it woke,
//! so a decision for thousands of agents touches none of them.

use std::{sync::Arc, time::Duration};

use futures_util::{
    FutureExt, StreamExt,
    stream::{BoxStream, SelectAll, unfold},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{Instant, sleep},
};
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::Status;

use crate::{
    agents::{Grant, Session},
    backup::stream::Step,
    decide::probes::Assignment,
    plane::Plane,
};

/// An agent that was silent for this long gets a heartbeat, and has time to answer before it is
/// lost.
const QUIET: Duration = Duration::from_secs(2);

/// Every agent gets one this often, to measure the round trip.
const MEASURED: Duration = Duration::from_secs(10);

/// The first measurement is confirmed after this time.
const CONFIRMED: Duration = Duration::from_secs(4);

/// Heartbeats go out this often to agents that do not answer.
const HEARTBEAT: Duration = Duration::from_secs(1);

pub(super) enum Trigger {
    /// The configuration, a rollout or the fleet's identity changed, decisions may be sent, or the agent must go.
    State,
    /// The certificate authorities changed.
    Authority,
    Probes(Option<Arc<Assignment>>),
    Trial(Grant),
    Quotas,
    Allowances,
    /// The list of drained endpoints is known, or has changed.
    DrainedEndpoints,
    /// The same of the splits that are rolled back.
    Rollbacks,
    Backup(Step),
    /// Reports are wanted.
    Ask,
    /// A heartbeat is due.
    Ping,
    /// The agent's heartbeat needs its answer.
    Pong(u64),
    /// Time to look for decisions that wake no stream.
    Tick,
    /// The reading half has ended, perhaps by refusing a message.
    End(Option<Box<Status>>),
}

type Source = BoxStream<'static, Trigger>;

pub(super) type Triggers = SelectAll<Source>;

/// The triggers of one stream, from now on.
pub(super) fn all(
    plane: &Arc<Plane>,
    session: &Arc<Session>,
    granted: mpsc::Receiver<Grant>,
    heartbeats: mpsc::Receiver<u64>,
    refused: oneshot::Receiver<Status>,
) -> Triggers {
    let quotas = unfold(session.clone(), |session| async {
        session.quotas.filled().await;
        Some((Trigger::Quotas, session))
    });
    let allowances = unfold(session.clone(), |session| async {
        session.allowances.filled().await;
        Some((Trigger::Allowances, session))
    });
    let asks = unfold(session.clone(), |session| async {
        session.asking.filled().await;
        Some((Trigger::Ask, session))
    });
    let probes = WatchStream::new(session.probes.subscribe());
    let once_known = |changes: &watch::Sender<u64>| {
        WatchStream::new(changes.subscribe()).filter(|changes| std::future::ready(*changes > 0))
    };
    let drained = once_known(&plane.journal.drains_changed);
    let rollbacks = once_known(&plane.journal.splits_changed);
    let end = refused.map(|status| Trigger::End(status.ok().map(Box::new)));
    let mut all = Triggers::from_iter([
        state(&plane.fleet),
        state(&plane.rollouts.changed),
        state(&plane.settled),
        state(&plane.identity),
        state(&plane.ending),
        state(&session.dismissed),
        probes.map(Trigger::Probes).boxed(),
        ReceiverStream::new(granted).map(Trigger::Trial).boxed(),
        ReceiverStream::new(heartbeats).map(Trigger::Pong).boxed(),
        quotas.boxed(),
        allowances.boxed(),
        drained.map(|_| Trigger::DrainedEndpoints).boxed(),
        rollbacks.map(|_| Trigger::Rollbacks).boxed(),
        asks.boxed(),
        timer(plane.clone(), session.clone()),
        end.into_stream().boxed(),
    ]);
    if let Some(pki) = &plane.access.pki {
        let changes = WatchStream::from_changes(pki.changes());
        all.push(changes.map(|_| Trigger::Authority).boxed());
    }
    all
}

fn state<T: Clone + Send + Sync + 'static>(value: &watch::Sender<T>) -> Source {
    let changes = WatchStream::from_changes(value.subscribe());
    changes.map(|_| Trigger::State).boxed()
}

/// A heartbeat or a tick at least every [`QUIET`]. The first heartbeat measures the round trip soon.
fn timer(plane: Arc<Plane>, session: Arc<Session>) -> Source {
    let start = (plane, session, QUIET, None::<Instant>);
    let timer = unfold(start, |(plane, session, wait, due)| async move {
        sleep(wait).await;
        let silent = plane.clock.now().since(session.heard());
        let is_measured = due.is_some_and(|at| Instant::now() < at);
        let again = due.map_or(CONFIRMED, |_| MEASURED);
        let (trigger, wait, due) = match silent < QUIET && is_measured {
            true => (Trigger::Tick, QUIET - silent, due),
            false => (Trigger::Ping, HEARTBEAT, Some(Instant::now() + again)),
        };
        Some((trigger, (plane, session, wait, due)))
    });
    timer.boxed()
}
