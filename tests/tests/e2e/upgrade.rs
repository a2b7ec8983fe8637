//! Upgrades a fleet from the last release under load, in the order that the manual gives.
//! `.ci/upgrade` builds that release, and names its folder in `RELEASED_PROGRAMS`.

use std::{
    collections::BTreeSet,
    env,
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use e2e::{Agent, AgentStart, ControlPlane, FleetFile, Rampctl, RedisServer, binary, settled};
use http::Method;
use rampmeter_api::v1::BreakerState;
use rampmeter_demo::{
    backend::{Behaviour, Receipt, ScriptedBackend},
    load::{Load, Running},
};
use serde_json::json;
use tempfile::TempDir;
use test_support::{SOON, eventually, soon, until};

/// Each POP with its order of regions.
const POPS: [(&str, [&str; 2]); 3] = [
    ("fra1", ["east", "west"]),
    ("iad1", ["east", "west"]),
    ("sfo1", ["west", "east"]),
];

const AGENTS_PER_POP: usize = 2;
const REPLICAS: usize = 3;

/// The number of requests that each load completes after each step of the upgrade.
const ENOUGH: usize = 40;

/// The backends of one service.
struct Service {
    name: &'static str,
    east: ScriptedBackend,
    west: ScriptedBackend,
}

impl Service {
    async fn start(name: &'static str) -> Self {
        Self {
            name,
            east: ScriptedBackend::local("east").await.expect("a port"),
            west: ScriptedBackend::local("west").await.expect("a port"),
        }
    }

    fn add_to(&self, file: FleetFile) -> FleetFile {
        let regions = [("east", self.east.address()), ("west", self.west.address())];
        file.service(self.name, &regions)
    }
}

/// Returns the agents whose writes have reached `backend` since `start`.
fn writers(backend: &ScriptedBackend, start: Instant) -> BTreeSet<String> {
    let receipts = backend.receipts().since(start).into_iter();
    let writes = receipts.filter(|receipt| receipt.method == Method::POST);
    writes.filter_map(|Receipt { mark, .. }| mark).collect()
}

fn released(program: &str) -> PathBuf {
    let folder = env::var_os("RELEASED_PROGRAMS").expect("run this test with .ci/upgrade");
    PathBuf::from(folder).join(program)
}

/// A fleet that starts with the released programs.
struct Fleet {
    agents: Vec<Agent>,
    replicas: Vec<ControlPlane>,
    _redis: RedisServer,
    _dir: TempDir,
}

impl Fleet {
    async fn start(file: &FleetFile) -> Self {
        let dir = TempDir::with_prefix("rampmeter-upgrade-").expect("a directory");
        let path = dir.path().join("fleet.yaml");
        file.write(&path).expect("written");
        let redis = RedisServer::start(&[]);
        let mut replicas = Vec::new();
        for _ in 0..REPLICAS {
            let mut start = Command::new(released("control-plane"));
            start
                .arg("--config")
                .arg(&path)
                .args(["--store", &redis.url()]);
            replicas.push(ControlPlane::start_as(start).await.expect("a replica"));
        }
        let mut urls = Vec::from_iter(replicas.iter().map(ControlPlane::url));
        let mut agents = Vec::new();
        for (pop, _) in POPS {
            for index in 0..AGENTS_PER_POP {
                let id = format!("{pop}-{index}");
                urls.rotate_left(1);
                let start = AgentStart {
                    handover: Some(dir.path().join(format!("{id}.socket"))),
                    ..AgentStart::new(&id, pop, &urls.join(","), dir.path())
                };
                let agent = start.launch_as(Command::new(released("gateway-agent")));
                agents.push(agent.await.expect("an agent"));
            }
        }
        let fleet = Self {
            agents,
            replicas,
            _redis: redis,
            _dir: dir,
        };
        fleet.in_sync().await;
        fleet
    }

    /// Waits until every replica lists every agent as in sync.
    async fn in_sync(&self) {
        for replica in &self.replicas {
            soon("every agent is in sync", async || {
                let listed = replica.api().await.ok()?.agents().await.ok()?;
                let in_sync = listed.iter().filter(|agent| agent.in_sync);
                settled(in_sync.count() == self.agents.len())
            })
            .await;
        }
    }

    /// Returns the agents whose POP has `region` first in its order.
    fn agents_near(&self, region: &str) -> BTreeSet<String> {
        let is_near = |name: &str| {
            POPS.iter()
                .any(|(pop, order)| *pop == name && order[0] == region)
        };
        let starts = self.agents.iter().map(|agent| &agent.start);
        let near = starts.filter(|start| is_near(&start.pop));
        near.map(|start| start.id.clone()).collect()
    }

    fn load(&self, service: &Service, method: Method) -> Running {
        let load = Load {
            rate: 20.0,
            method,
            path: format!("/{}/", service.name),
            timeout: SOON,
            duration: Duration::from_hours(1),
            ..Load::new(self.agents.iter().map(Agent::target).collect())
        };
        load.start()
    }

    async fn upgrade_replica(&mut self, index: usize) {
        let replica = &mut self.replicas[index];
        replica.process.signal("TERM").expect("it runs");
        replica.process.exit(SOON).await.expect("it stops");
        let program = binary("control-plane").expect("it is built");
        replica.restart_as(&program).await.expect("it starts");
    }

    async fn upgrade_agent(&mut self, index: usize) {
        let agent = &mut self.agents[index];
        let successor = agent.start.clone().launch().await.expect("it takes over");
        assert_eq!(successor.address, agent.address);
        let status = agent.process.exit(SOON).await.expect("it drains");
        assert!(status.success(), "{status}: {}", agent.process.last_words());
        *agent = successor;
    }
}

/// Fails `service` over to west with the released programs, and lets east recover. Only the missing
/// approval then keeps the writes from returning to east.
async fn fail_over_by_hand(fleet: &Fleet, service: &Service) {
    let loads = [Method::GET, Method::POST].map(|method| fleet.load(service, method));
    let api = fleet.replicas[0].api().await.expect("a replica");
    let east = format!("{}/east", service.name);
    let rampctl = Rampctl {
        program: released("rampctl"),
        ..Rampctl::of(&fleet.replicas[0])
    };
    service.east.behave(Behaviour::status(500));
    soon("the failover is approved", async || {
        settled(api.breaker(&east).await.ok()? != BreakerState::Closed)?;
        let approve = [
            "plan",
            "approve",
            service.name,
            "--reason",
            "west is promoted",
        ];
        rampctl.run(&approve).await.ok()
    })
    .await;
    let approved = Instant::now();
    until("every agent writes to west", || {
        writers(&service.west, approved).len() == fleet.agents.len()
    })
    .await;
    service.east.behave(Behaviour::ok());
    eventually("east has recovered", 2 * SOON, async || {
        settled(api.breaker(&east).await.ok()? == BreakerState::Closed)
    })
    .await;
    fleet.in_sync().await;
    for load in loads {
        load.stop().await;
    }
}

/// Waits until each load has completed `ENOUGH` more requests, and checks that none has failed.
async fn assert_all_served(loads: &[Running], step: &str) {
    let done = |load: &Running| load.next(usize::MAX).1;
    let before = Vec::from_iter(loads.iter().map(done));
    for (load, before) in loads.iter().zip(before) {
        until("more requests", || done(load) >= before + ENOUGH).await;
        let (mut failed, _) = load.next(0);
        failed.retain(|record| !record.is_served());
        assert!(failed.is_empty(), "after {step}: {failed:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn a_rolling_upgrade_fails_no_request_and_moves_no_write() {
    let search = Service::start("search").await;
    let carts = Service::start("carts").await;
    let ledger = Service::start("ledger").await;
    let services = [&search, &carts, &ledger];
    let pops = POPS.iter();
    let file = pops.fold(FleetFile::default(), |file, (pop, order)| {
        file.pop(pop, order)
    });
    let by_hand = json!({"interchangeable": false, "mode": "manual"});
    let file = services
        .iter()
        .fold(file, |file, service| service.add_to(file))
        .of_service("search", "failover", json!({"interchangeable": true}))
        .of_service("ledger", "failover", by_hand)
        .tolerating_stalls()
        .breaker("open_duration", "2s")
        .breaker("ramp_duration", "1s");
    let mut fleet = Fleet::start(&file).await;
    fail_over_by_hand(&fleet, &ledger).await;

    let start = Instant::now();
    let both = |service| [Method::GET, Method::POST].map(|method| fleet.load(service, method));
    let loads = Vec::from_iter(services.into_iter().flat_map(both));
    let check = async |fleet: &Fleet, step: &str| {
        fleet.in_sync().await;
        assert_all_served(&loads, step).await;
        let strays = writers(&ledger.east, start);
        assert!(
            strays.is_empty(),
            "after {step}, {strays:?} wrote to the old primary"
        );
        for (backend, region) in [(&carts.east, "east"), (&carts.west, "west")] {
            let strays = &writers(backend, start) - &fleet.agents_near(region);
            assert!(
                strays.is_empty(),
                "after {step}, {strays:?} moved carts to {region}"
            );
        }
    };
    check(&fleet, "the start").await;
    for index in 0..fleet.replicas.len() {
        fleet.upgrade_replica(index).await;
        check(&fleet, &format!("the upgrade of replica {index}")).await;
    }
    for index in 0..fleet.agents.len() {
        fleet.upgrade_agent(index).await;
        check(&fleet, &format!("the upgrade of agent {index}")).await;
    }

    // The upgraded fleet knows of the failover, and an operator can end it.
    let rampctl = Rampctl::of(&fleet.replicas[0]);
    let shown = rampctl
        .json(&["primary", "ledger"])
        .await
        .expect("a status");
    assert_eq!(
        shown["services"][0]["regions"],
        json!(["west"]),
        "{shown:#}"
    );
    let back = ["primary", "ledger", "east", "--reason", "east is promoted"];
    rampctl.run(&back).await.expect("the writes move");
    let moved = Instant::now();
    until("every agent writes to east", || {
        writers(&ledger.east, moved).len() == fleet.agents.len()
    })
    .await;
    assert_eq!(writers(&ledger.west, moved), BTreeSet::new());
    for load in loads {
        let mut failed = load.stop().await;
        failed.retain(|record| !record.is_served());
        assert!(failed.is_empty(), "{failed:#?}");
    }
}
