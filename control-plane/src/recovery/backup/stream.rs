//! Exchanges backups on one agent's stream. The agent first uploads its own backup if this replica
//! does not know it, and then receives each new backup.

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use fleet_rules::AgentId;
use futures_util::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use prost::Message;
use rampmeter_api::v1;
use tokio::{
    sync::{SemaphorePermit, mpsc, oneshot},
    time::{sleep, timeout},
};
use tokio_stream::wrappers::{ReceiverStream, WatchStream};

use super::{Backups, Outline};
use crate::{recovery::RecoveryContext, state::tasks};

/// The longest time that decisions are withheld from an agent while its backup is being merged.
const HELD_BACK: Duration = Duration::from_secs(10);

/// The maximum time that an agent waits for its turn to upload its backup. The wait is limited
/// because the agents ahead of it may never respond.
const QUEUED: Duration = Duration::from_secs(3);

/// An instruction from the backup exchange to the task that writes messages to the agent.
pub(crate) enum Step {
    Send(Bytes),
    /// Send this message, which has a whole backup, as a patch against the previous one.
    Patch(Bytes),
    /// Stop withholding decisions from the agent, because its backup has been merged or the wait
    /// for that has ended.
    Release,
}

/// The backup exchange with one agent.
pub(crate) struct Exchange {
    /// Whether decisions are withheld from the agent until [`Step::Release`]. They are withheld
    /// while the agent may hold a backup that is newer than this replica's state.
    pub(crate) holds_back: bool,
    pub(crate) steps: BoxStream<'static, Step>,
}

impl Exchange {
    /// Starts the backup exchange with an agent. `digest` identifies the backup that the agent
    /// announced in its `Hello`, and is `None` if the agent keeps no backups. If the agent uploads
    /// its backup, the task that reads the agent's messages delivers it through `answer`.
    pub(crate) fn new(
        ctx: Arc<RecoveryContext>,
        (agent, reads_patches): (&AgentId, bool),
        digest: Option<Vec<u8>>,
        answer: oneshot::Receiver<Box<v1::Backup>>,
    ) -> Self {
        let at_once = |steps| Self {
            holds_back: false,
            steps,
        };
        let Some(digest) = digest else {
            return at_once(stream::empty().boxed());
        };
        if let Some(held) = ctx.backups.known(&digest) {
            return at_once(updates(&ctx.backups, held, reads_patches));
        }

        let agent = agent.clone();
        let (sender, steps) = mpsc::channel(1);
        // Request and merge the agent's backup in a separate task, because the stream of steps is
        // not polled while the agent is not reading from its connection.
        let (merged, merging) = oneshot::channel();
        tasks::spawn(async move {
            let handed_in = tokio::select! {
                biased;
                () = sender.closed() => None,
                handed_in = ask(ctx.as_ref(), &digest, &sender, answer) => handed_in,
            };
            if let Some((backup, _turn)) = handed_in {
                super::restore(ctx.as_ref(), &agent, &backup).await;
            }
            let _ = sender.send(Step::Release).await;
            let held = ctx.backups.known(&digest).unwrap_or_default();
            // Sending fails only if the stream has ended.
            let _ = merged.send(updates(&ctx.backups, held, reads_patches));
        });
        let updates = merging.map(stream::iter).flatten_stream().flatten();
        let at_last = sleep(HELD_BACK).map(|()| Step::Release).into_stream();
        Self {
            holds_back: true,
            steps: stream::select(ReceiverStream::new(steps).chain(updates), at_last).boxed(),
        }
    }
}

/// Requests the agent's backup, and returns it with the permit that limits concurrent uploads.
/// Returns `None` if the backup has become known in the meantime, or the stream has ended.
async fn ask<'a>(
    ctx: &'a RecoveryContext,
    digest: &[u8],
    steps: &mpsc::Sender<Step>,
    answer: oneshot::Receiver<Box<v1::Backup>>,
) -> Option<(Box<v1::Backup>, Option<SemaphorePermit<'a>>)> {
    let backups = &ctx.backups;
    backups
        .newest
        .subscribe()
        .wait_for(Option::is_some)
        .await
        .ok()?;
    let turn = timeout(QUEUED, backups.asking.acquire()).await;
    if backups.known(digest).is_some() {
        return None;
    }
    let message = v1::ConnectResponse {
        backup_request: Some(v1::BackupRequest::default()),
        ..Default::default()
    };
    steps
        .send(Step::Send(message.encode_to_vec().into()))
        .await
        .ok()?;
    Some((answer.await.ok()?, turn.ok().and_then(Result::ok)))
}

/// Streams the newest backup and every later one to an agent. The newest backup is sent even if the agent has
/// it, so that the agent gets a more recent signature. A backup that is not sent as a patch omits the contents
/// of the parts that the agent holds.
fn updates(backups: &Backups, mut held: Outline, reads_patches: bool) -> BoxStream<'static, Step> {
    let newest = WatchStream::new(backups.newest.subscribe()).filter_map(ready);
    let encode = |backup: v1::Backup| {
        let message = v1::ConnectResponse {
            backup: Some(backup.into()),
            ..Default::default()
        };
        Bytes::from(message.encode_to_vec())
    };
    let update = move |backup: Arc<v1::Backup>| {
        let before = std::mem::replace(&mut held, Outline::of(&backup));
        if reads_patches && before.digest != backup.digest {
            Step::Patch(encode(Arc::unwrap_or_clone(backup)))
        } else {
            Step::Send(encode(without_held(&backup, &before)))
        }
    };
    newest.map(update).boxed()
}

fn without_held(backup: &v1::Backup, held: &Outline) -> v1::Backup {
    let mut sent = v1::Backup {
        digest: backup.digest.clone(),
        fleet: backup.fleet.clone(),
        signature: backup.signature.clone(),
        certificate: backup.certificate.clone(),
        ..Default::default()
    };
    for whole in &backup.parts {
        let mut part = v1::BackupPart {
            kind: whole.kind.clone(),
            digest: whole.digest.clone(),
            ..Default::default()
        };
        if !held.parts.contains(&whole.digest) {
            part.records.clone_from(&whole.records);
        }
        sent.parts.push(part);
    }
    sent
}
