//! Tests that the Redis dump and the agent's state folder of every release open whole. The data is
//! in `tests/released`. Its decisions expire, so all programs run with their clocks set back to
//! the moment when it was saved.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use e2e::{Agent, AgentStart, ControlPlane, Rampctl, RedisServer, binary, send, settled};
use http::{Request, header::HOST};
use http_body_util::Full;
use rampmeter_demo::backend::ScriptedBackend;
use serde_json::Value;
use tempfile::TempDir;
use test_support::{free_port, soon};
use tokio::task::{JoinSet, LocalSet};

/// The fields of a backend that show what the store holds. The others show current traffic.
const STORED: [&str; 12] = [
    "/name",
    "/state",
    "/mode",
    "/admission",
    "/stateTime",
    "/retryTime",
    "/trips",
    "/trialSuccesses",
    "/override",
    "/drain",
    "/endpoints",
    "/capacityPerSecond",
];

/// The fields of a backend that a control plane restores from an agent's backup.
const RESTORED: [&str; 5] = [
    "/name",
    "/mode",
    "/override/reason",
    "/drain/region",
    "/drain/reason",
];

/// The releases whose agents kept no backup.
const BEFORE_BACKUPS: [&str; 3] = ["f72f49e", "e8bd73a", "9f42855"];

/// A copy of one release's data, and the backends that its fleet file names.
struct Release {
    name: String,
    dir: TempDir,
    east: ScriptedBackend,
    west: ScriptedBackend,
    /// The environment variables that apply `back_then.c` to a program.
    back_then: Vec<(String, String)>,
}

impl Release {
    async fn copy(folder: &Path, library: &Path) -> Self {
        let dir = TempDir::with_prefix("rampmeter-stored-").expect("a directory");
        run(Command::new("cp")
            .arg("-r")
            .arg(folder.join("."))
            .arg(dir.path()));
        run(Command::new("tar")
            .args(["--no-same-owner", "-xzf", "state.tar.gz"])
            .current_dir(&dir));
        let name = folder.file_name().expect("a commit");
        let mut release = Self {
            name: name.display().to_string(),
            dir,
            east: ScriptedBackend::local("us-east").await.expect("a port"),
            west: ScriptedBackend::local("us-west").await.expect("a port"),
            back_then: Vec::new(),
        };
        release.back_then = release.variables(library);
        release
    }

    fn variables(&self, library: &Path) -> Vec<(String, String)> {
        let events = self.shown("events");
        let last = events.last().and_then(|event| event["eventTime"].as_str());
        let last: prost_types::Timestamp = last.expect("an event").parse().expect("a time");
        // The data was saved within ten seconds of its last event.
        let saved = last.seconds + 10;
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("a time");
        let back = now.as_secs().cast_signed() - saved;
        let mut variables = vec![
            ("LD_PRELOAD".to_owned(), library.display().to_string()),
            ("SECONDS_BACK".to_owned(), back.to_string()),
        ];
        // The first two backends are pay/us-east and pay/us-west.
        for (then, now) in self.shown("backends").iter().zip([&self.east, &self.west]) {
            let url = then["endpoints"][0].as_str().expect("an endpoint");
            let (_, port) = url.rsplit_once(':').expect("a port");
            variables.push((format!("PORT_{port}"), now.address().port().to_string()));
        }
        variables
    }

    /// Returns the list that the release's `rampctl` printed for `command`.
    fn shown(&self, command: &str) -> Vec<Value> {
        let text = fs::read(self.dir.path().join(format!("{command}.json"))).expect(command);
        let json: Value = serde_json::from_slice(&text).expect("JSON");
        json[command].as_array().expect("a list").clone()
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(binary(program).expect("it is built"));
        command.envs(self.back_then.clone());
        command
    }

    async fn agent(&self, control_plane: &str) -> Agent {
        let start = AgentStart {
            state_dir: self.dir.path().join("state"),
            ..AgentStart::new("iad1-a", "iad1", control_plane, self.dir.path())
        };
        let agent = start.launch_as(self.command("gateway-agent")).await;
        agent.expect("the agent starts")
    }

    /// Returns the `fields` in which the backends of `replica` differ from those of the release.
    async fn changed_backends(&self, replica: &ControlPlane, fields: &[&str]) -> Vec<String> {
        let now = soon("the replica lists its backends", async || {
            Rampctl::of(replica).json(&["backends"]).await.ok()
        })
        .await;
        let mut changes = Vec::new();
        for (index, then) in self.shown("backends").iter().enumerate() {
            for field in fields {
                let [then, now] = [then, &now["backends"][index]]
                    .map(|backend| backend.pointer(field).unwrap_or(&Value::Null));
                if !contains(now, then) {
                    changes.push(format!("backends/{index}{field} was {then}, and is {now}"));
                }
            }
        }
        changes
    }
}

fn run(command: &mut Command) {
    let status = command.status().expect("the program is installed");
    assert!(status.success(), "{command:?} ended with {status}");
}

