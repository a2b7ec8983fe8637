//! Runs one agent's bidirectional stream. After the `Hello` handshake, the stream has two halves.
//!
//! The reading half is a task that processes the agent's reports. The writing half is the response
//! body, which creates a message only when the connection has accepted the previous one. A slow
//! agent therefore uses no extra memory, because its unsent updates are merged in the decision
//! table.

use std::sync::Arc;

use futures_util::Stream;
use tokio::sync::{mpsc, oneshot};
use tonic::{Extensions, Status};
use tonic_types::StatusExt;

use super::{
    StreamContext,
    grpc::{self, Inbound},
    handshake, receive_reports,
    send_decisions::Writer,
};
use crate::{
    auth::{Peer, Who},
    decisions::DecisionContext,
    recovery::backup::stream::Exchange,
    state::{hosts, peers::roster, sessions::Session, tasks},
};

/// Opens an agent's stream for a gRPC `Connect` call, and returns the messages to send to the
/// agent. The agent's address and authenticated identity are taken from the request's `extensions`.
pub(crate) async fn connect(
    ctx: Arc<StreamContext>,
    extensions: &Extensions,
    mut inbound: impl Stream<Item = Result<Inbound, Status>> + Unpin + Send + 'static,
) -> Result<Writer, Status> {
    let (hello, mut first) = handshake::receive(&mut inbound).await?;
    let digest = first.backup.take().map(|backup| backup.digest);
    let name = hello.agent.clone();
    let known = extensions.get::<Who>().and_then(Who::known);
    let accepted = handshake::accept(&ctx, hello, first, known).await;
    if let (Err(status), Some(peer)) = (&accepted, extensions.get::<Peer>()) {
        // Add the agent to the list of rejected agents, unless the error only tells it to retry
        // later.
        if status.get_details_retry_info().is_none() {
            let refusals = &ctx.auth.access.refusals;
            refusals.note(
                peer,
                grpc::CONNECT,
                &handshake::shown(&name),
                status.message(),
            );
        }
    }
    let accepted = accepted?;
    let session = accepted.session.clone();
    let peer = extensions.get::<Peer>().and_then(Peer::ip);
    hosts::connected(ctx.as_ref(), &session.who.agent, peer);
    // This channel holds the agent's heartbeats until they are responded to. A capacity of one is
    // enough: if a second heartbeat is dropped, the response to the first still shows the agent
    // that this replica is alive.
    let (heartbeats, to_answer) = mpsc::channel(1);
    let (mut refusal, refused) = oneshot::channel();
    let (backup, handed_in) = oneshot::channel();
    let backups = Exchange::new(Arc::clone(&ctx), &session.who.agent, digest, handed_in);
    let writer = Writer::new(ctx.clone(), accepted, to_answer, refused, backups);
    tasks::spawn(async move {
        let end = tokio::select! {
            biased;
            end = receive_reports::run(&ctx, &session, inbound, heartbeats, backup) => end,
            () = refusal.closed() => receive_reports::End::Lost,
        };
        leave(ctx.as_ref(), &session, &end);
        if let receive_reports::End::Refused(status) = end {
            // Pass the error to the stream's writing half, which sends it to the agent. A failure
            // is ignored, because it means that the agent has already disconnected.
            let _ = refusal.send(status);
        }
    });
    Ok(writer)
}

fn leave(ctx: &DecisionContext, session: &Session, end: &receive_reports::End) {
    if matches!(end, receive_reports::End::Silent) {
        session.lose();
    }
    forget(ctx, session, matches!(end, receive_reports::End::Goodbye));
    tracing::info!(agent = %session.who.agent, pop = %session.who.pop, %end, "an agent disconnected");
}

/// Removes an agent whose stream has ended, and discards its statistics.
pub(crate) fn forget(ctx: &DecisionContext, session: &Session, goodbye: bool) {
    ctx.sessions.leave(session, goodbye);
    if goodbye {
        ctx.rollouts.note_goodbye(session);
        roster::note_goodbye(ctx, &session.who.agent);
    }
    // Discard the agent's statistics, unless the agent has already reconnected on a newer stream.
    if ctx.sessions.get(&session.who.agent).is_none() {
        ctx.statistics.forget(&session.who.agent);
    }
}
