//! Tests that decisions survive data loss in any component. Set `RAMPMETER_SEED=N` to get a
//! different random sequence of decisions, losses and restarts.

use std::{collections::BTreeSet, fs, time::Duration};

use e2e::{Agent, AgentStart, ControlPlane, RedisServer, eventually, get, settled};
use fastrand::Rng;
use rampmeter_demo::backend::ScriptedBackend;
use test_support::{free_port, until};
use tokio::time::sleep;

use super::site::{FLEET, Site};

/// The maximum time to wait for a condition. Only a failing test waits this long.
const PATIENCE: Duration = Duration::from_secs(90);

/// The kinds of decision that can be made and undone. Each applies to a service of the same name.
const SWITCHES: [&str; 4] = ["split", "endpoint", "region", "override"];

/// The most recent decisions, which every component must end up with.
#[derive(Debug, Default)]
struct Decided {
    set: BTreeSet<&'static str>,
    file: usize,
    revoked: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    Everything,
    /// The store loses its latest writes, as in a failover to a lagging Redis replica.
    LatestWrites,
}

/// The only component that still has the latest decisions after a data loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Observer {
    Replica,
    Agent,
}

#[derive(Debug, Clone, Copy)]
enum Part {
    Store,
    Replica(usize),
    Agent(usize),
}

