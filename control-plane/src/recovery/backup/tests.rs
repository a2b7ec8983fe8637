//! Tests that restore one replica's backup into another replica with an empty store.

use std::time::SystemTime;

use fleet_rules::{
    Timestamp,
    ids::{RegionName, ServiceName},
    steering::SteeringInput,
};
use rampmeter_api::v1::{self, operator_service_server::OperatorService};
use tempfile::TempDir;
use tokio::{sync::oneshot, time::sleep};

use super::{
    signing,
    stream::{Exchange, Step},
    *,
};
use crate::{
    api::services::operator::Operator,
    auth::{self, Access, AccessOptions, durability},
    decisions::{commit::ServiceRecord, config_changes},
    plane::Plane,
    recovery::empty_store,
    state::{config, events, journal, lost_decisions, sessions, store_calls},
    store::{
        EventQuery, EventsKept, Identity, ReplicaId, Revocation, SyncRequest, memory::MemoryStore,
    },
};

const FILE: &str = "pops: {p: {region_order: [east, west]}}
services:
  s:
    routes: [{path_prefix: /}]
    backends: {east: {endpoints: ['http://a']}, west: {endpoints: ['http://b']}}
";

/// Starts a replica with [`FILE`] and an empty store, whose clock starts at `minute`.
async fn replica(pki: &TempDir, fleet: &str, minute: u64) -> Arc<Plane> {
    let name = ReplicaId::new("r");
    let start = Duration::from_mins(minute);
    let store = MemoryStore::starting_at(start, EventsKept::default(), name.clone());
    let access = Access::open(AccessOptions {
        pki: Some(pki.path()),
        name: "r",
        addresses: Vec::new(),
        listen: [127, 0, 0, 1].into(),
        is_insecure: false,
    });
    let plane = Plane::configured(
        name,
        Arc::new(store),
        String::new(),
        crate::plane::Settings {
            access: access.unwrap(),
            ..Default::default()
        },
    );
    plane.auth.access.record.send_replace(Arc::default());
    plane
        .clock
        .set(Timestamp::default() + start, Duration::ZERO);
    let identity = Identity {
        fleet: fleet.to_owned(),
        made: false,
    };
    plane.fleet_identity.send_replace(Some(identity.into()));
    config_changes::apply(&plane, FILE, "file", "", 0, false)
        .await
        .unwrap();
    assert!(journal::catch_up(&plane).await);
    make(&plane);
    Arc::new(plane)
}

/// Returns a PKI directory, a replica, and the replica that replaces it after the store is lost.
async fn before_and_after() -> (TempDir, Arc<Plane>, Arc<Plane>) {
    let pki = TempDir::new().unwrap();
    let before = replica(&pki, "f", 1).await;
    let after = replica(&pki, "f", 2).await;
    (pki, before, after)
}

pub(in crate::recovery) fn backup_of(plane: &Plane) -> v1::Backup {
    make(plane);
    v1::Backup::clone(plane.backups.newest.borrow().as_ref().unwrap())
}

pub(in crate::recovery) fn agent() -> AgentId {
    AgentId::new("edge").unwrap()
}

fn revoke(plane: &Plane) {
    let revocation = Revocation {
        at: SystemTime::UNIX_EPOCH,
        until: auth::until_lifted(),
        actor: String::new(),
        reason: String::new(),
    };
    plane.auth.access.record.send_modify(|record| {
        Arc::make_mut(record)
            .revocations
            .insert("person/ana".to_owned(), revocation);
    });
}

fn has_revoked(plane: &Plane) -> bool {
    plane
        .auth
        .access
        .record
        .borrow()
        .revoked("person/ana")
        .is_some()
}

async fn drain(plane: &Arc<Plane>, region: &str) {
    let request = v1::DrainRegionRequest {
        region: region.to_owned(),
        actor: "ana".to_owned(),
        reason: "a test".to_owned(),
        expires_in: Duration::from_hours(1).try_into().ok(),
        ..Default::default()
    };
    Operator::new(plane.clone())
        .drain_region(tonic::Request::new(request))
        .await
        .unwrap();
}

