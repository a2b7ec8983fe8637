//! The Envoy adapter. An Envoy reports its request counts through `LoadReportingService`. It
//! receives decisions through `RuntimeDiscoveryService`, as a runtime layer (a set of Envoy
//! settings).
//!
//! The names of an Envoy's clusters appear only in its load reports. The load report stream
//! therefore computes the runtime layer, and passes the layer to the same Envoy's runtime stream.
//! Both streams must reach the same replica, which is guaranteed when they share a connection.

mod clusters;
mod layer;
pub(crate) mod load_stats;
mod node;
pub(crate) mod runtime;

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use fleet_config::Kind;
use fleet_rules::ids::ServiceName;
use futures_util::{Stream, TryStreamExt, future::BoxFuture};
use parking_lot::Mutex;
use rampmeter_api::envoy::{STREAM_LOAD_STATS, STREAM_RUNTIME};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, body::Body, server::NamedService};

use self::layer::Layer;
use super::{Message, rate_limit::RateLimit};
use crate::{
    agent_streams::{
        StreamContext,
        grpc::{self, Messages, Outbound},
    },
    auth::{Known, Peer, Who},
    state::{StateContext, shutdown::until_set},
};

/// The maximum size of an Envoy message in bytes, enough for a report on about 10,000 clusters.
const MESSAGE_LIMIT: usize = 1 << 20;

/// The maximum number of messages per second that an Envoy may send on one stream. This is twice
/// the highest rate at which the control plane ever asks an Envoy to report.
const MESSAGES_A_SECOND: u32 = 200;

/// The maximum number of outgoing messages that are queued for one Envoy.
const WAITING: usize = 8;

/// The Envoys that are connected to this replica.
#[derive(Debug, Default)]
pub(crate) struct Envoys {
    /// The minimum interval between an Envoy's load reports, or `None` for the default.
    pub(crate) report_interval: Option<Duration>,
    /// The number of Envoys with an open load report stream.
    reporting: AtomicUsize,
    /// The state shared by each Envoy's two streams (load reports and runtime), keyed by the
    /// Envoy's node ID and IP address.
    pairs: Mutex<HashMap<PairKey, Vec<Weak<Pair>>>>,
}

type PairKey = (String, Option<IpAddr>);

/// The state that one Envoy's load report stream and runtime stream share.
#[derive(Debug, Default)]
struct Pair {
    /// The remote address of whichever Envoy stream opened first (load reports or runtime). When
    /// the second stream opens, it is preferably paired with a stream from this same address.
    connection: Option<SocketAddr>,
    /// Whether the Envoy's load report stream and its runtime stream are open, indexed by [`Role`].
    is_open: [AtomicBool; 2],
    /// The runtime layer (the weights and limits) to send to the Envoy. While this is `None`,
    /// nothing is sent, and the Envoy keeps its previous layer until that layer expires.
    layer: watch::Sender<Option<Layer>>,
    /// For each service whose requests the Envoy rejects for a switch of its write region, the term of
    /// the switch and the time of the Envoy's acknowledgement.
    held: Mutex<BTreeMap<ServiceName, (u64, Instant)>>,
}

#[derive(Debug, Clone, Copy)]
enum Role {
    Reports,
    Runtime,
}

/// A handle to the [`Pair`] that an Envoy's load report stream and runtime stream share. Each
/// stream holds one handle, and dropping the handle marks that stream as closed.
struct Paired(Arc<Pair>, Role);

impl Envoys {
    /// Links a newly opened stream to the same Envoy's other stream, so that the load report stream
    /// and the runtime stream share their state. The two streams must have the same node ID and IP
    /// address. If several streams qualify, one on the same connection is preferred.
    fn pair(&self, id: &str, connection: Option<SocketAddr>, role: Role) -> Paired {
        let mut pairs = self.pairs.lock();
        // When the map is at capacity, remove the entries of Envoys whose streams have closed, so
        // that stale entries do not make the map grow.
        if pairs.len() == pairs.capacity() {
            pairs.retain(|_, known| known.iter().any(|pair| pair.strong_count() > 0));
        }
        let known = pairs
            .entry((id.to_owned(), connection.map(|at| at.ip())))
            .or_default();
        known.retain(|pair| pair.strong_count() > 0);
        let free = known
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|pair| !pair.has(role));
        let pair = free
            .max_by_key(|pair| pair.connection == connection)
            .unwrap_or_else(|| {
                let pair = Arc::new(Pair {
                    connection,
                    ..Pair::default()
                });
                known.push(Arc::downgrade(&pair));
                pair
            });
        pair.is_open[role as usize].store(true, Relaxed);
        if let Role::Reports = role {
            self.reporting.fetch_add(1, Relaxed);
        }
        Paired(pair, role)
    }
}

impl Pair {
    fn has(&self, role: Role) -> bool {
        self.is_open[role as usize].load(Relaxed)
    }

    /// Records that the Envoy has applied `layer`.
    fn acknowledge(&self, layer: &Layer) {
        let mut held = self.held.lock();
        held.retain(|service, (term, _)| layer.switches.get(service) == Some(term));
        for (service, term) in &layer.switches {
            held.entry(service.clone())
                .or_insert((*term, Instant::now()));
        }
    }
}

