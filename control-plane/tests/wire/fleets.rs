//! Tests adopting decisions from agents of this fleet, of another fleet, and of an older version
//! without fleet identities. Also tests a store that serves reads but rejects writes.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use control_plane::store::{Commit, Record, ReplicaId, Store, SyncRequest, memory::MemoryStore};
use fleet_rules::{BackendName, Breaker, Timestamp};
use rampmeter_api::{
    convert::duration,
    v1::{self, BreakerState, connect_response::Message as Down},
};
use tokio::time::Duration;

use crate::harness::soon;
use crate::harness::{Agent, EAST, FLEET, Replica, Switched, hello};

/// Returns a decision with an operator's FORCED_OPEN override in the given epoch, which tests set
/// far above the replica's.
fn forced_open(epoch: u64) -> v1::Decision {
    v1::Decision {
        backend: EAST.into(),
        version: Some(v1::Version { epoch, revision: 7 }),
        mode: v1::Mode::ForcedOpen.into(),
        fleet: Some(v1::Circuit {
            state: BreakerState::Closed.into(),
            ramp_duration: Some(duration(Duration::from_secs(1))),
            ..v1::Circuit::default()
        }),
        override_expires_in: Some(duration(Duration::from_secs(600))),
        override_actor: "intern".into(),
        override_reason: "a test in staging".into(),
        ..v1::Decision::default()
    }
}

fn holding(name: &str, fleet: &str, epoch: u64) -> v1::Hello {
    v1::Hello {
        fleet: fleet.into(),
        held: vec![forced_open(epoch)],
        ..hello(name, "fra1")
    }
}

async fn decision(agent: &mut Agent) -> v1::Decision {
    agent
        .find(|down| match down {
            Down::Decisions(d) => d.decisions.iter().find(|d| d.backend == EAST).cloned(),
            _ => None,
        })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn what_another_fleet_decided_is_not_taken_over() {
    let replica = Replica::alone(FLEET).await;
    let mut own = replica.agent("own", "fra1").await;
    let before = decision(&mut own).await.version.expect("set");
    assert!(!own.fleet().await.is_empty());

    let moved = holding("moved", "staging", before.epoch + 5000);
    let mut moved = replica.try_agent(moved).await.expect("let in");

    let decision = decision(&mut moved).await;
    assert_eq!(moved.fleet().await, own.fleet().await);
    assert_eq!(decision.mode(), v1::Mode::Enforce);
    assert_eq!(decision.version, Some(before), "nothing changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_knows_of_no_fleets_and_is_ahead_obeys_this_one_in_a_new_epoch() {
    let replica = Replica::alone(FLEET).await;
    let mut own = replica.agent("own", "fra1").await;
    let before = decision(&mut own).await.version.expect("set");

    let ahead = before.epoch + 5000;
    let old = holding("old", "", ahead);
    let mut old = replica.try_agent(old).await.expect("let in");

    for agent in [&mut old, &mut own] {
        let newer = agent.find(|down| match down {
            Down::Decisions(d) => d
                .decisions
                .iter()
                .find(|d| d.backend == EAST && d.version.is_some_and(|v| v.epoch > ahead))
                .cloned(),
            _ => None,
        });
        assert_eq!(newer.await.mode(), v1::Mode::Enforce);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_another_replica_just_committed_is_not_ahead_of_the_store() {
    let store = MemoryStore::new(ReplicaId::new("one"));
    let other = store.join(ReplicaId::new("two"));
    let store = Switched::new(store);
    store.silent.store(true, Ordering::SeqCst);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("fleet.yaml");
    std::fs::write(&file, FLEET).expect("a file");
    let replica = Replica::start("one", store, Some(&file)).await;
    decision(&mut replica.agent("own", "fra1").await).await;

    let name = BackendName::parse(EAST).expect("a valid name");
    let request = SyncRequest {
        read: vec![name.clone()],
        ..SyncRequest::default()
    };
    let read = other.sync(request).await.expect("it answers");
    let state = read.backends.first().expect("asked for").clone();
    let record = state.record.unwrap_or_else(|| Record {
        breaker: Breaker::new(state.epoch, Timestamp::default()),
        last_transition: Bytes::new(),
    });
    let done = other.commit(name, state.version, record, Vec::new()).await;
    let Ok(Commit::Done(held)) = done else {
        panic!("nobody else commits: {done:?}");
    };

    let mut old = holding("old", "", held.epoch);
    for decision in &mut old.held {
        decision.version = Some(v1::Version {
            epoch: held.epoch,
            revision: held.revision,
        });
    }
    let mut old = replica.try_agent(old).await.expect("let in");
    let newest = old.find(|down| match down {
        Down::Decisions(d) => d.decisions.iter().find_map(|d| {
            let version = d.version.filter(|_| d.backend == EAST)?;
            ((version.epoch, version.revision) >= (held.epoch, held.revision)).then_some(version)
        }),
        _ => None,
    });
    assert_eq!(newest.await.epoch, held.epoch, "the fleet decides on");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_forgot_takes_the_identity_and_the_overrides_of_most_that_come_back() {
    let replica = Replica::alone(FLEET).await;
    let mut agents = Vec::new();
    for (name, fleet, epoch) in [
        ("mover", "staging", 9_000),
        ("a1", "production", 5_000),
        ("a2", "production", 5_000),
    ] {
        let hello = holding(name, fleet, epoch);
        agents.push(replica.try_agent(hello).await.expect("let in"));
    }
    for agent in &mut agents {
        assert_eq!(agent.fleet().await, "production");
        assert_eq!(decision(agent).await.mode(), v1::Mode::ForcedOpen);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_comes_late_and_alone_still_brings_what_it_holds() {
    let replica = Replica::alone(FLEET).await;
    soon("the replica is ready without agents", async || {
        let answer = ready(&replica).await;
        answer.contains("200").then_some(())
    })
    .await;
    let late = holding("late", "production", 5_000);
    let mut late = replica.try_agent(late).await.expect("let in");
    assert_eq!(late.fleet().await, "production");
    assert_eq!(decision(&mut late).await.mode(), v1::Mode::ForcedOpen);
}

/// Returns the status line of the response from `/readyz`.
async fn ready(replica: &Replica) -> String {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let mut stream = tokio::net::TcpStream::connect(replica.http)
        .await
        .expect("it listens");
    let request = b"GET /readyz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.expect("answered");
    answer.lines().next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_answers_reads_and_refuses_writes_counts_as_away() {
    let store = Switched::new(MemoryStore::new(ReplicaId::new("one")));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("fleet.yaml");
    std::fs::write(&file, FLEET).expect("a file");
    let replica = Replica::start("one", store.clone(), Some(&file)).await;
    let mut agent = replica.agent("f1", "fra1").await;
    agent.state(EAST, BreakerState::Closed).await;

    store.reads.store(true, Ordering::SeqCst);
    store.on.store(false, Ordering::SeqCst);

    soon("it counts as away", async || {
        (!replica.summary().await.store_available).then_some(())
    })
    .await;
    // Validating a file only reads from the store, which succeeds but must not mark the store as
    // available.
    let check = v1::ApplyConfigRequest {
        yaml: FLEET.into(),
        validate_only: true,
        ..v1::ApplyConfigRequest::default()
    };
    let checked = replica.operator().await.apply_config(check).await;
    checked.expect("it is read");
    assert!(!replica.summary().await.store_available);
}
