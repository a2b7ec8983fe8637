//! A real Redis on a free port, which a test may kill, freeze and restart.

use std::{
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use redis::{Client, FromRedisValue};
use tempfile::TempDir;

use crate::{SOON, free_port};

/// A running `redis-server`, which is killed when this value is dropped.
#[derive(Debug)]
pub struct RedisServer {
    child: Child,
    port: u16,
    args: Vec<String>,
    variables: Vec<(String, String)>,
    dir: TempDir,
}

impl RedisServer {
    /// Starts an empty server without persistence, passing it the additional `args`.
    pub fn start(args: &[&str]) -> Self {
        Self::start_with_variables(args, Vec::new())
    }

    /// Starts a server like `start`, with additional environment variables.
    pub fn start_with_variables(args: &[&str], variables: Vec<(String, String)>) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let args: Vec<_> = args.iter().map(|arg| (*arg).to_owned()).collect();
        for _ in 0..5 {
            let port = free_port();
            let mut child = spawn(port, &args, &variables, &dir);
            if listens(&mut child, port) {
                return Self {
                    child,
                    port,
                    args,
                    variables,
                    dir,
                };
            }
        }
        panic!("redis-server does not start: its log is above");
    }

    /// Returns the URL to pass to `--store`.
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}/0", self.port)
    }

    /// Returns the server's port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.child.kill().expect("kill redis-server");
        self.child.wait().expect("reap redis-server");
    }

    /// Kills the server and starts it again on the same port. Data that was not saved to disk is
    /// lost.
    pub fn restart(&mut self) {
        self.kill();
        self.child = spawn(self.port, &self.args, &self.variables, &self.dir);
        assert!(listens(&mut self.child, self.port), "redis-server is back");
    }

    /// Suspends the server with SIGSTOP, so that it accepts connections but never responds.
    pub fn freeze(&self) {
        self.signal("-STOP");
    }

    /// Resumes a server that `freeze` suspended.
    pub fn thaw(&self) {
        self.signal("-CONT");
    }

    fn signal(&self, signal: &str) {
        let pid = self.child.id().to_string();
        let done = Command::new("kill").args([signal, &pid]).status();
        assert!(done.expect("run kill").success(), "kill {signal} {pid}");
    }

    /// Returns the number of commands that the server has processed.
    ///
    /// # Panics
    /// Panics if the server does not respond.
    pub fn commands_processed(&self) -> u64 {
        let info: String = self.run(&["INFO", "stats"]);
        let mut lines = info.lines();
        let count = lines.find_map(|line| line.strip_prefix("total_commands_processed:"));
        count
            .and_then(|count| count.trim().parse().ok())
            .expect("a count")
    }

    /// Runs a Redis command on a new connection.
    pub fn run<T: FromRedisValue>(&self, command: &[&str]) -> T {
        run(self.port, command)
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a command at the server on `port`.
pub(crate) fn run<T: FromRedisValue>(port: u16, command: &[&str]) -> T {
    let client = Client::open(format!("redis://127.0.0.1:{port}/")).expect("a client");
    let mut connection = client.get_connection().expect("a connection");
    let mut cmd = redis::cmd(command[0]);
    cmd.arg(&command[1..]);
    cmd.query(&mut connection)
        .unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

fn spawn(port: u16, args: &[String], variables: &[(String, String)], dir: &TempDir) -> Child {
    Command::new("redis-server")
        .args(["--port", &port.to_string(), "--bind", "127.0.0.1"])
        .args(["--save", "", "--appendonly", "no", "--loglevel", "warning"])
        .args(args)
        .envs(variables.iter().cloned())
        .current_dir(dir)
        .stdout(Stdio::null())
        .spawn()
        .unwrap_or_else(|error| {
            panic!(
                "cannot run redis-server ({error}): these tests need Redis 6.2 or later; \
                 tests/run.sh installs it"
            )
        })
}

/// Waits until the server accepts connections. Returns false if it exits or times out instead.
pub(crate) fn listens(child: &mut Child, port: u16) -> bool {
    let start = Instant::now();
    while start.elapsed() < SOON {
        if child.try_wait().expect("look at redis-server").is_some() {
            return false;
        }
        if std::net::TcpStream::connect(("127.0.0.1", port)).is_ok() {
            return true;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    false
}
