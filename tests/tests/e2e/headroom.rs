//! Tests capacity-aware failover. Traffic that fits moves to the surviving region immediately, the
//! rest is shed starting with the lowest priority, and traffic fails back gradually.

use std::time::{Duration, Instant};

use e2e::{Api, Fleet, FleetFile, eventually, settled};
use rampmeter_api::v1::{BreakerState, EventKind};
use rampmeter_demo::{
    backend::{Answer, Behaviour, ScriptedBackend},
    load::{Caller, Load, Pacing, Record, Running},
};

use crate::records::{span, until_latest, was_sent_on_time};

/// The capacity of each region under heavy load, in requests per second. `TARGET` is the share of a
/// region's capacity that failover may fill.
const CAPACITY: f64 = 400.0;
const TARGET: f64 = 0.8;
const SECOND: Duration = Duration::from_secs(1);
const SOON: Duration = Duration::from_secs(30);

/// Returns a mix of clients: 20 % CRITICAL, 20 % HIGH, 30 % NORMAL and 30 % LOW.
fn callers() -> Vec<Caller> {
    let caller =
        |priority: &str, weight| Caller::new(priority, "x-priority", priority).weighing(weight);
    vec![
        caller("CRITICAL", 0.2),
        caller("HIGH", 0.2),
        caller("NORMAL", 0.3),
        caller("LOW", 0.3),
    ]
}

struct Scene {
    east: ScriptedBackend,
    west: ScriptedBackend,
    fleet: Fleet,
    api: Api,
    /// The traffic from the POP that prefers us-east.
    eastern: Running,
    /// The traffic from the POP that prefers us-west.
    western: Running,
    /// The total requests per second from both POPs.
    wanted: f64,
}

impl Scene {
    /// Starts two regions of the given `capacity`, and the traffic of the POPs that prefer us-east
    /// and us-west at the given `rates`. If `callers` is empty, all requests have the same
    /// priority, and the traffic shares are exact.
    async fn set(capacity: f64, rates: [f64; 2], callers: &[Caller]) -> Self {
        let local = async |name| ScriptedBackend::local(name).await.expect("a free port");
        let east = local("us-east").await;
        let west = local("us-west").await;
        let regions = [("us-east", east.address()), ("us-west", west.address())];
        let file = FleetFile::default()
            .setting("failover", "interchangeable", true)
            .pop("iad1", &["us-east", "us-west"])
            .pop("sfo1", &["us-west", "us-east"])
            .service("pay", &regions)
            .capacity("pay", "us-east", capacity)
            .capacity("pay", "us-west", capacity)
            .tolerating_stalls()
            .setting("priority", "header", "x-priority")
            .breaker("open_duration", "2s")
            .breaker("ramp_duration", "1s");
        let fleet = Fleet::start(&file, 2).await.expect("a fleet");
        let from = |pop: &str, rate: f64, seed| {
            let load = fleet.load("pay", rate);
            let targets = load.targets.iter().filter(|t| t.name.starts_with(pop));
            Load {
                targets: targets.cloned().collect(),
                callers: callers.to_vec(),
                pacing: Pacing::Even,
                seed,
                ..load
            }
            .start()
        };
        let eastern = from("iad1", rates[0], 1);
        let western = from("sfo1", rates[1], 2);
        let api = fleet.control_planes[0].api().await.expect("a replica");
        Self {
            east,
            west,
            fleet,
            api,
            eastern,
            western,
            wanted: rates[0] + rates[1],
        }
    }

    /// Waits until each region serves its own POP and the control plane has measured the demand.
    async fn is_calm(&self) {
        eventually("the demand is known", SOON, || async {
            let demand = self.api.service("pay").await.ok()?.traffic?.demand?;
            let known = demand.critical + demand.high + demand.normal + demand.low;
            settled(known >= 0.9 * self.wanted)
        })
        .await;
        let since = Instant::now();
        eventually(
            "each region serves only its own POP for two seconds",
            SOON,
            || async {
                let end = Instant::now();
                settled(end - since >= 2 * SECOND)?;
                let got = |backend: &ScriptedBackend, pop: &str| {
                    marks(backend, end - 2 * SECOND, end, pop)
                };
                settled(
                    got(&self.east, "iad1") > 0
                        && got(&self.west, "iad1") == 0
                        && got(&self.east, "sfo1") == 0,
                )
            },
        )
        .await;
    }

