//! Tests that the fleet rolls back a traffic split whose new version is bad.

use std::{
    collections::BTreeSet,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{Fleet, FleetFile, RedisServer, settled};
use rampmeter_demo::{
    backend::{Answer, Behaviour, ScriptedBackend},
    load::{Caller, Load, Tally},
};
use serde_json::json;
use test_support::{soon, until};

use super::gateway::{Gateway, request};

struct Canary {
    fleet: Fleet,
    old: ScriptedBackend,
    new: ScriptedBackend,
    _redis: RedisServer,
}

impl Canary {
    /// Starts two replicas, and four POPs with `agents_per_pop` agents each.
    async fn start(share: &str, agents_per_pop: usize) -> Self {
        let old = ScriptedBackend::local("old").await.expect("a port");
        let new = ScriptedBackend::local("new").await.expect("a port");
        let routes = json!([{"path_prefix": "/pay", "split": {"pay-v2": share}}]);
        let file = FleetFile::new(4, &["r"])
            .service("pay", &[("r", old.address())])
            .service("pay-v2", &[("r", new.address())])
            .of_service("pay", "routes", routes)
            .breaker("ramp_duration", "3s")
            .setting("priority", "shed_key", "header:x-user");
        let redis = RedisServer::start(&[]);
        let fleet = Fleet::start_with(&file, agents_per_pop, 2, &redis.url()).await;
        Self {
            fleet: fleet.expect("it starts"),
            old,
            new,
            _redis: redis,
        }
    }

    fn load(&self, rate: f64) -> Load {
        let user = |nth: u32| Caller::new("user", "x-user", &nth.to_string());
        Load {
            callers: (0..2000).map(user).collect(),
            ..self.fleet.load("pay", rate)
        }
    }

    fn rampctl(&self, arguments: &str) -> String {
        let mut command = Command::new(e2e::binary("rampctl").expect("it is built"));
        command.args(["--control-plane", &self.fleet.control_planes[0].url()]);
        let output = command
            .args(arguments.split(' '))
            .output()
            .expect(arguments);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    async fn until_rolled_back(&self, expected: bool) {
        for agent in &self.fleet.agents {
            let obeys =
                async || settled(agent.state().await.ok()?["splits"][0]["rolled_back"] == expected);
            soon("every agent obeys", obeys).await;
        }
    }

    /// Returns which of a hundred users the given agent sends to the new version.
    async fn new_users(&self, agent: usize) -> BTreeSet<u32> {
        let mut users = BTreeSet::new();
        for user in 0..100 {
            let before = self.new.receipts().count();
            let request = request(&format!("/pay | x-user: {user}"));
            e2e::send(self.fleet.agents[agent].address, request)
                .await
                .expect("an answer");
            users.extend((self.new.receipts().count() > before).then_some(user));
        }
        users
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn eight_gateways_take_a_failing_canary_back_until_somebody_resumes_it() {
    rolls_back_and_resumes(Canary::start("20%", 2).await, 100).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn twenty_gateways_take_a_failing_canary_back_until_somebody_resumes_it() {
    rolls_back_and_resumes(Canary::start("5%", 5).await, 400).await;
}

async fn rolls_back_and_resumes(mut canary: Canary, rate: u32) {
    let last_agent = canary.fleet.agents.len() - 1;
    let users = canary.new_users(0).await;
    assert!(
        !users.is_empty() && users == canary.new_users(last_agent).await,
        "{users:?}"
    );

    let load = canary.load(rate.into()).start();
    until("the canary has users", || {
        canary.new.receipts().count() > 60
    })
    .await;
    let broken = Instant::now();
    canary.new.behave(Behaviour::status(500));
    canary.until_rolled_back(true).await;
    let rolled_back = Instant::now();
    let sent = canary.old.receipts().count();
    until("requests go on", || {
        canary.old.receipts().count() > sent + u64::from(rate)
    })
    .await;
    let records = load.stop().await;
    let failed = Tally::of(&records);
    let last = canary
        .new
        .receipts()
        .since(broken)
        .last()
        .expect("a request")
        .at
        - broken;
    println!("{failed:?}; the canary's last request came after {last:?}");
    // The simulations in fleet-rules check how soon the rollback happens.
    let later = Tally::of(records.iter().filter(|record| record.at >= rolled_back));
    assert_eq!(later.served, later.total(), "{later:?}");
    let events = canary.rampctl("events");
    assert!(
        events.contains("requests failed, compared with 0 of"),
        "{events}"
    );

    canary.new.behave(Behaviour::ok());
    let kept = canary.fleet.agents[0].start.state_dir.join("rollbacks");
    until("an agent keeps it", || kept.exists()).await;
    canary
        .fleet
        .control_planes
        .iter_mut()
        .for_each(|replica| replica.process.kill());
    canary.fleet.agents[0].restart().await.expect("it starts");
    assert!(canary.new_users(0).await.is_empty());
    for replica in &mut canary.fleet.control_planes {
        replica.restart().await.expect("it starts");
    }
    canary.fleet.in_sync(Duration::from_secs(30)).await;
    until("replicas have it from the store", || {
        canary.rampctl("split list").contains("ROLLED_BACK")
    })
    .await;
    // The target's breaker has also opened. The requests that it rejects must not cause another
    // rollback after the split resumes.
    canary.rampctl("split resume pay-v2 --reason fixed");
    canary.until_rolled_back(false).await;
    soon("its users return", async || {
        settled(canary.new_users(7).await == users)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canary_that_fails_like_its_sibling_stays_and_a_slow_one_goes() {
    stays_until_it_is_slow(250).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn under_heavy_load_a_canary_that_fails_like_its_sibling_stays_and_a_slow_one_goes() {
    stays_until_it_is_slow(800).await;
}

async fn stays_until_it_is_slow(rate: u32) {
    let canary = Canary::start("20%", 1).await;
    for (share, count) in [(0.01, 5 * rate), (0.3, 5 * rate / 4)] {
        for backend in [&canary.old, &canary.new] {
            backend.behave(Behaviour::flaky(share));
        }
        let load = Load {
            count: Some(count.into()),
            ..canary.load(rate.into())
        };
        assert!(Tally::of(&load.start().finish().await).failed > 0);
        assert!(canary.rampctl("split list").contains("RUNNING"));
    }
    canary.old.behave(Behaviour::ok());
    canary
        .new
        .behave(Behaviour::all(Answer::Slow(Duration::from_secs(1))));
    let _load = canary.load(200.0).start();
    canary.until_rolled_back(true).await;
    let list = canary.rampctl("split list");
    assert!(list.contains("three times the median latency"), "{list}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_user_whose_requests_fail_at_every_gateway_rolls_nothing_back() {
    let canary = Canary::start("20%", 1).await;
    let users = canary.new_users(0).await;
    let others = (0..100).filter(|user| !users.contains(user));
    canary.new.behave(Behaviour::status(500));
    let mut failed = 0;
    for (other, agent) in others
        .cycle()
        .zip(canary.fleet.agents.iter().cycle())
        .take(300)
    {
        for user in [other, *users.first().unwrap()] {
            let reply = e2e::send(agent.address, request(&format!("/pay | x-user: {user}"))).await;
            failed += u32::from(reply.unwrap().status == 500);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let list = canary.rampctl("split list");
    assert!(failed >= 10 && list.contains("RUNNING"), "{failed}: {list}");
    let _all_users = canary.load(200.0).start();
    canary.until_rolled_back(true).await;
}

#[tokio::test]
async fn an_agent_without_a_control_plane_takes_a_failing_canary_back_by_itself() {
    let new = "request_headers: {set: {x-status: '500'}}";
    let gateway = Gateway::start(&[
        ("old", "routes: [{path_prefix: /, split: {new: 10%}}]"),
        ("new", new),
    ])
    .await;
    soon("it is rolled back", async || {
        for _ in 0..50 {
            gateway.ask("/").await;
        }
        settled(gateway.agent.state().await.ok()?["splits"][0]["rolled_back"] == true)
    })
    .await;
    gateway.routes(&[("/", "old"); 50]).await;
}

#[tokio::test]
async fn a_canary_whose_calls_fail_in_their_trailers_is_taken_back() {
    let new = "request_headers: {set: {x-grpc-status: '13'}}";
    let gateway = Gateway::start(&[
        ("old", "routes: [{path_prefix: /, split: {new: 10%}}]"),
        ("new", new),
    ])
    .await;
    let call = "POST /a.B/C | content-type: application/grpc | te: trailers | x-bytes: 5 | x-grpc-status: 0";
    soon("it is rolled back", async || {
        for _ in 0..20 {
            gateway.over_http2(call).await;
        }
        settled(gateway.agent.state().await.ok()?["splits"][0]["rolled_back"] == true)
    })
    .await;
}
