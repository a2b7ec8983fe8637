//! Tests that services do not wait for each other's round trips, and that a command changes all or none of them.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use control_plane::store::{Presence, ReplicaId, Store, memory::MemoryStore};
use rampmeter_api::v1::{self, BreakerState};

use crate::{
    drains::drain,
    harness::{Replica, Switched, soon},
    steering::{STEERED, shares},
};

const SERVICES: usize = 12;

fn names() -> impl Iterator<Item = String> {
    (0..SERVICES).map(|n| format!("s{n}"))
}

struct Many {
    replica: Replica,
    store: Arc<Switched>,
    _dir: tempfile::TempDir,
}

impl Many {
    async fn start(name: &str, store: Arc<Switched>) -> Self {
        let (head, _) = STEERED.split_once("  pay:").expect("a service");
        let services = names().map(|name| {
            format!(
                "  {name}: {{routes: [{{path_prefix: /{name}/}}], backends: {{\
                 us-east: {{endpoints: ['http://127.0.0.1:1']}}, \
                 us-west: {{endpoints: ['http://127.0.0.1:2']}}}}}}\n"
            )
        });
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("fleet.yaml");
        std::fs::write(&file, head.to_owned() + &String::from_iter(services)).expect("a file");
        let replica = Replica::start(name, store.clone(), Some(&file)).await;
        let mut agent = replica.agent(&format!("at-{name}"), "fra1").await;
        agent.steered("s9", |d| !d.origins.is_empty()).await;
        Self {
            replica,
            store,
            _dir: dir,
        }
    }

    async fn alone() -> Self {
        let store = MemoryStore::new(ReplicaId::new("one"));
        Self::start("one", Switched::new(store)).await
    }

    fn hold_commits(&self) {
        self.store.held.send_replace(Some(BTreeSet::new()));
    }

    async fn all_commits_wait(&self) {
        soon("all commits are under way at once", async || {
            let held = self.store.held.borrow();
            (held.as_ref()?.len() == SERVICES).then_some(())
        })
        .await;
    }

    async fn drained(&self) -> usize {
        let mut count = 0;
        for name in names() {
            count += self.replica.service(&name).await.drains.len();
        }
        count
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_breakers_of_a_region_are_committed_at_the_same_time() {
    let many = Many::alone().await;
    let replica = &many.replica;
    let mut agents = [
        replica.agent("f1", "fra1").await,
        replica.agent("i1", "iad1").await,
    ];
    many.hold_commits();
    for _ in 0..10 {
        for agent in &mut agents {
            for name in names() {
                agent.report(&format!("{name}/us-east"), 1, 1).await;
            }
        }
    }
    many.all_commits_wait().await;
    many.store.held.send_replace(None);
    for name in names() {
        soon("the breaker opens", async || {
            let backend = replica.backend(&format!("{name}/us-east")).await;
            (backend.state() == BreakerState::Open).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_is_finished_after_its_client_has_left() {
    let many = Many::alone().await;
    many.hold_commits();
    let mut operator = many.replica.operator().await;
    let mut request = tonic::Request::new(drain("us-west"));
    request.set_timeout(Duration::from_secs(2));
    let left = operator.drain_region(request).await;
    assert_eq!(left.expect_err("too late").code(), tonic::Code::Cancelled);
    drop(operator);
    many.all_commits_wait().await;
    many.store.held.send_replace(None);
    soon("all are drained", async || {
        (many.drained().await == SERVICES).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_that_fails_for_one_service_is_undone_for_all() {
    let many = Many::alone().await;
    many.store.refused.set("s7").expect("unset");
    let mut operator = many.replica.operator().await;
    let failed = operator.drain_region(drain("us-west")).await;
    let failed = failed.expect_err("s7 is refused");
    assert!(failed.message().contains("undone for all"), "{failed}");
    soon("none is drained", async || {
        (many.drained().await == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_misses_announcements_keeps_a_plan_around_an_open_breaker() {
    let store = MemoryStore::new(ReplicaId::new("one"));
    let deaf = Switched::new(store.join(ReplicaId::new("two")));
    deaf.silent.store(true, Ordering::SeqCst);
    let one = Many::start("one", Switched::new(store)).await;
    let two = Many::start("two", deaf).await;
    let mut agent = two.replica.agent("f2", "fra1").await;
    let demand = v1::ByPriority {
        normal: 100.0,
        ..Default::default()
    };
    let _wanting = agent.wants("s0", demand);
    let open = v1::OverrideBackendRequest {
        name: "s0/us-east".into(),
        mode: v1::Mode::ForcedOpen.into(),
        reason: "test".into(),
        expires_in: drain("").expires_in,
        ..Default::default()
    };
    let mut operator = one.replica.operator().await;
    operator.override_backend(open).await.expect("valid");
    let has_left = |d: &v1::ServiceDecision| shares(d, "us-east").first() == Some(&0.0);
    let first = agent.steered("s0", has_left).await;
    let _more = agent.wants("s0", demand);
    let next = agent.steered("s0", |d| d.version != first.version).await;
    assert!(has_left(&next), "{next:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_names_a_replica_that_is_behind() {
    let store = MemoryStore::new(ReplicaId::new("one"));
    let distant = store.join(ReplicaId::new("distant"));
    let many = Many::start("one", Switched::new(store)).await;
    soon("it is named", async || {
        let presence = Presence {
            behind: Duration::from_secs(7),
            ..Presence::default()
        };
        distant.heartbeat(presence).await.expect("a heartbeat");
        let status = format!("{:?}", many.replica.summary().await);
        status
            .contains("replica distant is 7 s behind")
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_statistics_of_a_silent_replica_expire() {
    let store = MemoryStore::new(ReplicaId::new("one"));
    let other = Switched::new(store.join(ReplicaId::new("two")));
    let one = Many::start("one", Switched::new(store)).await;
    let two = Many::start("two", other).await;
    let mut agent = two.replica.agent("f2", "fra1").await;
    let demand = async || {
        let backend = one.replica.backend("s0/us-east").await;
        backend.traffic.unwrap_or_default().demand_per_second
    };
    soon("the other replica's demand arrives", async || {
        agent.report("s0/us-east", 100, 0).await;
        (demand().await > 0.0).then_some(())
    })
    .await;
    two.replica.stop().await;
    soon("it is gone", async || (demand().await <= 0.0).then_some(())).await;
}
