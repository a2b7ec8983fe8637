//! Tests limits that the agents of two replicas share: a backend's concurrency slots, its capacity
//! while it sheds load, the load that it reports, and a quota.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use e2e::{Fleet, FleetFile, RedisServer, eventually, settled};
use rampmeter_demo::load::{Caller, Load, Record, Running};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::records::was_sent_on_time;

const SOON: Duration = Duration::from_secs(40);
const SECOND: Duration = Duration::from_secs(1);

/// A backend that responds after 50 ms, and is fully utilised at 100 requests/s.
#[derive(Default)]
struct Backend {
    in_flight: AtomicU32,
    most_in_flight: AtomicU32,
    arrivals: Mutex<Vec<Instant>>,
}

impl Backend {
    async fn start() -> (Arc<Self>, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let backend = Arc::<Self>::default();
        let address = listener.local_addr().expect("an address");
        let serving = backend.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve(stream));
            }
        });
        (backend, address)
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) -> std::io::Result<()> {
        let mut lines = BufReader::new(stream).lines();
        while let Some(line) = lines.next_line().await? {
            if line.is_empty() {
                self.most_in_flight
                    .fetch_max(self.in_flight.fetch_add(1, SeqCst) + 1, SeqCst);
                self.arrivals.lock().expect("no panic").push(Instant::now());
                tokio::time::sleep(Duration::from_millis(50)).await;
                self.in_flight.fetch_sub(1, SeqCst);
                let load = format!("TEXT application_utilization={}", self.rate(SECOND) / 100.0);
                let answer = format!(
                    "HTTP/1.1 200 OK\r\nendpoint-load-metrics: {load}\r\ncontent-length: 0\r\n\r\n"
                );
                lines.get_mut().write_all(answer.as_bytes()).await?;
            }
        }
        Ok(())
    }

    /// Returns the requests per second that arrived during the last `span`.
    fn rate(&self, span: Duration) -> f64 {
        let arrivals = self.arrivals.lock().expect("no panic");
        let recent = arrivals.iter().rev().take_while(|at| at.elapsed() < span);
        recent.count() as f64 / span.as_secs_f64()
    }
}

async fn two_replicas(file: &FleetFile) -> (Fleet, RedisServer) {
    let redis = RedisServer::start(&[]);
    let fleet = Fleet::start_with(file, 4, 2, &redis.url()).await;
    (fleet.expect("a fleet"), redis)
}