impl Drop for Paired {
    fn drop(&mut self) {
        if let Role::Reports = self.1 {
            self.0.layer.send_replace(None);
        }
        self.0.is_open[self.1 as usize].store(false, Relaxed);
    }
}

/// The client at the other end of an Envoy stream.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller {
    pub(crate) peer: Option<Peer>,
    /// The identity proved by the client's token or certificate, if it presented one.
    pub(crate) known: Option<Known>,
}

impl Caller {
    fn connection(&self) -> Option<SocketAddr> {
        self.peer.as_ref()?.address
    }
}

/// The incoming messages of an Envoy stream, subject to size and rate limits.
struct Inbound<S> {
    ctx: Arc<StreamContext>,
    messages: S,
    limit: RateLimit,
}

impl<S: Stream<Item = Result<Bytes, Status>> + Unpin> Inbound<S> {
    fn new(ctx: &Arc<StreamContext>, messages: S) -> Self {
        Self {
            ctx: ctx.clone(),
            messages,
            limit: RateLimit::new(MESSAGES_A_SECOND),
        }
    }

    /// Receives and decodes the Envoy's next message. If the stream has closed, or the message is
    /// invalid or exceeds a limit, returns the status with which to end the stream. Cancel safe.
    async fn next<M: prost::Message + Default>(&mut self) -> Result<M, Status> {
        let (result, message) = match self.messages.try_next().await {
            Ok(None) => return Err(Status::ok("")),
            Err(status) if status.code() == Code::OutOfRange => (Message::Oversized, Err(status)),
            Err(status) => return Err(status),
            Ok(Some(_)) if !self.limit.allows() => {
                let why =
                    format!("the Envoy sent more than {MESSAGES_A_SECOND} messages per second");
                (Message::Flooding, Err(Status::resource_exhausted(why)))
            }
            Ok(Some(bytes)) => match M::decode(bytes) {
                Ok(message) => (Message::Taken, Ok(message)),
                Err(error) => (
                    Message::Malformed,
                    Err(Status::invalid_argument(error.to_string())),
                ),
            },
        };
        self.ctx.adapters.count(Kind::Envoy, result);
        message
    }
}

/// Runs a stream handler in a task until it fails, the Envoy disconnects, or this replica shuts
/// down.
fn spawn<F>(
    ctx: Arc<StateContext>,
    run: impl FnOnce(mpsc::Sender<Outbound>) -> F,
) -> ReceiverStream<Outbound>
where
    F: Future<Output = Result<!, Status>> + Send + 'static,
{
    let (outbound, receiver) = mpsc::channel(WAITING);
    let running = run(outbound.clone());
    tokio::spawn(async move {
        let end = tokio::select! {
            biased;
            () = outbound.closed() => return,
            () = until_set(&ctx.shutting_down) => Status::unavailable("this replica is shutting down"),
            Err(status) = running => status,
        };
        // Send the final status to the Envoy. Ignore a full queue, because the Envoy is then not
        // reading and would not see the status anyway.
        let _ = outbound.try_send(Err(end));
    });
    ReceiverStream::new(receiver)
}

fn send(outbound: &mpsc::Sender<Outbound>, message: &impl prost::Message) -> Result<(), Status> {
    let sent = outbound.try_send(Ok(message.encode_to_vec().into()));
    sent.map_err(|_| {
        Status::unavailable("the Envoy is not reading the messages sent on its stream")
    })
}

/// Envoy's runtime discovery service or its load reporting service, in the form that tonic can
/// route to.
#[derive(Clone)]
pub(crate) struct EnvoyServer<const IS_RUNTIME: bool>(pub(crate) Arc<StreamContext>);

impl<const IS_RUNTIME: bool> NamedService for EnvoyServer<IS_RUNTIME> {
    const NAME: &'static str = if IS_RUNTIME {
        "envoy.service.runtime.v3.RuntimeDiscoveryService"
    } else {
        "envoy.service.load_stats.v3.LoadReportingService"
    };
}

impl<const IS_RUNTIME: bool> tower::Service<http::Request<Body>> for EnvoyServer<IS_RUNTIME> {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let answer = answer(self.0.clone(), request).unwrap_or_else(Status::into_http);
        Box::pin(std::future::ready(Ok(answer)))
    }
}

fn answer(
    ctx: Arc<StreamContext>,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Status> {
    grpc::check_encoding(request.headers())?;
    let (head, body) = request.into_parts();
    let caller = Caller {
        peer: head.extensions.get().cloned(),
        known: head.extensions.get().and_then(Who::known).cloned(),
    };
    let messages = Messages::new(body, MESSAGE_LIMIT);
    let outbound = match head.uri.path() {
        STREAM_LOAD_STATS => load_stats::serve(ctx, caller, messages),
        STREAM_RUNTIME => runtime::serve(ctx, caller, messages),
        _ => {
            return Err(Status::unimplemented(
                "only StreamLoadStats and StreamRuntime are supported: use api_type GRPC",
            ));
        }
    };
    Ok(grpc::response(outbound))
}
