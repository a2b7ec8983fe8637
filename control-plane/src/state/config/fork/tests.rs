//! Tests merging with two replicas that each have their own store, as on the two sides of a
//! partition.

use std::sync::Arc;

use super::*;
use crate::{
    decisions::config_changes::apply,
    plane::Plane,
    state::{
        config::{lacks, refresh, restore},
        lost_decisions,
    },
    store::{PutConfig, ReplicaId, memory::MemoryStore},
};

/// Returns a fleet file in which the services `maps` and `pay` use these ports.
fn file(maps: u16, pay: u16) -> String {
    let service = |name, port| {
        format!(
            "  {name}: {{routes: [{{path_prefix: /{name}}}], backends: {{r: {{endpoints: ['http://h:{port}']}}}}}}\n"
        )
    };
    let services = service("maps", maps) + &service("pay", pay);
    format!("pops: {{p: {{region_order: [r]}}}}\nservices:\n{services}")
}

fn replica() -> Plane {
    let name = ReplicaId::new("one");
    let store = Arc::new(MemoryStore::new(name.clone()));
    let plane = Plane::new(name, store, String::new());
    plane.clock.set(Timestamp::default(), Duration::ZERO);
    plane
}

/// Returns an operator's identity, so that changes do not count as coming from a file on disk.
fn ana() -> Caller {
    Caller {
        actor: "ana".to_owned(),
        ..Caller::default()
    }
}

async fn change(plane: &Plane, maps: u16, pay: u16) {
    tokio::time::advance(Duration::from_secs(1)).await;
    let applied = apply(plane, &file(maps, pay), "rampctl", ana(), 0, false).await;
    assert!(applied.unwrap().applied);
}

fn record(plane: &Plane) -> ConfigRecord {
    (&*plane.config().unwrap()).into()
}

/// Returns two replicas that share two revisions. In the second revision, both services use port 1.
async fn sides() -> [Plane; 2] {
    let sides = [replica(), replica()];
    for port in [9, 1] {
        change(&sides[0], 1, port).await;
        restore(&sides[1], &record(&sides[0])).await;
    }
    sides
}

#[track_caller]
fn assert_runs(plane: &Plane, maps: u16, pay: u16) {
    let expected = fleet_config::model::Fleet::parse_lenient(&file(maps, pay), "").unwrap();
    let differences = expected.changes_to(
        &plane.config().unwrap().file,
        &fleet_config::secrets::Sight::All,
    );
    assert!(differences.is_empty(), "{differences:?}");
}

#[tokio::test(start_paused = true)]
async fn changes_of_different_services_both_survive_whichever_side_merges() {
    for merging in 0..2 {
        let sides = sides().await;
        change(&sides[0], 1, 2).await;
        change(&sides[1], 2, 1).await;
        change(&sides[1], 3, 1).await;
        let copies = sides.each_ref().map(record);
        let plane = &sides[merging];
        let other = &sides[1 - merging];
        assert!(lacks(plane, &copies[1 - merging]));
        restore(plane, &copies[1 - merging]).await;
        assert_runs(plane, 3, 2);
        assert!(lost_decisions::sentences(&plane.journal).is_empty());

        let merged = record(plane);
        assert_eq!(plane.store.config().await.unwrap().as_ref(), Some(&merged));
        for copy in &copies {
            assert!(!lacks(plane, copy));
            restore(plane, copy).await;
        }
        restore(other, &merged).await;
        for side in &sides {
            assert_eq!(record(side).changes, merged.changes);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_merges_its_change_into_a_store_that_has_failed_over() {
    let [minority, majority] = sides().await;
    change(&minority, 1, 2).await;
    change(&majority, 2, 1).await;
    let put = minority.store.put_config(3, record(&majority), Vec::new());
    assert_eq!(put.await, Ok(PutConfig::Done));
    refresh(&minority).await.unwrap();
    assert_runs(&minority, 2, 2);
    assert_eq!(record(&minority).revision, 4);
    assert!(!minority.config().unwrap().contradicts(&record(&majority)));
}

#[tokio::test(start_paused = true)]
async fn a_return_to_an_earlier_file_is_a_change_too() {
    let [minority, majority] = sides().await;
    change(&minority, 1, 9).await;
    change(&majority, 2, 1).await;
    restore(&majority, &record(&minority)).await;
    assert_runs(&majority, 2, 9);
}

#[tokio::test(start_paused = true)]
async fn a_conflict_is_reported_once_and_the_rest_is_merged() {
    let [minority, majority] = sides().await;
    change(&minority, 2, 2).await;
    change(&majority, 1, 3).await;
    for _ in 0..2 {
        restore(&majority, &record(&minority)).await;
        assert_runs(&majority, 2, 3);
        let said = lost_decisions::sentences(&majority.journal);
        assert_eq!(said.len(), 1);
        assert!(said[0].contains("revision 3 by ana"), "{said:?}");
        assert!(said[0].contains("changed services.pay,"), "{said:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_common_file_the_earlier_changes_are_reported_as_lost() {
    let [before, emptied] = [replica(), replica()];
    change(&before, 1, 2).await;
    change(&emptied, 2, 1).await;
    restore(&emptied, &record(&before)).await;
    assert_runs(&emptied, 2, 1);
    assert!(lost_decisions::sentences(&emptied.journal)[0].contains("common revision"));
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_is_only_behind_is_no_fork_however_old_it_is() {
    let [plane, behind] = sides().await;
    for port in 2..2 * CHANGES_KEPT as u16 {
        change(&plane, port, 1).await;
        assert!(!lacks(&plane, &record(&behind)), "at port {port}");
    }
}

#[tokio::test(start_paused = true)]
async fn sides_that_have_both_merged_agree_without_a_loss() {
    let [one, other] = sides().await;
    change(&one, 1, 2).await;
    change(&other, 2, 1).await;
    let copies = [record(&one), record(&other)];
    restore(&one, &copies[1]).await;
    tokio::time::advance(Duration::from_secs(1)).await;
    restore(&other, &copies[0]).await;
    change(&one, 2, 3).await;
    change(&other, 3, 2).await;
    restore(&other, &record(&one)).await;
    assert_runs(&other, 3, 3);
    assert!(lost_decisions::sentences(&other.journal).is_empty());
}