pub(in crate::recovery) async fn service(plane: &Plane) -> ServiceRecord {
    let services = vec![ServiceName::new("s").unwrap()];
    let reply = store_calls::sync(
        plane,
        SyncRequest {
            services,
            ..SyncRequest::default()
        },
    )
    .await;
    ServiceRecord::of(reply.unwrap().services.remove(0))
}

pub(in crate::recovery) async fn drained(plane: &Plane) -> String {
    service(plane)
        .await
        .steering
        .drains
        .keys()
        .map(RegionName::as_str)
        .collect()
}

pub(in crate::recovery) async fn has_event(plane: &Plane, part: &str) -> bool {
    let page = events::read_page(
        plane,
        EventQuery {
            limit: 100,
            ..EventQuery::default()
        },
    )
    .await
    .unwrap();
    page.events
        .iter()
        .any(|event| String::from_utf8_lossy(event).contains(part))
}

#[tokio::test]
async fn a_backup_that_no_replica_signed_restores_nothing_and_is_reported() {
    let (pki, before, _) = before_and_after().await;
    let empty = backup_of(&before);
    revoke(&before);
    let stranger = replica(&TempDir::new().unwrap(), "f", 1).await;
    let mut changed = empty;
    changed.parts[0].records = Kind::Revocations.save(&before.auth).records;
    let signed_by = |access| {
        let mut backup = changed.clone();
        signing::sign(access, &mut backup);
        backup
    };
    let nobody = Access::default();
    for (backup, counts) in [
        (changed.clone(), false),
        (signed_by(&nobody), false),
        (signed_by(&stranger.auth.access), false),
        (signed_by(&before.auth.access), true),
    ] {
        let after = replica(&pki, "f", 2).await;
        restore(after.as_ref(), &agent(), &backup).await;
        assert_eq!(has_revoked(&after), counts);
        assert_eq!(after.backups.known(&backup.digest).is_some(), counts);
        assert_eq!(lost_decisions::sentences(&after.journal).is_empty(), counts);
        assert_eq!(
            has_event(&after, "has lost changes to revocations").await,
            !counts
        );
    }
}

#[tokio::test]
async fn another_identity_takes_a_backup_only_if_its_store_began_anew_with_that_fleets_file() {
    let pki = TempDir::new().unwrap();
    let before = replica(&pki, "f", 2).await;
    revoke(&before);
    for (minute, takes) in [(1, false), (3, true)] {
        let other = replica(&pki, "g", minute).await;
        restore(other.as_ref(), &agent(), &backup_of(&before)).await;
        assert_eq!(has_revoked(&other), takes);
        assert!(lost_decisions::sentences(&other.journal).is_empty());
    }
}

#[tokio::test]
async fn a_restored_drain_that_an_older_control_plane_clears_stays_cleared() {
    let (_pki, before, after) = before_and_after().await;
    drain(&before, "east").await;
    restore(after.as_ref(), &agent(), &backup_of(&before)).await;
    assert_eq!(drained(&after).await, "east");

    let settings = config::settings(&after.config().unwrap().file.services["s"]);
    let clear = SteeringInput::Drain(RegionName::new("east").unwrap(), None);
    service(&after)
        .await
        .try_commit(after.as_ref(), &settings, clear, after.clock.now(), None)
        .await
        .unwrap();
    restore(after.as_ref(), &agent(), &backup_of(&before)).await;
    assert_eq!(drained(&after).await, "");
    assert!(
        after
            .journal
            .lock()
            .orders
            .all()
            .all(|order| order.drain.is_none())
    );
}