/// Waits until `holds` is true for the last four seconds of traffic.
async fn until(what: &str, traffic: &Running, holds: impl Fn(&[Record]) -> bool) {
    let start = Instant::now();
    eventually(what, SOON, || async {
        let watched = start.elapsed() > 4 * SECOND;
        settled(watched && holds(&traffic.since(Instant::now() - 4 * SECOND)))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fleet_keeps_a_limit_on_requests_in_flight_and_its_slots_follow_the_callers() {
    let (backend, address) = Backend::start().await;
    let file = FleetFile::new(1, &["east"]).service("db", &[("east", address)]);
    let (fleet, _redis) = two_replicas(&file.setting("limits", "fleet_concurrency", 3)).await;
    for targets in [
        &fleet.targets()[..],
        &fleet.targets()[..1],
        &fleet.targets()[1..2],
    ] {
        let load = Load {
            targets: targets.to_vec(),
            ..fleet.load("db", 70.0)
        };
        let traffic = load.start();
        // An agent that gets all requests must get all three slots. Agents that share the requests
        // must together serve more than the 20 requests/s of one slot.
        until("the slots are used", &traffic, |_| match targets.len() {
            1 => backend.most_in_flight.load(SeqCst) >= 3,
            _ => backend.rate(4 * SECOND) > 30.0,
        })
        .await;
        traffic.stop().await;
        let most = backend.most_in_flight.swap(0, SeqCst);
        assert!(most <= 3, "{most} requests were in flight");
    }
    // A small excess of requests is only queued for a few seconds, so send a sustained excess that
    // gets rejected.
    let traffic = fleet.load("db", 150.0).start();
    until("an outage names the limit", &traffic, |_| {
        let mut rampctl = std::process::Command::new(e2e::binary("rampctl").unwrap());
        rampctl.args(["--control-plane", &fleet.control_planes[0].url(), "outages"]);
        let outages = rampctl.output().unwrap().stdout;
        String::from_utf8_lossy(&outages).contains("fleet_concurrency")
    })
    .await;
    let most = backend.most_in_flight.load(SeqCst);
    assert!(most <= 3, "{most} requests were in flight");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_heavy_caller_at_one_agent_is_shed_before_the_light_ones_at_all() {
    let (backend, address) = Backend::start().await;
    let file = FleetFile::new(1, &["east"])
        .service("pay", &[("east", address)])
        .capacity("pay", "east", 50.0)
        .setting("priority", "shed_key", "header:x-user");
    let (fleet, _redis) = two_replicas(&file).await;
    let user = |name: String| Caller::new(&name, "x-user", &name);
    let heavy = Load {
        targets: fleet.targets()[..1].to_vec(),
        callers: vec![user("heavy".to_owned())],
        ..fleet.load("pay", 60.0)
    };
    let light = Load {
        callers: (0..200).map(|n| user(format!("u{n}"))).collect(),
        ..fleet.load("pay", 44.0)
    };
    let _heavy = heavy.start();
    let light = light.start();
    until(
        "light callers are served, and the region gets what it takes",
        &light,
        |records| {
            records.iter().all(Record::is_served)
                && (42.0..58.0).contains(&backend.rate(4 * SECOND))
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_that_reports_a_full_load_passes_requests_on_and_stays_closed() {
    let (east, first) = Backend::start().await;
    let (_west, second) = Backend::start().await;
    let file = FleetFile::new(1, &["east", "west"])
        .service("llm", &[("east", first), ("west", second)])
        .setting("load_report", "full_at", 0.8);
    let (fleet, _redis) = two_replicas(&file).await;
    let traffic = fleet.load("llm", 120.0).start();
    until(
        "east is full but no more, and all are served",
        &traffic,
        |records| {
            records.iter().all(Record::is_served) && (68.0..90.0).contains(&east.rate(4 * SECOND))
        },
    )
    .await;
    let api = fleet.control_planes[1].api().await.expect("a replica");
    let summary = api.service("llm").await.expect("the service").summary;
    assert!(summary.contains("llm/east reports a load of"), "{summary}");
    let events = api.events("llm/east").await.expect("its events");
    assert!(
        events.iter().all(|event| !event.summary.contains("opened")),
        "{events:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_below_its_quota_has_the_whole_burst_at_every_agent() {
    let (_backend, address) = Backend::start().await;
    let file = FleetFile::new(1, &["east"])
        .service("pay", &[("east", address)])
        .setting("quota", "rate", 20)
        .setting("quota", "key", "header:x-key");
    let (fleet, _redis) = two_replicas(&file).await;
    for target in fleet.targets() {
        let page = Load {
            targets: vec![target],
            callers: vec![Caller::new("page", "x-key", "k")],
            count: Some(15),
            ..fleet.load("pay", 1000.0)
        };
        let records = page.start().finish().await;
        // Let the quota refill before the next burst.
        tokio::time::sleep(SECOND).await;
        assert_eq!(
            records.iter().filter(|record| record.is_served()).count(),
            15
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn four_agents_serve_a_caller_below_its_quota_and_limit_one_above_it() {
    let (_backend, address) = Backend::start().await;
    let file = FleetFile::new(1, &["east"])
        .service("pay", &[("east", address)])
        .setting("quota", "rate", 20)
        .setting("quota", "key", "header:x-key");
    let (fleet, _redis) = two_replicas(&file).await;
    let caller = |key: &str, rate: f64| Load {
        callers: vec![Caller::new(key, "x-key", key)],
        ..fleet.load("pay", rate)
    };
    let modest = caller("modest", 12.0).start();
    let greedy = caller("greedy", 60.0).start();
    let what = "the greedy caller gets its quota, and the modest one is served";
    until(what, &greedy, |records| {
        let served = records.iter().filter(|r| r.is_served()).count();
        let beside = modest.since(Instant::now() - 4 * SECOND);
        (64..=88).contains(&served)
            && records.len() > 2 * served
            && beside.iter().all(Record::is_served)
    })
    .await;
    // After a stall, the modest caller's burst may exceed its quota.
    let modest = modest.stop().await;
    if was_sent_on_time(&greedy.stop().await, SECOND / 2) {
        assert!(modest.iter().all(Record::is_served), "{modest:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_agent_avoids_a_region_that_has_died_with_its_control_plane() {
    let east = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let first = east.local_addr().expect("an address");
    let (_west, second) = Backend::start().await;
    let file =
        FleetFile::new(1, &["east", "west"]).service("pay", &[("east", first), ("west", second)]);
    let mut fleet = Fleet::start(&file, 1).await.expect("a fleet");
    let one = Load {
        count: Some(1),
        ..fleet.load("pay", 10.0)
    };
    let traffic = one.start();
    let (stream, _) = east.accept().await.expect("the request");
    tokio::spawn(Arc::<Backend>::default().serve(stream));
    traffic.stop().await;
    let agent = &fleet.agents[0];
    let start = Instant::now();
    eventually("it has been connected for a second", SOON, || async {
        settled(start.elapsed() >= SECOND)
    })
    .await;
    drop(east);
    fleet.control_planes[0].process.kill();
    eventually("east is avoided", SOON, || async {
        let state = agent.state().await.ok()?;
        settled(
            state["backends"][0]["avoided"]
                .to_string()
                .contains("resets"),
        )
    })
    .await;
}
