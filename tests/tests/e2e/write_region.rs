//! Tests that a write region moves for the whole fleet at once, and stays where it was put.

use std::time::{Duration, Instant};

use e2e::{AgentStart, Fleet, FleetFile, Rampctl, RedisServer, eventually, settled};
use rampmeter_demo::{
    backend::{Behaviour, ScriptedBackend},
    load::{Load, Pacing, Running},
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const SOON: Duration = Duration::from_secs(60);

struct Scene {
    east: ScriptedBackend,
    west: ScriptedBackend,
    redis: RedisServer,
    file: FleetFile,
    fleet: Fleet,
    writes: Running,
}

impl Scene {
    /// Starts two replicas, and writes through two POPs that prefer different regions.
    async fn set() -> Self {
        let local = async |name| ScriptedBackend::local(name).await.expect("a free port");
        let (east, west) = (local("east").await, local("west").await);
        let file = FleetFile::new(1, &["east", "west"])
            .pop("far", &["west", "east"])
            .with_write_regions()
            .service("pay", &[("east", east.address()), ("west", west.address())])
            .of_service("pay", "failover", json!({"primary": "east"}))
            .tolerating_stalls();
        let redis = RedisServer::start(&[]);
        let fleet = Fleet::start_with(&file, 2, 2, &redis.url()).await;
        let fleet = fleet.expect("a fleet");
        let writes = Load {
            pacing: Pacing::Even,
            method: http::Method::POST,
            timeout: SOON,
            ..fleet.load("pay", 40.0)
        };
        Self {
            east,
            west,
            redis,
            file,
            fleet,
            writes: writes.start(),
        }
    }

    async fn run(&self, arguments: &str) -> Result<String, String> {
        let arguments = Vec::from_iter(arguments.split(' '));
        let rampctl = Rampctl::of(&self.fleet.control_planes[0]);
        rampctl.run(&arguments).await.map_err(|e| e.to_string())
    }

    async fn comes_to_say(&self, arguments: &str, part: &str) {
        eventually(&format!("`{arguments}` says `{part}`"), SOON, || async {
            settled(
                self.run(arguments)
                    .await
                    .is_ok_and(|text| text.contains(part)),
            )
        })
        .await;
    }

    /// Checks that no switch succeeds. A stalled machine may give it further reasons at first.
    async fn switch_waits_only_for(&self, agent: &str) {
        eventually(&format!("a switch names {agent}"), SOON, || async {
            let error = self.run("primary pay west --reason x").await.unwrap_err();
            settled(error.contains(&format!("did not confirm: {agent}.")))
        })
        .await;
    }

    /// Waits until `region` has had writes of every agent, and checks that the other region has had none
    /// since the first of them. Returns when that one arrived.
    async fn only_writes_to(&self, region: &ScriptedBackend, since: Instant) -> Instant {
        let first = eventually("the region gets writes", SOON, || async {
            let receipts = region.receipts().since(since);
            (receipts.len() >= 40).then(|| receipts[0].at)
        })
        .await;
        self.other_has_none(region, first);
        first
    }

    fn other_has_none(&self, region: &ScriptedBackend, since: Instant) {
        let regions = [&self.east, &self.west].into_iter();
        for other in regions.filter(|one| one.name() != region.name()) {
            assert_eq!(other.receipts().since(since).len(), 0, "{}", other.name());
        }
    }

    async fn no_write_has_failed(self) {
        let records = self.writes.stop().await;
        let failed = Vec::from_iter(records.iter().filter(|one| !one.is_served()));
        assert!(failed.is_empty(), "{failed:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_fails_no_write_and_never_uses_both_regions() {
    let start = Instant::now();
    let scene = Scene::set().await;
    scene.only_writes_to(&scene.east, start).await;
    scene.other_has_none(&scene.east, start);
    for (command, region) in [
        ("primary pay west --reason x", &scene.west),
        ("primary pay --home --reason x", &scene.east),
        ("drain east --for 1h --reason x", &scene.west),
        ("undrain east --reason x", &scene.east),
    ] {
        let before = Instant::now();
        scene.run(command).await.expect(command);
        scene.only_writes_to(region, before).await;
    }

    let before = Instant::now();
    let moved = (scene.file.clone()).of_service("pay", "failover", json!({"primary": "west"}));
    moved.write(&scene.fleet.file).expect("written");
    scene.only_writes_to(&scene.west, before).await;
    scene
        .comes_to_say("events", "following the fleet file")
        .await;
    scene.no_write_has_failed().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_stay_after_a_drains_expiry_an_edit_and_the_loss_of_the_control_plane() {
    let mut scene = Scene::set().await;
    let before = Instant::now();
    let drain = "drain east --for 5s --reason x";
    scene.run(drain).await.expect("drained");
    let moved = scene.only_writes_to(&scene.west, before).await;
    scene.comes_to_say("events", "expired").await;
    for unrelated in ["drain east --for 1h --reason x", "undrain east --reason x"] {
        scene.run(unrelated).await.expect(unrelated);
    }

    let edited = scene.file.clone().timeout("total", "41s");
    edited.write(&scene.fleet.file).expect("written");
    scene.comes_to_say("config", "41s").await;

    for replica in &mut scene.fleet.control_planes {
        replica.process.kill();
    }
    scene.redis.restart();
    scene.fleet.agents[0].restart().await.expect("an agent");
    let restarted = Instant::now();
    eventually("the agent serves writes again", SOON, || async {
        let mut records = scene.writes.since(restarted).into_iter();
        let name = &scene.fleet.agents[0].start.id;
        settled(records.any(|one| *one.target == **name && one.is_served()))
    })
    .await;
    for replica in &mut scene.fleet.control_planes {
        replica.restart().await.expect("a replica");
    }
    scene.fleet.in_sync(SOON).await;
    scene.comes_to_say("primary pay", "go to west").await;
    scene.only_writes_to(&scene.west, Instant::now()).await;
    scene.other_has_none(&scene.west, moved);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_that_is_taken_back_moves_no_write() {
    let scene = Scene::set().await;
    let before = Instant::now();
    let moved = scene.run("primary pay west --reason x").await;
    moved.expect("moved");
    let moved = scene.only_writes_to(&scene.west, before).await;

    let path = scene.fleet.file.with_file_name("next.yaml");
    let failover = json!({"primary": "none"});
    let next = (scene.file.clone()).of_service("pay", "failover", failover);
    next.write(&path).expect("written");
    let apply = format!("apply {} --staged --no-wait", path.display());
    scene.run(&apply).await.expect("a rollout");
    eventually("an agent has the staged file", SOON, || async {
        for agent in &scene.fleet.agents {
            if agent.state().await.ok()?["config"]["rollout"].is_string() {
                return Some(());
            }
        }
        None
    })
    .await;
    scene.only_writes_to(&scene.west, Instant::now()).await;
    let aborted = scene.run("rollout abort --reason x").await;
    aborted.expect("taken back");
    scene.only_writes_to(&scene.west, Instant::now()).await;
    scene.other_has_none(&scene.west, moved);
    scene.no_write_has_failed().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_does_not_confirm_is_named_and_keeps_the_writes_in_place() {
    let start = Instant::now();
    let mut scene = Scene::set().await;
    let frozen = scene.fleet.agent("far-1");
    frozen.process.signal("STOP").expect("a signal");
    scene.switch_waits_only_for("far-1").await;
    let moved = (scene.file.clone()).of_service("pay", "failover", json!({"primary": "west"}));
    moved.write(&scene.fleet.file).expect("written");
    let problem = "failover.primary has changed, but the writes of pay did not move";
    scene.comes_to_say("status", problem).await;
    scene.only_writes_to(&scene.east, Instant::now()).await;
    scene.other_has_none(&scene.east, start);

    let before = Instant::now();
    let forced = scene.run("primary pay west --force --reason x").await;
    assert!(forced.as_ref().unwrap().contains("far-1"), "{forced:?}");
    scene.only_writes_to(&scene.west, before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_waits_for_the_last_write_of_a_replaced_agent() {
    let scene = Scene::set().await;
    let dir = tempfile::tempdir().expect("a directory");
    let start = AgentStart {
        handover: Some(dir.path().join("handover")),
        ..AgentStart::new("renewed", "far", &scene.fleet.urls(0), dir.path())
    };
    let mut old = start.clone().launch().await.expect("an agent");
    eventually("it has saved its configuration", SOON, || async {
        settled(start.state_dir.join("config").exists())
    })
    .await;
    let mut client = TcpStream::connect(old.address).await.expect("connected");
    let unfinished = "POST /pay/slow HTTP/1.1\r\nhost: pay\r\ncontent-length: 2\r\n\
                      expect: 100-continue\r\n\r\n";
    client.write_all(unfinished.as_bytes()).await.expect("sent");
    client.read_u8().await.expect("100 Continue");

    let new = start.launch().await.expect("it takes over");
    old.process.line("draining").await.expect("it drains");
    eventually("the new agent connects", SOON, || async {
        settled(new.is_connected().await)
    })
    .await;
    scene.switch_waits_only_for("renewed").await;

    drop(client);
    old.process.exit(SOON).await.expect("it ends");
    let before = Instant::now();
    let moved = scene.run("primary pay west --reason x").await;
    moved.expect("every agent confirms");
    scene.only_writes_to(&scene.west, before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_approval_moves_the_writes_and_the_old_region_gets_none_when_it_returns() {
    let scene = Scene::set().await;
    scene.east.behave(Behaviour::status(503));
    let before = Instant::now();
    scene
        .comes_to_say("plan approve pay --reason x", "moved to west")
        .await;
    scene.east.behave(Behaviour::ok());
    let moved = scene.only_writes_to(&scene.west, before).await;
    eventually("the old region's breaker is closed", SOON, || async {
        let backends = scene.run("backends").await.ok()?;
        settled(!backends.contains("OPEN"))
    })
    .await;
    scene.only_writes_to(&scene.west, Instant::now()).await;
    scene.other_has_none(&scene.west, moved);

    let before = Instant::now();
    let back = scene.run("primary pay east --reason x").await;
    back.expect("moved back");
    scene.only_writes_to(&scene.east, before).await;
    let mut records = scene.writes.stop().await;
    records.retain(|one| one.at >= before && !one.is_served());
    assert!(records.is_empty(), "{records:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shadow_report_saves_the_reads_of_a_failed_write_region_but_not_its_writes() {
    let local = async |name| ScriptedBackend::local(name).await.expect("a free port");
    let (east, west) = (local("east").await, local("west").await);
    east.behave(Behaviour::status(500));
    let backends = [("east", east.address()), ("west", west.address())];
    let file = FleetFile::new(1, &["east", "west"])
        .with_write_regions()
        .service("read", &backends)
        .service("write", &backends)
        .breaker("mode", "SHADOW");
    let fleet = Fleet::start(&file, 2).await.expect("a fleet");
    let writes = Load {
        method: http::Method::POST,
        ..fleet.load("write", 40.0)
    };
    let _loads = [fleet.load("read", 40.0).start(), writes.start()];
    let rampctl = Rampctl::of(&fleet.control_planes[0]);
    let saved_writes = eventually("the report saves 200 reads", SOON, || async {
        let report = rampctl.run(&["shadow", "-o", "json"]).await.ok()?;
        let report: serde_json::Value = serde_json::from_str(&report).ok()?;
        let saved = |name| {
            let mut services = report["services"].as_array()?.iter();
            let service = services.find(|one| one["service"] == name)?;
            Some(service["saved"].as_f64().unwrap_or_default())
        };
        saved("write").filter(|_| saved("read") > Some(200.0))
    })
    .await;
    assert!(saved_writes < 1.0, "{saved_writes}");
}
