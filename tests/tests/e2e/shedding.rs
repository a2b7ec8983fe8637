//! Tests partial load shedding: every gateway admits the same users, and the throttle finds a
//! backend's capacity.

use std::{
    cell::Cell,
    collections::BTreeMap,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use e2e::{Fleet, FleetFile, eventually, settled};
use rampmeter_api::v1::{BreakerState, EventKind};
use rampmeter_demo::{
    backend::{Behaviour, ScriptedBackend},
    load::{Caller, Load, Pacing},
};

const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_user_gets_one_answer_at_every_gateway() {
    let backend = ScriptedBackend::local("us-east")
        .await
        .expect("a free port");
    // The backend has capacity for half of the demand.
    let file = FleetFile::new(2, &["us-east"])
        .service("pay", &[("us-east", backend.address())])
        .capacity("pay", "us-east", 250.0)
        .setting("priority", "shed_key", "header:x-user");
    let fleet = Fleet::start(&file, 5).await.expect("a fleet");
    let users = 1000;
    let caller =
        |user: usize| Caller::new(&format!("user-{user}"), "x-user", &format!("user-{user}"));
    let traffic = Load {
        callers: (0..users).map(caller).collect(),
        pacing: Pacing::Even,
        ..fleet.load("pay", 500.0)
    }
    .start();
    let api = fleet.control_planes[0].api().await.expect("a replica");
    // The set of admitted users stays the same only while the plan's version and the hour of the
    // day are unchanged.
    let decided = || async {
        let plan = api.service("pay").await.ok()?.plan?;
        let share = plan.origins.first()?.regions.first()?.share;
        let hour = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs() / 3600;
        let version = plan.version?;
        (0.4..0.6)
            .contains(&share)
            .then_some((version.epoch, version.revision, hour))
    };
    let since = Cell::new((Instant::now(), None));
    eventually("ten seconds by one plan for half", 3 * SOON, || async {
        let now = decided().await;
        if now.is_none() || now != since.get().1 {
            since.set((Instant::now(), now));
        }
        settled(since.get().0.elapsed() >= 11 * SECOND)
    })
    .await;
    // Skip the first second, in which the plan is still reaching the gateways.
    let start = since.get().0 + SECOND;
    let end = Instant::now();
    let mut answers: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let records = traffic.stop().await;
    for record in records.iter().filter(|r| (start..end).contains(&r.at)) {
        let (passed, refused) = answers.entry(record.caller.to_string()).or_default();
        if record.is_served() {
            *passed += 1;
        } else {
            *refused += 1;
        }
    }
    let torn = answers.values().filter(|(p, r)| *p > 0 && *r > 0).count();
    let passed = answers.values().filter(|(p, _)| *p > 0).count();
    println!(
        "{passed} of {} users pass, {torn} get both answers",
        answers.len()
    );
    assert!(
        answers.len() > users * 9 / 10,
        "{} have asked",
        answers.len()
    );
    assert!(
        (300..700).contains(&passed),
        "{passed} of {users} users pass"
    );
    assert_eq!(torn, 0, "users get both answers");
}

/// Reduces a backend's capacity to `capacity` requests/s under a load of 400 requests/s, so that it
/// responds to the excess with 503. Returns how many requests it served in each following second.
async fn less_capacity(capacity: u32, throttle: bool) -> (Vec<usize>, Fleet) {
    let backend = ScriptedBackend::local("us-east")
        .await
        .expect("a free port");
    let file = FleetFile::new(2, &["us-east"])
        .service("pay", &[("us-east", backend.address())])
        .breaker("overload_throttle", throttle)
        .breaker("open_duration", "2s")
        // Disable the ramp when the throttle is off, because a ramp that failures keep cutting back
        // would also throttle the backend.
        .breaker("ramp_duration", if throttle { "2s" } else { "0s" });
    let fleet = Fleet::start(&file, 3).await.expect("a fleet");
    let traffic = Load {
        pacing: Pacing::Even,
        ..fleet.load("pay", 400.0)
    }
    .start();
    eventually("calm", SOON, || async {
        settled(backend.receipts().count() >= 2000)
    })
    .await;
    backend.behave(Behaviour::capacity(capacity));
    let halved = Instant::now();
    eventually("25 s of overload", 2 * SOON, || async {
        settled(halved.elapsed() >= 25 * SECOND)
    })
    .await;
    let records = traffic.stop().await;
    let served = (0..25).map(|second| {
        let from = halved + second * SECOND;
        let within = records
            .iter()
            .filter(|r| r.at >= from && r.at < from + SECOND);
        within.filter(|r| r.is_served()).count()
    });
    (served.collect(), fleet)
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_is_metered_and_what_the_backend_takes_is_served() {
    let (served, fleet) = less_capacity(180, true).await;
    println!("with the throttle, served each second: {served:?}");
    let settled: f64 = served[10..].iter().map(|n| *n as f64).sum::<f64>() / 15.0;
    assert!(
        settled >= 0.9 * 180.0,
        "{settled} of 180 requests/s were served"
    );
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let backend = api.backend("pay/us-east").await.expect("the backend");
    assert_eq!(backend.state(), BreakerState::Closed, "metered, not broken");
    let throttle = backend.throttle.expect("it is metered");
    assert!(
        (0.4..0.7).contains(&throttle),
        "180 of 400 is 0.45, not {throttle}"
    );
    let events = api.events("pay/us-east").await.expect("events");
    assert!(
        events.iter().any(|e| e.kind() == EventKind::ThrottleSet),
        "{events:?}"
    );
    let opened = events.iter().filter(|e| e.kind() == EventKind::Transition);
    assert_eq!(opened.count(), 0, "{events:?}");
    let why = api.explain("pay/us-east").await.expect("an explanation");
    println!("{}", why.summary);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_throttle_the_breaker_flaps() {
    let (served, fleet) = less_capacity(100, false).await;
    println!("without the throttle, served each second: {served:?}");
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let events = api.events("pay/us-east").await.expect("events");
    let opened = events
        .iter()
        .filter(|e| e.kind() == EventKind::Transition && e.to_state() == BreakerState::Open);
    let mean: f64 = served[10..].iter().map(|n| *n as f64).sum::<f64>() / 15.0;
    assert!(
        opened.count() >= 2 || mean < 0.8 * 100.0,
        "the comparison shows nothing: {mean} requests/s served"
    );
}
