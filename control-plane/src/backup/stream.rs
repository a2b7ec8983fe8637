//! Backups on one agent's stream: first it hands in its own, if that may have news; then it gets each new one.

use std::{future::ready, sync::Arc, time::Duration};

use breaker_core::AgentId;
use bytes::Bytes;
use futures_util::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use prost::Message;
use rampmeter_api::{PlaneMessage, v1};
use tokio::{
    sync::{SemaphorePermit, mpsc, oneshot},
    time::{sleep, timeout},
};
use tokio_stream::wrappers::{ReceiverStream, WatchStream};

use super::Outline;
use crate::plane::Plane;

/// The longest that an agent goes on with what it holds, while its backup is not merged.
const HELD_BACK: Duration = Duration::from_secs(10);

/// The longest that it waits to be asked: those before it may never answer.
const QUEUED: Duration = Duration::from_secs(3);

/// What the writing half has to do.
pub(crate) enum Step {
    Send(Bytes),
    /// The agent may be told what is decided.
    Release,
}

/// The exchange with one agent.
pub(crate) struct Exchange {
    /// The agent may know better than this replica, so it is told nothing before [`Step::Release`].
    pub(crate) holds_back: bool,
    pub(crate) steps: BoxStream<'static, Step>,
}

impl Exchange {
    /// `digest` is from the hello; `None`: the agent keeps no backups. The reading half passes on its `answer`.
    pub(crate) fn new(
        plane: &Arc<Plane>,
        agent: &AgentId,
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
        if let Some(held) = plane.backups.known(&digest) {
            return at_once(updates(plane, held));
        }
        let (plane, agent) = (plane.clone(), agent.clone());
        let (sender, steps) = mpsc::channel(1);
        // A task, as the stream of an agent that does not read is not polled.
        let merging = tokio::spawn(async move {
            let handed_in = tokio::select! {
                biased;
                () = sender.closed() => None,
                handed_in = ask(&plane, &digest, &sender, answer) => handed_in,
            };
            if let Some((backup, _turn)) = handed_in {
                super::restore(&plane, &agent, &backup).await;
            }
            let _ = sender.send(Step::Release).await;
            updates(&plane, plane.backups.known(&digest).unwrap_or_default())
        });
        let updates = merging.map(stream::iter).flatten_stream().flatten();
        let at_last = sleep(HELD_BACK).map(|()| Step::Release).into_stream();
        Self {
            holds_back: true,
            steps: stream::select(ReceiverStream::new(steps).chain(updates), at_last).boxed(),
        }
    }
}

/// The agent's backup, with its turn among those that are asked. `None`: it is known by now, or the stream has ended.
async fn ask<'a>(
    plane: &'a Plane,
    digest: &[u8],
    steps: &mpsc::Sender<Step>,
    answer: oneshot::Receiver<Box<v1::Backup>>,
) -> Option<(Box<v1::Backup>, Option<SemaphorePermit<'a>>)> {
    let backups = &plane.backups;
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
    let mut message = PlaneMessage::default();
    message.backup_request = Some(v1::BackupRequest::default());
    steps
        .send(Step::Send(message.encode_to_vec().into()))
        .await
        .ok()?;
    Some((answer.await.ok()?, turn.ok().and_then(Result::ok)))
}

/// The newest backup and each later one. Even the same one is sent, as its signature is fresher.
fn updates(plane: &Plane, mut held: Outline) -> BoxStream<'static, Step> {
    let newest = WatchStream::new(plane.backups.newest.subscribe()).filter_map(ready);
    let update = move |backup: Arc<v1::Backup>| {
        let mut message = PlaneMessage::default();
        message.backup = Some(without_held(&backup, &held).into());
        held = Outline::of(&backup);
        Step::Send(message.encode_to_vec().into())
    };
    newest.map(update).boxed()
}

fn without_held(backup: &v1::Backup, held: &Outline) -> v1::Backup {
    let mut sent = v1::Backup::default();
    (sent.digest, sent.fleet) = (backup.digest.clone(), backup.fleet.clone());
    (sent.signature, sent.certificate) = (backup.signature.clone(), backup.certificate.clone());
    for whole in &backup.parts {
        let mut part = v1::BackupPart::default();
        (part.kind, part.digest) = (whole.kind.clone(), whole.digest.clone());
        if !held.parts.contains(&whole.digest) {
            part.records.clone_from(&whole.records);
        }
        sent.parts.push(part);
    }
    sent
}
