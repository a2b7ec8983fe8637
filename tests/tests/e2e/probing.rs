//! Tests health checks in a large fleet: how many are sent, and how they are reassigned when agents
//! leave.
//!
//! The agents run their real control streams and health checkers in one thread, but
//! have no data plane.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use agent_core::fleet::{
    control::Control,
    drive::{self, Shared},
    local::Identity,
    stream::{ControlPlane as Address, Dialer},
};
use e2e::{ControlPlane, eventually, settled};
use fleet_rules::{AgentId, PopId};
use gateway_agent::{admin::state::state, config::host::SharedHost, probe::prober};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::{JoinSet, LocalSet},
};

const POPS: usize = 4;
const SOON: Duration = Duration::from_secs(60);

/// The size of a test's fleet.
#[derive(Clone, Copy)]
struct Size {
    agents: usize,
    endpoints: usize,
    /// The interval between health checks.
    interval: Duration,
    /// The highest acceptable mean number of checks per endpoint and interval. The mean over a few
    /// endpoints varies more.
    most: f64,
}

/// The interval at which the test reads the assignment of health checks. Collecting the state of
/// two hundred agents is slow, and blocks the thread that they share.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// Endpoints that count the health checks they receive.
struct Endpoints(Vec<(SocketAddr, Arc<AtomicU64>)>);

impl Endpoints {
    async fn start(number: usize) -> Self {
        let mut endpoints = Vec::new();
        for _ in 0..number {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let address = listener.local_addr().expect("bound");
            let count = Arc::new(AtomicU64::new(0));
            endpoints.push((address, count.clone()));
            tokio::task::spawn_local(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::task::spawn_local(answer(stream, count.clone()));
                }
            });
        }
        Self(endpoints)
    }

    fn counts(&self) -> Vec<u64> {
        self.0.iter().map(|(_, count)| count.load(SeqCst)).collect()
    }
}

async fn answer(mut stream: TcpStream, count: Arc<AtomicU64>) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(_) => return,
        }
    }
    count.fetch_add(1, SeqCst);
    let answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    // Ignore write errors, because the checking agent may have disconnected.
    let _ = stream.write_all(answer).await;
}

fn fleet_file(endpoints: &Endpoints, interval: Duration) -> String {
    let pops: Vec<_> = (0..POPS)
        .map(|n| format!("pop{n}: {{region_order: [us-east]}}"))
        .collect();
    let urls: Vec<_> = endpoints
        .0
        .iter()
        .map(|(a, _)| format!("'http://{a}'"))
        .collect();
    format!(
        "pops: {{{}}}
services:
  pay:
    routes: [{{path_prefix: /}}]
    backends: {{us-east: {{endpoints: [{}]}}}}
    health_check: {{interval: {}s}}
",
        pops.join(", "),
        urls.join(", "),
        interval.as_secs()
    )
}

/// An agent without a data plane. Dropping the agent breaks its stream, as a crash would.
struct Prober {
    pop: usize,
    control: Shared,
    _tasks: JoinSet<()>,
    _stop: watch::Sender<bool>,
}

impl Prober {
    fn start(number: usize, url: &str) -> Self {
        let pop = number % POPS;
        let identity = Identity {
            agent: AgentId::new(&format!("agent{number}")).expect("a name"),
            pop: PopId::new(&format!("pop{pop}")).expect("a name"),
        };
        let control = Shared::new(Control::new(identity, 1));
        let (stop, stopping) = watch::channel(false);
        let address = Address::new(url).expect("a URL");
        let serves = SocketAddr::from(([127, 0, 0, 1], 1));
        let dialer = Dialer::new(control.clone(), vec![address], serves);
        let mut tasks = JoinSet::new();
        tasks.spawn_local(drive::run(control.clone(), stopping.clone()));
        tasks.spawn_local(prober::run(
            control.clone(),
            SharedHost::default(),
            stopping.clone(),
        ));
        tasks.spawn_local(dialer.run(stopping));
        Self {
            pop,
            control,
            _tasks: tasks,
            _stop: stop,
        }
    }

