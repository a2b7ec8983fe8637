//! Tests partial load shedding: every gateway admits the same users, and the throttle finds a
//! backend's capacity.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use e2e::{Fleet, FleetFile, eventually, settled};
use rampmeter_api::v1::{BreakerState, EventKind};
use rampmeter_demo::{
    backend::{Behaviour, ScriptedBackend},
    load::{Caller, Load, Pacing, Record, Running, Tally},
};

use crate::records::{until_latest, was_sent_on_time};

const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_user_gets_one_answer_at_every_gateway() {
    users_get_one_answer(2, 200, 200.0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn each_of_a_thousand_users_gets_one_answer_at_ten_gateways() {
    users_get_one_answer(5, 1000, 500.0).await;
}

/// Counts the users who sent a request, those who were served, and those who were both served and
/// rejected.
fn count_users(records: &[Record]) -> [usize; 3] {
    let mut answers: BTreeMap<&str, (bool, bool)> = BTreeMap::new();
    for record in records {
        let (passed, refused) = answers.entry(&*record.caller).or_default();
        *passed |= record.is_served();
        *refused |= !record.is_served();
    }
    let passed = answers.values().filter(|(p, _)| *p).count();
    let torn = answers.values().filter(|(p, r)| *p && *r).count();
    [answers.len(), passed, torn]
}

async fn users_get_one_answer(agents_per_pop: usize, users: usize, rate: f64) {
    let backend = ScriptedBackend::local("us-east")
        .await
        .expect("a free port");
    // The backend has capacity for half of the demand.
    let file = FleetFile::new(2, &["us-east"])
        .service("pay", &[("us-east", backend.address())])
        .capacity("pay", "us-east", rate / 2.0)
        .tolerating_stalls()
        .setting("priority", "shed_key", "header:x-user");
    let fleet = Fleet::start(&file, agents_per_pop).await.expect("a fleet");
    let caller =
        |user: usize| Caller::new(&format!("user-{user}"), "x-user", &format!("user-{user}"));
    let traffic = Load {
        callers: (0..users).map(caller).collect(),
        pacing: Pacing::Even,
        ..fleet.load("pay", rate)
    }
    .start();
    let api = fleet.control_planes[0].api().await.expect("a replica");
    eventually("the plan admits half", SOON, || async {
        let plan = api.service("pay").await.ok()?.plan?;
        let share = plan.origins.first()?.regions.first()?.share;
        settled((0.4..0.6).contains(&share))
    })
    .await;
    // The set of admitted users changes with the plan and with the hour of the day, so wait for a
    // period without a change. With five requests per user, gateways that disagreed about users
    // would never produce such a period.
    let what = "about half of the users pass, and none gets both answers";
    let records = until_latest(what, &traffic, 5 * users, |latest| {
        let [asked, passed, torn] = count_users(latest);
        asked > users * 9 / 10 && (users * 3 / 10..users * 7 / 10).contains(&passed) && torn == 0
    })
    .await;
    let [asked, passed, torn] = count_users(&records);
    println!("{passed} of {asked} users pass, {torn} get both answers");
}

/// A fleet whose only backend responds with 503 to the requests that exceed its capacity.
struct Overload {
    fleet: Fleet,
    traffic: Running,
    _backend: ScriptedBackend,
}

/// Sends `rate` requests/s for five seconds, and then reduces the backend's capacity to `capacity`
/// requests/s.
async fn overload(agents_per_pop: usize, rate: u32, capacity: u32, throttle: bool) -> Overload {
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
    let fleet = Fleet::start(&file, agents_per_pop).await.expect("a fleet");
    let traffic = Load {
        pacing: Pacing::Even,
        ..fleet.load("pay", rate.into())
    }
    .start();
    eventually("calm", SOON, || async {
        settled(backend.receipts().count() >= 5 * u64::from(rate))
    })
    .await;
    backend.behave(Behaviour::capacity(capacity));
    Overload {
        fleet,
        traffic,
        _backend: backend,
    }
}

/// Overloads a backend of the given `capacity` with 400 requests/s. Returns how many requests it
/// served in each following second, and whether the requests were sent on time.
async fn less_capacity(capacity: u32, throttle: bool) -> (Vec<usize>, bool, Overload) {
    let scene = overload(3, 400, capacity, throttle).await;
    let halved = Instant::now();
    eventually(
        "25 s of overload, and their responses",
        2 * SOON,
        || async { settled(halved.elapsed() >= 26 * SECOND) },
    )
    .await;
    let records = scene.traffic.since(halved);
    let served = (0..25).map(|second| {
        let from = halved + second * SECOND;
        let within = records
            .iter()
            .filter(|r| r.at >= from && r.at < from + SECOND);
        within.filter(|r| r.is_served()).count()
    });
    let is_on_time = was_sent_on_time(&records, SECOND / 5);
    (served.collect(), is_on_time, scene)
}

/// Checks that a backend with capacity for 45% of its traffic is throttled, and that its breaker
/// has never opened.
async fn is_throttled_and_closed(fleet: &Fleet) {
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let backend = eventually("about 45% is forwarded", SOON, || async {
        let backend = api.backend("pay/us-east").await.ok()?;
        settled((0.4..0.7).contains(&backend.throttle?))?;
        Some(backend)
    })
    .await;
    assert_eq!(backend.state(), BreakerState::Closed, "metered, not broken");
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

/// Returns how often the backend's breaker has opened.
async fn times_opened(fleet: &Fleet) -> usize {
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let events = api.events("pay/us-east").await.expect("events");
    let opened = events
        .iter()
        .filter(|e| e.kind() == EventKind::Transition && e.to_state() == BreakerState::Open);
    opened.count()
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_is_metered_and_what_the_backend_takes_is_served() {
    let scene = overload(2, 200, 90, true).await;
    let what = "agents reject the excess, and nine tenths of the capacity is used";
    until_latest(what, &scene.traffic, 600, |latest| {
        let tally = Tally::of(latest);
        tally.refused > tally.failed && tally.served as f64 >= 0.9 * 0.45 * tally.total() as f64
    })
    .await;
    is_throttled_and_closed(&scene.fleet).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_throttle_an_overload_opens_the_breaker() {
    let scene = overload(2, 100, 10, false).await;
    eventually("the breaker opens", SOON, || async {
        settled(times_opened(&scene.fleet).await > 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn a_sustained_overload_is_metered_and_what_the_backend_takes_is_served() {
    let (served, is_on_time, scene) = less_capacity(180, true).await;
    println!("with the throttle, served each second: {served:?}");
    let mean: f64 = served[10..].iter().map(|n| *n as f64).sum::<f64>() / 15.0;
    assert!(
        !is_on_time || mean >= 0.9 * 180.0,
        "{mean} of 180 requests/s were served"
    );
    is_throttled_and_closed(&scene.fleet).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn without_the_throttle_the_breaker_flaps() {
    let (served, _, scene) = less_capacity(100, false).await;
    println!("without the throttle, served each second: {served:?}");
    let mean: f64 = served[10..].iter().map(|n| *n as f64).sum::<f64>() / 15.0;
    assert!(
        times_opened(&scene.fleet).await >= 2 || mean < 0.8 * 100.0,
        "the comparison shows nothing: {mean} requests/s served"
    );
}
