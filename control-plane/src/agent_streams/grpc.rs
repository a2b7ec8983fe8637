//! Implements the gRPC `AgentService` by hand, so that it can send already encoded messages. Each
//! decision change is then encoded once and shared by all agents' streams, whereas the generated
//! gRPC server would encode the change again for every stream.
//!
//! After the `Hello` handshake, a stream has two halves.
//! The reading half is a task that processes the agent's reports. The writing half is the response
//! body, which creates a message only when the connection has accepted the previous one. A slow
//! agent therefore uses no extra memory, because its unsent updates are merged in the decision
//! table.

mod requests;

use std::{
    pin::Pin,
    sync::Arc,
    task::{self, ready},
};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::Stream;
use http::{HeaderMap, HeaderValue, header};
use hyper::body::{Body, Frame};
use prost::Message;
use rampmeter_api::{compression::Bases, v1};
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Extensions, Status};
use tonic_types::StatusExt;

use self::requests::MESSAGE_LIMIT;
use super::{StreamContext, handshake, receive_reports, send_decisions::Writer};
use crate::{
    auth::{Peer, Who},
    decisions::DecisionContext,
    recovery::backup::stream::Exchange,
    state::{hosts, peers::roster, sessions::Session, tasks},
};

pub(crate) use self::requests::Messages;

/// The maximum size of an agent's report, in bytes. This is enough for an agent that reports a full
/// window of outcomes for a few thousand backends once per second.
pub(crate) const REPORT_LIMIT: usize = 256 << 10;

/// The length of the prefix before each gRPC message: a compression flag and the message length.
const PREFIX: usize = 5;

/// A gRPC message of up to this many bytes is copied into one frame together with its length
/// prefix. A larger message is sent separately from its prefix, to avoid the copy.
const COPIED: usize = 4 << 10;

/// The path of `Connect`, the only call of `AgentService`.
pub(crate) const CONNECT: &str = "/rampmeter.v1.AgentService/Connect";

/// A decoded message from an agent.
#[derive(Debug)]
pub(crate) struct Inbound {
    /// The size of the encoded message, in bytes.
    pub size: usize,
    /// The main message. If it is a `Hello`, the agent's decisions are left out, because they are
    /// decoded later.
    pub message: Option<v1::connect_request::Message>,
    /// The agent's report on the requests that it rejected or moved to another region outside the
    /// control plane's failover plan.
    pub(crate) diversions: Option<v1::DiversionsReport>,
    /// How long requests waited at each backend. Sent together with a report.
    pub(crate) waits: Vec<v1::WaitsReport>,
    /// The statistics by endpoint, and by route and method.
    pub(crate) attempts: Vec<v1::AttemptsReport>,
    /// The agent's report on how much of the fleet-wide limits it has used.
    pub(crate) usage: Option<v1::UsageReport>,
    /// The agent's confirmations of switches, and its role checks.
    pub(crate) write_regions: Option<Box<v1::WriteRegionsReport>>,
    /// The digest of a backup that the agent has just received.
    pub(crate) received_backup: Vec<u8>,
    /// The agent's description of its machine.
    pub(crate) host: Option<v1::HostReport>,
    /// The backup of control plane state that the agent keeps. In a `Hello` message, this holds
    /// only the backup's digest.
    pub(crate) backup: Option<Box<v1::Backup>>,
    /// The encoded bytes of the stream's first message, or empty for any later message. They are
    /// kept so that [`held`](Self::held) can extract the agent's decisions later.
    whole: Bytes,
}

impl Inbound {
    /// Decodes the first message of an agent's stream, which should be a `Hello`. The decisions in
    /// the `Hello` are left undecoded until the agent has been admitted.
    pub(crate) fn first(whole: Bytes) -> Result<Self, Status> {
        let first = FirstRequest::decode(&whole[..]).map_err(unreadable)?;
        let hello = first.hello.map(v1::Hello::from);
        Ok(Self {
            size: whole.len(),
            message: hello.map(v1::connect_request::Message::Hello),
            diversions: None,
            waits: Vec::new(),
            attempts: Vec::new(),
            write_regions: None,
            received_backup: Vec::new(),
            usage: None,
            host: None,
            backup: first.backup,
            whole,
        })
    }

