//! Tests that a staged rollout exposes few clients to a bad fleet file, and delivers a good one to
//! all agents.

use std::{
    fs,
    process::Stdio,
    time::{Duration, Instant},
};

use e2e::{Fleet, FleetFile, RedisServer, eventually, settled};
use rampmeter_demo::{
    backend::{Behaviour, ScriptedBackend},
    load::{Answered, Running},
};
use serde_json::{Value, json};
use test_support::until;
use tokio::io::{AsyncBufReadExt, BufReader};

const WITHIN: Duration = Duration::from_secs(60);

struct Site {
    fleet: Fleet,
    file: Value,
    load: Running,
    _backends: [ScriptedBackend; 2],
}

impl Site {
    /// Starts a fleet in which `pay` receives all traffic and `flags` responds with 404.
    async fn start(pops: usize, agents_per_pop: usize, redis: Option<&RedisServer>) -> Self {
        let pay = ScriptedBackend::local("pay").await.expect("a port");
        let flags = ScriptedBackend::local("flags").await.expect("a port");
        pay.behave(Behaviour::workers(100, Duration::from_millis(10)));
        flags.behave(Behaviour::status(404));
        let file = FleetFile::new(pops, &["r"])
            .service("pay", &[("r", pay.address())])
            .service("flags", &[("r", flags.address())]);
        let (replicas, store) = redis.map_or((1, "memory".to_owned()), |redis| (2, redis.url()));
        let fleet = Fleet::start_with(&file, agents_per_pop, replicas, &store)
            .await
            .expect("it starts");
        let load = fleet.load("pay", 10.0 * fleet.agents.len() as f64).start();
        until("there is a time before", || {
            pay.receipts().count() as usize > 40 * fleet.agents.len()
        })
        .await;
        let mut file: Value = file.text().parse().expect("JSON");
        file["rollout"] = json!({"stage_time": "30s"});
        Self {
            fleet,
            file,
            load,
            _backends: [pay, flags],
        }
    }

    /// Returns the fleet file with `value` set at the dot-separated `path`.
    fn with(&self, path: &str, value: Value) -> String {
        let mut file = self.file.clone();
        *path.split('.').fold(&mut file, |at, key| &mut at[key]) = value;
        file.to_string()
    }

    /// Runs `rampctl`, and returns its exit code and all its output.
    async fn rampctl(&self, arguments: &str) -> (i32, String) {
        let mut command =
            tokio::process::Command::new(e2e::binary("rampctl").expect("it is built"));
        command
            .args(["--control-plane", &self.fleet.urls(0)])
            .args(arguments.split(' '));
        let output = command.output().await.expect(arguments);
        (
            output.status.code().expect("it exits"),
            String::from_utf8([output.stdout, output.stderr].concat()).expect("text"),
        )
    }

    async fn apply(&self, text: &str, flags: &str) -> (i32, String) {
        let path = self.fleet.file.with_file_name("next.yaml");
        fs::write(&path, text).expect("written");
        self.rampctl(&format!("apply {}{flags}", path.display()))
            .await
    }

    async fn until_says(&self, arguments: &str, words: &str) {
        eventually(words, WITHIN, async || {
            tokio::time::sleep(Duration::from_millis(200)).await;
            settled(self.rampctl(arguments).await.1.contains(words))
        })
        .await;
    }

