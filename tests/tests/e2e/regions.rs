//! Tests operations on a whole region: predicting its loss, rehearsing it with a drill, and
//! reporting it as a single outage.

use std::{process::Command, time::Duration};

use e2e::{Fleet, FleetFile, binary, eventually, settled};
use rampmeter_demo::{
    backend::{Behaviour, ScriptedBackend},
    load::{Load, Pacing, Running},
};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
const RATE: f64 = 20.0;

struct Scene {
    east: ScriptedBackend,
    west: ScriptedBackend,
    fleet: Fleet,
    _traffic: [Running; 5],
}

impl Scene {
    /// Starts the fleet. The west region has capacity for all of `roomy` and for 8 requests/s of
    /// `tight`. `ledger` runs only in east, and `shadow` is in SHADOW mode.
    async fn set() -> Self {
        let local = async |name| ScriptedBackend::local(name).await.expect("a free port");
        let east = local("east").await;
        let west = local("west").await;
        let both = [("east", east.address()), ("west", west.address())];
        let services = ["roomy", "plain", "tight", "shadow", "ledger"];
        let file = services
            .iter()
            .fold(FleetFile::new(1, &["east", "west"]), |file, name| {
                file.service(name, &both)
            })
            .service("ledger", &both[..1])
            .tolerating_stalls()
            .capacity("roomy", "west", 500.0)
            .capacity("tight", "west", 10.0)
            .of_service("shadow", "breaker", json!({"mode": "SHADOW"}))
            .breaker("open_duration", "5m");
        let fleet = Fleet::start(&file, 2).await.expect("a fleet");
        let traffic = services.map(|name| {
            Load {
                pacing: Pacing::Even,
                ..fleet.load(name, RATE)
            }
            .start()
        });
        let scene = Self {
            east,
            west,
            fleet,
            _traffic: traffic,
        };
        eventually("the demand is known", SOON, || async {
            settled(scene.json("survive east")["now"]["demandPerSecond"].as_f64()? > 3.5 * RATE)
        })
        .await;
        scene
    }

    /// Runs `rampctl`, and returns its exit code and all its output.
    fn rampctl(&self, arguments: &str) -> (i32, String) {
        let mut command = Command::new(binary("rampctl").expect("it is built"));
        command
            .args(["--control-plane", &self.fleet.urls(0)])
            .args(arguments.split(' '));
        let output = command.output().expect("it runs");
        (
            output.status.code().expect("a code"),
            String::from_utf8([output.stdout, output.stderr].concat()).expect("text"),
        )
    }

    fn json(&self, arguments: &str) -> Value {
        let (_, text) = self.rampctl(&format!("{arguments} -o json"));
        let first = serde_json::Deserializer::from_str(&text).into_iter().next();
        first
            .and_then(Result::ok)
            .unwrap_or_else(|| panic!("{text}"))
    }

    #[track_caller]
    fn says(&self, arguments: &str, code: i32, part: &str) {
        let (got, text) = self.rampctl(arguments);
        assert!(
            got == code && text.contains(part),
            "{arguments} ended with {got}:\n{text}"
        );
    }

    async fn comes_to_say(&self, arguments: &str, part: &str) {
        eventually(&format!("`{arguments}` says `{part}`"), SOON, || async {
            settled(self.rampctl(arguments).1.contains(part))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loss_is_predicted_told_as_one_outage_and_ends_when_the_endpoints_are_replaced() {
    let scene = Scene::set().await;
    scene.says("survive east", 6, "1 would shed");
    scene.says("survive east --service tight", 6, "% of NORMAL");
    scene.says("survive east --service ledger", 6, "nowhere to go");
    scene.says("survive east --service roomy --strict", 0, "capacity 500");
    scene.says("survive east --service plain", 0, "capacity unknown");
    scene.says(
        "survive east --service plain --strict",
        6,
        "it is unknown whether",
    );
    scene.says("survive west", 0, "yes: no requests go to this region");

    scene
        .east
        .behave("500".parse::<Behaviour>().expect("a script"));
    for command in ["regions", "status", "outage east"] {
        scene
            .comes_to_say(
                command,
                "2 services moved, 1 shed, 1 stays there, 1 has nowhere to go",
            )
            .await;
    }
    let regions = scene.json("regions");
    let field = |name: &str| regions["regions"][0]["outage"][name].as_str().expect(name);
    assert!(field("headline").starts_with("east is down since "));
    assert_eq!(
        field("summary").split_once(": "),
        Some((field("headline"), field("details")))
    );
    scene.says("outage ledger/east", 0, "**east is down since");
    scene.says(
        "outage east",
        0,
        "The outage began: the backend returns 5xx",
    );
    scene.comes_to_say("status", "Restore ledger/east").await;
    eventually("SHADOW counts saved requests", SOON, || async {
        settled(scene.json("shadow")["services"][0]["saved"].as_f64()? > RATE)
    })
    .await;
    scene.says("shadow --last 7d", 0, "and rejected 0.");

    let new = ScriptedBackend::local("east").await.expect("a free port");
    let file = std::fs::read_to_string(&scene.fleet.file).expect("the file");
    let file = file.replace(
        &scene.east.address().to_string(),
        &new.address().to_string(),
    );
    std::fs::write(&scene.fleet.file, file).expect("it is saved");
    scene.comes_to_say("regions", "east was down for").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_and_a_drill_of_a_region_leave_out_what_cannot_move() {
    let scene = Scene::set().await;
    scene.says("drain east --dry-run", 6, "nowhere to go");
    scene.says("drain east --dry-run --service shadow", 0, "west gets");
    assert_eq!(scene.west.receipts().count(), 0);

    let drills = scene.json("drill failover --all-services --region east --for 5s --reason test");
    let mut drilled = Vec::from_iter(
        drills["drills"]
            .as_array()
            .expect("drills")
            .iter()
            .filter_map(|drill| drill["backend"].as_str()),
    );
    drilled.sort_unstable();
    assert_eq!(drilled, ["plain/east", "roomy/east", "tight/east"]);
    assert!(scene.west.receipts().count() > 0);

    assert_ne!(scene.rampctl("drain east --for 1m --reason test").0, 0);
    scene.says(
        "drain east --for 1m --reason test --only-movable",
        0,
        "sheds",
    );
    scene.comes_to_say("service plain", "drained").await;
    assert!(!scene.rampctl("service ledger").1.contains("drained"));
}
