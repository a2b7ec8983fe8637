//! Tests replicas and Redis servers that are killed or hang. The tests print how long each
//! recovery took.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use e2e::{
    AgentStart, Cable, ControlPlane, Cut, Fleet, FleetFile, RedisCluster, RedisServer, Sentinels,
    eventually, settled,
};
use rampmeter_api::v1::{self, BreakerState, EventKind, Version};
use rampmeter_demo::{
    backend::{Answer, Behaviour, ScriptedBackend},
    load::{Record, Running},
};
use serde_json::json;
use tokio::task::JoinHandle;

const SOON: Duration = Duration::from_secs(20);

/// A fleet of two replicas that share one Redis, with three agents each. One service is healthy,
/// and the other fails permanently.
struct Shared {
    redis: RedisServer,
    fleet: Fleet,
    pay: ScriptedBackend,
    dead: ScriptedBackend,
}

#[tokio::test(flavor = "multi_thread")]
async fn two_replicas_on_one_redis_list_the_same_events() {
    let shared = Shared::start().await;
    let traffic = shared.fleet.load("pay", 100.0).start();
    eventually("calm", SOON, || async {
        settled(shared.pay.receipts().count() >= 200)
    })
    .await;
    shared.pay.behave(Behaviour::status(503));
    shared.everywhere("pay/us-east", BreakerState::Open).await;
    shared.pay.behave(Behaviour::ok());
    shared.everywhere("pay/us-east", BreakerState::Closed).await;
    shared.version_of("pay/us-east").await;
    drop(traffic);
    let mut histories = BTreeSet::new();
    for replica in &shared.fleet.control_planes {
        let events = replica
            .api()
            .await
            .expect("a replica")
            .events("pay/us-east")
            .await
            .expect("events");
        let moved = events
            .iter()
            .filter(|event| event.kind() == EventKind::Transition);
        let story: Vec<_> = moved
            .map(|e| format!("{} {:?} {:?}", e.id, e.to_state(), e.version))
            .collect();
        assert!(story.len() >= 3, "open, half-open, closed: {story:?}");
        histories.insert(story);
    }
    assert_eq!(histories.len(), 1, "one history: {histories:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_one_replica_or_both_fails_no_request() {
    let mut shared = Shared::start().await;
    let traffic = shared.fleet.load("pay", 100.0).start();
    shared.open_the_dead_one().await;
    let observer = Observer::watch(&shared.fleet, "dead/us-east");
    let unserved = shared.serves(&traffic, 200).await;
    shared.fleet.control_planes[0].process.kill();
    let one_left = shared.serves(&traffic, 500).await;
    eventually("the agents moved over", SOON, || async {
        settled(
            shared.agents_of(&shared.fleet.control_planes[1]).await? == shared.fleet.agents.len(),
        )
    })
    .await;
    shared.fleet.control_planes[1].process.kill();
    let none_left = shared.serves(&traffic, 500).await;
    for replica in &mut shared.fleet.control_planes {
        replica.restart().await.expect("the replica starts again");
    }
    let returned = Instant::now();
    eventually("all are connected and agree", SOON, || async {
        for agent in &shared.fleet.agents {
            settled(agent.is_connected().await)?;
        }
        shared.common_version("dead/us-east").await
    })
    .await;
    println!("all agree {:?} after both returned", returned.elapsed());
    let back = shared.serves(&traffic, 200).await;
    let failed = [unserved, one_left, none_left, back].concat();
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(observer.went_back(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn five_seconds_without_redis_fail_no_request() {
    lose_redis(Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn a_minute_without_redis_fails_no_request() {
    lose_redis(Duration::from_secs(60)).await;
}

/// Kills Redis, and starts an empty one after `outage`.
async fn lose_redis(outage: Duration) {
    let mut shared = Shared::start().await;
    let traffic = shared.fleet.load("pay", 100.0).start();
    shared.open_the_dead_one().await;
    let before = shared.version_of("dead/us-east").await;
    let observer = Observer::watch(&shared.fleet, "dead/us-east");
    shared.redis.kill();
    let lost = Instant::now();
    let mut failed = Vec::new();
    while lost.elapsed() < outage {
        failed.extend(shared.serves(&traffic, 200).await);
    }
    shared.redis.restart();
    let returned = Instant::now();
    eventually(
        "every replica has its store and its decisions back",
        SOON,
        || async {
            let after = shared.common_version("dead/us-east").await?;
            settled(shared.stores_available().await && after >= before)
        },
    )
    .await;
    println!(
        "all agree {:?} after Redis returned, empty",
        returned.elapsed()
    );
    failed.extend(shared.serves(&traffic, 200).await);
    assert!(failed.is_empty(), "{failed:?}");
    assert_eq!(observer.went_back(), Vec::<String>::new());
    // The control plane makes new decisions again.
    shared.pay.behave(Behaviour::status(503));
    shared.everywhere("pay/us-east", BreakerState::Open).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_that_hangs_fails_no_request() {
    let shared = Shared::start().await;
    let traffic = shared.fleet.load("pay", 100.0).start();
    shared.open_the_dead_one().await;
    shared.redis.freeze();
    let frozen = Instant::now();
    let mut failed = Vec::new();
    while frozen.elapsed() < Duration::from_secs(10) {
        failed.extend(shared.serves(&traffic, 100).await);
    }
    assert!(
        !shared.stores_available().await,
        "the replicas know that their store is away"
    );
    shared.redis.thaw();
    let thawed = Instant::now();
    eventually("every replica has its store back", SOON, || async {
        shared.common_version("dead/us-east").await?;
        settled(shared.stores_available().await)
    })
    .await;
    println!("all agree {:?} after Redis went on", thawed.elapsed());
    failed.extend(shared.serves(&traffic, 100).await);
    assert!(failed.is_empty(), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_by_sentinel_fails_no_request() {
    let mut master = RedisServer::start(&[]);
    let replica = RedisServer::start(&["--replicaof", "127.0.0.1", &master.port().to_string()]);
    let sentinels = Sentinels::start(&master, 3);
    eventually("the sentinels know each other", SOON, || async {
        settled(sentinels.are_ready())
    })
    .await;
    let shared = Shared::over(replica, &sentinels.url(), 3).await;
    let traffic = shared.fleet.load("pay", 100.0).start();
    shared.open_the_dead_one().await;
    let before = shared.version_of("dead/us-east").await;
    let observer = Observer::watch(&shared.fleet, "dead/us-east");
    master.kill();
    let killed = Instant::now();
    eventually("something is decided", SOON, || async {
        let over = v1::OverrideBackendRequest {
            name: "idle0/us-east".to_owned(),
            mode: v1::Mode::Shadow.into(),
            reason: "a test".to_owned(),
            expires_in: Duration::from_secs(60).try_into().ok(),
            ..v1::OverrideBackendRequest::default()
        };
        let api = shared.fleet.control_planes[0].api().await.ok()?;
        settled(api.operator.clone().override_backend(over).await.is_ok())
    })
    .await;
    println!(
        "decides again {:?} after the master was killed",
        killed.elapsed()
    );
    let after = shared.version_of("dead/us-east").await;
    assert!(after >= before, "{after:?} after {before:?}");
    let failed = shared.serves(&traffic, 100).await;
    let (all, _) = traffic.next(0);
    assert!(
        failed.is_empty() && all.iter().all(Record::is_served),
        "{failed:?}"
    );
    assert_eq!(observer.went_back(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_moves_a_slot_and_fails_over_fails_no_request() {
    let cluster = RedisCluster::start().await;
    let second = cluster.join().await;
    let shared = Shared::over(second, &cluster.url(), 3).await;
    let traffic = shared.fleet.load("pay", 100.0).start();
    shared.open_the_dead_one().await;
    let before = shared.version_of("dead/us-east").await;
    let observer = Observer::watch(&shared.fleet, "dead/us-east");
    let groups: Vec<String> = cluster.first().run(&["KEYS", "rm:*:records"]);
    let has_it = |key: &&String| {
        let fields: Vec<String> = cluster.first().run(&["HKEYS", key]);
        fields.iter().any(|field| field.ends_with(":dead/us-east"))
    };
    let key = groups.iter().find(has_it).expect("the backend's record");
    cluster.move_slot(key, &shared.redis);
    let third = cluster.replica_of(&shared.redis).await;
    eventually("the replica has everything", SOON, || async {
        let info: String = third.run(&["INFO", "replication"]);
        settled(info.contains("master_link_status:up"))
    })
    .await;
    let Shared {
        mut redis,
        fleet,
        pay,
        dead,
    } = shared;
    redis.kill();
    // Force the failover with TAKEOVER, because the remaining masters cannot form a majority.
    let _: String = third.run(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let shared = Shared {
        redis: third,
        fleet,
        pay,
        dead,
    };
    let killed = Instant::now();
    eventually("the store is back", SOON, || async {
        settled(shared.stores_available().await)
    })
    .await;
    println!(
        "the store is back {:?} after the failover",
        killed.elapsed()
    );
    let after = shared.version_of("dead/us-east").await;
    assert!(after >= before, "{after:?} after {before:?}");
    shared.serves(&traffic, 100).await;
    let (all, _) = traffic.next(0);
    assert!(all.iter().all(Record::is_served));
    assert_eq!(observer.went_back(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_dies_and_heals_without_any_control_plane_and_no_request_is_lost() {
    let east = ScriptedBackend::local("east").await.expect("a free port");
    let west = ScriptedBackend::local("west").await.expect("a free port");
    let regions = [("us-east", east.address()), ("us-west", west.address())];
    let file = FleetFile::new(3, &["us-east", "us-west"])
        .service("pay", &regions)
        .breaker("open_duration", "2s")
        .breaker("ramp_duration", "1s");
    let redis = RedisServer::start(&[]);
    let mut fleet = Fleet::start_with(&file.ignoring_latency(), 1, 3, &redis.url())
        .await
        .expect("a fleet");
    let traffic = fleet.load("pay", 100.0).start();
    let served = async |count: usize| {
        let (_, cursor) = traffic.next(usize::MAX);
        eventually("requests answered", SOON, || async {
            settled(traffic.next(cursor).0.len() >= count)
        })
        .await;
    };
    served(100).await;
    for replica in &mut fleet.control_planes {
        replica.process.kill();
    }
    served(100).await;
    east.behave(Behaviour::all(Answer::Refuse));
    served(500).await;
    east.behave(Behaviour::ok());
    served(500).await;
    for replica in &mut fleet.control_planes {
        replica.restart().await.expect("the replica starts again");
    }
    eventually("all agree", SOON, || common_version(&fleet, "pay/us-east")).await;
    served(100).await;
    let (all, _) = traffic.next(0);
    let lost: Vec<_> = all.iter().filter(|record| !record.is_served()).collect();
    assert!(
        lost.is_empty(),
        "{} of {}: {:?}",
        lost.len(),
        all.len(),
        lost.first()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_whose_link_is_cut_downstream_loses_no_request() {
    cut_one_way(Cut::Down).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_whose_link_is_cut_upstream_loses_no_request() {
    cut_one_way(Cut::Up).await;
}

/// Cuts one direction of an agent's links to all replicas while a region fails and recovers.
async fn cut_one_way(way: Cut) {
    let east = ScriptedBackend::local("east").await.expect("a free port");
    let west = ScriptedBackend::local("west").await.expect("a free port");
    let regions = [("us-east", east.address()), ("us-west", west.address())];
    let file = FleetFile::new(3, &["us-east", "us-west"])
        .service("pay", &regions)
        .breaker("open_duration", "2s")
        .breaker("ramp_duration", "1s");
    let file = file.ignoring_latency();
    let redis = RedisServer::start(&[]);
    let mut fleet = Fleet::start_with(&file, 0, 3, &redis.url())
        .await
        .expect("a fleet");
    let state = tempfile::tempdir().expect("a folder");
    let mut cables = Vec::new();
    for pop in file.pops() {
        let mut urls = Vec::new();
        for replica in &fleet.control_planes {
            let cable = Cable::to(replica.address).await.expect("a free port");
            urls.push(cable.url());
            cables.push((pop, cable));
        }
        let start = AgentStart::new(pop, pop, &urls.join(","), state.path());
        fleet.agents.push(start.launch().await.expect("an agent"));
    }
    fleet.in_sync(SOON).await;
    let traffic = fleet.load("pay", 100.0).start();
    let served = async |count: usize| {
        let (_, cursor) = traffic.next(usize::MAX);
        eventually("requests answered", SOON, || async {
            settled(traffic.next(cursor).0.len() >= count)
        })
        .await;
    };
    let first = file.pops().next();
    let cut = |way: Cut| {
        for (_, cable) in cables.iter().filter(|(pop, _)| Some(*pop) == first) {
            cable.cut_one_way(way);
        }
    };
    served(100).await;
    cut(way);
    east.behave(Behaviour::all(Answer::Refuse));
    served(400).await;
    east.behave(Behaviour::ok());
    served(400).await;
    cut(Cut::None);
    eventually("all agree", SOON, || common_version(&fleet, "pay/us-east")).await;
    eventually("it is closed", SOON, || async {
        let api = fleet.control_planes[0].api().await.ok()?;
        settled(api.breaker("pay/us-east").await.ok()? == BreakerState::Closed)
    })
    .await;
    let (all, _) = traffic.next(0);
    let lost: Vec<_> = all.iter().filter(|record| !record.is_served()).collect();
    assert!(
        lost.is_empty(),
        "{} of {}: {:?}",
        lost.len(),
        all.len(),
        lost.first()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_that_is_full_read_only_or_emptied_fails_no_request() {
    let redis = RedisServer::start(&[]);
    let url = redis.url();
    // The breaker must stay open for the whole test, however long the test takes.
    let stays_open =
        |file: FleetFile| file.of_service("dead", "breaker", json!({ "open_duration": "5m" }));
    let shared = Shared::over_with(redis, &url, 2, stays_open).await;
    let traffic = shared.fleet.load("pay", 100.0).start();
    shared.open_the_dead_one().await;
    let observer = Observer::watch(&shared.fleet, "dead/us-east");
    let run = |command: &[&str]| shared.redis.run::<String>(command);
    let faults = [
        (
            vec!["CONFIG", "SET", "maxmemory", "1"],
            vec!["CONFIG", "SET", "maxmemory", "0"],
        ),
        (
            vec!["REPLICAOF", "127.0.0.1", "1"],
            vec!["REPLICAOF", "NO", "ONE"],
        ),
    ];
    for (fault, cure) in faults {
        run(&fault);
        eventually("the replicas know it", SOON, || async {
            settled(!shared.stores_available().await)
        })
        .await;
        assert!(shared.serves(&traffic, 100).await.is_empty());
        shared.everywhere("dead/us-east", BreakerState::Open).await;
        run(&cure);
        eventually("the store is back", SOON, || async {
            settled(shared.stores_available().await)
        })
        .await;
    }
    run(&["FLUSHALL"]);
    shared.version_of("dead/us-east").await;
    shared.everywhere("pay/us-east", BreakerState::Closed).await;
    assert!(shared.serves(&traffic, 100).await.is_empty());
    assert_eq!(observer.went_back(), Vec::<String>::new());
}

impl Shared {
    async fn start() -> Self {
        let redis = RedisServer::start(&[]);
        let url = redis.url();
        Self::over(redis, &url, 2).await
    }

    async fn over(redis: RedisServer, store: &str, replicas: usize) -> Self {
        Self::over_with(redis, store, replicas, |file| file).await
    }

    async fn over_with(
        redis: RedisServer,
        store: &str,
        replicas: usize,
        change: impl FnOnce(FleetFile) -> FleetFile,
    ) -> Self {
        let pay = ScriptedBackend::local("pay").await.expect("a free port");
        let dead = ScriptedBackend::local("dead").await.expect("a free port");
        let file = FleetFile::new(3, &["us-east"])
            .service("pay", &[("us-east", pay.address())])
            .service("dead", &[("us-east", dead.address())])
            .service("idle0", &[("us-east", dead.address())])
            .service("idle1", &[("us-east", dead.address())])
            .breaker("open_duration", "2s")
            .breaker("ramp_duration", "1s");
        let file = change(file.ignoring_latency());
        let per_pop = if replicas == 2 { 2 } else { 1 };
        let fleet = Fleet::start_with(&file, per_pop, replicas, store)
            .await
            .expect("a fleet");
        Self {
            redis,
            fleet,
            pay,
            dead,
        }
    }

    /// Sends traffic to the failing backend until every replica sees its breaker as open.
    async fn open_the_dead_one(&self) {
        self.dead.behave(Behaviour::status(503));
        let traffic = self.fleet.load("dead", 50.0).start();
        self.everywhere("dead/us-east", BreakerState::Open).await;
        drop(traffic);
    }

    /// Waits for `count` more requests to the healthy service, and returns those that were not
    /// served.
    async fn serves(&self, traffic: &Running, count: usize) -> Vec<Record> {
        let (_, cursor) = traffic.next(usize::MAX);
        eventually("requests answered", SOON, || async {
            settled(traffic.next(cursor).0.len() >= count)
        })
        .await;
        let (mut records, _) = traffic.next(cursor);
        records.retain(|record| !record.is_served());
        records
    }

    async fn everywhere(&self, backend: &str, state: BreakerState) {
        for replica in &self.fleet.control_planes {
            eventually(&format!("{backend} is {state:?}"), SOON, || async {
                settled(replica.api().await.ok()?.breaker(backend).await.ok()? == state)
            })
            .await;
        }
    }

    async fn version_of(&self, backend: &str) -> (u64, u64) {
        eventually("one version everywhere", SOON, || {
            self.common_version(backend)
        })
        .await
    }

    async fn common_version(&self, backend: &str) -> Option<(u64, u64)> {
        common_version(&self.fleet, backend).await
    }

    async fn stores_available(&self) -> bool {
        for replica in &self.fleet.control_planes {
            let Ok(api) = replica.api().await else {
                return false;
            };
            let fleet = api
                .fleet
                .clone()
                .get_fleet(rampmeter_api::v1::GetFleetRequest {})
                .await;
            if !fleet.is_ok_and(|fleet| fleet.into_inner().store_available) {
                return false;
            }
        }
        true
    }

    /// Returns the number of agents that are connected to `replica`.
    async fn agents_of(&self, replica: &ControlPlane) -> Option<usize> {
        let agents = replica.api().await.ok()?.agents().await.ok()?;
        Some(
            agents
                .iter()
                .filter(|agent| agent.replica == replica.name)
                .count(),
        )
    }
}

/// Returns the decision version for `backend` if all replicas and agents have the same one.
async fn common_version(fleet: &Fleet, backend: &str) -> Option<(u64, u64)> {
    let mut versions = BTreeSet::new();
    for replica in &fleet.control_planes {
        let Version { epoch, revision } = replica
            .api()
            .await
            .ok()?
            .backend(backend)
            .await
            .ok()?
            .version?;
        versions.insert((epoch, revision));
    }
    for agent in &fleet.agents {
        versions.insert(agent.version(backend).await.ok()?);
    }
    (versions.len() == 1).then(|| versions.into_iter().next())?
}

/// A background task that polls every agent's applied decision version, and records each time a
/// version decreases, which must never happen.
struct Observer {
    watching: JoinHandle<()>,
    went_back: Arc<Mutex<Vec<String>>>,
}

impl Observer {
    fn watch(fleet: &Fleet, backend: &'static str) -> Self {
        let went_back = Arc::new(Mutex::new(Vec::new()));
        let agents: Vec<_> = fleet
            .agents
            .iter()
            .map(|agent| (agent.start.id.clone(), agent.admin))
            .collect();
        let found = went_back.clone();
        let watching = tokio::spawn(async move {
            let mut highest = vec![(0, 0); agents.len()];
            loop {
                for ((id, admin), highest) in agents.iter().zip(&mut highest) {
                    let Ok(version) = e2e::applied_version(*admin, backend).await else {
                        continue;
                    };
                    if version < *highest {
                        found
                            .lock()
                            .expect("no panic holds it")
                            .push(format!("{id}: {highest:?} then {version:?}"));
                    }
                    *highest = version;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        Self {
            watching,
            went_back,
        }
    }

    /// Stops polling, and returns a description of each version decrease that was seen.
    fn went_back(self) -> Vec<String> {
        self.watching.abort();
        self.went_back.lock().expect("no panic holds it").clone()
    }
}
