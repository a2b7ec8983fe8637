use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::MemoryStore;
use crate::store::{
    About, EVENTS_PAGE, EventQuery, EventsKept, ReplicaId, Store,
    testing::contract::{Fixture, contract},
};

impl Fixture for MemoryStore {
    async fn join(&self, replica: &str) -> Arc<dyn Store> {
        Arc::new(MemoryStore::join(self, ReplicaId::new(replica)))
    }
}

contract!(MemoryStore::new(ReplicaId::new("first")));

#[tokio::test]
async fn as_many_events_are_kept_as_the_setting_says() {
    let kept = EventsKept {
        each: 3_000,
        span: Some(Duration::from_secs(3600)),
    };
    let store = MemoryStore::keeping(kept, ReplicaId::new("a"));
    let events = (0..3_305).map(|n| Bytes::from(n.to_string()));
    store.append(About::Fleet, events.collect()).await.unwrap();
    let mut query = EventQuery {
        limit: usize::MAX,
        ..EventQuery::default()
    };
    let mut listed = Vec::new();
    loop {
        let page = store.events(query.clone()).await.unwrap();
        assert!(page.events.len() <= EVENTS_PAGE);
        listed.extend(page.events);
        query.before = page.next;
        if query.before.is_none() {
            break;
        }
    }
    assert_eq!(listed.len(), kept.each);
    assert_eq!(listed[kept.each - 1], "305");
}
