//! Runs etcd, and in each region a PostgreSQL server under Patroni and the application `orders.py`.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::{
        fs::{MetadataExt, chown},
        process::CommandExt,
    },
    path::PathBuf,
    process::Command,
};

use e2e::{Process, eventually, get, settled};
use serde_json::json;
use tempfile::TempDir;
use test_support::{SOON, free_port, soon};

/// The ID of the user `nobody`, who runs the database if root runs the test, because PostgreSQL
/// does not run as root.
const NOBODY: u32 = 65534;

/// Debian's Python, which has the package `python3-psycopg2`.
const PYTHON: &str = "/usr/bin/python3";

fn free_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, free_port()).into()
}

/// The etcd in which Patroni elects its primary.
pub(super) struct Etcd {
    address: SocketAddr,
    _process: Process,
    _dir: TempDir,
}

impl Etcd {
    pub(super) async fn start() -> Self {
        let dir = TempDir::with_prefix("rampmeter-etcd-").expect("a directory");
        let address = free_address();
        let [clients, peers] = [address, free_address()].map(|at| format!("http://{at}"));
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(dir.path());
        command.args(["--listen-client-urls", &clients]);
        command.args(["--advertise-client-urls", &clients]);
        command.args(["--listen-peer-urls", &peers]);
        command.args(["--initial-advertise-peer-urls", &peers]);
        command.args(["--initial-cluster", &format!("default={peers}")]);
        let process = Process::start("etcd", &mut command).expect(".ci/patroni installs etcd");
        soon("etcd is healthy", async || {
            settled(get(address, "/health").await.ok()?.status == 200)
        })
        .await;
        Self {
            address,
            _process: process,
            _dir: dir,
        }
    }
}

/// One region's database and application.
pub(super) struct Region {
    pub(super) name: &'static str,
    /// The address of the application.
    pub(super) application: SocketAddr,
    /// The address of Patroni's REST API.
    pub(super) patroni: SocketAddr,
    database: SocketAddr,
    patroni_process: Option<Process>,
    _application_process: Process,
    dir: TempDir,
}

impl Region {
    /// Starts the region. The first region becomes the primary, and later ones its replicas.
    pub(super) async fn start(name: &'static str, etcd: &Etcd) -> Self {
        let dir = TempDir::with_prefix("rampmeter-patroni-").expect("a directory");
        if dir.path().metadata().expect("its owner").uid() == 0 {
            chown(&dir, Some(NOBODY), Some(NOBODY)).expect("a new owner");
        }
        let [application, patroni, database] = [(); 3].map(|()| free_address());
        let mut command = Command::new(PYTHON);
        command.args(["-c", include_str!("orders.py"), name]);
        command.args([application, database].map(|at| at.port().to_string()));
        let mut region = Self {
            name,
            application,
            patroni,
            database,
            patroni_process: None,
            _application_process: Process::start("orders.py", &mut command).expect("Python"),
            dir,
        };
        region.write_settings(etcd);
        region.start_patroni();
        soon("the application listens", async || {
            get(application, "/received").await.ok()
        })
        .await;
        region
    }

    fn settings(&self) -> PathBuf {
        self.dir.path().join("patroni.yaml")
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn write_settings(&self, etcd: &Etcd) {
        let [patroni, database] = [self.patroni, self.database].map(|at| at.to_string());
        let settings = json!({
            "scope": "orders",
            "name": self.name,
            "etcd3": {"host": etcd.address.to_string()},
            "restapi": {"listen": patroni, "connect_address": patroni},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                // Patroni accepts no shorter leader lock.
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9},
                "initdb": ["data-checksums", "no-sync", {"auth": "trust"}],
            },
            "postgresql": {
                "listen": database,
                "connect_address": database,
                "data_dir": self.data(),
                "pgpass": self.dir.path().join("pgpass"),
                "use_pg_rewind": true,
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator", "password": "unused"},
                },
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
            },
        });
        fs::write(self.settings(), settings.to_string()).expect("written");
    }

    /// Returns a command that runs as the owner of the database.
    fn command(&self, program: &str) -> Command {
        let owner = self.dir.path().metadata().expect("its owner");
        let mut command = Command::new(program);
        command.uid(owner.uid()).gid(owner.gid());
        command.current_dir(&self.dir).env("HOME", self.dir.path());
        command.env("PGDATA", self.data()).env("LC_ALL", "C");
        command
    }

    pub(super) fn start_patroni(&mut self) {
        let mut command = self.command("patroni");
        let name = format!("Patroni in {}", self.name);
        let process = Process::start(&name, command.arg(self.settings()));
        self.patroni_process = Some(process.expect(".ci/patroni installs Patroni"));
    }

    /// Stops Patroni and PostgreSQL at once, so that neither tells anyone.
    pub(super) fn crash(&mut self) {
        self.patroni_process = None;
        // Ignore errors, because PostgreSQL may not be running.
        let _ = self
            .command("pg_ctl")
            .args(["stop", "--mode=immediate"])
            .output();
    }

    /// Starts PostgreSQL without Patroni, as a host's init system might after a reboot.
    pub(super) async fn start_database_alone(&self) {
        let mut command = self.command("pg_ctl");
        command.args(["start", "--log=alone.log"]);
        output_of(command).await;
    }

    /// Returns the shell command that makes this region the primary.
    pub(super) fn switchover_command(&self) -> String {
        let settings = self.settings();
        let (settings, name) = (settings.display(), self.name);
        format!("patronictl -c '{settings}' switchover --candidate {name} --force")
    }

    /// Waits until Patroni says that the database has a role, `primary` or `replica`.
    pub(super) async fn becomes(&self, role: &str) {
        let what = format!("{} is a {role}", self.name);
        eventually(&what, 3 * SOON, async || {
            settled(get(self.patroni, &format!("/{role}")).await.ok()?.status == 200)
        })
        .await;
    }

    /// Waits until `replica` streams from this region, and Patroni could promote it.
    pub(super) async fn replicates_to(&self, replica: &Self) {
        replica.becomes("replica").await;
        eventually("the replica streams", 3 * SOON, async || {
            let states = self.sql("SELECT state FROM pg_stat_replication").await;
            let cluster = get(self.patroni, "/cluster").await.ok()?.json().ok()?;
            let [one, other] = [0, 1].map(|index| &cluster["members"][index]["timeline"]);
            settled(states.trim() == "streaming" && one.is_number() && one == other)
        })
        .await;
    }

    /// Runs a statement, and returns its result with one row on each line.
    pub(super) async fn sql(&self, statement: &str) -> String {
        let mut command = self.command("psql");
        command.arg(format!("postgresql://postgres@{}", self.database));
        command.args(["--no-align", "--tuples-only", "--command", statement]);
        output_of(command).await
    }

    /// Returns the IDs of the orders in the database, in ascending order.
    pub(super) async fn orders(&self) -> Vec<u64> {
        let rows = self.sql("SELECT id FROM orders ORDER BY id").await;
        rows.lines().map(|id| id.parse().expect(id)).collect()
    }

    /// Returns how many writes have reached the application, whether or not it stored them.
    pub(super) async fn received(&self) -> u64 {
        let reply = get(self.application, "/received").await;
        reply.expect("a response").body.parse().expect("a count")
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        self.crash();
    }
}

async fn output_of(command: Command) -> String {
    let output = tokio::process::Command::from(command).output().await;
    let output = output.expect(".ci/patroni installs PostgreSQL");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}
