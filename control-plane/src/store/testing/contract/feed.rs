//! Contract tests for feeds.

use bytes::Bytes;

use super::Fixture;
use crate::store::{
    FeedPosition, FeedReply, FeedRequest, Store,
    feed::{PAGE_BYTES, PAGE_ENTRIES},
};

async fn exchange(
    store: &dyn Store,
    feed: &'static str,
    add: Vec<Bytes>,
    after: &mut FeedPosition,
) -> FeedReply {
    let request = FeedRequest {
        feed,
        add,
        after: *after,
    };
    let reply = store.feed(request).await.expect("a reply");
    *after = reply.position;
    reply
}

fn lines(reply: &FeedReply) -> Vec<String> {
    let items = reply.items.iter();
    let lines = items.map(|item| format!("{}: {}", item.replica, item.bytes.escape_ascii()));
    lines.collect()
}

pub(in crate::store) async fn each_entry_of_a_feed_reaches_the_other_replicas_once(
    fixture: &impl Fixture,
) {
    let (a, b) = (fixture.join("a").await, fixture.join("b").await);
    let [mut of_a, mut of_b, mut of_other] = [FeedPosition::default(); 3];

    let reply = exchange(&*a, "news", vec!["1".into(), "2".into()], &mut of_a).await;
    assert_eq!(reply.items, []);
    let reply = exchange(&*b, "news", vec!["3".into()], &mut of_b).await;
    assert_eq!(lines(&reply), ["a: 1", "a: 2"]);
    assert!(reply.items.iter().all(|item| item.written <= reply.now));
    assert!(!reply.is_full);
    let reply = exchange(&*a, "news", vec!["4".into()], &mut of_a).await;
    assert_eq!(lines(&reply), ["b: 3"]);
    let reply = exchange(&*b, "news", vec![], &mut of_b).await;
    assert_eq!(lines(&reply), ["a: 4"]);
    assert_eq!(exchange(&*b, "news", vec![], &mut of_b).await.items, []);
    let other = exchange(&*b, "other", vec![], &mut of_other).await;
    assert_eq!(other.items, []);
}

pub(in crate::store) async fn a_long_feed_is_read_in_pages(fixture: &impl Fixture) {
    let (a, b) = (fixture.join("a").await, fixture.join("b").await);
    let many = ("many", PAGE_ENTRIES + 5, 1, [PAGE_ENTRIES, 5]);
    for (feed, count, size, expected) in [many, ("large", 3, PAGE_BYTES / 2, [2, 1])] {
        let add = vec![Bytes::from(vec![7; size]); count];
        exchange(&*a, feed, add, &mut FeedPosition::default()).await;
        let mut after = FeedPosition::default();
        let first = exchange(&*b, feed, vec![], &mut after).await;
        let second = exchange(&*b, feed, vec![], &mut after).await;
        assert_eq!([first.items.len(), second.items.len()], expected);
        assert_eq!([first.is_full, second.is_full], [true, false]);
    }
}
