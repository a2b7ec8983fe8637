//! Runs the commands of the tutorial exactly as printed, on a loopback address whose ports are free.

use std::{net::SocketAddr, process::Command, time::Duration};

use e2e::{Api, Process, binary, eventually, settled};
use rampmeter_api::v1::BreakerState;
use tempfile::TempDir;

const TUTORIAL: &str = include_str!("../../../docs/tutorial.md");

const SOON: Duration = Duration::from_secs(60);

/// A step that a reader follows.
enum Step {
    /// Saves the fleet file, or changes these lines of it.
    Save(Vec<String>),
    Run(String),
}

/// Returns the steps of the tutorial between two headings.
fn steps(from: &str, to: &str) -> Vec<Step> {
    let (_, text) = TUTORIAL.split_once(from).expect("the first heading");
    let (text, _) = text.split_once(to).expect("the second");
    let text = text.replace("\\\n", "");
    let mut steps = Vec::new();
    let mut fence = None;
    for line in text.lines() {
        match (line.strip_prefix("```"), fence) {
            (Some(_), Some(_)) => fence = None,
            (Some(kind), None) => {
                fence = Some(kind);
                if kind == "yaml" {
                    steps.push(Step::Save(Vec::new()));
                }
            }
            (None, Some("yaml")) => {
                if let Some(Step::Save(lines)) = steps.last_mut() {
                    lines.push(line.to_owned());
                }
            }
            (None, Some(_)) => {
                let typed = line.strip_prefix("$ ").map(str::to_owned);
                steps.extend(typed.map(Step::Run));
            }
            (None, None) => {
                let typed = line.strip_prefix("    ").map(str::to_owned);
                steps.extend(typed.map(Step::Run));
            }
        }
    }
    steps
}

struct Reader {
    dir: TempDir,
    address: String,
    file: Vec<String>,
    /// Processes started with `&`.
    jobs: Vec<Process>,
}

impl Reader {
    fn new() -> Self {
        let [.., a, b] = std::process::id().to_be_bytes();
        Self {
            dir: TempDir::with_prefix("rampmeter-tutorial-").expect("a directory"),
            address: format!("127.99.{a}.{}", b.clamp(1, 254)),
            file: Vec::new(),
            jobs: Vec::new(),
        }
    }

    fn save(&mut self, lines: Vec<String>) {
        for line in lines {
            let key = line.split_inclusive(':').next().unwrap_or_default();
            match self.file.iter_mut().find(|known| known.starts_with(key)) {
                Some(known) => *known = line,
                None => self.file.push(line),
            }
        }
        let text = self.file.join("\n").replace("127.0.0.1", &self.address);
        std::fs::write(self.dir.path().join("fleet.yaml"), text).expect("written");
    }

    async fn run(&mut self, line: &str) {
        // The programs are already built.
        let prepares = ["cargo build", "PATH="];
        if prepares.iter().any(|start| line.starts_with(start)) {
            return;
        }
        if line.starts_with("rampctl drill") {
            self.all_is_well().await;
        }
        let command = line.trim_end_matches(" &");
        let mut process = self.start(command);
        let watches = line.contains("watch") || line.contains("WatchBackends");
        match (line.ends_with('&'), watches) {
            (true, _) => {
                if !line.starts_with("while") {
                    process.line("listening on").await.expect("it listens");
                }
                self.jobs.push(process);
            }
            (_, true) => drop(process.line("payments/us-").await.expect("news")),
            _ => {
                let status = process.exit(SOON).await.expect("it ends");
                assert!(
                    status.success(),
                    "{line}: {status}\n{}",
                    process.last_words()
                );
            }
        }
        if line.ends_with("9001/_script/503") {
            self.reaches("payments/us-east", BreakerState::Open).await;
        }
    }

    fn start(&self, line: &str) -> Process {
        let line = line.replace("127.0.0.1", &self.address);
        let line = line.replace("--for 20s", "--for 5s");
        let programs = binary("rampctl").expect("built");
        let programs = programs.parent().expect("a directory").display();
        let path = std::env::var("PATH").unwrap_or_default();
        // tests/run.sh installs grpcurl into this folder if the system has none.
        let grpcurl = std::env::var("GRPCURL").unwrap_or_default();
        let grpcurl = grpcurl.trim_end_matches("/grpcurl");
        let mut bash = Command::new("bash");
        bash.args(["-c", &line]).current_dir(self.dir.path());
        bash.env("PATH", format!("{programs}:{path}:{grpcurl}"));
        // Replaces the default, 127.0.0.1.
        let control_plane = format!("http://{}:7700", self.address);
        bash.env("RAMPMETER_LISTEN", format!("{}:7700", self.address));
        bash.env("RAMPMETER_HTTP", format!("{}:7780", self.address));
        if line.starts_with("rampctl") {
            bash.env("RAMPMETER_CONTROL_PLANE", control_plane);
        }
        Process::start(&line, &mut bash).expect("it starts")
    }

    /// Returns the state of the breaker, or `None` while the backend is still ramping up.
    async fn state(&self, backend: &str) -> Option<BreakerState> {
        let address: SocketAddr = format!("{}:7700", self.address).parse().ok()?;
        let api = Api::connect(address).await.ok()?;
        let backend = api.backend(backend).await.ok()?;
        (backend.admission == Some(1.0) || backend.state() != BreakerState::Closed)
            .then(|| backend.state())
    }

    async fn all_is_well(&self) {
        for backend in ["payments/us-east", "payments/us-west"] {
            self.reaches(backend, BreakerState::Closed).await;
        }
    }

    async fn reaches(&self, backend: &str, state: BreakerState) {
        let there = async || settled(self.state(backend).await == Some(state));
        eventually(&format!("{backend} is {state:?}"), SOON, there).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tutorial_works_as_printed() {
    let mut reader = Reader::new();
    for step in steps("## Start your own fleet", "## Clean up") {
        match step {
            Step::Save(lines) => reader.save(lines),
            Step::Run(line) => reader.run(&line).await,
        }
    }
    assert_eq!(reader.jobs.len(), 6, "five programs and their traffic");
}
