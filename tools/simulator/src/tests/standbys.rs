//! Tests connection checks with two replicas and real agents in virtual time. The service has the
//! home region `home`, the standby `near`, and in one test the standby `far`.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    io,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use agent_core::fleet::local::Identity;
use control_plane::{
    simulation::{self, Replica},
    store::ReplicaId,
};
use fleet_config::Endpoint;
use fleet_rules::{AgentId, PopId, Timestamp};
use futures_util::{
    FutureExt, StreamExt, TryStreamExt,
    future::LocalBoxFuture,
    stream::{self, BoxStream},
};
use gateway_agent::simulation::{Agent, Network};
use rampmeter_api::v1::{self, fleet_service_server::FleetService};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream},
    task::{LocalSet, spawn_local},
    time::sleep,
};
use tonic::{Request, Status};

use crate::{
    gateways::{LEAD, paused_runtime, rampmeter::unix_ms},
    model::Clock,
};

const HOME: u16 = 1;
const NEAR: u16 = 2;
const FAR: u16 = 3;

const POPS: usize = 3;

/// The endpoints, by port.
#[derive(Default)]
struct Servers {
    /// The paths from a POP to a port on which connections are refused.
    broken: RefCell<Vec<(usize, u16)>>,
    is_home_failing: Cell<bool>,
    connections: RefCell<BTreeMap<u16, u32>>,
    requests: RefCell<BTreeMap<u16, u32>>,
}

struct Uplink {
    pop: usize,
    servers: Rc<Servers>,
    replica: Arc<Replica>,
    clock: Clock,
}

impl Network for Uplink {
    fn connect(&self, endpoint: &Endpoint) -> LocalBoxFuture<'_, io::Result<DuplexStream>> {
        let (port, servers) = (endpoint.port, self.servers.clone());
        *servers.connections.borrow_mut().entry(port).or_default() += 1;
        if servers.broken.borrow().contains(&(self.pop, port)) {
            return async { Err(io::ErrorKind::ConnectionRefused.into()) }.boxed_local();
        }
        let (ours, theirs) = tokio::io::duplex(4096);
        spawn_local(serve(servers, port, theirs));
        async { Ok(ours) }.boxed_local()
    }

    fn call(
        &self,
        up: BoxStream<'static, v1::ConnectRequest>,
    ) -> BoxStream<'static, Result<v1::ConnectResponse, Status>> {
        let replica = self.replica.clone();
        let down = stream::once(async move { replica.connect(up).await });
        down.try_flatten().boxed()
    }

    fn unix_ms(&self) -> u64 {
        unix_ms(self.clock.now())
    }
}

async fn serve(servers: Rc<Servers>, port: u16, stream: DuplexStream) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await? {
        if line.is_empty() {
            *servers.requests.borrow_mut().entry(port).or_default() += 1;
            let fails = port == HOME && servers.is_home_failing.get();
            let status = if fails { 500 } else { 200 };
            let response = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
            lines.get_mut().write_all(response.as_bytes()).await?;
        }
    }
    Ok(())
}

struct Fleet {
    servers: Rc<Servers>,
    replicas: Vec<Arc<Replica>>,
}

/// Runs `test` on a fleet that gets 20 requests per second. `more` is a line of the service.
/// A backend in the region `pods` uses service discovery.
fn with_fleet<T>(agents: usize, order: &str, more: &str, test: impl AsyncFnOnce(Fleet) -> T) -> T {
    let pops = Vec::from_iter((0..POPS).map(|n| format!("p{n}: {{region_order: [{order}]}}")));
    let backends = order.split(", ").zip([HOME, NEAR, FAR]);
    let backends = Vec::from_iter(backends.map(|(region, port)| {
        let source = (region == "pods").then_some(", kubernetes: {service: shop/pay, port: http}");
        let source = source.unwrap_or_default();
        format!("{region}: {{endpoints: ['http://10.0.0.1:{port}']{source}}}")
    }));
    let file = format!(
        "pops: {{{}}}
services:
  pay:
    routes: [{{path_prefix: /}}]
    backends: {{{}}}
    {more}",
        pops.join(", "),
        backends.join(", ")
    );
    fastrand::seed(1);
    let run = async { test(Fleet::start(&file, agents).await).await };
    LocalSet::new().block_on(&paused_runtime().expect("a runtime"), run)
}

async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

impl Fleet {
    async fn start(file: &str, agents: usize) -> Self {
        let clock = Clock::start(LEAD);
        let unix = Timestamp::from_millis(unix_ms(clock.now()));
        let store = simulation::store(unix);
        let mut replicas = Vec::new();
        for name in ["a", "b"].map(ReplicaId::new) {
            let store = Arc::new(store.join(name.clone()));
            let replica = Replica::on_store(file, unix, name, store).await;
            replicas.push(Arc::new(replica.expect("a valid file")));
        }
        let servers = Rc::<Servers>::default();
        let agents = Vec::from_iter((0..agents).map(|n| {
            let identity = Identity {
                agent: AgentId::new(&format!("agent{n}")).expect("a name"),
                pop: PopId::new(&format!("p{}", n % POPS)).expect("a name"),
            };
            let network = Rc::new(Uplink {
                pop: n % POPS,
                servers: servers.clone(),
                // Each replica has whole POPs, so that no replica sees all results by itself.
                replica: replicas[usize::from(n % POPS == 0)].clone(),
                clock,
            });
            let agent = Agent::new(identity, (1, file.to_owned()), network);
            let agent = Rc::new(agent.expect("a valid file"));
            let running = agent.clone();
            spawn_local(async move { running.run().await });
            agent
        }));
        spawn_local(async move {
            for agent in agents.iter().cycle() {
                sleep(Duration::from_millis(50)).await;
                let request = http::Request::get("/").header("host", "pay").body(());
                drop(agent.serve([127, 0, 0, 1].into(), request.expect("a request")));
            }
        });
        Self { servers, replicas }
    }

