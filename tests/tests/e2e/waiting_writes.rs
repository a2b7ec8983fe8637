//! Tests what operators see of a service's write region, and that the advice works.

use std::time::Duration;

use e2e::{Fleet, FleetFile, Rampctl, eventually, get, settled};
use rampmeter_demo::{
    backend::{Behaviour, ScriptedBackend},
    load::{Load, Pacing, Running},
};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);

struct Scene {
    east: ScriptedBackend,
    west: ScriptedBackend,
    fleet: Fleet,
    rampctl: Rampctl,
    _traffic: [Running; 2],
}

impl Scene {
    /// Starts a POP that prefers east, and sends reads and writes to a service with these `failover`
    /// settings.
    async fn set(failover: Value) -> Self {
        let local = async |name| ScriptedBackend::local(name).await.expect("a free port");
        let (east, west) = (local("east").await, local("west").await);
        let file = FleetFile::new(1, &["east", "west"])
            .with_write_regions()
            .service("pay", &[("east", east.address()), ("west", west.address())])
            .of_service("pay", "failover", failover)
            .tolerating_stalls();
        let fleet = Fleet::start(&file, 2).await.expect("a fleet");
        let traffic = [http::Method::GET, http::Method::POST].map(|method| {
            Load {
                pacing: Pacing::Even,
                method,
                ..fleet.load("pay", 15.0)
            }
            .start()
        });
        Self {
            east,
            west,
            rampctl: Rampctl::of(&fleet.control_planes[0]),
            fleet,
            _traffic: traffic,
        }
    }

    /// Returns the output of a command, or its error.
    async fn run(&self, arguments: &str) -> Result<String, String> {
        let arguments = Vec::from_iter(arguments.split(' '));
        let output = self.rampctl.run(&arguments).await;
        output.map_err(|error| error.to_string())
    }

    /// Waits until a command succeeds and says `part`, and returns its output.
    async fn comes_to_say(&self, arguments: &str, part: &str) -> String {
        eventually(&format!("`{arguments}` says `{part}`"), SOON, || async {
            self.run(arguments)
                .await
                .ok()
                .filter(|text| text.contains(part))
        })
        .await
    }

    async fn has_metric(&self, line: &str) -> bool {
        let page = get(self.fleet.control_planes[0].http, "/metrics").await;
        page.expect("metrics").body.lines().any(|one| one == line)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_write_region_is_predicted_and_reported_with_a_command_that_works() {
    let scene = Scene::set(json!({"primary": "west"})).await;
    let survive = scene.comes_to_say("survive west", "east gets").await;
    assert!(
        survive.contains("writes get 503 until an operator"),
        "{survive}"
    );
    scene
        .comes_to_say("survive east", "yes: no requests go to this region")
        .await;
    scene
        .comes_to_say("drain west --dry-run", "the drain moves the writes too")
        .await;
    let service = scene
        .comes_to_say("service pay", "go to their preferred region")
        .await;
    assert!(
        service.starts_with("The writes of pay go to west."),
        "{service}"
    );
    let outages = scene.rampctl.json(&["outages"]).await.expect("a list");
    assert_eq!(outages["outages"], json!([]));

    for command in [
        "drill failover pay --region west --for 10s --reason x",
        "drill failover --all-services --region west --for 10s --reason x",
        "override pay/west --mode open --for 10s --reason x",
    ] {
        let refusal = scene.run(command).await.expect_err(command);
        assert!(refusal.contains("write region"), "{refusal}");
    }

    scene.west.behave(Behaviour::status(500));
    let status = scene
        .comes_to_say(
            "status",
            "writes are waiting and get 503, because west is down",
        )
        .await;
    let advised = "`rampctl primary pay east --reason \"west is down\"`";
    assert!(status.contains(advised), "{status}");
    assert!(
        scene
            .has_metric(r#"rampmeter_control_write_state{service="pay",state="down"} 1"#)
            .await
    );

    let moved = scene
        .rampctl
        .run(&["primary", "pay", "east", "--reason", "west is down"]);
    let moved = moved.await.expect("the writes move");
    assert!(
        moved.starts_with("The writes of pay go to east."),
        "{moved}"
    );
    let east = r#"rampmeter_control_write_region{service="pay",backend="east",region="east",backend_name="pay/east"} 1"#;
    assert!(scene.has_metric(east).await);
    eventually("the moved writes are a normal state", SOON, || async {
        let status = scene.run("status").await.ok()?;
        settled(
            !["is down", "waiting", "affected"]
                .iter()
                .any(|part| status.contains(part)),
        )
    })
    .await;

    scene.west.behave(Behaviour::ok());
    let drill = "drill failover pay --region east --for 5s --reason x --break-glass";
    let failed = scene.run(drill).await.expect_err("writes are rejected");
    assert!(failed.contains("exit status: 6"), "{failed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_follows_the_role_check() {
    // A healthy scripted backend responds to every path, so both regions claim the role at first.
    let scene = Scene::set(json!({"role_check": {"path": "/primary", "timeout": "5s"}})).await;
    scene
        .comes_to_say("status", "east and west each claim to be the primary")
        .await;

    let replica = || Behaviour::status(503);
    scene.west.behave(replica());
    eventually("a replica is a normal state", SOON, || async {
        settled(!scene.run("status").await.ok()?.contains("clients of pay"))
    })
    .await;

    scene.east.behave(replica());
    scene
        .comes_to_say("status", "because east fails its role check")
        .await;
    scene.west.behave(Behaviour::ok());
    scene.comes_to_say("primary", "ago by the role check").await;
}
