//! Runs the store contract tests against a Redis Cluster, and tests slot migration and failover.

use std::sync::Arc;

use test_support::{RedisCluster, soon};

use super::history;
use crate::store::{
    ReplicaId, Store,
    redis::{Group, RedisStore},
    testing::{
        Sample, backend,
        contract::{self, Fixture},
        try_read,
    },
};

impl Fixture for RedisCluster {
    async fn join(&self, replica: &str) -> Arc<dyn Store> {
        super::join_at(&self.url(), replica).await
    }

    async fn empty(&self) {
        let _: String = self.first().run(&["FLUSHALL"]);
    }
}

contract::contract!(in_turn RedisCluster::start().await);

#[tokio::test]
async fn a_moved_slot_and_a_failover_lose_no_decision() {
    let cluster = RedisCluster::start().await;
    let mut second = cluster.join().await;
    let opened = RedisStore::open(&cluster.url(), ReplicaId::new("a")).await;
    let store = opened.expect("a Cluster");
    let name = backend("pay/us");
    let before = history::commit(&store, &name, 1).await;

    let key = Group::of(&name.clone().into()).key("records");
    cluster.move_slot(&key, &second);
    let moved = history::commit(&store, &name, 2).await;
    assert!(moved > before, "{moved:?} after {before:?}");
    let kept: u32 = second.run(&["EXISTS", &key]);
    assert_eq!(kept, 1, "it is at the other node");

    let third = cluster.replica_of(&second).await;
    history::in_sync(&third).await;
    history::caught_up(&second, &third).await;
    second.kill();
    // Force the failover, because the one remaining master is not a majority and cannot elect a new
    // one.
    let _: String = third.run(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    let kept = soon("the record is back", async || {
        try_read(&*store, &name).await.ok()
    })
    .await;
    assert_eq!(kept.record.as_ref().map(BackendName::mark), Some(2));
    let after = history::commit(&store, &name, 3).await;
    assert!(after > moved, "{after:?} after {moved:?}");
}