    /// Makes the port refuse connections from the first `pops` POPs, and repairs all other paths.
    fn break_paths(&self, port: u16, pops: usize) {
        *self.servers.broken.borrow_mut() = (0..pops).map(|pop| (pop, port)).collect();
    }

    /// Returns the numbers of connections and requests that a port has got.
    fn seen(&self, port: u16) -> [u32; 2] {
        [&self.servers.connections, &self.servers.requests]
            .map(|counts| counts.borrow().get(&port).copied().unwrap_or_default())
    }

    /// Returns the problems with standbys that each replica lists.
    async fn problems(&self) -> Vec<String> {
        let mut all = Vec::new();
        for replica in &self.replicas {
            let request = Request::new(v1::GetFleetRequest::default());
            let fleet = replica.reader().get_fleet(request).await;
            all.extend(fleet.expect("a response").into_inner().problems);
        }
        all.retain(|problem| problem.starts_with("standby "));
        all
    }
}

#[test]
fn the_number_of_checks_does_not_depend_on_the_number_of_agents() {
    let seen = |agents, more| {
        with_fleet(agents, "home, near", more, async |fleet| {
            wait(50).await;
            fleet.seen(NEAR)
        })
    };
    let [connections, requests] = seen(3, "");
    assert!((6..=9).contains(&connections), "{connections} checks");
    assert_eq!(requests, 0);
    assert_eq!(seen(45, ""), [connections, 0]);
    assert_eq!(seen(3, "check_connections: false"), [0, 0]);
}

#[test]
fn a_standby_is_unreachable_only_while_no_pop_can_connect() {
    with_fleet(6, "home, near", "", async |fleet| {
        fleet.break_paths(NEAR, POPS - 1);
        wait(40).await;
        let problem = "standby pay/near cannot be reached by an agent in p0 and in p1 \
                       (http://10.0.0.1:2: connection refused); it has no served request on record";
        assert_eq!(fleet.problems().await, [problem; 2]);
        fleet.break_paths(NEAR, POPS);
        wait(25).await;
        let problem = "standby pay/near is unreachable (http://10.0.0.1:2: connection refused); it \
                       has no served request on record";
        assert_eq!(fleet.problems().await, [problem; 2]);
        fleet.break_paths(NEAR, 0);
        wait(5).await;
        assert_eq!(fleet.problems().await, [""; 0]);
    });
}

#[test]
fn agents_outside_a_cluster_check_the_address_that_they_would_use() {
    with_fleet(3, "home, pods", "", async |fleet| {
        fleet.break_paths(NEAR, POPS);
        wait(30).await;
        let problem = "standby pay/pods is unreachable (discovered endpoints: connection refused); \
                       it has no served request on record";
        assert_eq!(fleet.problems().await, [problem; 2]);
    });
}

#[test]
fn a_failover_skips_an_unreachable_standby_and_uses_it_when_it_returns() {
    with_fleet(6, "home, near, far", "", async |fleet| {
        fleet.break_paths(NEAR, POPS);
        wait(30).await;
        let [before, _] = fleet.seen(NEAR);
        fleet.servers.is_home_failing.set(true);
        wait(10).await;
        let ([checks, _], [_, moved]) = (fleet.seen(NEAR), fleet.seen(FAR));
        assert!(checks - before <= 15, "{checks} connections after {before}");
        assert!(moved > 150, "{moved} of 200 requests moved");
        fleet.break_paths(NEAR, 0);
        wait(10).await;
        assert!(fleet.seen(NEAR)[1] > 0);
    });
}

#[test]
fn the_only_standby_gets_requests_even_if_it_was_unreachable_a_moment_ago() {
    with_fleet(6, "home, near", "", async |fleet| {
        fleet.break_paths(NEAR, POPS);
        wait(30).await;
        assert_eq!(fleet.problems().await.len(), 2);
        fleet.break_paths(HOME, POPS);
        fleet.servers.is_home_failing.set(true);
        wait(5).await;
        let [_, moved] = fleet.seen(NEAR);
        assert!(moved > 70, "{moved} of 100 requests moved");

        fleet.break_paths(NEAR, 0);
        fleet.servers.is_home_failing.set(false);
        wait(120).await;
        fleet.break_paths(NEAR, POPS);
        wait(25).await;
        let problems = fleet.problems().await;
        let dated = problems.iter().filter(|one| one.contains("last served"));
        assert_eq!(dated.count(), 2, "{problems:?}");
    });
}
