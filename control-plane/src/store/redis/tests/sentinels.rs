//! Runs the store contract tests against a master found through Redis Sentinel, and tests failover.

use std::sync::Arc;

use test_support::{Sentinels, soon};

use super::{RedisServer, history};
use crate::store::{
    OpenError, ReplicaId, Store,
    redis::RedisStore,
    testing::{
        Sample,
        contract::{self, Fixture},
    },
};

/// A Redis master with one sentinel monitoring it.
struct Watched {
    _master: RedisServer,
    sentinels: Sentinels,
}

impl Watched {
    fn start() -> Self {
        let master = RedisServer::start(&[]);
        let sentinels = Sentinels::start(&master, 1);
        Self {
            _master: master,
            sentinels,
        }
    }
}

impl Fixture for Watched {
    async fn join(&self, replica: &str) -> Arc<dyn Store> {
        super::join_at(&self.sentinels.url(), replica).await
    }
}

contract::contract!(Watched::start());

#[tokio::test]
async fn a_failover_is_followed_and_no_decision_is_lost() {
    let (mut master, replica) = history::pair().await;
    let sentinels = Sentinels::start(&master, 3);
    soon("the sentinels know each other", async || {
        sentinels.are_ready().then_some(())
    })
    .await;
    let opened = RedisStore::open(&sentinels.url(), ReplicaId::new("a")).await;
    let store = opened.expect("a Redis");
    let name = BackendName::called("us");
    let before = history::commit(&store, &name, 1).await;
    history::caught_up(&master, &replica).await;

    master.kill();

    let after = history::commit(&store, &name, 2).await;
    assert!(after > before, "{after:?} after {before:?}");
    let role: String = replica.run(&["INFO", "replication"]);
    assert!(role.contains("role:master"), "{role}");
}

#[tokio::test]
async fn an_unknown_master_is_named() {
    let watched = Watched::start();
    let url = watched.sentinels.url().replace("/main/", "/other/");
    // Opening succeeds if the sentinel responds too late, because the store then keeps trying.
    let error = soon("opening fails", async || {
        RedisStore::open(&url, ReplicaId::new("a")).await.err()
    });
    match error.await {
        OpenError::Wrong { reason, .. } => {
            assert!(
                reason.contains("does not monitor a master named \"other\""),
                "{reason}"
            );
        }
        other => panic!("{other:?}"),
    }
}
