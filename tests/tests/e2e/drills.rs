//! Tests drills (rehearsed failures) started with `rampctl`.

use std::{process::Output, time::Duration};

use e2e::{ControlPlane, Fleet, FleetFile, binary, eventually, settled};
use rampmeter_api::v1::{BreakerState, DrillState, EventKind};
use rampmeter_demo::{
    backend::ScriptedBackend,
    load::{Load, Pacing, Record, Running},
};

use crate::records::until_latest;

const SOON: Duration = Duration::from_secs(30);

async fn rampctl(control_plane: &ControlPlane, args: &[&str]) -> Output {
    let mut command = tokio::process::Command::new(binary("rampctl").expect("rampctl is built"));
    command
        .args(["--control-plane", &control_plane.url()])
        .args(args);
    command.output().await.expect("rampctl runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

struct Scene {
    fleet: Fleet,
    traffic: Running,
    _east: ScriptedBackend,
    west: ScriptedBackend,
}

/// Starts two regions, gives us-west the capacity `capacity_west`, and sends 100 requests/s that
/// prefer us-east.
async fn scene(capacity_west: f64, open_duration: &str) -> Scene {
    let local = async |name| ScriptedBackend::local(name).await.expect("a free port");
    let east = local("us-east").await;
    let west = local("us-west").await;
    let regions = [("us-east", east.address()), ("us-west", west.address())];
    let file = FleetFile::new(2, &["us-east", "us-west"])
        .service("payments", &regions)
        .capacity("payments", "us-east", 400.0)
        .capacity("payments", "us-west", capacity_west)
        .tolerating_stalls()
        .breaker("open_duration", open_duration)
        .breaker("ramp_duration", "1s");
    let fleet = Fleet::start(&file, 2).await.expect("a fleet");
    let traffic = Load {
        pacing: Pacing::Even,
        ..fleet.load("payments", 100.0)
    }
    .start();
    let api = fleet.control_planes[0].api().await.expect("a replica");
    eventually("the demand is known", SOON, || async {
        let demand = api.service("payments").await.ok()?.traffic?.demand?;
        settled(demand.normal > 75.0)
    })
    .await;
    Scene {
        fleet,
        traffic,
        _east: east,
        west,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_kills_the_primary_and_shows_that_traffic_flows_to_the_secondary() {
    // The open period outlasts the test, so only the end of the drill can close the breaker.
    let scene = scene(400.0, "5m").await;
    let plane = &scene.fleet.control_planes[0];
    let drill = rampctl(
        plane,
        &[
            "drill", "failover", "payments", "--region", "us-east", "--for", "8s", "--reason",
            "game day",
        ],
    )
    .await;
    let said = text(&drill.stdout);
    println!("{said}{}", text(&drill.stderr));
    assert_eq!(drill.status.code(), Some(0), "it passes");
    assert!(scene.west.receipts().count() > 200, "us-west served");
    for word in ["us-west", "passed", "detected"] {
        assert!(said.to_lowercase().contains(word), "{word} in the report");
    }
    // Traffic returns to us-east immediately after the drill, because the backend was never
    // unhealthy.
    let api = plane.api().await.expect("a replica");
    eventually("us-east is closed", SOON, || async {
        settled(api.breaker("payments/us-east").await.ok()? == BreakerState::Closed)
    })
    .await;
    let events = api.service_events("payments").await.expect("events");
    for kind in [EventKind::DrillStarted, EventKind::DrillEnded] {
        assert!(
            events.iter().any(|e| e.kind() == kind),
            "{kind:?} in {events:?}"
        );
    }
    drop(scene.traffic);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guard_ends_a_drill_that_hurts() {
    // us-west has capacity for only a small part of the traffic.
    let scene = scene(25.0, "2s").await;
    let plane = &scene.fleet.control_planes[0];
    let started = std::time::Instant::now();
    let drill = rampctl(
        plane,
        &[
            "drill",
            "failover",
            "payments",
            "--region",
            "us-east",
            "--for",
            "60s",
            "--min-success",
            "90%",
            "--grace",
            "3s",
            "--reason",
            "what if us-west is small",
        ],
    )
    .await;
    let took = started.elapsed();
    let said = text(&drill.stdout);
    println!("{said}{}", text(&drill.stderr));
    assert!(!drill.status.success(), "it does not pass");
    println!("The drill ended after {took:?}, including a grace period of 3 s.");
    assert!(said.contains("aborted by its safety limit"), "and says so");
    let api = plane.api().await.expect("a replica");
    let drill = api
        .service("payments")
        .await
        .expect("the service")
        .drill
        .expect("the drill");
    assert_eq!(drill.state(), DrillState::GuardTripped);
    // Clients are served again after the drill is stopped.
    until_latest("everyone is served", &scene.traffic, 50, |latest| {
        latest.iter().all(Record::is_served)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drills_overrides_and_drains_that_make_no_sense_are_refused_and_change_nothing() {
    let scene = scene(400.0, "2s").await;
    let plane = &scene.fleet.control_planes[0];
    let api = plane.api().await.expect("a replica");
    let before = api.service("payments").await.expect("the service");
    let refused = async |args: &[&str], named: &[&str]| {
        let output = rampctl(plane, args).await;
        let said = text(&output.stderr);
        assert!(!output.status.success(), "{args:?} was accepted");
        for word in named {
            assert!(
                said.contains(word),
                "{word:?} in the refusal of {args:?}: {said}"
            );
        }
    };
    let drill = ["drill", "failover", "payments", "--region"];
    refused(
        &[&drill[..], &["mars", "--for", "10s", "--reason", "x"]].concat(),
        &["mars", "us-east"],
    )
    .await;
    refused(
        &[&drill[..], &["us-east", "--for", "1s", "--reason", "x"]].concat(),
        &["5 s"],
    )
    .await;
    refused(
        &["drain", "mars", "--for", "10m", "--reason", "x"],
        &["mars", "us-east"],
    )
    .await;
    refused(
        &["drain", "us-east", "--for", "48h", "--reason", "x"],
        &["24 h"],
    )
    .await;
    refused(&["drain", "us-east", "--for", "10m"], &["--reason"]).await;
    refused(&["drain", "us-east", "--reason", "x"], &["--for"]).await;

    let ok = rampctl(
        plane,
        &[
            "drain",
            "us-east",
            "--for",
            "10m",
            "--reason",
            "maintenance",
        ],
    )
    .await;
    assert!(ok.status.success(), "{}", text(&ok.stderr));
    // us-west is the last available region, so it cannot be drained, forced open or used for a
    // drill.
    refused(
        &["drain", "us-west", "--for", "10m", "--reason", "x"],
        &["us-west", "last"],
    )
    .await;
    refused(
        &[
            "override",
            "payments/us-west",
            "--mode",
            "open",
            "--for",
            "10m",
            "--reason",
            "x",
        ],
        &["us-west", "last"],
    )
    .await;
    refused(
        &[&drill[..], &["us-west", "--for", "10s", "--reason", "x"]].concat(),
        &["us-west"],
    )
    .await;
    let undrained = rampctl(plane, &["undrain", "us-east", "--reason", "done"]).await;
    assert!(undrained.status.success(), "{}", text(&undrained.stderr));
    let after = api.service("payments").await.expect("the service");
    assert_eq!(after.drains, before.drains);
    assert_eq!(after.drill, before.drill);
    for backend in &after.backends {
        assert!(backend.r#override.is_none(), "{backend:?}");
    }
}
