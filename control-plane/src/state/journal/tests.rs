//! Tests that replicas synchronise their copies of the journal through a shared store.

use std::{sync::Arc, time::Duration};

use fleet_rules::Timestamp;
use rampmeter_api::{convert::timestamp, v1};

use super::{AnyTable, Record, exchange};
use crate::{
    plane::Plane,
    store::{
        JournalRequest, ReplicaId, Store,
        memory::{MemoryStore, failover::StoreCopy},
    },
};

fn plane(store: &MemoryStore, name: &str) -> Plane {
    let name = ReplicaId::new(name);
    Plane::new(name.clone(), Arc::new(store.join(name)), String::new())
}

fn host(agent: &str, name: &str, seconds: u64) -> v1::Host {
    v1::Host {
        agent: agent.to_owned(),
        name: name.to_owned(),
        update_time: Some(timestamp(Timestamp::from_millis(seconds * 1000))),
        ..Default::default()
    }
}

async fn settle(planes: &[&Plane]) {
    for plane in planes.iter().chain(planes) {
        while exchange(plane).await.unwrap() {}
    }
}

fn names(plane: &Plane) -> Vec<String> {
    let hosts = &plane.journal.lock().hosts;
    hosts.all().map(|host| host.name.clone()).collect()
}

async fn stored(store: &MemoryStore) -> usize {
    let reply = store.journal(JournalRequest::default()).await;
    reply.unwrap().entries.len()
}

#[tokio::test]
async fn replicas_agree_on_the_latest_copy_and_the_store_keeps_one_entry() {
    let store = MemoryStore::new(ReplicaId::new("store"));
    let a = plane(&store, "a");
    let b = plane(&store, "b");
    a.journal.lock().hosts.put(host("edge", "later", 2));
    b.journal.lock().hosts.put(host("edge", "earlier", 1));
    settle(&[&a, &b]).await;
    assert_eq!([names(&a), names(&b)], [["later"]; 2]);
    b.journal.lock().hosts.put(host("edge", "latest", 3));
    settle(&[&b, &a]).await;
    assert_eq!(
        (names(&a), stored(&store).await),
        (vec!["latest".into()], 1)
    );
}

#[tokio::test]
async fn a_new_replica_reads_thousands_and_an_emptied_store_gets_them_again() {
    let store = MemoryStore::new(ReplicaId::new("store"));
    let empty = StoreCopy::of(&store);
    let a = plane(&store, "a");
    for n in 0..1500 {
        a.journal.lock().hosts.put(host(&n.to_string(), "", 1));
    }
    settle(&[&a]).await;
    empty.promote(&store);
    settle(&[&a]).await;
    let b = plane(&store, "b");
    exchange(&b).await.unwrap();
    assert_eq!(*b.journal.drains_changed.borrow(), 0, "not read to its end");
    settle(&[&b]).await;
    assert_eq!(names(&b).len(), 1500);
    assert_eq!(*b.journal.drains_changed.borrow(), 1);
}

#[tokio::test]
async fn a_request_without_a_reply_is_repeated_and_old_records_leave_the_store() {
    let store = MemoryStore::new(ReplicaId::new("store"));
    let a = plane(&store, "a");
    settle(&[&a]).await;
    a.journal.lock().hosts.put(host("old", "old", 1));
    a.journal.lock().hosts.put(host("new", "new", 100));
    a.journal.lock().hosts.write(&mut JournalRequest::default());
    settle(&[&a]).await;
    assert_eq!(stored(&store).await, 2);
    let now = Timestamp::default() + v1::Host::KEPT_FOR + Duration::from_secs(50);
    a.journal.lock().hosts.sweep(now);
    settle(&[&a]).await;
    assert_eq!((names(&a), stored(&store).await), (vec!["new".into()], 1));
}
