//! Clients of several protocols that send requests continuously and record failures. Tests use them
//! to check that clients do not notice a change.

pub(crate) mod websocket;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use e2e::{eventually, get, settled};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Endpoint, Server};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

/// The maximum time to wait for a number of requests to complete on a busy machine.
const SOON: Duration = Duration::from_secs(60);

/// The pause between two requests of one client.
pub(crate) const PAUSE: Duration = Duration::from_millis(5);

/// The name of a kind of client.
pub(crate) type Kind = &'static str;

/// Clients that open a new HTTP/1.1 connection for each request.
const FRESH: Kind = "fresh";

/// gRPC clients, for which the agent uses HTTP/2 on both sides.
const GRPC: Kind = "gRPC";

/// Clients that exchange messages with a WebSocket echo server.
pub(crate) const WEBSOCKET: Kind = "WebSocket";

/// The shared counters and stop flag of all clients.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// The number of completed requests for each kind of client.
    served: Mutex<BTreeMap<Kind, u64>>,
    goodbyes: AtomicU64,
    failed: Mutex<Vec<String>>,
    stopped: AtomicBool,
}

impl Traffic {
    /// Starts four clients of each kind.
    pub(crate) fn start(self: &Arc<Self>, address: SocketAddr) {
        for _ in 0..4 {
            self.client(FRESH, fresh(self.clone(), address));
            self.client(GRPC, grpc(self.clone(), address));
            self.client(WEBSOCKET, websocket::client(self.clone(), address));
        }
    }

    /// Spawns one client of the given kind. The client must stop once `is_stopped` returns true.
    pub(crate) fn client(&self, kind: Kind, work: impl Future<Output = ()> + Send + 'static) {
        self.served.lock().entry(kind).or_default();
        tokio::spawn(work);
    }

    /// Waits until every kind of client has completed `count` more requests.
    pub(crate) async fn more(&self, count: u64) {
        let before = self.served();
        eventually("traffic", SOON, || async {
            let now = self.served();
            settled(
                before
                    .iter()
                    .all(|(kind, before)| now[kind] >= before + count),
            )
        })
        .await;
    }

    pub(crate) fn stop(&self) {
        self.stopped.store(true, Relaxed);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Relaxed)
    }

    fn served(&self) -> BTreeMap<Kind, u64> {
        self.served.lock().clone()
    }

    /// Returns the number of completed requests for each kind of client, and the failures.
    pub(crate) fn result(&self) -> (BTreeMap<Kind, u64>, Vec<String>) {
        (self.served(), self.failed.lock().clone())
    }

    /// Returns the number of WebSockets that were closed with GOING_AWAY.
    pub(crate) fn goodbyes(&self) -> u64 {
        self.goodbyes.load(Relaxed)
    }

    pub(crate) fn goodbye(&self) {
        self.goodbyes.fetch_add(1, Relaxed);
    }

    pub(crate) fn note(&self, kind: Kind, outcome: anyhow::Result<()>) {
        match outcome {
            Ok(()) => *self.served.lock().entry(kind).or_default() += 1,
            // A request that is interrupted by the end of the test does not count as a failure.
            Err(_) if self.is_stopped() => {}
            Err(error) => self.failed.lock().push(format!("{kind}: {error:#}")),
        }
    }
}

async fn fresh(traffic: Arc<Traffic>, address: SocketAddr) {
    while !traffic.is_stopped() {
        let outcome = get(address, "/pay/").await.and_then(|reply| {
            anyhow::ensure!(reply.status == 200, "{reply:?}");
            Ok(())
        });
        traffic.note(FRESH, outcome);
        tokio::time::sleep(PAUSE).await;
    }
}

async fn grpc(traffic: Arc<Traffic>, address: SocketAddr) {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("a URL");
    let mut client: HealthClient<Channel> = HealthClient::new(endpoint.connect_lazy());
    while !traffic.is_stopped() {
        let outcome = client.check(HealthCheckRequest::default()).await;
        traffic.note(GRPC, outcome.map(drop).map_err(anyhow::Error::from));
        tokio::time::sleep(PAUSE).await;
    }
}

/// Starts a backend that serves the standard gRPC health service, and returns its address.
pub(crate) async fn grpc_backend() -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let (_, service) = tonic_health::server::health_reporter();
    let server = Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}
