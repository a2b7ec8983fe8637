mod chaos;
mod cluster;
mod cost;
mod history;
mod outages;
mod sentinels;
mod tls;
mod wrong;

use std::sync::Arc;

use test_support::RedisServer;

use super::{RedisStore, Settings, Timeouts};
use crate::store::{
    EventsKept, ReplicaId, Store,
    testing::contract::{Fixture, contract},
};

impl Fixture for RedisServer {
    async fn join(&self, replica: &str) -> Arc<dyn Store> {
        join(self, replica).await
    }
}

async fn join(server: &RedisServer, replica: &str) -> Arc<RedisStore> {
    join_at(&server.url(), replica).await
}

/// Opens a store with longer timeouts than in production, because many tests share the host.
async fn join_at(url: &str, replica: &str) -> Arc<RedisStore> {
    let settings = Settings {
        timeouts: Timeouts::LONG,
        ..Settings::default()
    };
    let replica = ReplicaId::new(replica);
    let opened = RedisStore::open_as(settings, EventsKept::default(), url, replica).await;
    opened.expect("a store")
}

contract!(RedisServer::start(&[]));
