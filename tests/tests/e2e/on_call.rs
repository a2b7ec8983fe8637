//! Tests the `rampctl` commands that an engineer uses during an incident or a deployment.

use std::{net::SocketAddr, process::Command, time::Duration};

use e2e::{AgentStart, ControlPlane, Fleet, FleetFile, RedisServer, binary, eventually, settled};
use rampmeter_demo::{
    backend::{Answer, Behaviour, ScriptedBackend},
    load::Record,
};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(40);

/// Runs `rampctl` and returns its output, or its error message if it fails.
fn rampctl(at: &ControlPlane, args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(binary("rampctl").expect("it is built"));
    let output = command
        .args(["--control-plane", &at.url()])
        .args(args)
        .output();
    let output = output.expect("it runs");
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).expect("text"))
    } else {
        Err(String::from_utf8(output.stderr).expect("text"))
    }
}

fn as_json(at: &ControlPlane, args: &[&str]) -> Value {
    let text = rampctl(at, &[args, &["-o", "json"]].concat());
    text.map_or(Value::Null, |text| {
        serde_json::from_str(&text).expect("JSON")
    })
}

/// Parses a 64-bit count, which protobuf JSON encodes as a string.
fn count(value: &Value) -> u64 {
    value
        .as_str()
        .map_or(0, |text| text.parse().expect("a number"))
}

