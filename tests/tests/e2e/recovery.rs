//! Tests that in every second after recovery, a backend gets the share of traffic that the ramp
//! allows: no more, and not much less.

use std::time::{Duration, Instant, SystemTime};

use e2e::{Fleet, FleetFile, eventually, settled};
use rampmeter_api::v1::{BreakerState, Event, EventKind};
use rampmeter_demo::{
    backend::{Behaviour, ScriptedBackend},
    load::{Load, Pacing, Record},
};

const PAY: &str = "pay/us-east";
const RATE: f64 = 500.0;
const RAMP: Duration = Duration::from_secs(8);
/// The share of requests admitted at the start of every ramp.
const FLOOR: f64 = 0.1;
const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_healed_backend_gets_the_share_of_traffic_that_the_ramp_allows() {
    let backend = ScriptedBackend::local("us-east")
        .await
        .expect("a free port");
    let file = FleetFile::new(4, &["us-east"])
        .service("pay", &[("us-east", backend.address())])
        .breaker("open_duration", "1s")
        .breaker("ramp_duration", format!("{}s", RAMP.as_secs()));
    let fleet = Fleet::start(&file.ignoring_latency(), 2)
        .await
        .expect("a fleet");
    let traffic = Load {
        pacing: Pacing::Even,
        ..fleet.load("pay", RATE)
    }
    .start();
    let api = fleet.control_planes[0].api().await.expect("a replica");
    let reaches = async |state| {
        eventually("the next state", SOON, || async {
            settled(api.breaker(PAY).await.ok()? == state)
        })
        .await;
    };
    eventually("calm traffic", SOON, || async {
        settled(backend.receipts().count() >= 1000)
    })
    .await;
    backend.behave(Behaviour::status(503));
    reaches(BreakerState::Open).await;
    backend.behave(Behaviour::ok());
    reaches(BreakerState::Closed).await;
    let closed = instant_of(&api.events(PAY).await.expect("events"), |event| {
        event.kind() == EventKind::Transition && event.to_state() == BreakerState::Closed
    });
    eventually("a second at full admission", RAMP * 3, || async {
        settled(closed.elapsed() > RAMP + 2 * SECOND)
    })
    .await;
    let records = traffic.stop().await;
    let sent = |start: Instant, length: Duration| {
        let span = start..start + length;
        Vec::from_iter(records.iter().filter(|record| span.contains(&record.at)))
    };
    let served = |sent: &[&Record]| sent.iter().filter(|record| record.is_served()).count() as f64;
    let allowed = |at: Instant| admission(at.saturating_duration_since(closed).as_secs_f64());
    // An agent admits a request at some time between the request's start and its end. The upper
    // bounds use the end and the lower bound uses the start, so that all hold on a slow machine.
    for tenth in 0..(RAMP.as_secs() + 1) * 10 {
        let since = Duration::from_millis(tenth * 100);
        let start = closed + since;
        let sent = sent(start, SECOND);
        let ends = sent.iter().map(|record| record.at + record.latency);
        let end = ends.fold(start + SECOND, Instant::max);
        let most = (sent.len() as f64).max(RATE) * allowed(end) * 1.2;
        let seen = served(&sent);
        assert!(
            seen <= most,
            "{since:?} after closing the backend served {seen} requests in a second, {most:.0} allowed"
        );
    }
    // Over the whole ramp, the backend must not get much less than the ramp allows.
    let ramp = sent(closed, RAMP);
    let least: f64 = ramp.iter().map(|r| allowed(r.at)).sum();
    let most: f64 = ramp.iter().map(|r| allowed(r.at + r.latency)).sum();
    let seen = served(&ramp);
    println!("{seen} requests over the ramp, {least:.0} to {most:.0} allowed");
    assert!(
        (0.8 * least..1.2 * most).contains(&seen),
        "{seen} requests over the ramp, {least:.0} to {most:.0} allowed"
    );
    let failed = records
        .iter()
        .filter(|r| r.at >= closed && r.is_failed())
        .count();
    assert_eq!(failed, 0, "requests that failed after closing");
}

/// Returns the share of requests that the ramp admits `seconds` after the breaker closed.
fn admission(seconds: f64) -> f64 {
    (seconds / RAMP.as_secs_f64()).clamp(FLOOR, 1.0)
}

fn instant_of(events: &[Event], wanted: impl Fn(&Event) -> bool) -> Instant {
    let event = events
        .iter()
        .rev()
        .find(|event| wanted(event))
        .expect("the event");
    let time: SystemTime = event
        .event_time
        .expect("a time")
        .try_into()
        .expect("after 1970");
    Instant::now() - SystemTime::now().duration_since(time).unwrap_or_default()
}
