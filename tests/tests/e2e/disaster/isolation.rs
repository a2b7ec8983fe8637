//! Tests replicas that lose Redis. Each replica reaches Redis through a cable of its own.

use std::{
    collections::BTreeSet,
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use e2e::{
    Agent, AgentStart, Cable, ControlPlane, Cut, FleetFile, RedisServer, eventually, settled,
};
use rampmeter_demo::{
    backend::{Answer, Behaviour, ScriptedBackend},
    load::{Load, Pacing, Running},
};
use serde_json::json;

use crate::outside::site::{Site, refuses, says};

const SOON: Duration = Duration::from_secs(30);
const REPLICAS: usize = 3;
/// The requests per second that all agents send, and that the standby region can take.
const DEMAND: f64 = 45.0;
const CAPACITY: f64 = 20.0;

struct World {
    site: Site,
    _redis: RedisServer,
    cables: Vec<Cable>,
    replicas: Vec<ControlPlane>,
    agents: Vec<Agent>,
    east: ScriptedBackend,
    west: ScriptedBackend,
    traffic: Running,
}

impl World {
    /// Starts one agent at each replica. Each agent has the addresses of `known` replicas.
    async fn start(mode: &str, known: usize) -> Self {
        let site = Site::new();
        let redis = RedisServer::start(&[]);
        let east = ScriptedBackend::local("east").await.expect("a free port");
        let west = ScriptedBackend::local("west").await.expect("a free port");
        let regions = [("east", east.address()), ("west", west.address())];
        let file = FleetFile::new(REPLICAS, &["east", "west"])
            .service("pay", &regions)
            .capacity("pay", "west", CAPACITY)
            .of_service("pay", "failover", json!({ "mode": mode }))
            .breaker("open_duration", "1s")
            .breaker("max_open_duration", "1s")
            .breaker("ramp_duration", "1s");
        let file = (0..REPLICAS).fold(file, |file, at| {
            file.service(&format!("idle{at}"), &regions)
        });
        let file = file.ignoring_latency();
        site.write("fleet.yaml", file.text());

        let (mut cables, mut replicas, mut agents) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..REPLICAS {
            let cable = Cable::to(([127, 0, 0, 1], redis.port()).into())
                .await
                .expect("a free port");
            let store = cable.url().replace("http", "redis");
            replicas.push(
                ControlPlane::start(&site.path("fleet.yaml"), &store)
                    .await
                    .expect("a replica"),
            );
            cables.push(cable);
        }
        for (at, pop) in file.pops().enumerate() {
            let urls = replicas
                .iter()
                .cycle()
                .skip(at)
                .take(known)
                .map(ControlPlane::url);
            let start = AgentStart::new(pop, pop, &Vec::from_iter(urls).join(","), &site.path(""));
            agents.push(start.launch().await.expect("an agent"));
        }
        let load = Load {
            rate: DEMAND,
            pacing: Pacing::Even,
            path: "/pay/".to_owned(),
            ..Load::new(agents.iter().map(Agent::target).collect())
        };
        let world = Self {
            site,
            _redis: redis,
            cables,
            replicas,
            agents,
            east,
            west,
            traffic: load.start(),
        };
        world.heal().await;
        world
    }

    fn rampctl(&self, at: usize, arguments: &str) -> Result<String, String> {
        self.site
            .rampctl("http", self.replicas[at].address.port(), arguments)
    }

    /// Repeats a command until it succeeds with `part` in its output, and returns that output.
    async fn until_says(&self, at: usize, arguments: &str, part: &str) -> String {
        eventually(
            &format!("`{arguments}` at replica {at} says {part:?}"),
            SOON,
            || async {
                self.rampctl(at, arguments)
                    .ok()
                    .filter(|text| text.contains(part))
            },
        )
        .await
    }

    /// Mends all cables, and waits until all replicas and agents hold the same decisions.
    async fn heal(&self) {
        self.cables
            .iter()
            .for_each(|cable| cable.cut_one_way(Cut::None));
        for at in 0..REPLICAS {
            self.until_says(at, "status", ", available").await;
            self.until_says(at, "status", "3: 3 in sync").await;
        }
        for backend in [
            "pay/east",
            "pay/west",
            "idle0/west",
            "idle1/west",
            "idle2/west",
        ] {
            eventually(&format!("all agree on {backend}"), SOON, || async {
                let mut versions = BTreeSet::new();
                for (replica, agent) in self.replicas.iter().zip(&self.agents) {
                    let version = replica
                        .api()
                        .await
                        .ok()?
                        .backend(backend)
                        .await
                        .ok()?
                        .version?;
                    versions.extend([
                        (version.epoch, version.revision),
                        agent.version(backend).await.ok()?,
                    ]);
                }
                settled(versions.len() == 1)
            })
            .await;
        }
    }

    /// Waits for three seconds' worth of requests, and returns the rate that the standby received.
    async fn standby_rate(&self) -> f64 {
        let start = Instant::now();
        eventually("requests are sent", SOON, || async {
            settled(self.traffic.since(start).len() as f64 >= 3.0 * DEMAND)
        })
        .await;
        self.standby_rate_since(start)
    }

    /// Waits until the standby receives a rate within `expected`. A stall can spoil a single
    /// measurement.
    async fn until_standby_gets(&self, expected: RangeInclusive<f64>) {
        let what = format!("the standby gets {expected:?} requests/s");
        eventually(&what, SOON, || async {
            let rate = self.standby_rate().await;
            println!("the standby got {rate:.1} requests/s");
            settled(expected.contains(&rate))
        })
        .await;
    }

    fn standby_rate_since(&self, start: Instant) -> f64 {
        let received = self.west.receipts().between(start, Instant::now());
        // After a stall, clients send their overdue requests at once. Those requests count for the
        // time in which they were due.
        let due_in = self.traffic.since(start).len() as f64 / DEMAND;
        received as f64 / due_in.max(start.elapsed().as_secs_f64())
    }

    /// Waits until the drain and the override of an idle service are both set, or both cleared.
    async fn until_commanded(&self, service: &str, is_set: bool) {
        for (replica, agent) in self.replicas.iter().zip(&self.agents) {
            eventually(
                &format!("the commands for {service} hold"),
                SOON,
                || async {
                    let api = replica.api().await.ok()?;
                    let west = api.backend(&format!("{service}/west")).await.ok()?;
                    let state = agent.state().await.ok()?;
                    let routed = state["services"]
                        .as_array()?
                        .iter()
                        .find(|one| one["name"] == service)?;
                    let is_drained = routed["regions"][0]["share"] == 0.0;
                    settled(west.r#override.is_some() == is_set && is_drained == is_set)
                },
            )
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_approval_at_one_isolated_replica_reaches_the_fleet_when_redis_returns() {
    let world = World::start("manual", 1).await;
    world.standby_rate().await;
    world.cables.iter().for_each(Cable::cut);
    world
        .until_says(2, "status", "only its own agents (1 of the 3 last known)")
        .await;
    world.east.behave(Behaviour::all(Answer::Refuse));

    let approval = world
        .until_says(2, "plan approve pay --reason test", "active")
        .await;
    assert!(
        approval.contains("applied this change: pop2;"),
        "{approval}"
    );
    says(world.rampctl(2, "backends"), "warning: partial view");
    refuses(
        world.rampctl(2, "apply fleet.yaml --reason test"),
        "Rescue the control plane",
    );
    // Only one of the three agents has the approval.
    world.until_standby_gets(0.1..=CAPACITY / 2.0).await;

    // The replicas that know nothing of the approval return first.
    for at in [0, 1] {
        world.cables[at].cut_one_way(Cut::None);
        world.until_says(at, "status", ", available").await;
    }
    world.heal().await;
    world.until_standby_gets(CAPACITY / 2.0..=CAPACITY).await;
    says(world.rampctl(0, "events --limit 1000"), "PLAN_APPROVED");
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    RedisIsLost,
    OneReplicaIsCutOff,
    RegionIsLost,
}

#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_a_region_with_redis_loses_no_command_and_exceeds_no_capacity() {
    survive(&[Fault::RegionIsLost]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn random_partitions_and_region_losses_lose_no_command_and_exceed_no_capacity() {
    survive(&[
        Fault::RedisIsLost,
        Fault::OneReplicaIsCutOff,
        Fault::RegionIsLost,
    ])
    .await;
}

/// Causes each of `faults` once. `SEED` selects the first fault and the affected replicas.
async fn survive(faults: &[Fault]) {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let mut random = fastrand::Rng::with_seed(seed);
    let mut world = World::start("automatic", REPLICAS).await;
    let mut is_set = [false; REPLICAS];
    let first = random.usize(..faults.len());
    for &fault in faults.iter().cycle().skip(first).take(faults.len()) {
        let victim = random.usize(..REPLICAS);
        println!("SEED={seed}: {fault:?}, replica {victim}");
        world.standby_rate().await;
        let start = Instant::now();
        let is_cut = |at| fault != Fault::OneReplicaIsCutOff || at == victim;
        let dead = (fault == Fault::RegionIsLost).then_some(victim);
        (0..REPLICAS)
            .filter(|at| is_cut(*at))
            .for_each(|at| world.cables[at].cut());
        if let Some(dead) = dead {
            world.replicas[dead].process.kill();
        }
        world.east.behave(Behaviour::all(Answer::Refuse));

        for at in (0..REPLICAS).filter(|at| Some(*at) != dead) {
            if is_cut(at) {
                world.until_says(at, "status", "partial view").await;
            }
            let idle = (at + victim) % REPLICAS;
            is_set[idle] ^= true;
            let (drain, mode) = if is_set[idle] {
                ("drain --for 1h", "--mode SHADOW --for 1h")
            } else {
                ("undrain", "--clear")
            };
            for command in [
                format!("{drain} east --service idle{idle}"),
                format!("override idle{idle}/west {mode}"),
            ] {
                world
                    .until_says(at, &format!("{command} --reason test"), "")
                    .await;
            }
        }
        world.until_standby_gets(CAPACITY / 2.0..=CAPACITY).await;

        if let Some(dead) = dead {
            world.replicas[dead]
                .restart()
                .await
                .expect("the replica starts again");
        }
        world.heal().await;
        for (idle, is_set) in is_set.into_iter().enumerate() {
            world.until_commanded(&format!("idle{idle}"), is_set).await;
        }
        let rate = world.standby_rate_since(start);
        assert!(
            rate <= CAPACITY,
            "the standby got {rate}/s over the whole outage"
        );
        world.east.behave(Behaviour::ok());
    }
}
