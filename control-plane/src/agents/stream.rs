//! One agent's stream: hello, then two halves. The reading half is a task that takes in what the
//! agent saw. The writing half is the response's body: it makes a message when the connection has
//! taken the last, so a slow agent costs no memory: what it has not read yet is merged in the table.

pub mod asking;
mod hello;
mod hello_limit;
pub mod pace;
mod reading;
mod triggers;
mod writing;

use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Extensions, Response, Status, Streaming};
use tonic_types::StatusExt;

use crate::{
    access::{Peer, Who},
    agents::{
        Session, hosts,
        wire::{self, Inbound, Outbound},
    },
    backup::stream::Exchange,
    plane::Plane,
};

pub use hello_limit::HelloLimit;
pub(super) use writing::Writer;

/// Answers one `Connect` of an agent that is believed.
pub async fn connect(
    plane: Arc<Plane>,
    inbound: Streaming<Inbound>,
) -> Result<Response<ReceiverStream<Outbound>>, Status> {
    let mut writer = connect_from(plane, &Extensions::new(), inbound).await?;
    let (outbound, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Ok(place) = outbound.reserve().await
            && let Some(message) = writer.next().await
        {
            place.send(message);
        }
    });
    Ok(Response::new(ReceiverStream::new(receiver)))
}

/// Answers one `Connect`, by what the request's `extensions` say of its caller.
pub(crate) async fn connect_from(
    plane: Arc<Plane>,
    extensions: &Extensions,
    mut inbound: impl Stream<Item = Result<Inbound, Status>> + Unpin + Send + 'static,
) -> Result<Writer, Status> {
    let (hello, mut first) = hello::receive(&mut inbound).await?;
    let digest = first.backup.take().map(|backup| backup.digest);
    let name = hello.agent.clone();
    let known = extensions.get::<Who>().and_then(Who::known);
    let accepted = hello::accept(&plane, hello, first, known).await;
    if let (Err(status), Some(peer)) = (&accepted, extensions.get::<Peer>()) {
        // One that shall come back later is not refused.
        if status.get_details_retry_info().is_none() {
            let refusals = &plane.access.refusals;
            refusals.note(peer, wire::CONNECT, &hello::shown(&name), status.message());
        }
    }
    let accepted = accepted?;
    let session = accepted.session.clone();
    let peer = extensions.get::<Peer>().and_then(Peer::ip);
    hosts::connected(&plane, &session.who.agent, peer);
    // A heartbeat that finds no room is answered by the next one.
    let (heartbeats, to_answer) = mpsc::channel(1);
    let (mut refusal, refused) = oneshot::channel();
    let (backup, handed_in) = oneshot::channel();
    let backups = Exchange::new(&plane, &session.who.agent, digest, handed_in);
    let writer = Writer::new(plane.clone(), accepted, to_answer, refused, backups);
    tokio::spawn(async move {
        let end = tokio::select! {
            biased;
            end = reading::run(&plane, &session, inbound, heartbeats, backup) => end,
            () = refusal.closed() => reading::End::Lost,
        };
        leave(&plane, &session, &end);
        if let reading::End::Refused(status) = end {
            // A peer that is gone needs no explanation.
            let _ = refusal.send(status);
        }
    });
    Ok(writer)
}

fn leave(plane: &Plane, session: &Session, end: &reading::End) {
    if matches!(end, reading::End::Silent) {
        session.lose();
    }
    forget(plane, session, matches!(end, reading::End::Goodbye));
    tracing::info!(agent = %session.who.agent, pop = %session.who.pop, %end, "an agent left");
}

/// Removes an agent whose stream has ended, with its figures.
pub(crate) fn forget(plane: &Plane, session: &Session, goodbye: bool) {
    plane.agents.leave(session, goodbye);
    if goodbye {
        plane.rollouts.note_goodbye(session);
    }
    // Unless it has a newer stream already.
    if plane.agents.get(&session.who.agent).is_none() {
        plane.figures.forget(&session.who.agent);
    }
}
