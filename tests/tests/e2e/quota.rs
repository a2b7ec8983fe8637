//! Tests that a quota limits the total across all gateways, even when some of them start, stop or
//! are partitioned.

use std::time::{Duration, Instant};

use e2e::{AgentStart, Cable, Fleet, FleetFile, eventually, settled};
use rampmeter_demo::{
    backend::ScriptedBackend,
    load::{Answered, Load, Pacing, Record, Running, Target},
};
use tempfile::TempDir;

use crate::records::{span, until_latest, was_sent_on_time};

/// The quota in requests per second. It is low enough that a slow machine can send twice as many.
const QUOTA: f64 = 100.0;
const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(30);

/// Returns the lowest and highest rate of admitted requests per second over any five-second window
/// between `start` and `end`. The window slides in steps of half a second.
fn extremes(backend: &ScriptedBackend, start: Instant, end: Instant) -> (f64, f64) {
    let halves = (end - start).as_millis() as u32 / 500;
    let rates: Vec<f64> = (0..halves.saturating_sub(10))
        .map(|half| {
            let from = start + half * (SECOND / 2);
            backend.receipts().between(from, from + 5 * SECOND) as f64 / 5.0
        })
        .collect();
    let least = rates.iter().copied().fold(f64::INFINITY, f64::min);
    (least, rates.iter().copied().fold(0.0, f64::max))
}

/// Eight agents that share a quota and receive twice as much traffic as it allows.
struct Scene {
    backend: ScriptedBackend,
    fleet: Fleet,
    /// The last agent's connection to the control plane.
    cable: Cable,
    traffic: Running,
    _dir: TempDir,
}

/// Starts the fleet and its traffic, and waits until the control plane knows the demand.
async fn scene() -> Scene {
    let backend = ScriptedBackend::local("us-east")
        .await
        .expect("a free port");
    let file = FleetFile::new(1, &["us-east"])
        .service("pay", &[("us-east", backend.address())])
        .setting("throttle", "rate", QUOTA)
        .setting("throttle", "burst", 10);
    let mut fleet = Fleet::start(&file, 7).await.expect("a fleet");
    // The eighth agent reaches the control plane through a relay that the test can cut.
    let cable = Cable::to(fleet.control_planes[0].address)
        .await
        .expect("a free port");
    let dir = TempDir::with_prefix("rampmeter-cable-").expect("a directory");
    let start = AgentStart::new("pop0-cable", "pop0", &cable.url(), dir.path());
    fleet.agents.push(start.launch().await.expect("an agent"));
    fleet.in_sync(SOON).await;

    // The load is skewed: the busiest agent gets ten times the traffic of the quietest. The total
    // is twice the quota.
    let weights = [10.0, 6.0, 4.0, 3.0, 2.0, 1.5, 1.0, 4.0];
    let targets = fleet.targets().into_iter().zip(weights);
    let targets: Vec<_> = targets.map(|(t, weight)| Target { weight, ..t }).collect();
    let traffic = Load {
        targets,
        pacing: Pacing::Even,
        rate: 2.0 * QUOTA,
        ..fleet.load("pay", 2.0 * QUOTA)
    }
    .start();
    let api = fleet.control_planes[0].api().await.expect("a replica");
    eventually("the demand is known", SOON, || async {
        let quota = api.service("pay").await.ok()?.quotas.into_iter().next()?;
        settled(quota.agents == 8 && quota.wanted_per_second > 1.8 * QUOTA)
    })
    .await;
    Scene {
        backend,
        fleet,
        cable,
        traffic,
        _dir: dir,
    }
}

/// Lets the traffic run for `time`.
async fn pass(what: &str, time: Duration) {
    let start = Instant::now();
    eventually(what, SOON, || async { settled(start.elapsed() >= time) }).await;
}

/// Waits until three seconds' worth of requests have been admitted at the quota's rate.
async fn until_quota_is_used(traffic: &Running) {
    until_latest("the quota is used", traffic, 600, |latest| {
        let served = latest.iter().filter(|r| r.is_served()).count();
        let rate = served as f64 / span(latest).as_secs_f64();
        (0.9 * QUOTA..=1.1 * QUOTA).contains(&rate)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sum_over_eight_agents_holds_while_one_dies_and_one_is_cut_off() {
    let mut scene = scene().await;
    until_quota_is_used(&scene.traffic).await;
    let start = Instant::now();
    scene.fleet.agents[2].process.kill();
    scene.cable.cut();
    // The control plane drops an agent that has been silent for five seconds.
    pass("the agent is cut off", 6 * SECOND).await;
    until_quota_is_used(&scene.traffic).await;
    let admitted = scene.backend.receipts().since(start).len();
    let rate = admitted as f64 / start.elapsed().as_secs_f64();
    assert!(rate <= QUOTA * 1.1, "{rate} requests/s on average");
    the_excess_is_throttled(&scene.traffic.stop().await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn the_sum_holds_in_every_five_seconds_while_one_agent_dies_and_one_is_cut_off() {
    let Scene {
        backend,
        mut fleet,
        cable,
        traffic,
        _dir,
    } = scene().await;
    // Wait, so that the five-second windows exclude requests from before the control plane knew the
    // demand.
    pass("a settled quota", 3 * SECOND).await;
    let start = Instant::now();
    pass("eight agents", 8 * SECOND).await;
    let all = extremes(&backend, start, Instant::now());
    println!("eight agents: {all:?} requests/s over any 5 s");

    let killed = Instant::now();
    fleet.agents[2].process.kill();
    pass("one is dead", 8 * SECOND).await;
    let dead = extremes(&backend, killed, Instant::now());
    println!("one is dead: {dead:?}");

    let cut = Instant::now();
    cable.cut();
    pass("one is cut off", 15 * SECOND).await;
    let cut_off = extremes(&backend, cut, Instant::now());
    println!("one is dead, one is cut off: {cut_off:?}");

    let records = traffic.stop().await;
    if was_sent_on_time(&records, SECOND / 5) {
        for (least, most) in [all, dead, cut_off] {
            assert!(least >= QUOTA * 0.9, "{least} requests/s in some 5 s");
            assert!(most <= QUOTA * 1.1, "{most} requests/s in some 5 s");
        }
    }
    the_excess_is_throttled(&records);
}

/// Asserts that many requests got 429, each with its reason and a Retry-After header.
fn the_excess_is_throttled(records: &[Record]) {
    let throttled: Vec<_> = records
        .iter()
        .filter(|r| r.answered == Answered::Status(429))
        .collect();
    assert!(
        throttled.len() > records.len() / 5,
        "{} answers were 429",
        throttled.len()
    );
    for record in throttled {
        assert!(record.retry_after.is_some_and(|s| s >= 1), "{record:?}");
        assert_eq!(record.field("reason"), Some("quota"), "{record:?}");
    }
}
