//! The contract tests that every store must pass. Each implementation runs them all through
//! [`contract!`].

mod feed;
mod fleet;
mod identity;
mod journal;
mod records;

use std::assert_matches;
use std::{sync::Arc, time::Duration};

use fleet_rules::{BackendName, PopId, Timestamp, Version, ids::ServiceName};
use test_support::soon;

use super::{Sample, agent, backend, marked, sync};
use crate::store::{
    self, AgentPresence, Commit, FileStanding, Presence, ReplicaId, Store, SyncRequest,
};

/// A store under test, which any number of replicas can join.
pub(in crate::store) trait Fixture {
    async fn join(&self, replica: &str) -> Arc<dyn Store>;

    /// Deletes all data, for a store that is reused by consecutive tests.
    async fn empty(&self) {}
}

/// Generates the contract tests for one kind of store. Each test gets its own store, unless
/// `in_turn` is given for a store that is slow to start; the tests then share one and run in
/// sequence.
macro_rules! contract {
    (in_turn $start:expr) => {
        $crate::store::testing::contract::contract!(whole in_turn $start);
    };
    (whole $how:ident $start:expr) => {
        use fleet_rules::{BackendName, ids::ServiceName};

        $crate::store::testing::contract::contract! { $how $start;
            replicas_see_each_other_until_they_fall_silent,
            each_entry_of_a_feed_reaches_the_other_replicas_once,
            a_long_feed_is_read_in_pages,
            replicas_read_the_latest_usage_of_the_others,
            backends_and_services_share_a_sync,
            events_are_listed_newest_first_in_pages,
            a_backends_events_push_out_only_its_own_and_no_start_of_an_outage,
            the_fleet_file_is_changed_by_compare_and_set,
            earlier_fleet_files_are_kept_and_the_oldest_go_first,
            revocations_are_changed_by_compare_and_set,
            the_journal_is_read_in_pages_without_removed_entries,
            hints_name_what_changed,
            the_clock_never_goes_back,
            a_sync_of_nothing_is_fine,
            a_store_takes_the_identity_that_most_agents_of_all_replicas_name,
            a_store_whose_agents_name_no_fleet_gets_a_new_identity,
            a_store_that_lost_its_identity_has_it_back_from_a_replica,
            versions_that_are_not_to_be_taken_over_are_outdone
        }
        mod backends {
            use super::*;
            $crate::store::testing::contract::contract!(records $how $start, BackendName);
        }
        mod services {
            use super::*;
            $crate::store::testing::contract::contract!(records $how $start, ServiceName);
        }
    };
    (records $how:ident $start:expr, $subject:ty) => {
        $crate::store::testing::contract::contract! { $how $start;
            a_name_without_a_record_has_an_epoch::<$subject>,
            a_commit_is_read_by_every_replica::<$subject>,
            revisions_rise_by_one::<$subject>,
            a_commit_on_an_old_version_gets_the_newer_record::<$subject>,
            a_first_commit_fails_where_there_is_a_record::<$subject>,
            of_many_commits_at_once_one_wins::<$subject>,
            a_repeated_commit_is_recognised::<$subject>,
            what_agents_hold_is_adopted_in_a_higher_epoch::<$subject>,
            what_agents_hold_is_not_adopted_after_a_decision::<$subject>,
            what_agents_hold_from_this_history_starts_a_new_epoch_if_it_was_lost::<$subject>,
            nonsense_versions_are_not_adopted::<$subject>
        }
    };
    (apart $start:expr; $($test:ident $(::<$subject:ty>)?),*) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $test() {
            $crate::store::testing::contract::$test$(::<$subject>)?(&$start).await;
        })*
    };
    (in_turn $start:expr; $($test:ident $(::<$subject:ty>)?),*) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn the_contract_holds() {
            let fixture = $start;
            $(
                fixture.empty().await;
                $crate::store::testing::contract::$test$(::<$subject>)?(&fixture).await;
            )*
        }
    };
    ($start:expr) => {
        $crate::store::testing::contract::contract!(whole apart $start);
    };
}
pub(in crate::store) use contract;
pub(in crate::store) use feed::{
    a_long_feed_is_read_in_pages, each_entry_of_a_feed_reaches_the_other_replicas_once,
};
pub(in crate::store) use fleet::{
    a_backends_events_push_out_only_its_own_and_no_start_of_an_outage,
    earlier_fleet_files_are_kept_and_the_oldest_go_first, events_are_listed_newest_first_in_pages,
    hints_name_what_changed, revocations_are_changed_by_compare_and_set,
    the_fleet_file_is_changed_by_compare_and_set, wait_for,
};
pub(in crate::store) use records::{
    a_commit_is_read_by_every_replica, a_commit_on_an_old_version_gets_the_newer_record,
    a_first_commit_fails_where_there_is_a_record, a_name_without_a_record_has_an_epoch,
    a_repeated_commit_is_recognised, nonsense_versions_are_not_adopted,
    of_many_commits_at_once_one_wins, revisions_rise_by_one,
    what_agents_hold_from_this_history_starts_a_new_epoch_if_it_was_lost,
    what_agents_hold_is_adopted_in_a_higher_epoch,
    what_agents_hold_is_not_adopted_after_a_decision,
};

pub(in crate::store) use identity::{
    a_store_takes_the_identity_that_most_agents_of_all_replicas_name,
    a_store_that_lost_its_identity_has_it_back_from_a_replica,
    a_store_whose_agents_name_no_fleet_gets_a_new_identity,
};
pub(in crate::store) use journal::the_journal_is_read_in_pages_without_removed_entries;

