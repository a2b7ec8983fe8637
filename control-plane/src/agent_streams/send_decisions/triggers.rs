//! Defines the triggers: the events, other than new decisions, that cause a message to be sent to
//! an agent. A trigger's source is polled only after it has signalled a change, so that sending a
//! decision to thousands of agents does not also poll all these sources.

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
    agent_streams::StreamContext,
    recovery::backup::stream::Step,
    state::sessions::{Session, TrialGrant, health_checks::Assignment},
};

/// How long an agent may be silent before the control plane sends it a heartbeat. The time is short
/// enough for the agent to respond before it would be considered lost.
const QUIET: Duration = Duration::from_secs(2);

/// The interval at which every agent is sent a heartbeat, to measure the round-trip time.
const MEASURED: Duration = Duration::from_secs(10);

/// The delay between the first and second heartbeats that measure the round-trip time to a newly
/// connected agent. The second measurement confirms the first.
const CONFIRMED: Duration = Duration::from_secs(4);

/// The interval between heartbeats to an agent that does not respond.
const HEARTBEAT: Duration = Duration::from_secs(1);

pub(super) enum Trigger {
    /// State that the agent's stream depends on has changed, in one of these ways:
    ///
    /// * The configuration, a rollout or the fleet's identity changed.
    /// * Decisions became ready to send.
    /// * The agent must disconnect.
    State,
    /// The trusted CAs have changed, so the agent must be sent the new list.
    Authority,
    Probes(Option<Arc<Assignment>>),
    Trial(TrialGrant),
    Quotas,
    Allowances,
    /// The list of drained endpoints was loaded or has changed, and must be sent to the agent.
    DrainedEndpoints,
    /// The list of traffic splits that were rolled back was loaded or has changed, and must be sent
    /// to the agent.
    Rollbacks,
    /// The fleet's ejections have changed, or must be confirmed.
    Ejections,
    /// A write region or a role check has changed.
    WriteRegions,
    Backup(Step),
    /// The status of this replica was loaded or has changed.
    ReplicaStatus,
    /// The agent should be asked to report immediately.
    Ask,
    /// It is time to send a heartbeat to the agent.
    Ping,
    /// The agent sent a heartbeat with this nonce, which needs a response.
    Pong(u64),
    /// A periodic check for decision changes that are not urgent enough to wake the stream.
    Tick,
    /// The task that reads the agent's messages has ended, so the stream must close. Holds an error
    /// status if that task rejected a message.
    End(Option<Box<Status>>),
}

type Source = BoxStream<'static, Trigger>;

pub(super) type Triggers = SelectAll<Source>;

/// Returns a combined stream of all the events, other than new decisions, that cause a message to
/// be sent to this agent.
pub(super) fn all(
    ctx: &Arc<StreamContext>,
    session: &Arc<Session>,
    granted: mpsc::Receiver<TrialGrant>,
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
    let drained = once_known(&ctx.journal.drains_changed);
    let rollbacks = once_known(&ctx.journal.splits_changed);
    let end = refused.map(|status| Trigger::End(status.ok().map(Box::new)));
    let mut all = Triggers::from_iter([
        state(&ctx.active_config),
        state(&ctx.rollouts.changed),
        state(&ctx.settled),
        state(&ctx.fleet_identity),
        state(&ctx.shutting_down),
        state(&session.dismissed),
        probes.map(Trigger::Probes).boxed(),
        ReceiverStream::new(granted).map(Trigger::Trial).boxed(),
        ReceiverStream::new(heartbeats).map(Trigger::Pong).boxed(),
        quotas.boxed(),
        allowances.boxed(),
        drained.map(|_| Trigger::DrainedEndpoints).boxed(),
        rollbacks.map(|_| Trigger::Rollbacks).boxed(),
        WatchStream::new(ctx.replica_status.subscribe())
            .map(|_| Trigger::ReplicaStatus)
            .boxed(),
        WatchStream::new(ctx.ejections.watch())
            .map(|_| Trigger::Ejections)
            .boxed(),
        WatchStream::from_changes(ctx.write_regions.changed.subscribe())
            .map(|_| Trigger::WriteRegions)
            .boxed(),
        asks.boxed(),
        timer(ctx.clone(), session.clone()),
        end.into_stream().boxed(),
    ]);
    if let Some(pki) = &ctx.auth.access.pki {
        let changes = WatchStream::from_changes(pki.changes());
        all.push(changes.map(|_| Trigger::Authority).boxed());
    }
    all
}

fn state<T: Clone + Send + Sync + 'static>(value: &watch::Sender<T>) -> Source {
    let changes = WatchStream::from_changes(value.subscribe());
    changes.map(|_| Trigger::State).boxed()
}

/// Returns the periodic triggers for an agent's stream, at least one every [`QUIET`]. Each trigger
/// either sends a heartbeat or starts a check for non-urgent decision changes. The first one sends
/// a heartbeat, so that the round-trip time is measured early.
fn timer(ctx: Arc<StreamContext>, session: Arc<Session>) -> Source {
    let start = (ctx, session, QUIET, None::<Instant>);
    let timer = unfold(start, |(ctx, session, wait, due)| async move {
        sleep(wait).await;
        let silent = ctx.clock.now().since(session.heard());
        let is_measured = due.is_some_and(|at| Instant::now() < at);
        let again = due.map_or(CONFIRMED, |_| MEASURED);
        let (trigger, wait, due) = if silent < QUIET && is_measured {
            (Trigger::Tick, QUIET - silent, due)
        } else {
            (Trigger::Ping, HEARTBEAT, Some(Instant::now() + again))
        };
        Some((trigger, (ctx, session, wait, due)))
    });
    timer.boxed()
}