/// A test fleet of two replicas with one agent each.
struct World {
    replicas: Vec<ControlPlane>,
    agents: Vec<Agent>,
    redis: RedisServer,
    /// The two backends. The rollback and the drains keep requests away from the second one.
    backends: [ScriptedBackend; 2],
    decided: Decided,
    site: Site,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn all_end_with_the_last_decisions_after_two_losses_and_restarts() {
    survives(vec![
        (Loss::Everything, Observer::Agent),
        (Loss::LatestWrites, Observer::Replica),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: .ci/slow runs this test"]
async fn all_end_with_the_last_decisions_after_any_losses_and_restarts() {
    let observers = |loss| [(loss, Observer::Replica), (loss, Observer::Agent)];
    survives(
        [Loss::Everything, Loss::LatestWrites]
            .map(observers)
            .concat(),
    )
    .await;
}

/// Makes random decisions before each of the `faults`, which happen in a random order.
async fn survives(mut faults: Vec<(Loss, Observer)>) {
    let seed = std::env::var("RAMPMETER_SEED").map_or(1, |seed| seed.parse().expect("a seed"));
    println!("RAMPMETER_SEED={seed}");
    let rng = &mut Rng::with_seed(seed);
    let mut world = World::start().await;
    rng.shuffle(&mut faults);
    for (loss, observer) in faults {
        world.redis.run::<()>(&["SAVE"]);
        // Stop one agent, so that it later returns with decisions that have since been undone.
        let absent = rng.usize(..2);
        world.agents[absent].process.kill();
        world.decide(rng).await;
        world.until_agreed(&[1 - absent]).await;
        world.lose(loss, observer, 1 - absent, rng).await;
        world.until_agreed(&[0, 1]).await;
    }
}

impl World {
    async fn start() -> Self {
        let site = Site::new();
        let backend = async |name| ScriptedBackend::local(name).await.expect("it starts");
        let mut world = Self {
            replicas: Vec::new(),
            agents: Vec::new(),
            redis: RedisServer::start(&["--dir", site.path("").to_str().expect("text")]),
            backends: [backend("kept").await, backend("taken").await],
            decided: Decided::default(),
            site,
        };
        world.site.write("fleet.yaml", world.file());
        let [file, pki, state] = ["fleet.yaml", "pki", "state"].map(|name| world.site.path(name));
        for name in ["a", "b"] {
            let flags = [
                "--pki".as_ref(),
                pki.as_os_str(),
                "--insecure".as_ref(),
                "--store-timeout=10s".as_ref(),
            ];
            let replica = ControlPlane::start_with(&file, &world.redis.url(), flags)
                .await
                .expect("it starts");
            let agent = AgentStart::new(name, "p", &replica.url(), &state)
                .launch()
                .await;
            world.agents.push(agent.expect("it starts"));
            world.replicas.push(replica);
        }
        world.until_agreed(&[0, 1]).await;
        world
    }

    fn file(&self) -> String {
        let [kept, taken] = self
            .backends
            .each_ref()
            .map(|backend| format!("'http://{}'", backend.address()));
        let number = self.decided.file;
        let plain = format!("backends: {{east: {{endpoints: [{kept}]}}}}");
        format!(
            "pops: {{p: {{region_order: [east, west]}}}}
services:
  file: {{routes: [{{path: /file, respond: {{body: file-{number}}}}}], {plain}}}
  split: {{routes: [{{path: /split, split: {{v2: 100%}}}}], {plain}}}
  v2: {{backends: {{east: {{endpoints: [{taken}]}}}}}}
  endpoint: {{routes: [{{path: /endpoint}}], backends: {{east: {{endpoints: [{kept}, {taken}]}}}}}}
  region: {{routes: [{{path: /region}}], failover: {{interchangeable: true, failback_percent_per_second: 100}},
    backends: {{east: {{endpoints: [{taken}]}}, west: {{endpoints: [{kept}]}}}}}}
  override: {{routes: [{{path: /override}}], {plain}}}
"
        )
    }

    async fn decide(&mut self, rng: &mut Rng) {
        let mut commands = Vec::new();
        let endpoint = format!("{} --backend endpoint/east", self.backends[1].address());
        for switch in SWITCHES.into_iter().filter(|_| rng.u8(..4) > 0) {
            let sets = !self.decided.set.remove(switch) && self.decided.set.insert(switch);
            let command = match (switch, sets) {
                ("split", true) => "split rollback v2",
                ("split", false) => "split resume v2",
                ("endpoint", true) => &format!("endpoint drain {endpoint} --for 1h"),
                ("endpoint", false) => &format!("endpoint undrain {endpoint}"),
                ("region", true) => "drain east --service region --for 1h",
                ("region", false) => "undrain east --service region",
                (_, true) => "override override/east --mode FORCED_CLOSED --for 1h",
                (_, false) => "override override/east --clear",
            };
            commands.push(format!("{command} --reason {switch}-{sets}"));
        }
        if rng.bool() {
            let name = format!("person-{}", self.decided.revoked.len());
            commands.push(format!("revoke person {name} --reason left"));
            self.decided.revoked.push(name);
        }
        // The chosen fleet file may be an earlier one, or the one on disk.
        self.decided.file = rng.usize(..4);
        self.site.write("next.yaml", self.file());
        commands.push("apply next.yaml --reason next".to_owned());
        rng.shuffle(&mut commands);
        for command in commands {
            let replica = &self.replicas[rng.usize(..2)];
            // Retry the command, because the store briefly rejects decisions after a data loss.
            until_ok(&command, async || self.rampctl(replica, &command).map(drop)).await;
        }
    }

    async fn lose(&mut self, loss: Loss, observer: Observer, informed: usize, rng: &mut Rng) {
        let replica = rng.usize(..2);
        let mut parts = vec![
            Part::Store,
            Part::Replica(replica),
            Part::Agent(1 - informed),
        ];
        if observer == Observer::Agent {
            parts.push(Part::Replica(1 - replica));
        }
        if observer == Observer::Replica || rng.bool() {
            parts.push(Part::Agent(informed));
        }
        rng.shuffle(&mut parts);
        println!("{loss:?} lost, {observer:?} knows; restarts: {parts:?}");
        for part in &parts {
            match *part {
                Part::Store => self.redis.kill(),
                Part::Replica(at) => self.replicas[at].process.kill(),
                Part::Agent(at) => self.agents[at].process.kill(),
            }
        }
        // Remove the revocation file, which does not survive a restart when the directory is a
        // mounted Kubernetes Secret.
        let _ = fs::remove_file(self.site.path("pki/revoked"));
        if loss == Loss::Everything {
            fs::remove_file(self.site.path("dump.rdb")).expect("it is there");
        }
        if observer == Observer::Replica {
            fs::remove_dir_all(&self.agents[informed].start.state_dir).expect("it is there");
        }
        for part in parts {
            // Delay some restarts, so that the other components have already settled.
            sleep(Duration::from_secs(if rng.u8(..5) == 0 { 2 } else { 0 })).await;
            match part {
                Part::Store => self.redis.restart(),
                Part::Replica(at) => self.replicas[at].restart().await.expect("it starts"),
                Part::Agent(at) => {
                    self.agents[at] = self.agents[at]
                        .start
                        .clone()
                        .launch()
                        .await
                        .expect("it starts");
                }
            }
        }
    }

    async fn until_agreed(&self, agents: &[usize]) {
        until_ok(&format!("all have {:?}", self.decided), async || {
            for at in agents {
                self.check_agent(&self.agents[*at], &self.replicas[*at])
                    .await?;
            }
            for replica in &self.replicas {
                self.check_replica(replica).await?;
            }
            Ok(())
        })
        .await;
    }

    async fn check_replica(&self, replica: &ControlPlane) -> Result<(), String> {
        let metrics = get(replica.http, "/metrics").await.map_err(text)?.body;
        let is_one = |name: &str| {
            let name = format!("rampmeter_control_{name}");
            metrics
                .lines()
                .any(|line| line.starts_with(&name) && line.ends_with(" 1"))
        };
        let [split, endpoint, region] =
            ["split_rolled_back", "drained_endpoints", "backend_drained"].map(is_one);
        let is_forced = self.rampctl(replica, "backends")?.contains("FORCED_CLOSED");
        self.check_switches("a replica", [split, endpoint, region, is_forced])?;
        self.check_names(
            "a replica",
            &(self.rampctl(replica, "config")? + &self.rampctl(replica, "revoke list")?),
        )?;
        check(!is_one("decisions_lost"), "a replica reports a loss")
    }

    async fn check_agent(&self, agent: &Agent, replica: &ControlPlane) -> Result<(), String> {
        let listed = replica
            .api()
            .await
            .map_err(text)?
            .agents()
            .await
            .map_err(text)?;
        let is_in_sync = listed
            .iter()
            .any(|listed| listed.name == agent.start.id && listed.in_sync);
        check(
            is_in_sync && agent.is_connected().await,
            "an agent is not in sync",
        )?;
        let file = agent.get("/file").await.map_err(text)?.body;
        check(
            file == format!("file-{}", self.decided.file),
            &format!("an agent has {file}"),
        )?;
        let is_spared = async |path| {
            let taken = self.backends[1].receipts();
            let before = taken.count();
            for _ in 0..16 {
                check(agent.get(path).await.map_err(text)?.status == 200, path)?;
            }
            Ok::<_, String>(taken.count() == before)
        };
        let is_forced = agent
            .state()
            .await
            .map_err(text)?
            .to_string()
            .contains("FORCED_CLOSED");
        self.check_switches(
            "an agent",
            [
                is_spared("/split").await?,
                is_spared("/endpoint").await?,
                is_spared("/region").await?,
                is_forced,
            ],
        )?;
        // Check the backup on disk too, because a killed agent keeps only what it has written.
        let backup = fs::read(agent.start.state_dir.join("backup")).map_err(text)?;
        let backup = String::from_utf8_lossy(&backup);
        self.check_switches(
            "a backup",
            SWITCHES.map(|switch| backup.contains(&format!("{switch}-true"))),
        )?;
        self.check_names("a backup", &backup)
    }

    fn check_switches(&self, who: &str, set: [bool; 4]) -> Result<(), String> {
        let expected = SWITCHES.map(|switch| self.decided.set.contains(switch));
        check(
            set == expected,
            &format!("{who} has {set:?} of {SWITCHES:?}"),
        )
    }

    /// Checks that `text` contains the latest fleet file and the names of all revoked people.
    fn check_names(&self, who: &str, text: &str) -> Result<(), String> {
        let file = format!("{{body: file-{}}}", self.decided.file);
        let mut names = self.decided.revoked.iter().chain([&file]);
        names.try_for_each(|name| check(text.contains(name), &format!("{who} lacks {name}")))
    }

    fn rampctl(&self, replica: &ControlPlane, arguments: &str) -> Result<String, String> {
        self.site.rampctl("http", replica.address.port(), arguments)
    }
}

/// Retries `attempt` until it succeeds, printing each distinct error once.
async fn until_ok(what: &str, attempt: impl AsyncFn() -> Result<(), String>) {
    println!("{what}");
    let mut reasons = BTreeSet::new();
    eventually(what, PATIENCE, async || {
        let result = attempt().await;
        if let Err(why) = &result {
            if reasons.insert(why.clone()) {
                println!("  not yet: {why}");
            }
            sleep(Duration::from_millis(200)).await;
        }
        settled(result.is_ok())
    })
    .await;
}

fn check(holds: bool, otherwise: &str) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| otherwise.to_owned())
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

#[tokio::test]
async fn an_agent_leaves_a_control_plane_without_a_configuration_and_later_brings_it_one() {
    let site = Site::new();
    let port = free_port();
    let _empty = site
        .serve(
            &format!("control-plane --listen 127.0.0.1:{port} --http 127.0.0.1:0"),
            port,
        )
        .await;
    let configured = site.control_plane("").await;
    let both = format!(
        "http://127.0.0.1:{port},http://127.0.0.1:{}",
        configured.port
    );
    let _agent = site
        .agent(&format!("--pop p --state-dir state --control-plane {both}"))
        .await;
    until("it has a backup", || site.path("state/backup").exists()).await;
    drop(configured);
    until("the file is restored", || {
        site.rampctl("http", port, "config")
            .is_ok_and(|file| file.contains(FLEET))
    })
    .await;
    until("an event says so", || {
        site.rampctl("http", port, "events")
            .is_ok_and(|events| events.contains("backup"))
    })
    .await;
}