/// Returns whether `now` has every value of `then`. Later versions may add fields.
fn contains(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(_), Value::Object(then)) => {
            then.iter().all(|(key, then)| contains(&now[key], then))
        }
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| contains(now, then))
        }
        (Value::String(now), Value::String(then)) => without_folder(now) == without_folder(then),
        _ => now == then,
    }
}

/// Removes the folder from `file:/FOLDER/fleet.yaml`, because `events.json` leaves it out.
fn without_folder(text: &str) -> String {
    match (text.split_once("file:/"), text.split_once("/fleet.yaml")) {
        (Some((before, _)), Some((_, after))) => format!("{before}file:fleet.yaml{after}"),
        _ => text.to_owned(),
    }
}

/// Runs `test` for all releases at the same time.
async fn for_each_release(test: impl AsyncFn(Release) + Copy + 'static) {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("released");
    let build = TempDir::with_prefix("rampmeter-stored-").expect("a directory");
    let library = build.path().join("back_then.so");
    run(Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &data.join("back_then.c")]));
    let (local, mut tests) = (LocalSet::new(), JoinSet::new());
    for entry in fs::read_dir(&data).expect("the test data") {
        let folder = entry.expect("an entry").path();
        if folder.is_dir() {
            let release = Release::copy(&folder, &library).await;
            tests.spawn_local_on(async move { test(release).await }, &local);
        }
    }
    assert!(!tests.is_empty(), "{data:?} is empty");
    local.run_until(tests.join_all()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_shows_everything_in_the_store_of_any_release() {
    for_each_release(async |release| {
        let name = &release.name;
        let dir = release.dir.path().to_str().expect("a path");
        // The allocator's thread sleeps until a time on the wall clock, and would not sleep at all.
        let flags = ["--dir", dir, "--jemalloc-bg-thread", "no"];
        let redis = RedisServer::start_with_variables(&flags, release.back_then.clone());
        // The replica gets no fleet file, so its configuration can only come from the store.
        let mut start = release.command("control-plane");
        start.args(["--store", &redis.url()]);
        let replica = ControlPlane::start_as(start).await.expect("it starts");
        soon(&format!("{name}: the replica is ready"), async || {
            settled(e2e::get(replica.http, "/readyz").await.ok()?.status == 200)
        })
        .await;

        let changes = release.changed_backends(&replica, &STORED).await;
        assert!(changes.is_empty(), "{name}: {changes:#?}");
        let listed = soon("the replica lists its events", async || {
            Rampctl::of(&replica).json(&["events"]).await.ok()
        })
        .await;
        let events = listed["events"].as_array().expect("a list");
        for then in release.shown("events") {
            let now = events.iter().find(|event| event["id"] == then["id"]);
            let is_whole = now.is_some_and(|now| contains(now, &then));
            assert!(is_whole, "{name}: an event was {then:#}, and is {now:#?}");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_without_a_control_plane_obeys_the_state_folder_of_any_release() {
    for_each_release(async |release| {
        let name = &release.name;
        let nobody = format!("http://127.0.0.1:{}", free_port());
        let agent = release.agent(&nobody).await;
        assert!(agent.is_ready().await, "{name}: {}", agent.process.output());

        // The POP prefers us-west, but search/us-west is forced open.
        let search = agent.get("/search").await.expect("a response");
        assert_eq!(search.status, 200, "{name}: {search:?}");
        assert_eq!(release.east.receipts().count(), 1, "{name}: {search:?}");

        // The breaker of pay/us-east is open, and pay/us-west is drained.
        let read = agent.get("/pay").await.expect("a response");
        let write = Request::post("/pay").header(HOST, "pay");
        let write = write.body(Full::<Bytes>::default()).expect("a request");
        let write = send(agent.address, write).await.expect("a response");
        for reply in [read, write] {
            assert_eq!(reply.status, 503, "{name}: {reply:?}");
            assert_ne!(reply.header("retry-after"), "", "{name}: {reply:?}");
        }
        let received = [&release.east, &release.west].map(|region| region.receipts().count());
        assert_eq!(received, [1, 0], "{name}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_store_is_restored_from_the_backup_of_any_release() {
    for_each_release(async |release| {
        if BEFORE_BACKUPS.contains(&release.name.as_str()) {
            return;
        }
        let mut start = release.command("control-plane");
        start
            .arg("--config")
            .arg(release.dir.path().join("fleet.yaml"));
        let mut replica = ControlPlane::start_as(start).await.expect("it starts");
        let _agent = release.agent(&replica.url()).await;
        let restored = replica.process.line("restored from the backup of agent");
        restored.await.expect(&release.name);
        let what = format!("{}: the decisions are restored", release.name);
        soon(&what, async || {
            settled(
                release
                    .changed_backends(&replica, &RESTORED)
                    .await
                    .is_empty(),
            )
        })
        .await;
    })
    .await;
}
