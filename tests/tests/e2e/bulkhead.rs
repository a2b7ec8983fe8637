//! Tests that a backend which accepts requests and never responds does not affect other services on
//! the same gateway, whether breakers are enabled or not.

use std::time::Duration;

use e2e::{Agent, AgentStart, FleetFile, eventually, settled};
use rampmeter_demo::{
    backend::{Answer, Behaviour, ScriptedBackend},
    load::{Load, Pacing, Record},
};
use serde_json::json;

const SOON: Duration = Duration::from_secs(60);

/// The clients' timeout, for which a request to the hung backend holds its resources.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The load on each of the two services.
#[derive(Clone, Copy)]
struct Size {
    /// The number of requests per second.
    rate: u32,
    /// The duration of each measured phase.
    seconds: u32,
    /// The hung backend's concurrency limit, which must be below the agent's connection limit for
    /// one client address.
    max_concurrency: u32,
}

const LIGHT: Size = Size {
    rate: 100,
    seconds: 2,
    max_concurrency: 50,
};

const HEAVY: Size = Size {
    rate: 500,
    seconds: 12,
    max_concurrency: 400,
};

/// Returns the agent's resident memory in MiB.
fn memory(agent: &Agent) -> u64 {
    let path = format!("/proc/{}/status", agent.process.id());
    let status = std::fs::read_to_string(path).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
    kib.expect("a size")
        .trim()
        .parse::<u64>()
        .expect("a number")
        / 1024
}

fn p99(records: &[Record]) -> Duration {
    let mut latencies: Vec<_> = records.iter().map(|record| record.latency).collect();
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

async fn a_black_hole_is_nobody_else_s_trouble(mode: &str, size: Size) {
    let pay = ScriptedBackend::local("pay").await.expect("a free port");
    let hole = ScriptedBackend::local("hole").await.expect("a free port");
    let file = FleetFile::new(1, &["us-east"])
        .service("pay", &[("us-east", pay.address())])
        .service("hole", &[("us-east", hole.address())])
        .breaker("mode", mode)
        .of_service(
            "hole",
            "limits",
            json!({"max_concurrency": size.max_concurrency}),
        );
    let folder = tempfile::tempdir().expect("a folder");
    let config = folder.path().join("fleet.yaml");
    file.write(&config).expect("it is written");
    let start = AgentStart::alone("a", "pop0", &config, folder.path());
    let agent = start.launch().await.expect("an agent");
    let load = |path: &str| Load {
        rate: size.rate.into(),
        pacing: Pacing::Even,
        path: path.to_owned(),
        timeout: CLIENT_TIMEOUT,
        ..Load::new(vec![agent.target()])
    };
    let healthy = |seconds: u32| Load {
        count: Some(u64::from(size.rate * seconds)),
        ..load("/pay/")
    };
    // Warm the agent up before measuring its baseline.
    healthy(1).start().finish().await;
    let baseline = p99(&healthy(size.seconds).start().finish().await);
    let before = memory(&agent);
    hole.behave(Behaviour::all(Answer::Hang));
    let swallowed = load("/hole/").start();
    eventually("a request hangs", SOON, || async {
        settled(hole.receipts().count() > 0)
    })
    .await;
    let beside = healthy(size.seconds).start().finish().await;
    let after = memory(&agent);
    drop(swallowed);
    let served = beside.iter().filter(|record| record.is_served()).count();
    let now = p99(&beside);
    println!(
        "{mode}: {served} of {} served; p99 {now:?} after {baseline:?}; {after} MiB after {before} MiB; \
         {} requests in the hole",
        beside.len(),
        hole.receipts().count()
    );
    assert_eq!(beside.len(), (size.rate * size.seconds) as usize);
    let lost = beside.iter().find(|record| !record.is_served());
    assert!(
        lost.is_none(),
        "{} lost, first {lost:?}",
        beside.len() - served
    );
    // A request that queued behind the hung ones would wait until their clients give up.
    assert!(now < CLIENT_TIMEOUT / 3, "{now:?} after {baseline:?}");
    assert!(after <= before + 128, "{after} MiB after {before} MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_black_hole_is_nobody_else_s_trouble_while_breakers_watch() {
    a_black_hole_is_nobody_else_s_trouble("ENFORCE", LIGHT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_black_hole_is_nobody_else_s_trouble_while_breakers_are_off() {
    a_black_hole_is_nobody_else_s_trouble("DISABLED", LIGHT).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn a_black_hole_is_nobody_else_s_trouble_under_heavy_load_while_breakers_watch() {
    a_black_hole_is_nobody_else_s_trouble("ENFORCE", HEAVY).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn a_black_hole_is_nobody_else_s_trouble_under_heavy_load_while_breakers_are_off() {
    a_black_hole_is_nobody_else_s_trouble("DISABLED", HEAVY).await;
}
