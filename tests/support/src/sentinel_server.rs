//! Real Redis Sentinels on free ports that watch one master.

use std::{
    fmt::Write,
    fs,
    process::{Child, Command, Stdio},
};

use tempfile::TempDir;

use crate::{
    RedisServer, free_port,
    redis_server::{listens, run},
};

/// The master's name.
const MASTER: &str = "main";

/// A group of running sentinels, which are killed when this value is dropped.
#[derive(Debug)]
pub struct Sentinels {
    children: Vec<Child>,
    ports: Vec<u16>,
    dir: TempDir,
}

impl Sentinels {
    /// Starts `number` sentinels that monitor `master`. A majority of them starts a failover half a
    /// second after the master stops responding.
    ///
    /// # Panics
    /// Panics if a sentinel does not start.
    pub fn start(master: &RedisServer, number: usize) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let mut sentinels = Self {
            children: Vec::new(),
            ports: Vec::new(),
            dir,
        };
        while sentinels.children.len() < number {
            let port = free_port();
            let file = sentinels.dir.path().join(format!("{port}.conf"));
            let mut text = format!("port {port}\nbind 127.0.0.1\n");
            let at = master.port();
            let quorum = number / 2 + 1;
            let settings = [
                format!("monitor {MASTER} 127.0.0.1 {at} {quorum}"),
                format!("down-after-milliseconds {MASTER} 500"),
                format!("failover-timeout {MASTER} 2000"),
            ];
            for setting in settings {
                // Writing to a string cannot fail.
                let _ = writeln!(text, "sentinel {setting}");
            }
            fs::write(&file, text).expect("a sentinel's configuration");
            let mut child = Command::new("redis-server")
                .arg(&file)
                .arg("--sentinel")
                .current_dir(sentinels.dir.path())
                .stdout(Stdio::null())
                .spawn()
                .expect("run redis-server --sentinel");
            if listens(&mut child, port) {
                sentinels.children.push(child);
                sentinels.ports.push(port);
            }
        }
        sentinels
    }

    /// Returns the URL to pass to `--store`.
    pub fn url(&self) -> String {
        let hosts = self.ports.iter().map(|port| format!("127.0.0.1:{port}"));
        let hosts: Vec<_> = hosts.collect();
        format!("redis+sentinel://{}/{MASTER}/0", hosts.join(","))
    }

    /// Returns whether every sentinel has discovered all other sentinels and a replica of the
    /// master.
    pub fn are_ready(&self) -> bool {
        let others = (self.ports.len() - 1).to_string();
        self.ports.iter().all(|port| {
            let fields: Vec<String> = run(*port, &["SENTINEL", "MASTER", MASTER]);
            let (pairs, _) = fields.as_chunks::<2>();
            let is = |key: &str, value: &str| pairs.iter().any(|[k, v]| k == key && v == value);
            is("num-other-sentinels", &others) && is("num-slaves", "1")
        })
    }
}

impl Drop for Sentinels {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
