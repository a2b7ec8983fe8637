//! A real Redis Cluster on free ports.

use crate::{RedisServer, free_port, soon};

/// A Redis Cluster whose first master owns all hash slots until a test moves some. The cluster
/// stops when dropped.
#[derive(Debug)]
pub struct RedisCluster {
    first: RedisServer,
}

/// Starts a cluster node that has no peers and no hash slots.
fn node() -> RedisServer {
    let bus = free_port().to_string();
    let more = [
        "--cluster-node-timeout",
        "1000",
        "--repl-diskless-sync-delay",
        "0",
    ];
    let cluster = ["--cluster-enabled", "yes", "--cluster-port", &bus];
    RedisServer::start(&[&cluster[..], &more].concat())
}

fn id(node: &RedisServer) -> String {
    node.run(&["CLUSTER", "MYID"])
}

impl RedisCluster {
    /// Starts the first node.
    ///
    /// # Panics
    /// Panics if the node does not start.
    pub async fn start() -> Self {
        let first = node();
        let _: String = first.run(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
        soon("the cluster is up", async || {
            let info: String = first.run(&["CLUSTER", "INFO"]);
            info.contains("cluster_state:ok").then_some(())
        })
        .await;
        Self { first }
    }

    /// Returns the URL to pass to `--store`.
    pub fn url(&self) -> String {
        format!("redis+cluster://127.0.0.1:{}", self.first.port())
    }

    /// Returns the node that initially owned all hash slots.
    pub fn first(&self) -> &RedisServer {
        &self.first
    }

    /// Starts another node without hash slots, and waits until it has joined the cluster.
    ///
    /// # Panics
    /// Panics if the node does not join.
    pub async fn join(&self) -> RedisServer {
        let node = node();
        let port = self.first.port().to_string();
        let info: String = self.first.run(&["CLUSTER", "NODES"]);
        let bus = info.split(['@', ',', ' ']).nth(2).expect("a bus port");
        let _: String = node.run(&["CLUSTER", "MEET", "127.0.0.1", &port, bus]);
        let id = id(&node);
        soon("the nodes know each other", async || {
            let known: String = self.first.run(&["CLUSTER", "NODES"]);
            let knows: String = node.run(&["CLUSTER", "INFO"]);
            (known.contains(&id) && knows.contains("cluster_state:ok")).then_some(())
        })
        .await;
        node
    }

    /// Starts a replica of `master`.
    ///
    /// # Panics
    /// Panics if the replica does not join the cluster.
    pub async fn replica_of(&self, master: &RedisServer) -> RedisServer {
        let replica = self.join().await;
        let id = id(master);
        soon("the new node replicates the master", async || {
            let client = redis::Client::open(replica.url()).ok()?;
            let mut connection = client.get_connection().ok()?;
            let mut replicate = redis::cmd("CLUSTER");
            replicate.arg("REPLICATE").arg(&id);
            replicate.query::<String>(&mut connection).ok()
        })
        .await;
        replica
    }

    /// Moves the hash slot of `key`, with all keys in that slot, from the first node to `to`.
    pub fn move_slot(&self, key: &str, to: &RedisServer) {
        let from = id(&self.first);
        let to_id = id(to);
        let slot: u16 = self.first.run(&["CLUSTER", "KEYSLOT", key]);
        let slot = slot.to_string();
        let port = to.port().to_string();
        let _: String = to.run(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &from]);
        let _: String = self
            .first
            .run(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &to_id]);
        // This loop terminates because Redis creates new keys of a migrating slot on the
        // destination node.
        loop {
            let keys: Vec<String> = self.first.run(&["CLUSTER", "GETKEYSINSLOT", &slot, "100"]);
            if keys.is_empty() {
                break;
            }
            let mut migrate = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "1000", "KEYS"];
            migrate.extend(keys.iter().map(String::as_str));
            let _: String = self.first.run(&migrate);
        }
        for node in [to, &self.first] {
            let _: String = node.run(&["CLUSTER", "SETSLOT", &slot, "NODE", &to_id]);
        }
    }
}