    /// Checks that the control plane reports a plan that sheds traffic.
    async fn reports_shedding(&self) {
        let summary = eventually("the plan says what it sheds", SOON, || async {
            let service = self.api.service("pay").await.ok()?;
            settled(service.plan.as_ref()?.shed_per_second > 0.0)?;
            Some(service.summary)
        })
        .await;
        println!("{summary}");
        let events = self.api.service_events("pay").await.expect("events");
        let moved = events
            .iter()
            .find(|e| e.kind() == EventKind::PlanChanged && e.plan.is_some());
        assert!(moved.is_some(), "the plan is an event: {events:?}");
    }

    async fn reaches(&self, state: BreakerState) {
        eventually("the next state of us-east", SOON, || async {
            settled(self.api.breaker("pay/us-east").await.ok()? == state)
        })
        .await;
    }
}

/// Counts the requests from one POP that reached a backend between `start` and `end`.
fn marks(backend: &ScriptedBackend, start: Instant, end: Instant, pop: &str) -> usize {
    let receipts = backend.receipts().since(start);
    let of_pop = receipts
        .iter()
        .take_while(|r| r.at < end)
        .filter(|r| r.mark.as_deref().is_some_and(|m| m.starts_with(pop)));
    of_pop.count()
}

/// Returns the highest number of requests that reached a backend in any one-second window, sliding
/// the window in steps of 100 ms.
fn busiest_second(backend: &ScriptedBackend, start: Instant, end: Instant) -> usize {
    let tenths = (end - start).as_millis() as u32 / 100;
    let seen = |tenth| {
        let from = start + tenth * Duration::from_millis(100);
        backend.receipts().between(from, from + SECOND)
    };
    (0..tenths.saturating_sub(10)).map(seen).max().unwrap_or(0)
}

fn served(records: &[Record], caller: &str) -> f64 {
    let of_caller: Vec<_> = records.iter().filter(|r| &*r.caller == caller).collect();
    let served = of_caller.iter().filter(|r| r.is_served()).count();
    served as f64 / of_caller.len().max(1) as f64
}