    /// Waits until exactly `count` agents use a rollout's fleet file, and returns their names.
    async fn until_staged(&self, count: usize) -> Vec<String> {
        eventually("so many agents have the file", WITHIN, async || {
            let mut staged = Vec::new();
            for agent in &self.fleet.agents {
                staged.extend(
                    agent.state().await.ok()?["config"]["rollout"]
                        .as_str()
                        .map(|_| agent.start.id.clone()),
                );
            }
            (staged.len() == count).then_some(staged)
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn four_gateways_take_back_a_wrong_route_and_a_redirect_that_hurt_only_one() {
    takes_back_wrong_files(2, 2, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn twenty_gateways_take_back_five_wrong_files_that_hurt_only_one() {
    takes_back_wrong_files(4, 5, 5).await;
}

/// Applies the first `count` of five faulty fleet files, and checks that each is rolled back.
async fn takes_back_wrong_files(pops: usize, agents_per_pop: usize, count: usize) {
    let redis = RedisServer::start(&[]);
    let site = Site::start(pops, agents_per_pop, Some(&redis)).await;
    let mistakes = [
        (
            "services.flags.routes",
            json!([{"hosts": ["127.0.0.1"], "path_prefix": "/"}]),
            "would go to flags",
            "for pay got a 4xx",
        ),
        (
            "services.pay.https_redirect",
            json!(true),
            "",
            "for pay were redirected by the agent",
        ),
        (
            "services.pay.routes",
            json!([{"path_prefix": "/pa"}]),
            "would match no route",
            "for pay matched no route",
        ),
        (
            "defaults.timeouts.total",
            json!("1ms"),
            "would get a timeout of 1ms",
            "for pay failed",
        ),
        (
            "services.pay.backends.r.endpoints",
            json!(["http://127.0.0.1:1"]),
            "",
            "for pay failed",
        ),
    ];
    for (path, value, warning, why) in mistakes.into_iter().take(count) {
        let began = Instant::now();
        let (code, said) = site.apply(&site.with(path, value), "").await;
        assert!(
            code == 6
                && said.contains(warning)
                && said.contains(why)
                && said.contains("rolled back in stage 1"),
            "{said}"
        );
        site.until_staged(0).await;
        let took = began.elapsed();
        let all = site.load.since(began);
        let hurt = Vec::from_iter(
            all.iter()
                .filter(|one| one.answered != Answered::Status(200)),
        );
        println!(
            "{said}after {took:?}; {} of {} requests were hurt",
            hurt.len(),
            all.len()
        );
        assert!(
            hurt.iter().all(|one| one.target == hurt[0].target),
            "{hurt:?}"
        );
    }
    let (_, events) = site.rampctl("events").await;
    assert!(
        events.contains("was rolled back") && !events.contains("OPEN"),
        "{events}"
    );
    let metrics = e2e::get(site.fleet.control_planes[0].http, "/metrics")
        .await
        .expect("a page");
    assert!(
        metrics
            .body
            .contains("rampmeter_control_rollout_taken_back{")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_rollout_survives_its_replica_and_an_emptied_store_and_then_reaches_all() {
    let mut redis = RedisServer::start(&[]);
    let mut site = Site::start(2, 2, Some(&redis)).await;
    site.file["rollout"]["stage_time"] = "5s".into();
    assert_eq!(
        site.apply(
            &site.with("services.pay.request_id", true.into()),
            " --no-wait"
        )
        .await
        .0,
        0
    );
    site.until_staged(1).await;
    assert_eq!(site.rampctl("rollout pause --reason lunch").await.0, 0);
    assert_eq!(
        site.apply(&site.with("defaults.gzip", true.into()), " --no-wait")
            .await
            .0,
        5
    );
    // Reverse the replicas, so that `rampctl` queries the other one from here on.
    site.fleet.control_planes.reverse();
    site.until_says("rollout", "is paused in stage 1 of 2")
        .await;
    site.fleet.control_planes[1].process.kill();
    redis.restart();
    site.until_staged(1).await;
    assert_eq!(site.rampctl("rollout resume --reason back").await.0, 0);
    let (code, said) = site.rampctl("rollout wait").await;
    assert!(
        code == 0 && said.contains("stage 2 of 2") && said.contains("active as revision 2"),
        "{said}"
    );
    for agent in &site.fleet.agents {
        eventually("it has the file", WITHIN, async || {
            settled(
                !agent
                    .get("/pay")
                    .await
                    .ok()?
                    .header("x-request-id")
                    .is_empty(),
            )
        })
        .await;
    }
    assert!(site.load.stop().await.iter().all(|one| one.is_served()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watched_file_that_was_taken_back_is_not_applied_by_a_restart_without_a_store() {
    let mut site = Site::start(1, 1, None).await;
    fs::write(
        &site.fleet.file,
        site.with("services.pay.routes", json!([{"path_prefix": "/pa"}])),
    )
    .unwrap();
    site.until_says("status", "is not active, because its rollout")
        .await;
    // Wait for some traffic to be served, by which time the agent has also stored its backup.
    let began = Instant::now();
    let load = &site.load;
    until("callers are served", || {
        load.since(began)
            .iter()
            .filter(|one| one.is_served())
            .count()
            > 10
    })
    .await;
    let restarted = Instant::now();
    site.fleet.control_planes[0].restart().await.unwrap();
    site.until_says("status", "is not active, because its rollout")
        .await;
    site.file["rollout"]["stage_time"] = "3s".into();
    fs::write(&site.fleet.file, site.with("defaults.gzip", true.into())).unwrap();
    site.until_says("rollout", "too little traffic: flags")
        .await;
    assert!(site.load.since(restarted).iter().all(|one| one.is_served()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_is_taken_back_if_its_agent_rejects_it_or_dies_or_its_first_requests_fail_later() {
    let mut site = Site::start(1, 2, None).await;
    let (code, said) = site
        .apply(
            &site.with(
                "services.flags.request_headers.set.x-key.file",
                "/no/such/key".into(),
            ),
            "",
        )
        .await;
    assert!(
        code == 6 && said.contains("rejected the file: /no/such/key"),
        "{said}"
    );
    site.apply(&site.with("defaults.gzip", true.into()), " --no-wait")
        .await;
    let staged = site.until_staged(1).await;
    site.fleet.agent(&staged[0]).process.kill();
    site.until_says(
        "rollout",
        "1 of 1 agents with the new configuration disconnected",
    )
    .await;
    site.file["rollout"]["stage_time"] = "3s".into();
    // Connection checks would find the wrong port before the commit.
    site.file["services"]["flags"]["check_connections"] = false.into();
    let (code, said) = site
        .apply(
            &site.with(
                "services.flags.backends.r.endpoints",
                json!(["http://127.0.0.1:1"]),
            ),
            "",
        )
        .await;
    assert!(
        code == 0
            && said.contains("not verified (too little traffic): flags")
            && said.contains("is watched until"),
        "{said}"
    );
    let _load = site.fleet.load("flags", 20.0).start();
    site.until_says("rollout", "was rolled back after it reached all agents")
        .await;
    let (code, said) = site.rampctl("revert").await;
    assert!(code == 5 && said.contains("already rolled back"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_replica_rolls_back_a_committed_capacity_and_keeps_the_other_owners_change() {
    let redis = RedisServer::start(&[]);
    let mut site = Site::start(1, 2, Some(&redis)).await;
    site.file["rollout"]["stage_time"] = "3s".into();
    for name in ["pay", "flags"] {
        site.file["services"][name]["owner"] = name.into();
    }
    assert_eq!(site.apply(&site.file.to_string(), "").await.0, 0);
    for (path, value) in [
        ("services.flags.request_id", json!(true)),
        ("services.pay.backends.r.capacity_rps", json!(1)),
    ] {
        let name = path.split('.').nth(1).unwrap();
        let file: Value = site.with(path, value).parse().unwrap();
        let team_file = json!({"owner": name, "services": {name: file["services"][name]}});
        let (code, said) = site.apply(&team_file.to_string(), " --no-wait").await;
        assert_eq!(code, 0, "{said}");
    }
    site.until_says("config --history", "capacity_rps").await;
    site.fleet.control_planes.reverse();
    site.fleet.control_planes[1].process.kill();
    site.until_says("status", "was rolled back after it reached all agents")
        .await;
    site.until_says("config", "request_id").await;
    let (_, active) = site.rampctl("config").await;
    assert!(!active.contains("capacity_rps"), "{active}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_urgent_change_breaks_is_shown_and_reverted() {
    let site = Site::start(1, 2, None).await;
    let (code, said) = site
        .apply(&site.with("services.pay.quota.rate", 1.into()), " --strict")
        .await;
    assert!(
        code == 6 && said.contains("its quota is 1") && said.contains("not applied"),
        "{said}"
    );
    for (path, value, shown) in [
        (
            "services.pay.routes",
            json!([{"path_prefix": "/pa"}]),
            "match no route and get 404, such as 127.0.0.1/pay",
        ),
        (
            "defaults.timeouts.total",
            json!("1ms"),
            "after configuration revision 4",
        ),
    ] {
        assert_eq!(
            site.apply(&site.with(path, value), " --skip-stages")
                .await
                .0,
            0
        );
        site.until_says("status", shown).await;
        assert_eq!(site.rampctl("revert").await.0, 0);
        eventually("callers are served", WITHIN, async || {
            settled(site.fleet.agents[0].get("/pay").await.ok()?.status == 200)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deny_rule_is_rolled_back_until_it_is_confirmed_at_any_replica() {
    let redis = RedisServer::start(&[]);
    let mut site = Site::start(1, 2, Some(&redis)).await;
    site.file["rollout"]["stage_time"] = "3s".into();
    let file = site.with("services.pay.access.deny", json!(["127.0.0.0/8"]));
    let (code, said) = site.apply(&file, " --confirm redirect:pay").await;
    assert!(
        code == 6
            && said.contains("would be denied if they come from 127.0.0.0/8")
            && said.contains("redirect:pay confirms nothing")
            && said.contains("apply the file again with --confirm deny:pay"),
        "{said}"
    );
    let (code, said) = site
        .apply(&file, " --strict --confirm deny:pay --no-wait")
        .await;
    assert_eq!(code, 0, "{said}");
    site.fleet.control_planes.reverse();
    site.until_says("rollout", "deny:pay").await;
    site.fleet.control_planes[1].process.kill();
    site.until_says("rollout", "is active as revision 2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queued_change_says_what_it_waits_for_and_is_then_applied() {
    let site = Site::start(1, 1, None).await;
    let first = site.with("services.pay.request_id", true.into());
    assert_eq!(site.apply(&first, " --no-wait").await.0, 0);
    let path = site.fleet.file.with_file_name("second.yaml");
    fs::write(&path, site.with("services.flags.gzip", true.into())).unwrap();
    let mut second = tokio::process::Command::new(e2e::binary("rampctl").unwrap())
        .args(["--control-plane", &site.fleet.urls(0), "apply"])
        .arg(path)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut notes = BufReader::new(second.stderr.take().unwrap()).lines();
    for (start, command) in [
        ("the change is waiting for rollout 2-", "abort"),
        ("rollout 2-", "promote"),
    ] {
        while !notes
            .next_line()
            .await
            .unwrap()
            .expect(start)
            .starts_with(start)
        {}
        let (code, said) = site.rampctl(&format!("rollout {command} --reason r")).await;
        assert_eq!(code, 0, "{said}");
    }
    assert!(second.wait().await.unwrap().success());
    assert!(site.rampctl("config").await.1.contains("gzip"));
}