pub(in crate::store) async fn versions_that_are_not_to_be_taken_over_are_outdone(
    fixture: &impl Fixture,
) {
    let store = fixture.join("a").await;
    let name = backend("pay/us");
    let done = name.commit(&*store, None, marked::<BackendName>(1), vec![]);
    let Ok(Commit::Done(version)) = done.await else {
        panic!("the first commit wins");
    };
    let held = Version {
        epoch: version.epoch + 1000,
        revision: 9,
    };
    let request = SyncRequest {
        read: vec![name.clone()],
        outdo: vec![(name.into(), held)],
        ..SyncRequest::default()
    };
    let reply = sync(&*store, request).await;
    let [state] = &reply.backends[..] else {
        panic!("asked for one: {:?}", reply.backends);
    };
    assert!(state.version > Some(held), "{state:?}");
    assert_eq!(state.record.as_ref().map(BackendName::mark), Some(1));
}

pub(in crate::store) async fn replicas_read_the_latest_usage_of_the_others(fixture: &impl Fixture) {
    use rampmeter_api::store::{SlotsSnapshot, UsageSnapshot};
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let of = |claimed| {
        let mut usage = UsageSnapshot::default();
        let slots = SlotsSnapshot {
            claimed,
            ..Default::default()
        };
        usage.slots.push(slots);
        usage
    };
    let by = |name, claimed| Ok(vec![(store::ReplicaId::new(name), of(claimed))]);
    assert_eq!(a.share_usage(of(1)).await, Ok(Vec::new()));
    assert_eq!(b.share_usage(of(2)).await, by("a", 1));
    assert_eq!(a.share_usage(of(3)).await, by("b", 2));
    assert_eq!(b.share_usage(of(4)).await, by("a", 3));
}

pub(in crate::store) async fn replicas_see_each_other_until_they_fall_silent(
    fixture: &impl Fixture,
) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let presence = |version: &str| Presence {
        authority: "5ed3".to_owned(),
        version: version.to_owned(),
        agents: vec![AgentPresence {
            agent: agent("edge-1"),
            instance: "i1".to_owned(),
            pop: PopId::new("fra1").expect("a POP's name"),
            version: "0.1".to_owned(),
            address: "10.0.0.5:8080".to_owned(),
            connected: Timestamp::from_millis(5),
            heard: Timestamp::from_millis(9),
            round_trip: Duration::from_micros(1_500),
            in_sync: true,
            config_revision: 3,
            config_error: "unknown key".to_owned(),
        }],
        file: FileStanding {
            path: "/etc/fleet.yaml".to_owned(),
            problem: "it is refused".to_owned(),
        },
        behind: Duration::from_millis(2_500),
    };
    let of_a = ReplicaId::new("a");
    let of_b = ReplicaId::new("b");
    b.heartbeat(presence("2")).await.expect("a heartbeat");
    a.heartbeat(presence("0")).await.expect("a heartbeat");
    let live = a.heartbeat(presence("1")).await.expect("a heartbeat");
    let both = [(of_a, presence("1")), (of_b.clone(), presence("2"))];
    assert_eq!(live, both);

    soon("a falls silent", async || {
        let live = b.heartbeat(presence("2")).await.expect("a heartbeat");
        (live == [(of_b.clone(), presence("2"))]).then_some(())
    })
    .await;
}

pub(in crate::store) async fn the_clock_never_goes_back(fixture: &impl Fixture) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let mut last = Timestamp::default();
    for n in 0..200 {
        let store = if n % 2 == 0 { &a } else { &b };
        let request = SyncRequest {
            read: vec![backend(&format!("pay/r{}", n % 9))],
            ..SyncRequest::default()
        };
        let now = sync(&**store, request).await.now;
        // Key groups have separate clocks, which agree only once a replica has carried the time
        // from one to the other.
        if n >= 2 && n % 2 == 0 {
            assert!(now >= last, "{now} after {last}");
            last = now;
        }
    }
}

pub(in crate::store) async fn a_sync_of_nothing_is_fine(fixture: &impl Fixture) {
    let store = fixture.join("a").await;
    let reply = sync(&*store, SyncRequest::default()).await;
    assert!(reply.backends.is_empty());
}

pub(in crate::store) async fn backends_and_services_share_a_sync(fixture: &impl Fixture) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let of_backend = backend("pay/us");
    let of_service = ServiceName::called("pay");
    let done = of_backend.commit(&*a, None, marked::<BackendName>(1), vec![]);
    assert_matches!(done.await, Ok(Commit::Done(_)));
    let done = of_service.commit(&*a, None, marked::<ServiceName>(2), vec![]);
    assert_matches!(done.await, Ok(Commit::Done(_)));
    let request = SyncRequest {
        read: vec![of_backend],
        services: vec![of_service],
        ..SyncRequest::default()
    };

    let reply = sync(&*b, request).await;

    let [backend] = &reply.backends[..] else {
        panic!("asked for one: {:?}", reply.backends);
    };
    let [service] = &reply.services[..] else {
        panic!("asked for one: {:?}", reply.services);
    };
    assert_eq!(backend.record.as_ref().map(BackendName::mark), Some(1));
    assert_eq!(service.record.as_ref().map(ServiceName::mark), Some(2));
    assert_eq!(reply.corrupt, []);
}