/// Asserts that every rejection has a Retry-After header.
fn rejections_say_when_to_retry(records: &[Record]) {
    for record in records.iter().filter(|r| r.is_refused()) {
        assert!(record.retry_after.is_some_and(|s| s >= 1), "{record:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_that_fits_fails_over_and_the_rest_is_shed_lowest_priority_first() {
    let capacity = 100.0;
    let scene = Scene::set(capacity, [80.0, 40.0], &callers()).await;
    scene.is_calm().await;
    scene.east.behave(Behaviour::all(Answer::Refuse));
    let what = "us-west is filled to its target, with the highest priorities";
    let records = until_latest(what, &scene.eastern, 240, |latest| {
        let start = latest.iter().map(|r| r.at).min().expect("a request");
        let time = span(latest);
        let rate = scene.west.receipts().between(start, start + time) as f64 / time.as_secs_f64();
        (0.85..=1.15).contains(&(rate / (TARGET * capacity)))
            && served(latest, "CRITICAL") >= 0.995
            && served(latest, "LOW") <= 0.1
            && served(&scene.western.since(start), "CRITICAL") >= 0.995
    })
    .await;
    rejections_say_when_to_retry(&records);
    scene.reports_shedding().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn under_heavy_load_traffic_that_fits_fails_over_at_once_and_the_rest_is_shed() {
    let scene = Scene::set(CAPACITY, [0.8 * CAPACITY, 0.4 * CAPACITY], &callers()).await;
    let began = Instant::now();
    scene.is_calm().await;

    let killed = Instant::now();
    scene.east.behave(Behaviour::all(Answer::Refuse));
    let outage = 8 * SECOND;
    eventually("eight seconds of outage", SOON, || async {
        settled(killed.elapsed() >= outage)
    })
    .await;
    let end = Instant::now();

    let most = busiest_second(&scene.west, killed, end) as f64;
    let limit = TARGET * CAPACITY;
    println!("us-west: {most} requests in its busiest second, u·C is {limit}");
    let settled_at = killed + Duration::from_millis(500);
    let flowing = scene.west.receipts().between(settled_at, end) as f64;
    let flowing = flowing / (end - settled_at).as_secs_f64();
    println!("us-west: {flowing:.0} requests/s from 0.5 s on");
    let records = scene.eastern.since(settled_at);
    let shares: Vec<_> = ["CRITICAL", "HIGH", "NORMAL", "LOW"]
        .map(|priority| (priority, served(&records, priority)))
        .to_vec();
    println!("served from 0.5 s on: {shares:?}");
    rejections_say_when_to_retry(&records);
    scene.reports_shedding().await;
    if !was_sent_on_time(&scene.eastern.since(began), SECOND / 10) {
        return;
    }

    // The surviving region must not be overloaded in any second after the other one fails. The
    // margin allows for requests that were delayed by a short pause of this machine.
    assert!(
        most <= limit * 1.2,
        "us-west got {most} in a second, u·C is {limit}"
    );
    // From half a second after the failure, all traffic that fits must reach the surviving region.
    assert!(
        flowing >= limit * 0.9,
        "only {flowing:.0}/s flow, {limit} would fit"
    );
    assert!(served(&records, "CRITICAL") >= 0.995, "{shares:?}");
    assert!(served(&records, "LOW") <= 0.02, "{shares:?}");
    // Only trial requests may fail at us-east.
    let failed = records.iter().filter(|r| r.is_failed()).count();
    assert!(failed <= 5, "{failed} requests failed after the failover");
    // The surviving region's own POP must keep most of its traffic, and practically all of its
    // CRITICAL requests.
    let western = scene.western.since(killed);
    let lost = western.iter().filter(|r| !r.is_served()).count();
    assert!(
        lost as f64 <= 0.35 * western.len() as f64,
        "{lost} of {} requests of us-west's own POP lost",
        western.len()
    );
    assert!(served(&western, "CRITICAL") >= 0.995);
    drop(scene.fleet);
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_comes_home_slowly_and_nothing_is_lost_on_the_way() {
    fails_back(10.0 * CAPACITY, [80.0, 20.0]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn under_heavy_load_traffic_comes_home_slowly_and_nothing_is_lost_on_the_way() {
    fails_back(CAPACITY, [0.4 * CAPACITY; 2]).await;
}

/// Checks the failback to us-east. All traffic must fit into us-west, so that only the failback
/// rate determines how fast the traffic returns.
async fn fails_back(capacity: f64, rates: [f64; 2]) {
    let scene = Scene::set(capacity, rates, &[]).await;
    scene.is_calm().await;
    scene.east.behave(Behaviour::all(Answer::Refuse));
    scene.reaches(BreakerState::Open).await;
    let mut not_yet_closed = Instant::now();
    scene.east.behave(Behaviour::ok());
    eventually("us-east is closed", SOON, async || {
        let asked = Instant::now();
        let is_closed = scene.api.breaker("pay/us-east").await.ok()? == BreakerState::Closed;
        if !is_closed {
            not_yet_closed = asked;
        }
        settled(is_closed)
    })
    .await;
    let closed = Instant::now();
    let demand = rates[0];
    eventually("all is home again", SOON, || async {
        let now = Instant::now();
        settled(marks(&scene.east, now - SECOND, now, "iad1") as f64 >= demand * 0.95)
    })
    .await;
    let home = Instant::now();
    println!("home after {:.1} s", (home - closed).as_secs_f64());
    let records = scene.eastern.since(closed);
    let is_on_time = was_sent_on_time(&records, SECOND / 10);
    // Returns the share of the traffic that reached us-east in one second, if that second had
    // enough requests.
    let share = |at: Instant| {
        let got = |backend| marks(backend, at, at + SECOND, "iad1") as f64;
        let all = got(&scene.east) + got(&scene.west);
        (all >= demand / 2.0).then_some(got(&scene.east) / all)
    };
    let mut at = closed;
    while at + 2 * SECOND < home {
        if let (Some(before), Some(after)) = (share(at), share(at + SECOND)) {
            // At most a tenth of the traffic may move back per second, plus a margin for the
            // interval between plans. A stall can only delay the total, but may enlarge one step.
            let seconds = (at + SECOND - not_yet_closed).as_secs_f64();
            assert!(
                before <= 0.1 * seconds + 0.2,
                "{before:.2} within {seconds:.1} s"
            );
            // The margin for one step is eight requests.
            assert!(
                !is_on_time || after - before <= 0.1 + 8.0 / demand,
                "from {before:.2} to {after:.2} within a second"
            );
        }
        at += SECOND / 2;
    }
    let failed = records.iter().filter(|r| r.is_failed()).count();
    assert_eq!(failed, 0, "requests that failed on the way home");
    // The burst after a stall may exceed the regions' capacity.
    if is_on_time || capacity >= 10.0 * scene.wanted {
        let lost = records.iter().filter(|r| !r.is_served()).count();
        assert_eq!(lost, 0, "requests that were refused on the way home");
    }
    let events = scene.api.events("pay/us-east").await.expect("events");
    let opened = events.iter().filter(|e| {
        e.kind() == EventKind::Transition
            && e.to_state() == BreakerState::Open
            && e.from_state() == BreakerState::Closed
    });
    assert_eq!(opened.count(), 1, "no second trip");
}
