//! Tests that no replica goes back to an older version when Redis loses or changes its data.

use std::assert_matches;

use fleet_rules::{BackendName, Version, ids::ServiceName};
use test_support::soon;

use super::{RedisServer, join};
use crate::store::{
    About, Commit, EventQuery, FeedRequest, Hint, JournalRequest, REPAIR_GRACE, Store, StoreError,
    SyncRequest,
    redis::{Group, RedisStore},
    testing::{
        Sample, State, backend, contract::wait_for, marked, open_until, read, sync, try_read, until,
    },
};

/// Commits a record, retrying until the grace period of a new epoch is over if necessary.
pub(super) async fn commit<S: Sample>(store: &RedisStore, name: &S, mark: u64) -> Version {
    soon("a commit", async || {
        let state = try_read(store, name).await.ok()?;
        let next = marked::<S>(mark);
        match name.commit(store, state.version, next, vec![]).await {
            Ok(Commit::Done(version)) => Some(version),
            Ok(Commit::Lost(_)) | Err(_) => None,
        }
    })
    .await
}

async fn up<S: Sample>(store: &RedisStore, name: &S) -> State<S> {
    soon("the store is back", async || {
        try_read(store, name).await.ok()
    })
    .await
}

#[tokio::test]
async fn a_server_that_comes_back_empty_gets_everything_back_in_a_higher_epoch() {
    gets_everything_back::<BackendName>().await;
    gets_everything_back::<ServiceName>().await;
}

async fn gets_everything_back<S: Sample>() {
    let mut server = RedisServer::start(&[]);
    let a = join(&server, "a").await;
    let b = join(&server, "b").await;
    let pay = S::called("pay");
    let web = S::called("web");
    commit(&a, &pay, 1).await;
    let of_web = commit(&b, &web, 1).await;
    read(&*b, &pay).await;
    let newest = commit(&a, &pay, 2).await;

    server.restart();

    // Replica b, which has seen only the older record, reconnects first. Replica a, which has seen
    // the newer one, follows.
    let older = up(&b, &pay).await;
    assert_eq!(older.record.as_ref().map(S::mark), Some(1));
    let repaired = up(&a, &pay).await;
    assert_eq!(repaired.record.as_ref().map(S::mark), Some(2));
    assert!(repaired.version > Some(newest));
    assert!(repaired.version > older.version);
    assert_eq!(read(&*b, &pay).await.record, repaired.record);
    let web = up(&b, &web).await;
    assert_eq!(web.record.as_ref().map(S::mark), Some(1));
    assert!(web.version > Some(of_web));
}

#[tokio::test]
async fn nothing_is_decided_until_replicas_had_time_to_repair() {
    let mut server = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    let name = backend("pay/us");
    commit(&store, &name, 1).await;
    server.restart();
    let started = std::time::Instant::now();
    let state = up(&store, &name).await;

    let early = store.commit(name.clone(), state.version, open_until(2), vec![]);

    // The commit may only succeed if the machine was so slow that the grace period is over.
    let early = early.await;
    assert!(
        early == Err(StoreError::Repairing) || started.elapsed() >= REPAIR_GRACE,
        "{early:?}"
    );
    let version = commit(&store, &name, 3).await;
    assert_eq!(version.epoch, state.epoch);
}

#[tokio::test]
async fn a_new_group_needs_no_grace() {
    let server = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    let first = store.commit(backend("pay/us"), None, open_until(1), vec![]);
    assert_matches!(first.await, Ok(Commit::Done(_)));
}

/// Starts a Redis master and a Redis replica, and waits until they are in sync.
pub(super) async fn pair() -> (RedisServer, RedisServer) {
    let master = RedisServer::start(&["--repl-diskless-sync-delay", "0"]);
    let replica = RedisServer::start(&[]);
    let port = master.port().to_string();
    let _: String = replica.run(&["REPLICAOF", "127.0.0.1", &port]);
    in_sync(&replica).await;
    (master, replica)
}

pub(super) async fn in_sync(replica: &RedisServer) {
    soon("the replica is in sync", async || {
        let info: String = replica.run(&["INFO", "replication"]);
        info.contains("master_link_status:up").then_some(())
    })
    .await;
}

