//! Clients that place numbered orders through every agent, and record each outcome.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use e2e::{Agent, Reply};
use http::Request;
use http_body_util::{BodyExt, Empty};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use parking_lot::Mutex;
use test_support::{until, within};
use tokio::task::JoinSet;

const CLIENTS_PER_AGENT: usize = 2;

/// The pause between two orders of one client.
const PAUSE: Duration = Duration::from_millis(200);

/// The ID of the next order.
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// One order and its outcome.
#[derive(Debug)]
pub(super) struct Order {
    pub(super) id: u64,
    agent: SocketAddr,
    pub(super) sent: Instant,
    pub(super) ended: Instant,
    reply: anyhow::Result<Reply>,
}

impl Order {
    async fn place(agent: SocketAddr) -> Self {
        let id = NEXT_ID.fetch_add(1, Relaxed);
        let sent = Instant::now();
        let reply = within("a response", post(format!("http://{agent}/orders/{id}"))).await;
        Self {
            id,
            agent,
            sent,
            ended: Instant::now(),
            reply,
        }
    }

    /// Returns the region that acknowledged the order, or `None` if the order failed.
    pub(super) fn stored_in(&self) -> Option<&str> {
        let reply = self.reply.as_ref().ok()?;
        (reply.status == 201).then(|| reply.header("x-region"))
    }

    /// Returns the region whose application responded, even if with an error.
    pub(super) fn reached(&self) -> Option<&str> {
        let region = self.reply.as_ref().ok()?.header("x-region");
        (!region.is_empty()).then_some(region)
    }
}

/// Sends a POST on a new connection. Unlike `e2e::send`, it waits for as long as a switchover may
/// take on a busy machine.
async fn post(url: String) -> anyhow::Result<Reply> {
    let client = Client::builder(TokioExecutor::new()).build_http();
    let request = Request::post(url).body(Empty::<Bytes>::new())?;
    let (head, body) = client.request(request).await?.into_parts();
    Ok(Reply {
        status: head.status.as_u16(),
        headers: head.headers,
        body: String::from_utf8(body.collect().await?.to_bytes().into())?,
    })
}

/// Running clients.
pub(super) struct Clients {
    agents: BTreeSet<SocketAddr>,
    orders: Arc<Mutex<Vec<Order>>>,
    stopped: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Clients {
    pub(super) fn start(agents: &[Agent]) -> Self {
        let mut clients = Self {
            agents: agents.iter().map(|agent| agent.address).collect(),
            orders: Arc::default(),
            stopped: Arc::default(),
            tasks: JoinSet::new(),
        };
        for &agent in &clients.agents {
            for _ in 0..CLIENTS_PER_AGENT {
                let (orders, stopped) = (clients.orders.clone(), clients.stopped.clone());
                clients.tasks.spawn(async move {
                    while !stopped.load(Relaxed) {
                        let order = Order::place(agent).await;
                        orders.lock().push(order);
                        tokio::time::sleep(PAUSE).await;
                    }
                });
            }
        }
        clients
    }

    /// Waits until `region` has stored `count` more orders from every agent.
    pub(super) async fn store_in(&self, region: &str, count: usize) {
        let before = self.orders.lock().len();
        until(&format!("every agent writes to {region}"), || {
            let orders = self.orders.lock();
            self.agents.iter().all(|agent| {
                let own = orders[before..]
                    .iter()
                    .filter(|order| order.agent == *agent);
                own.filter(|order| order.stored_in() == Some(region))
                    .count()
                    >= count
            })
        })
        .await;
    }

    /// Waits for the orders in flight, and returns all orders in the order in which they ended.
    pub(super) async fn stop(self) -> Vec<Order> {
        self.stopped.store(true, Relaxed);
        self.tasks.join_all().await;
        std::mem::take(&mut self.orders.lock())
    }
}