#[tokio::test]
async fn a_drain_of_the_last_region_is_reported_and_not_restored() {
    let (_pki, before, after) = before_and_after().await;
    drain(&before, "east").await;
    drain(&after, "west").await;
    restore(after.as_ref(), &agent(), &backup_of(&before)).await;
    assert_eq!(drained(&after).await, "west");
    assert!(lost_decisions::sentences(&after.journal)[0].contains("s/east"));
}

#[tokio::test(start_paused = true)]
async fn an_emptied_store_is_reported_until_somebody_restores_it() {
    let (_pki, before, after) = before_and_after().await;
    tokio::spawn(empty_store::run(after.auth.clone()));
    sleep(2 * empty_store::RESTORED_WITHIN).await;
    assert_eq!(lost_decisions::sentences(&after.journal).len(), 1);
    assert!(has_event(&after, "the store was empty").await);
    restore(after.as_ref(), &agent(), &backup_of(&before)).await;
    sleep(2 * journal::EVERY).await;
    assert!(lost_decisions::sentences(&after.journal).is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_agent_keeps_its_backup_until_that_is_merged_and_the_next_is_not_asked() {
    let (_pki, before, after) = before_and_after().await;
    revoke(&before);
    let held = backup_of(&before);
    let connect = |answer| {
        Exchange::new(
            Arc::clone(&after),
            (&agent(), true),
            Some(held.digest.clone()),
            answer,
        )
    };
    let next = async |exchange: &mut Exchange| match exchange.steps.next().await.unwrap() {
        Step::Send(message) | Step::Patch(message) => {
            Some(v1::ConnectResponse::decode(message).unwrap())
        }
        Step::Release => None,
    };
    let (answer, answered) = oneshot::channel();
    let mut slow = connect(answered);
    assert!(slow.holds_back && next(&mut slow).await.unwrap().backup_request.is_some());
    assert_eq!(next(&mut slow).await, None, "it gets decisions at last");
    answer.send(held.clone().into()).unwrap();
    assert_eq!(next(&mut slow).await, None);
    assert!(has_revoked(&after));

    let mut second = connect(oneshot::channel().1);
    assert!(!second.holds_back);
    for exchange in [&mut slow, &mut second] {
        let sent = next(exchange).await.unwrap().backup.unwrap();
        assert_eq!(sent.digest, held.digest);
        assert!(sent.parts.iter().all(|part| part.records.is_empty()));
    }
}

#[tokio::test]
async fn a_configuration_without_room_is_left_out_and_named() {
    let (_pki, plane, _) = before_and_after().await;
    plane
        .active_config
        .send_modify(|fleet| Arc::make_mut(fleet.as_mut().unwrap()).yaml = " ".repeat(MOST_BYTES));
    assert_eq!(
        backup_of(&plane).parts.len(),
        Kind::all(&plane.journal).len() - 1
    );
    assert!(
        plane
            .backups
            .problem()
            .unwrap()
            .ends_with("the configuration")
    );
}

#[tokio::test]
async fn revocations_that_neither_store_nor_folder_keeps_are_a_problem() {
    let (pki, plane, _) = before_and_after().await;
    assert_eq!(durability::check(&plane.auth).await, None);
    drop(pki);
    assert!(durability::check(&plane.auth).await.is_some());
    assert_eq!(durability::problem(&plane.auth), None);
    revoke(&plane);
    assert!(durability::problem(&plane.auth).is_some());

    let current = fleet_config::features::version_with_level("0.1.0");
    for (version, keeps_backup) in [("haproxy", false), (&current, true)] {
        let who = sessions::AgentIdentity {
            agent: agent(),
            instance: "1".to_owned(),
            pop: fleet_rules::PopId::new("p").unwrap(),
            version: version.to_owned(),
            address: String::new(),
        };
        plane
            .sessions
            .join(who, Default::default(), plane.clock.now())
            .unwrap();
        assert_eq!(
            durability::problem(&plane.auth).is_none(),
            keeps_backup,
            "{version}"
        );
    }
}
