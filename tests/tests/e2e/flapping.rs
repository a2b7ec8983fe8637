//! Tests that a backend which repeatedly fails and recovers does not make the fleet flap with it.
//! The number of failed requests depends on the machine, so it is only printed here. The simulation
//! in `tools/simulator/src/tests/breakers.rs` checks that number.

use std::time::{Duration, Instant};

use e2e::{Api, Fleet, FleetFile, eventually, settled};
use rampmeter_api::v1::{BreakerState, EventKind, Scope};
use rampmeter_demo::{
    backend::{Behaviour, ScriptedBackend},
    load::Tally,
};

const SECOND: Duration = Duration::from_secs(1);
/// The first open period, in seconds. Jitter changes each period by up to a fifth.
const FIRST_PERIOD: f64 = 2.0;

#[tokio::test(flavor = "multi_thread")]
async fn a_flapping_backend_is_left_alone_for_longer_the_second_time() {
    flap(2, 100.0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn a_flapping_backend_is_left_alone_for_longer_each_time() {
    flap(3, 200.0, 30).await;
}

/// Alternates between one second of failing and one second of health for `timed_cycles` cycles.
/// The backend then fails whenever the breaker closes, until the open period has grown.
///
/// Without another region, only a relapse after closing lengthens the period. Timed cycles cannot
/// guarantee one, because every trial request may fall into a failing second.
async fn flap(pops: usize, rate: f64, timed_cycles: u32) {
    let backend = ScriptedBackend::local("us-east")
        .await
        .expect("a free port");
    let file = FleetFile::new(pops, &["us-east"])
        .service("pay", &[("us-east", backend.address())])
        .breaker("open_duration", format!("{FIRST_PERIOD}s"));
    let fleet = Fleet::start(&file.ignoring_latency(), 2)
        .await
        .expect("a fleet");
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let traffic = fleet.load("pay", rate).start();
    eventually("calm", 30 * SECOND, || async {
        settled(backend.receipts().count() as f64 >= 2.5 * rate)
    })
    .await;

    let start = Instant::now();
    for _ in 0..timed_cycles {
        for behaviour in [Behaviour::status(500), Behaviour::ok()] {
            backend.behave(behaviour);
            tokio::time::sleep(SECOND).await;
        }
    }
    let openings = eventually("the open period grows", 60 * SECOND, async || {
        let state = api.breaker("pay/us-east").await.expect("a state");
        backend.behave(match state {
            BreakerState::Closed => Behaviour::status(500),
            _ => Behaviour::ok(),
        });
        let openings = openings(&api).await;
        let has_grown = openings.iter().any(|one| one.period > 1.5 * FIRST_PERIOD);
        has_grown.then_some(openings)
    })
    .await;

    let tally = Tally::of(&traffic.since(start));
    println!(
        "{} of {} requests reached the backend while it was failing",
        tally.failed,
        tally.total()
    );
    let periods = Vec::from_iter(openings.iter().map(|one| one.period));
    println!("open periods: {periods:.1?} s");
    assert!(tally.refused > 0, "no request was rejected: {tally:?}");
    assert!(periods[0] < 1.5 * FIRST_PERIOD, "{periods:?}");
    // Each open period has exactly one transition to OPEN.
    for pair in openings.windows(2) {
        let gap = pair[1].at - pair[0].at;
        assert!(
            gap >= pair[0].period * 0.95,
            "opened again {gap} s after opening for {} s",
            pair[0].period
        );
    }
}

/// The time at which the fleet's breaker opened and the length of its open period, in seconds.
struct Opening {
    at: f64,
    period: f64,
}

async fn openings(api: &Api) -> Vec<Opening> {
    let seconds = |at: prost_types::Timestamp| at.seconds as f64 + f64::from(at.nanos) / 1e9;
    let events = api.events("pay/us-east").await.expect("events");
    events
        .iter()
        .filter(|event| event.kind() == EventKind::Transition && event.scope() == Scope::Fleet)
        .filter(|event| event.to_state() == BreakerState::Open)
        .map(|event| {
            let at = seconds(event.event_time.expect("a time"));
            let period = seconds(event.next_time.expect("the end of the period")) - at;
            Opening { at, period }
        })
        .collect()
}