    /// Decodes any message after the first of a stream, whose earlier patches are in `bases`.
    pub(crate) fn later(bytes: &[u8], bases: &mut Bases) -> Result<Self, Status> {
        let mut request = v1::ConnectRequest::decode(bytes).map_err(unreadable)?;
        let mut size = bytes.len();
        if let Some(patch) = request.patch.take() {
            // A patch of any other kind stays in memory as a base.
            let limit = match patch.kind() {
                v1::PatchKind::Unspecified => MESSAGE_LIMIT,
                _ => 2 * REPORT_LIMIT,
            };
            (request, size) = bases.unpack(&patch, limit).map_err(unreadable)?;
        }
        Ok(Self {
            size,
            message: request.message,
            diversions: request.diversions,
            waits: request.waits,
            attempts: request.attempts,
            write_regions: request.write_regions,
            received_backup: request.received_backup,
            usage: request.usage,
            host: request.host,
            backup: request.backup,
            whole: Bytes::new(),
        })
    }

    /// Extracts the decisions from the agent's `Hello`. This work is deferred until the agent has
    /// been admitted.
    pub(super) fn held(&self) -> Result<HeldDecisions, Status> {
        let request = FirstRequestHeld::decode(self.whole.clone()).map_err(unreadable)?;
        Ok(request.hello.unwrap_or_default())
    }
}

/// The backend and service decisions that an agent sends in its `Hello` (the fields `held` and
/// `held_services`), with each decision still encoded. All agents of a fleet send the same
/// thousands of decisions, so known ones are recognised by their bytes instead of being decoded.
#[derive(Clone, PartialEq, Message)]
pub(super) struct HeldDecisions {
    #[prost(bytes = "bytes", repeated, tag = "6")]
    pub(super) backends: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "8")]
    pub(super) services: Vec<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
struct FirstRequestHeld {
    #[prost(message, optional, tag = "1")]
    hello: Option<HeldDecisions>,
}

/// A reduced form of `ConnectRequest` for decoding an agent's first message cheaply. It skips the
/// agent's decisions, which are the large part of the `Hello`.
#[derive(Clone, PartialEq, Message)]
struct FirstRequest {
    #[prost(message, optional, tag = "1")]
    hello: Option<SmallHello>,
    #[prost(message, optional, boxed, tag = "11")]
    backup: Option<Box<v1::Backup>>,
}

/// An agent's `Hello` message without the decisions (`held` and `held_services`), which are large
/// and are decoded only after the agent has been admitted.
#[derive(Clone, PartialEq, Message)]
struct SmallHello {
    #[prost(string, tag = "1")]
    agent: String,
    #[prost(string, tag = "2")]
    instance: String,
    #[prost(string, tag = "3")]
    pop: String,
    #[prost(string, tag = "4")]
    version: String,
    #[prost(uint64, tag = "5")]
    config_revision: u64,
    #[prost(string, tag = "7")]
    address: String,
    #[prost(string, tag = "9")]
    fleet: String,
    #[prost(fixed64, tag = "10")]
    config_hash: u64,
    #[prost(bool, tag = "11")]
    reads_patches: bool,
}

impl From<SmallHello> for v1::Hello {
    fn from(small: SmallHello) -> Self {
        Self {
            agent: small.agent,
            instance: small.instance,
            pop: small.pop,
            version: small.version,
            config_revision: small.config_revision,
            held: Vec::new(),
            address: small.address,
            held_services: Vec::new(),
            fleet: small.fleet,
            config_hash: small.config_hash,
            reads_patches: small.reads_patches,
        }
    }
}

/// An item of the stream to an agent: an encoded `ConnectResponse`, or the error that ends the
/// stream.
pub(crate) type Outbound = Result<Bytes, Status>;

pub(crate) async fn connect(
    ctx: Arc<StreamContext>,
    request: http::Request<tonic::body::Body>,
) -> Result<http::Response<tonic::body::Body>, Status> {
    if request.uri().path() != CONNECT {
        let only = "AgentService has only one call, Connect";
        return Err(Status::unimplemented(only));
    }
    check_encoding(request.headers())?;
    let (head, body) = request.into_parts();
    let inbound = requests::of_agent(body);
    let outbound = start(ctx, &head.extensions, inbound).await?;
    Ok(response(outbound))
}

pub(crate) fn check_encoding(headers: &HeaderMap) -> Result<(), Status> {
    if headers
        .get("grpc-encoding")
        .is_some_and(|encoding| encoding != "identity")
    {
        Err(Status::unimplemented(
            "compressed messages are not supported",
        ))
    } else {
        Ok(())
    }
}