    /// Returns the endpoints that this agent has checked and is still assigned to check.
    fn probes(&self) -> BTreeSet<String> {
        let state = state(&self.control.lock());
        let endpoints = state["probing"]["endpoints"].as_array().cloned();
        let endpoints = endpoints.unwrap_or_default().into_iter();
        let named = endpoints.filter_map(|e| e["endpoint"].as_str().map(str::to_owned));
        named.collect()
    }
}

/// Returns, for each endpoint, the POP of every agent that checks it.
fn probers(agents: &[Prober]) -> BTreeMap<String, Vec<usize>> {
    let mut probers = BTreeMap::<_, Vec<_>>::new();
    for agent in agents {
        for endpoint in agent.probes() {
            probers.entry(endpoint).or_default().push(agent.pop);
        }
    }
    probers.values_mut().for_each(|pops| pops.sort_unstable());
    probers
}

/// Waits until every endpoint has been checked by exactly one agent in each POP.
async fn shared_out(agents: &[Prober], endpoints: usize) {
    let each: Vec<_> = (0..POPS).collect();
    eventually("one prober in each POP", SOON, || async {
        tokio::time::sleep(CHECK_EVERY).await;
        let probers = probers(agents);
        settled(probers.len() == endpoints && probers.values().all(|pops| *pops == each))
    })
    .await;
}

#[tokio::test]
async fn sixteen_agents_send_four_probes_an_interval_to_each_of_ten_endpoints() {
    let size = Size {
        agents: 16,
        endpoints: 10,
        interval: Duration::from_secs(2),
        most: 5.5,
    };
    LocalSet::new()
        .run_until(four_probes_an_interval(size))
        .await;
}

#[tokio::test]
#[ignore = "slow: .ci/slow runs this test"]
async fn two_hundred_agents_send_four_probes_an_interval_to_each_of_fifty_endpoints() {
    let size = Size {
        agents: 200,
        endpoints: 50,
        interval: Duration::from_secs(4),
        most: 4.4,
    };
    LocalSet::new()
        .run_until(four_probes_an_interval(size))
        .await;
}

async fn four_probes_an_interval(size: Size) {
    let interval = size.interval;
    const INTERVALS: u32 = 4;
    let endpoints = Endpoints::start(size.endpoints).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("fleet.yaml");
    std::fs::write(&file, fleet_file(&endpoints, interval)).expect("written");
    let plane = ControlPlane::start(&file, "memory").await;
    let plane = plane.expect("a control plane");
    let url = plane.url();
    let mut agents: Vec<_> = (0..size.agents).map(|n| Prober::start(n, &url)).collect();
    shared_out(&agents, size.endpoints).await;

    let before = endpoints.counts();
    let since = Instant::now();
    // A stall delays health checks, so wait for the lower bound. Each of the four POPs may send one
    // check more or fewer within the measured time.
    let least = u64::from(INTERVALS - 1) * 4;
    let counts = eventually("every endpoint is checked repeatedly", SOON, || async {
        settled(since.elapsed() >= interval * INTERVALS)?;
        let now = endpoints.counts();
        let counts: Vec<u64> = now.iter().zip(&before).map(|(a, b)| a - b).collect();
        settled(counts.iter().all(|n| *n >= least))?;
        Some(counts)
    })
    .await;
    let intervals = since.elapsed().as_secs_f64() / interval.as_secs_f64();
    let mean = counts.iter().sum::<u64>() as f64 / size.endpoints as f64 / intervals;
    assert!(
        (2.0..=size.most).contains(&mean),
        "{mean:.2} an interval; {counts:?}"
    );
    let most = (intervals.ceil() as u64 + 1) * 4;
    assert!(counts.iter().all(|n| *n <= most), "{most}: {counts:?}");

    let busiest = (0..size.agents).max_by_key(|n| agents[*n].probes().len());
    let killed = agents.swap_remove(busiest.expect("there are agents"));
    let lost = killed.probes().len();
    let since = Instant::now();
    drop(killed);
    shared_out(&agents, size.endpoints).await;
    println!(
        "{mean:.2} probes an interval of {interval:?} at each endpoint; {lost} endpoints of a killed \
         prober were probed by others after {:.2?}",
        since.elapsed()
    );
}