/// Waits until the Redis replica has received everything written to the master so far.
pub(super) async fn caught_up(master: &RedisServer, replica: &RedisServer) {
    let offset = |server: &RedisServer, key: &str| -> u64 {
        let info: String = server.run(&["INFO", "replication"]);
        let line = info.lines().find_map(|line| line.strip_prefix(key));
        line.and_then(|n| n.trim().parse().ok()).expect("an offset")
    };
    let written = offset(master, "master_repl_offset:");
    soon("the replica catches up", async || {
        (offset(replica, "slave_repl_offset:") >= written).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_promoted_replica_that_lost_writes_gets_them_back_in_a_higher_epoch() {
    is_repaired_after_promotion::<BackendName>().await;
    is_repaired_after_promotion::<ServiceName>().await;
}

async fn is_repaired_after_promotion<S: Sample>() {
    let (old, new) = pair().await;
    let a = join(&old, "a").await;
    let b = join(&old, "b").await;
    let name = S::called("us");
    commit(&a, &name, 1).await;
    read(&*b, &name).await;
    caught_up(&old, &new).await;
    // Detach the Redis replica, so that it misses the next write.
    let _: String = new.run(&["REPLICAOF", "NO", "ONE"]);
    let lost = commit(&a, &name, 2).await;

    // Another control plane replica, which never saw the lost write, reads from the new master.
    let c = join(&new, "c").await;
    let before = read(&*c, &name).await;
    assert_eq!(before.record.as_ref().map(S::mark), Some(1));
    assert!(before.epoch > lost.epoch, "promotion starts an epoch");

    // Once replica a connects to the new master, it restores the record that it has seen.
    let a = follow(a, &new).await;
    let repaired = up(&a, &name).await;
    assert_eq!(repaired.record.as_ref().map(S::mark), Some(2));
    assert!(repaired.version > Some(lost));
    assert_eq!(read(&*c, &name).await.record, repaired.record);
}

/// Simulates a replica whose store address now resolves to another server, by moving its remembered
/// records to a new handle.
async fn follow(store: std::sync::Arc<RedisStore>, to: &RedisServer) -> std::sync::Arc<RedisStore> {
    let moved = join(to, "moved").await;
    let seen = std::mem::take(&mut *store.seen.lock());
    *moved.seen.lock() = seen;
    moved
}

#[tokio::test]
async fn a_promotion_starts_an_epoch_though_nothing_was_lost() {
    let (old, new) = pair().await;
    let a = join(&old, "a").await;
    let name = backend("pay/us");
    let version = commit(&a, &name, 1).await;
    caught_up(&old, &new).await;
    let _: String = new.run(&["REPLICAOF", "NO", "ONE"]);

    let a = follow(a, &new).await;
    let state = up(&a, &name).await;

    assert!(state.epoch > version.epoch);
    assert_eq!(state.version.map(|v| v.epoch), Some(state.epoch));
    assert_eq!(state.version.map(|v| v.revision), Some(version.revision));
    assert_eq!(state.record.as_ref().map(until), Some(1));
}

#[tokio::test]
async fn lost_writes_are_noticed_where_info_is_forbidden() {
    let server = RedisServer::start(&[]);
    let allowed = [
        "ACL", "SETUSER", "cp", "on", ">pw", "~rm:*", "&rm:*", "+@all", "-info",
    ];
    let _: String = server.run(&allowed);
    let url = server.url().replace("://", "://cp:pw@");
    let store = super::join_at(&url, "a").await;
    let name = backend("pay/us");
    let first = commit(&store, &name, 1).await;
    commit(&store, &name, 2).await;
    // Reset the record's version to before the last commit, as a failover would.
    let key = Group::of(&name.clone().into()).key("records");
    let header = format!("{} {} 0 0 a", first.epoch, first.revision);
    let _: u32 = server.run(&["HSET", &key, "v:pay/us", &header]);

    let state = read(&*store, &name).await;

    assert!(state.epoch > first.epoch);
    assert_eq!(state.record.as_ref().map(until), Some(2));
}

#[tokio::test]
async fn a_new_epoch_is_hinted_to_everybody() {
    let server = RedisServer::start(&[]);
    let a = join(&server, "a").await;
    let b = join(&server, "b").await;
    let name = backend("pay/us");
    commit(&a, &name, 1).await;
    let mut hints = b.hints();
    let _: u32 = server.run(&["DEL", &Group::of(&name.clone().into()).key("meta")]);
    read(&*a, &name).await;
    wait_for(&mut hints, &Hint::Everything).await;
}

#[tokio::test]
async fn the_clock_goes_on_from_where_it_was_when_the_servers_goes_back() {
    let server = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    let request = || SyncRequest {
        read: vec![backend("pay/us")],
        ..SyncRequest::default()
    };
    let now = sync(&*store, request()).await.now;
    // Move the stored clock an hour ahead, as if the server's time had since gone back by an hour.
    let ahead = (now.as_millis() + 3_600_000).to_string();
    let key = Group::of(&backend("pay/us").into()).key("meta");
    let _: u32 = server.run(&["HSET", &key, "clock", &ahead]);

    let after = sync(&*store, request()).await.now;

    assert!(after.as_millis() >= now.as_millis() + 3_600_000);
    soon("the clock moves on", async || {
        (sync(&*store, request()).await.now > after).then_some(())
    })
    .await;
    // The clocks of other key groups catch up, and so does the clock of a server that has lost its
    // data.
    let clock_of_other = || -> u64 {
        let key = Group::of(&backend("web/eu").into()).key("meta");
        server.run(&["HGET", &key, "clock"])
    };
    let other = SyncRequest {
        read: vec![backend("web/eu")],
        ..SyncRequest::default()
    };
    assert!(sync(&*store, other).await.now > after);
    assert!(clock_of_other() > after.as_millis());
    let _: String = server.run(&["FLUSHALL"]);
    assert!(sync(&*store, request()).await.now > after);
}

#[tokio::test]
async fn a_record_that_cannot_be_read_is_named_and_does_not_hide_the_others() {
    is_named_and_hides_nothing::<BackendName>("pay/us").await;
    is_named_and_hides_nothing::<ServiceName>("us").await;
}

async fn is_named_and_hides_nothing<S: Sample>(stored: &str) {
    let server = RedisServer::start(&[]);
    let a = join(&server, "a").await;
    let b = join(&server, "b").await;
    let bad = S::called("us");
    let good = S::called("eu");
    let version = commit(&a, &bad, 1).await;
    commit(&a, &good, 1).await;
    let key = Group::of(&bad.clone().into()).key("records");
    let _: u32 = server.run(&["HSET", &key, &format!("b:{stored}"), "garbage"]);

    let asked = vec![good, bad.clone()];
    let reply = sync(&*b, S::request(asked, vec![])).await;

    let said = reply.corrupt[0].to_string();
    assert!(said.contains(&format!("{key} field {stored}")), "{said}");
    assert_eq!(reply.corrupt.len(), 1);
    let found = S::found(reply);
    assert!(found[0].record.is_some(), "the good one");
    assert_eq!(found[1].record, None);
    assert_eq!(found[1].version, Some(version), "so it can be replaced");
    commit(&b, &bad, 2).await;
    assert_eq!(read(&*a, &bad).await.record.as_ref().map(S::mark), Some(2));
}

/// Writes raw bytes as a backend's record, as a control plane of another version would.
fn write_record(server: &RedisServer, body: &[u8]) {
    let key = Group::of(&backend("pay/us").into()).key("records");
    let client = redis::Client::open(server.url()).expect("a client");
    let mut connection = client.get_connection().expect("a connection");
    let mut write = redis::cmd("HSET");
    write.arg(key).arg("b:pay/us").arg(body);
    let _: u32 = write.query(&mut connection).expect("it is written");
}

fn stored_record(server: &RedisServer) -> Vec<u8> {
    let key = Group::of(&backend("pay/us").into()).key("records");
    server.run(&["HGET", &key, "b:pay/us"])
}

#[tokio::test]
async fn fields_of_a_later_version_survive_a_commit() {
    let server = RedisServer::start(&[]);
    let name = backend("pay/us");
    commit(&*join(&server, "a").await, &name, 1).await;
    // An unknown protobuf field: number 99, containing a string.
    let later = [0x9a, 0x06, 2, b'h', b'i'];
    write_record(&server, &[&stored_record(&server)[..], &later].concat());

    let older = join(&server, "b").await;
    for mark in [2, 3] {
        commit(&older, &name, mark).await;
        assert!(stored_record(&server).ends_with(&later));
    }
    assert_eq!(
        read(&*older, &name).await.record.as_ref().map(until),
        Some(3)
    );
}

#[tokio::test]
async fn a_state_that_only_a_later_version_knows_is_left_to_that() {
    let server = RedisServer::start(&[]);
    let name = backend("pay/us");
    commit(&*join(&server, "a").await, &name, 1).await;
    // A breaker whose state is unknown to this version.
    write_record(&server, &[0x0a, 0x00]);

    let older = join(&server, "b").await;
    let request = SyncRequest {
        read: vec![name],
        ..SyncRequest::default()
    };
    let reply = sync(&*older, request).await;

    assert!(reply.backends.is_empty(), "not closed, but unknown");
    let said = reply.corrupt[0].to_string();
    assert!(said.contains("may come from a later version"), "{said}");
}

#[tokio::test]
async fn the_first_replica_of_a_server_changes_no_history() {
    let master = RedisServer::start(&["--repl-diskless-sync-delay", "0"]);
    let store = join(&master, "a").await;
    let name = backend("pay/us");
    let version = commit(&store, &name, 1).await;
    let replica = RedisServer::start(&[]);
    let port = master.port().to_string();
    let _: String = replica.run(&["REPLICAOF", "127.0.0.1", &port]);
    in_sync(&replica).await;
    assert_eq!(read(&*store, &name).await.version, Some(version));
}

#[tokio::test]
async fn a_damaged_version_counts_as_lost_and_is_repaired() {
    let server = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    let name = backend("pay/us");
    let version = commit(&store, &name, 1).await;
    let key = Group::of(&name.clone().into()).key("records");
    let _: u32 = server.run(&["HSET", &key, "v:pay/us", "what?"]);
    let state = read(&*store, &name).await;
    assert_eq!(state.record.as_ref().map(until), Some(1));
    assert!(state.version > Some(version));
}

#[tokio::test]
async fn feeds_and_presence_have_a_time_to_live_and_records_have_none() {
    let server = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    let name = backend("pay/us");
    commit(&store, &name, 1).await;
    let request = FeedRequest {
        feed: "news",
        add: vec!["one".into()],
        ..FeedRequest::default()
    };
    store.feed(request).await.unwrap();
    store.heartbeat(Default::default()).await.unwrap();
    let group = Group::of(&name.clone().into());
    let ttl = |key: String| -> i64 { server.run(&["PTTL", &key]) };
    assert!((1..=8_000).contains(&ttl(Group::FLEET.key("feed:news"))));
    assert!((1..=3_000).contains(&ttl(Group::FLEET.key("replicas"))));
    assert_eq!(ttl(group.key("records")), -1);
    assert_eq!(ttl(group.key("meta")), -1);
}

/// Writes events in the format of the first release, which used the field `b` and kept no counts.
#[tokio::test]
async fn events_of_the_first_release_stay_whatever_their_age() {
    let server = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    let name = backend("pay/us");
    let key = Group::of(&name.clone().into()).key("events");
    for id in 1..=300 {
        let id = format!("1000-{id}");
        let _: String = server.run(&["XADD", &key, &id, "b", "pay/us", "e", "old"]);
    }
    let new = vec![bytes::Bytes::from("new"); 100];
    let appended = store.append(About::Backend(name.clone()), new).await;
    appended.expect("an append");
    let query = EventQuery {
        backend: Some(name),
        limit: 1_000,
        ..EventQuery::default()
    };
    let page = store.events(query).await.expect("a page");
    assert_eq!(page.events.len(), 400);
    assert_eq!(page.events[399], "old");
}

#[tokio::test]
async fn a_groups_events_are_bounded() {
    let server = RedisServer::start(&[]);
    let store = join(&server, "a").await;
    let name = backend("pay/us");
    for _ in 0..20 {
        let events = vec![bytes::Bytes::from("e"); 100];
        store
            .append(About::Backend(name.clone()), events)
            .await
            .unwrap();
    }
    let kept: usize = server.run(&["XLEN", &Group::of(&name.clone().into()).key("events")]);
    assert!((500..=550).contains(&kept), "{kept}");
    let query = EventQuery {
        backend: Some(name),
        limit: 1_000,
        ..EventQuery::default()
    };
    assert_eq!(store.events(query).await.unwrap().events.len(), kept);
}

#[tokio::test]
async fn the_journal_gets_a_new_name_only_if_writes_were_lost() {
    let mut server = RedisServer::start(&[]);
    let a = join(&server, "a").await;
    let name = async |store: &RedisStore, known: &str, fresh: &str| {
        let request = JournalRequest {
            journal: known.to_owned(),
            fresh: fresh.to_owned(),
            ..JournalRequest::default()
        };
        soon("a reply", async || {
            store.journal(request.clone()).await.ok()
        })
        .await
        .journal
    };
    assert_eq!(name(&a, "", "one").await, "one");
    server.run::<()>(&["SAVE"]);
    server.restart();
    assert_eq!(name(&a, "one", "two").await, "one");
    server.restart();
    // A new replica cannot detect the data loss itself, but must not prevent an older replica from
    // detecting it.
    let b = join(&server, "b").await;
    assert_eq!(name(&b, "", "two").await, "one");
    assert_eq!(name(&a, "one", "two").await, "two");
    assert_eq!(name(&a, "two", "three").await, "two");
}

#[tokio::test]
async fn a_server_is_durable_with_an_append_only_file() {
    for (setting, expected) in [("no", false), ("yes", true)] {
        let server = RedisServer::start(&["--appendonly", setting]);
        assert_eq!(join(&server, "a").await.is_durable().await, Ok(expected));
    }
}