async fn backend(name: &str) -> ScriptedBackend {
    ScriptedBackend::local(name).await.expect("a free port")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_keeps_its_start_cause_and_counts_over_replicas_and_restarts() {
    let redis = RedisServer::start(&[]);
    let east = backend("east").await;
    let west = backend("west").await;
    let file = FleetFile::new(2, &["east", "west"])
        .service("pay", &[("east", east.address()), ("west", west.address())])
        .tolerating_stalls()
        .breaker("open_duration", "500ms")
        .breaker("max_open_duration", "500ms")
        .breaker("ramp_duration", "1s");
    let mut fleet = Fleet::start_with(&file, 2, 2, &redis.url())
        .await
        .expect("a fleet");
    let traffic = fleet.load("pay", 50.0).start();
    eventually("calm", SOON, || async {
        settled(east.receipts().count() >= 100)
    })
    .await;
    east.behave(Behaviour::all(Answer::Refuse));
    let outage = async |at: &ControlPlane, is_wanted: &dyn Fn(&Value) -> bool| {
        eventually("the outage is as expected", SOON, || async {
            Some(as_json(at, &["outages"])["outages"][0].clone()).filter(is_wanted)
        })
        .await
    };
    let first = outage(&fleet.control_planes[0], &|o| {
        count(&o["failedTrials"]) >= 6
    })
    .await;
    assert_eq!(first["firstCause"], "OUTAGE_CAUSE_CONNECT", "{first:#}");
    for args in [&["explain", "pay/east"][..], &["backends"], &["status"]] {
        let text = rampctl(&fleet.control_planes[1], args).expect("an answer");
        assert!(
            text.contains("down since") && text.contains("connections fail"),
            "{text}"
        );
    }
    let events = rampctl(&fleet.control_planes[1], &["events", "pay/east"]).expect("events");
    assert!(
        events.lines().count() <= 12 && events.contains(" times since "),
        "{events}"
    );

    for replica in &mut fleet.control_planes {
        replica.process.kill();
    }
    east.behave(Behaviour::status(500));
    for replica in &mut fleet.control_planes {
        replica.restart().await.expect("it starts again");
    }
    outage(&fleet.control_planes[1], &|o| {
        o["cause"] == "OUTAGE_CAUSE_HTTP_5XX"
    })
    .await;
    east.behave(Behaviour::ok());
    let ended = outage(&fleet.control_planes[1], &|o| {
        o["state"] == "OUTAGE_STATE_ENDED"
    })
    .await;
    traffic.stop().await;
    assert_eq!(
        [&ended["id"], &ended["firstCause"]],
        [&first["id"], &first["firstCause"]]
    );
    assert!(
        count(&ended["failedTrials"]) > count(&first["failedTrials"]),
        "{ended:#}"
    );
    // The bounds are wide because the requests that agents moved while no control plane was running
    // are estimated.
    let moved = count(&ended["movedRequests"]) as f64 / west.receipts().count() as f64;
    assert!((0.5..1.5).contains(&moved), "{moved}: {ended:#}");
    let text = rampctl(&fleet.control_planes[1], &["outage", "pay/east"]).expect("Markdown");
    assert!(
        text.starts_with("# Outage of pay/east") && text.contains("| CLOSED → OPEN"),
        "{text}"
    );
    let error = rampctl(&fleet.control_planes[1], &["outages", "pay/eats"]).expect_err("a slip");
    assert!(error.contains("did you mean \"pay/east\""), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_endpoint_gets_nothing_from_any_replicas_agents_until_its_drain_ends() {
    let redis = RedisServer::start(&[]);
    let one = backend("one").await;
    let two = backend("two").await;
    let url = |address: SocketAddr| format!("http://{address}");
    let endpoints = [("east", one.address()), ("east", two.address())];
    let file = FleetFile::new(1, &["east"]).service("pay", &endpoints);
    let mut fleet = Fleet::start_with(&file, 2, 2, &redis.url())
        .await
        .expect("a fleet");
    let traffic = fleet.load("pay", 100.0).start();
    let serves = async |backend: &ScriptedBackend, requests| {
        let before = backend.receipts().count();
        eventually("it serves", SOON, || async {
            settled(backend.receipts().count() >= before + requests)
        })
        .await;
    };
    let drain = |fleet: &Fleet, backend: &ScriptedBackend, lasts| {
        let address = backend.address().to_string();
        rampctl(
            &fleet.control_planes[0],
            &[
                "endpoint", "drain", &address, "--for", lasts, "--reason", "deploy",
            ],
        )
    };
    let is_drained_everywhere = async |fleet: &Fleet| {
        for agent in &fleet.agents {
            eventually("it is drained", SOON, || async {
                let state = agent.state().await.ok()?;
                let mut endpoints = state["backends"][0]["endpoints"].as_array()?.iter();
                let found = endpoints.find(|e| e["endpoint"] == url(one.address()))?;
                settled(found["drained"] == true)
            })
            .await;
        }
    };
    serves(&one, 10).await;
    drain(&fleet, &one, "1d").expect("it is drained");
    is_drained_everywhere(&fleet).await;
    serves(&two, 20).await;
    let before = one.receipts().count();
    one.behave(Behaviour::all(Answer::Refuse));
    let error = drain(&fleet, &two, "1m").expect_err("the last one");
    assert!(
        error.contains("is the last undrained endpoint of pay/east"),
        "{error}"
    );
    let error = drain(&fleet, &one, "3d").expect_err("too long");
    assert!(error.contains("1 s to 24 h"), "{error}");
    serves(&two, 100).await;
    assert_eq!(one.receipts().count(), before);
    let listed = rampctl(&fleet.control_planes[1], &["endpoint", "list"]).expect("a list");
    assert!(
        listed.contains(&url(one.address())) && listed.contains("deploy"),
        "{listed}"
    );

    one.behave(Behaviour::ok());
    let undrain = [
        "endpoint",
        "undrain",
        &url(one.address()),
        "--reason",
        "done",
    ];
    rampctl(&fleet.control_planes[1], &undrain).expect("it is put back");
    serves(&one, 10).await;

    // An endpoint drain expires on time, even when no control plane is running.
    drain(&fleet, &one, "6s").expect("it is drained");
    is_drained_everywhere(&fleet).await;
    for replica in &mut fleet.control_planes {
        replica.process.kill();
    }
    serves(&one, 10).await;
    let records = traffic.stop().await;
    assert!(records.iter().all(Record::is_served));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_is_listed_with_its_machine_and_its_refused_file_until_it_is_replaced() {
    let east = backend("east").await;
    let file = FleetFile::new(1, &["east"]).service("pay", &[("east", east.address())]);
    let fleet = Fleet::start(&file, 1).await.expect("a fleet");
    let plane = &fleet.control_planes[0];
    let folder = tempfile::tempdir().expect("a folder");
    let start = |id| AgentStart::new(id, &fleet.agents[0].start.pop, &plane.url(), folder.path());
    let host_file = folder.path().join("host.yaml");
    std::fs::write(&host_file, "listeners: [{address: '127.0.0.1:0'}]\n").expect("it is written");
    let host_config = Some(host_file.clone());
    let mut old = AgentStart {
        host_config,
        ..start("old")
    }
    .launch()
    .await
    .expect("an agent");
    std::fs::write(&host_file, "listeners: nonsense\n").expect("it is written");
    let listed = async |is_wanted: &dyn Fn(&str) -> bool| {
        eventually("agents are as expected", SOON, || async {
            rampctl(plane, &["agents"])
                .ok()
                .filter(|text| is_wanted(text))
        })
        .await
    };
    listed(&|text| text.contains("rejected its host file")).await;
    let host = &as_json(plane, &["agents"])["hosts"][0];
    assert_eq!(host["commit"], process_setup::COMMIT);
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").expect("a name");
    assert_eq!(
        [&host["name"], &host["peerAddress"]],
        [machine.trim(), "127.0.0.1"]
    );

    old.process.kill();
    listed(&|text| text.contains("LOST")).await;
    let _new = start("new").launch().await.expect("an agent");
    listed(&|text| !text.contains("LOST") && text.contains("\nnew ")).await;
}
