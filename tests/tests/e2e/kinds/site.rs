//! A test fixture: a control plane with one service in two interchangeable regions.

use std::{
    ffi::OsStr,
    process::{Command, Output},
    time::{Duration, Instant},
};

use e2e::{ControlPlane, FleetFile, binary, eventually, get, settled};
use rampmeter_api::v1::{BreakerState, EventKind};
use rampmeter_demo::{
    backend::ScriptedBackend,
    envoy::Envoy,
    load::{Load, Pacing, Running, Tally, Target},
};
use tempfile::TempDir;

pub(crate) const SOON: Duration = Duration::from_secs(30);
pub(crate) const EAST: &str = "payments/east";

pub(crate) struct Site {
    pub(crate) control_plane: ControlPlane,
    pub(crate) east: ScriptedBackend,
    pub(crate) west: ScriptedBackend,
    pub(crate) dir: TempDir,
}

impl Site {
    pub(crate) async fn start(change: impl FnOnce(FleetFile) -> FleetFile) -> Self {
        Self::start_with(&["east", "west"], change, []).await
    }

    /// Starts a site with the given subset of the two regions. `PKI` in `flags` is replaced by a
    /// directory path.
    pub(crate) async fn start_with<const N: usize>(
        regions: &[&str],
        change: impl FnOnce(FleetFile) -> FleetFile,
        flags: [&str; N],
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let east = ScriptedBackend::local("east").await.unwrap();
        let west = ScriptedBackend::local("west").await.unwrap();
        let backends = [("east", east.address()), ("west", west.address())];
        let file = FleetFile::new(2, regions).service("payments", &backends[..regions.len()]);
        let path = dir.path().join("fleet.yaml");
        let pki = dir.path().join("pki");
        change(file.ignoring_latency()).write(&path).unwrap();
        let flags = flags.map(|flag| {
            if flag == "PKI" {
                pki.as_os_str()
            } else {
                OsStr::new(flag)
            }
        });
        let control_plane = ControlPlane::start_with(&path, "memory", flags)
            .await
            .unwrap();
        Self {
            control_plane,
            east,
            west,
            dir,
        }
    }

    pub(crate) fn try_rampctl(&self, words: &[&str]) -> Output {
        let mut command = Command::new(binary("rampctl").unwrap());
        command
            .args(["--control-plane", &self.control_plane.url()])
            .args(words);
        command
            .env("XDG_CONFIG_HOME", self.dir.path())
            .output()
            .unwrap()
    }

    pub(crate) fn rampctl(&self, words: &[&str]) -> String {
        let output = self.try_rampctl(words);
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a `rampctl` command repeatedly until its output contains `part`, and returns the
    /// output.
    pub(crate) async fn says(&self, words: &[&str], part: &str) -> String {
        let deadline = Instant::now() + SOON;
        loop {
            let said = self.rampctl(words);
            if said
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .contains(part)
            {
                return said;
            }
            assert!(
                Instant::now() < deadline,
                "{words:?} does not say {part:?}:\n{said}"
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Starts an Envoy and waits until the control plane lists it.
    pub(crate) async fn envoy(&self, name: &str, pop: &str) -> Envoy {
        let bootstrap = self.rampctl(&["envoy", "bootstrap", "--pop", pop]);
        let envoy = self.envoy_with(name, &bootstrap).await;
        self.lists(name).await;
        envoy
    }

    pub(crate) async fn envoy_with(&self, name: &str, bootstrap: &str) -> Envoy {
        let clusters = [
            ("payments-east", self.east.address()),
            ("payments-west", self.west.address()),
        ];
        Envoy::start(name, bootstrap, &clusters).await.unwrap()
    }

    pub(crate) async fn lists(&self, name: &str) {
        eventually(&format!("{name} is listed"), SOON, || async {
            let agents = self.control_plane.api().await.ok()?.agents().await.ok()?;
            settled(
                agents
                    .iter()
                    .any(|agent| agent.name == name && agent.in_sync),
            )
        })
        .await;
    }

    pub(crate) async fn until(&self, state: BreakerState) {
        let api = self.control_plane.api().await.unwrap();
        eventually(&format!("it is {state:?}"), SOON, || async {
            settled(api.breaker(EAST).await.ok()? == state)
        })
        .await;
    }

    /// Returns the number of times that the breaker has opened, for the whole fleet or for one POP.
    pub(crate) async fn openings(&self) -> usize {
        let events = self
            .control_plane
            .api()
            .await
            .unwrap()
            .events(EAST)
            .await
            .unwrap();
        let opens = |event: &&rampmeter_api::v1::Event| {
            event.kind() == EventKind::Transition && event.to_state() == BreakerState::Open
        };
        events.iter().filter(opens).count()
    }

    /// Waits until `more` additional requests have reached a backend.
    pub(crate) async fn reached(&self, backend: &ScriptedBackend, more: u64) {
        let wanted = backend.receipts().count() + more;
        eventually(
            &format!("requests reach {}", backend.name()),
            SOON,
            || async { settled(backend.receipts().count() >= wanted) },
        )
        .await;
    }

    /// Returns the value of `rampmeter_control_proxy_messages_total` with the given labels.
    pub(crate) async fn messages(&self, kind: &str, result: &str) -> u64 {
        let page = get(self.control_plane.http, "/metrics").await.unwrap().body;
        let name = format!(
            "rampmeter_control_proxy_messages_total{{kind=\"{kind}\",result=\"{result}\"}} "
        );
        page.lines()
            .find_map(|line| line.strip_prefix(&name))
            .unwrap()
            .parse()
            .unwrap()
    }
}

/// Starts evenly paced traffic across the given proxies.
pub(crate) fn traffic(targets: impl IntoIterator<Item = Target>, rate: f64) -> Running {
    let load = Load::new(targets.into_iter().collect());
    Load {
        rate,
        pacing: Pacing::Even,
        path: "/payments/".to_owned(),
        ..load
    }
    .start()
}

/// Waits for the next `count` requests to finish, and returns a tally of their outcomes.
pub(crate) async fn next(traffic: &Running, count: usize) -> Tally {
    let start = Instant::now();
    eventually("requests end", SOON, || async {
        Some(traffic.since(start))
            .filter(|records| records.len() >= count)
            .map(|records| Tally::of(&records))
    })
    .await
}
