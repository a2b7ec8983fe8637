//! Wraps a connection to a single Redis server or to a Redis Cluster, so that the rest of the store
//! can treat both alike.

use std::time::Duration;

use redis::{
    Cmd, Pipeline, RedisFuture, RedisResult, ToRedisArgs, Value,
    aio::{ConnectionLike, MultiplexedConnection},
    cluster_async::ClusterConnection,
};
use tokio::time::Instant;

use super::Group;

#[derive(Clone)]
pub(super) enum Connection {
    One(MultiplexedConnection),
    /// A cluster connection, which routes each key to its node, follows moved slots and reconnects
    /// to nodes automatically.
    Cluster(ClusterConnection),
}

impl Connection {
    /// Measures the round-trip time to the server with a cheap command.
    pub(super) async fn round_trip(&mut self) -> RedisResult<Duration> {
        let start = Instant::now();
        redis::cmd("HGET")
            .arg(Group::FLEET.key("probe"))
            .arg(1)
            .exec_async(self)
            .await?;
        Ok(start.elapsed())
    }

    pub(super) async fn psubscribe(&mut self, pattern: impl ToRedisArgs) -> RedisResult<()> {
        match self {
            Self::One(connection) => connection.psubscribe(pattern).await,
            // One subscription is enough, because cluster nodes forward pub/sub messages to each
            // other.
            Self::Cluster(connection) => connection.psubscribe(pattern).await,
        }
    }
}

impl ConnectionLike for Connection {
    fn req_packed_command<'a>(&'a mut self, command: &'a Cmd) -> RedisFuture<'a, Value> {
        match self {
            Self::One(connection) => connection.req_packed_command(command),
            Self::Cluster(connection) => connection.req_packed_command(command),
        }
    }

    fn req_packed_commands<'a>(
        &'a mut self,
        commands: &'a Pipeline,
        offset: usize,
        count: usize,
    ) -> RedisFuture<'a, Vec<Value>> {
        match self {
            Self::One(connection) => connection.req_packed_commands(commands, offset, count),
            Self::Cluster(connection) => connection.req_packed_commands(commands, offset, count),
        }
    }

    fn get_db(&self) -> i64 {
        match self {
            Self::One(connection) => connection.get_db(),
            Self::Cluster(connection) => connection.get_db(),
        }
    }
}