/// Builds the HTTP response of a streaming gRPC call from its encoded messages.
pub(crate) fn response(
    outbound: impl Stream<Item = Outbound> + Unpin + Send + 'static,
) -> http::Response<tonic::body::Body> {
    let answer = Answer {
        outbound,
        rest: None,
        ended: false,
    };
    let mut response = http::Response::new(tonic::body::Body::new(answer));
    let kind = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

/// A response body that frames gRPC messages and ends with the gRPC status. It replaces tonic's
/// encoder to save memory: that encoder keeps a buffer as large as the largest message for each
/// agent, whereas this body keeps no buffer between messages.
struct Answer<S> {
    outbound: S,
    /// A large message whose prefix has been sent, and whose content is sent next.
    rest: Option<Bytes>,
    ended: bool,
}

impl<S: Stream<Item = Outbound> + Unpin> Body for Answer<S> {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
    ) -> task::Poll<Option<Result<Frame<Bytes>, !>>> {
        if let Some(rest) = self.rest.take() {
            return task::Poll::Ready(Some(Ok(Frame::data(rest))));
        }
        if self.ended {
            return task::Poll::Ready(None);
        }
        let next = ready!(Pin::new(&mut self.outbound).poll_next(context));
        let status = match next {
            Some(Ok(message)) => {
                let (first, rest) = framed(message);
                self.rest = rest;
                return task::Poll::Ready(Some(Ok(Frame::data(first))));
            }
            Some(Err(status)) => status,
            None => Status::new(Code::Ok, ""),
        };
        self.ended = true;
        let mut trailers = HeaderMap::new();
        if status.add_header(&mut trailers).is_err() {
            trailers.insert("grpc-status", HeaderValue::from(status.code() as i32));
        }
        task::Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

/// Adds the gRPC length prefix to a message. A small message is copied behind the prefix, and the
/// second value is `None`. For a large message, the prefix and the message are returned as two
/// values, so that the message stays shared with other streams instead of being copied.
fn framed(message: Bytes) -> (Bytes, Option<Bytes>) {
    let size = message.len();
    let copied = size <= COPIED;
    let mut first = BytesMut::with_capacity(PREFIX + if copied { size } else { 0 });
    first.put_u8(0);
    // Write the message's length. The fallback value is never used, because no message comes near 4
    // GiB.
    first.put_u32(u32::try_from(size).unwrap_or(u32::MAX));
    if copied {
        first.put(message);
        (first.freeze(), None)
    } else {
        (first.freeze(), Some(message))
    }
}

fn unreadable(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(format!(
        "cannot decode the message as a ConnectRequest: {error}"
    ))
}

/// Opens an agent's stream for a gRPC `Connect` call, and returns the messages to send to the
/// agent. The agent's address and authenticated identity are taken from the request's `extensions`.
pub(crate) async fn start(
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
            refusals.note(peer, CONNECT, &handshake::shown(&name), status.message());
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
    let agent = (&session.who.agent, accepted.reads_patches);
    let backups = Exchange::new(Arc::clone(&ctx), agent, digest, handed_in);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_decisions_in_a_hello_are_left_for_later() {
        let hello = v1::Hello {
            agent: "a1".to_owned(),
            instance: "i1".to_owned(),
            pop: "fra1".to_owned(),
            version: "1.2.3".to_owned(),
            config_revision: 7,
            held: vec![v1::Decision {
                backend: "pay/east".to_owned(),
                ..v1::Decision::default()
            }],
            address: "10.0.0.1:8080".to_owned(),
            held_services: vec![v1::ServiceDecision {
                service: "pay".to_owned(),
                ..v1::ServiceDecision::default()
            }],
            fleet: "f1".to_owned(),
            config_hash: 9,
            reads_patches: true,
        };
        let message = v1::connect_request::Message::Hello(hello.clone());
        let request = v1::ConnectRequest::from(message);
        let whole = Bytes::from(request.encode_to_vec());
        let first = FirstRequest::decode(whole.clone()).expect("valid");
        let small = v1::Hello::from(first.hello.expect("a hello"));
        let without = v1::Hello {
            held: Vec::new(),
            held_services: Vec::new(),
            ..hello.clone()
        };
        assert_eq!(small, without);
        let inbound = Inbound {
            size: whole.len(),
            message: None,
            diversions: None,
            waits: Vec::new(),
            attempts: Vec::new(),
            write_regions: None,
            received_backup: Vec::new(),
            usage: None,
            host: None,
            backup: None,
            whole,
        };
        let held = inbound.held().expect("valid");
        assert_eq!(held.backends, [hello.held[0].encode_to_vec()]);
        assert_eq!(held.services, [hello.held_services[0].encode_to_vec()]);
    }
}
