//! Tests commands that a replica without the store accepts from a credential that is revoked
//! elsewhere. Each command passes the access checks, as it does on a connection.

use std::assert_matches;

use fleet_rules::{BackendName, Circuit, Timestamp};
use http::header::AUTHORIZATION;
use identity::{Claims, PersonToken, Role};
use rampmeter_api::v1::{
    self, endpoint_service_client::EndpointServiceClient,
    identity_service_client::IdentityServiceClient, operator_service_client::OperatorServiceClient,
    rollout_service_client::RolloutServiceClient, split_service_client::SplitServiceClient,
};
use tempfile::TempDir;
use tokio::time::sleep;
use tonic::{body::Body, service::Routes};
use tower::{Layer, ServiceBuilder, util::BoxCloneService};

use super::*;
use crate::{
    api::{guard::Guard, services},
    auth::{Access, AccessOptions, Peer, Proof},
    decisions::{commit::BackendRecord, config_changes},
    housekeeping,
    plane::Plane,
    recovery::{
        backup::{
            self,
            tests::{agent, backup_of, drained, has_event, service},
        },
        isolation::{isolate, rejoin},
        startup,
    },
    state::{endpoint_drains, isolation},
    store::{Identity, ReplicaId, memory::MemoryStore},
};

const FILE: &str = "pops: {p: {region_order: [east, west]}}
defaults: {failover: {interchangeable: true}}
services:
  s:
    routes: [{path_prefix: /, split: {canary: 5%}}]
    backends: {east: {endpoints: ['http://a', 'http://b']}, west: {endpoints: ['http://c']}}
  canary:
    backends: {east: {endpoints: ['http://d']}, west: {endpoints: ['http://e']}}
";

type Channel = BoxCloneService<http::Request<Body>, http::Response<Body>, !>;

/// Two replicas that share a store and a CA.
struct Fleet {
    _pki: TempDir,
    cut_off: Arc<Plane>,
    healthy: Arc<Plane>,
}

impl Fleet {
    async fn start() -> Self {
        let pki = TempDir::new().unwrap();
        let store = MemoryStore::new(ReplicaId::new("store"));
        let replica = async |name: &str| {
            let access = Access::open(AccessOptions {
                pki: Some(pki.path()),
                name,
                addresses: Vec::new(),
                listen: [127, 0, 0, 1].into(),
                is_insecure: false,
            });
            let name = ReplicaId::new(name);
            let plane = Plane::configured(
                name.clone(),
                Arc::new(store.join(name)),
                String::new(),
                crate::plane::Settings {
                    access: access.unwrap(),
                    ..Default::default()
                },
            );
            let plane = Arc::new(plane);
            let identity = Identity {
                fleet: "f".to_owned(),
                made: false,
            };
            plane.fleet_identity.send_replace(Some(identity.into()));
            config_changes::apply(plane.as_ref(), FILE, "file", "", 0, false)
                .await
                .unwrap();
            auth::sync(&plane.auth).await.unwrap();
            assert!(journal::catch_up(plane.as_ref()).await);
            startup::run(plane.as_ref()).await;
            plane
        };
        Self {
            cut_off: replica("cut-off").await,
            healthy: replica("healthy").await,
            _pki: pki,
        }
    }

    async fn isolate(&self) {
        assert!(journal::catch_up(self.cut_off.as_ref()).await);
        self.cut_off.store_up.send_replace(false);
        isolate(self.cut_off.as_ref()).await;
        later().await;
    }

    async fn rejoin(&self) {
        let plane = self.cut_off.as_ref();
        let isolation = isolation::current(plane).unwrap();
        while rejoin::attempt(plane, &isolation).await.is_err() {
            later().await;
        }
        self.settle().await;
    }

    /// Runs the periodic work of the replicas that use the store.
    async fn settle(&self) {
        for plane in [&self.healthy, &self.cut_off, &self.healthy] {
            later().await;
            if journal::catch_up(plane.as_ref()).await {
                auth::sync(&plane.auth).await.unwrap();
                drop_revoked(plane.as_ref()).await;
                overrides::reconcile(plane.as_ref()).await;
                journal::catch_up(plane.as_ref()).await;
            }
        }
    }

    async fn carry_backup(&self) {
        let backup = backup_of(&self.cut_off);
        backup::restore(self.healthy.as_ref(), &agent(), &backup).await;
    }
}

async fn later() {
    sleep(Duration::from_secs(2)).await;
}

/// An admin who sends commands to one replica.
struct Person {
    channel: Channel,
    name: &'static str,
}

impl Person {
    fn at(plane: &Arc<Plane>, name: &'static str) -> Self {
        let until = SystemTime::now() + Duration::from_hours(1);
        let pki = plane.auth.access.pki.as_ref().unwrap().current();
        let token = PersonToken::new(name, Role::Admin, until);
        let token = token.sign(pki.authority.as_ref().unwrap()).unwrap();
        Self::with_token(plane, name, &token.to_string())
    }

    fn with_token(plane: &Arc<Plane>, name: &'static str, token: &str) -> Self {
        let bearer: http::HeaderValue = format!("Bearer {token}").parse().unwrap();
        let sign = move |mut request: http::Request<Body>| {
            request.headers_mut().insert(AUTHORIZATION, bearer.clone());
            request.extensions_mut().insert(Peer {
                address: None,
                proof: Proof::Nothing,
            });
            request
        };
        let routes: Routes = services::all(plane);
        let guarded = Guard(plane.clone()).layer(routes);
        let channel = ServiceBuilder::new().map_request(sign).service(guarded);
        Self {
            channel: BoxCloneService::new(channel),
            name,
        }
    }

    fn operator(&self) -> OperatorServiceClient<Channel> {
        OperatorServiceClient::new(self.channel.clone())
    }

    fn identity(&self) -> IdentityServiceClient<Channel> {
        IdentityServiceClient::new(self.channel.clone())
    }

    /// Sets an override, a region drain and an endpoint drain, and rolls back the split.
    async fn set_all(&self) {
        let (reason, expires_in) = (self.name.to_owned(), an_hour());
        let over = v1::OverrideBackendRequest {
            name: "s/west".to_owned(),
            mode: v1::Mode::Shadow.into(),
            reason: reason.clone(),
            expires_in,
            ..Default::default()
        };
        self.operator().override_backend(over).await.unwrap();
        let region = v1::DrainRegionRequest {
            region: "east".to_owned(),
            reason: reason.clone(),
            expires_in,
            ..Default::default()
        };
        self.operator().drain_region(region).await.unwrap();
        let mut endpoint = v1::DrainEndpointRequest {
            endpoint: "a:80".to_owned(),
            ..Default::default()
        };
        (endpoint.reason, endpoint.expires_in) = (reason.clone(), expires_in);
        let mut endpoints = EndpointServiceClient::new(self.channel.clone());
        endpoints.drain_endpoint(endpoint).await.unwrap();
        let mut split = v1::RollBackSplitRequest::default();
        (split.name, split.reason) = ("canary".to_owned(), reason);
        let mut splits = SplitServiceClient::new(self.channel.clone());
        splits.roll_back_split(split).await.unwrap();
        later().await;
    }

    /// Ends everything that [`Self::set_all`] sets.
    async fn clear_all(&self) {
        let reason = self.name.to_owned();
        let over = v1::ClearOverrideRequest {
            name: "s/west".to_owned(),
            reason: reason.clone(),
            ..Default::default()
        };
        self.operator().clear_override(over).await.unwrap();
        let region = v1::ClearDrainRequest {
            region: "east".to_owned(),
            reason: reason.clone(),
            ..Default::default()
        };
        self.operator().clear_drain(region).await.unwrap();
        let mut endpoint = v1::ClearEndpointDrainRequest::default();
        (endpoint.endpoint, endpoint.reason) = ("a:80".to_owned(), reason.clone());
        let mut endpoints = EndpointServiceClient::new(self.channel.clone());
        endpoints.clear_endpoint_drain(endpoint).await.unwrap();
        let mut split = v1::ResumeSplitRequest::default();
        (split.name, split.reason) = ("canary".to_owned(), reason);
        let mut splits = SplitServiceClient::new(self.channel.clone());
        splits.resume_split(split).await.unwrap();
        later().await;
    }
}

fn an_hour() -> Option<prost_types::Duration> {
    Duration::from_hours(1).try_into().ok()
}

fn revoke(record: &mut crate::store::AccessRecord, subject: &str) {
    let at = SystemTime::now() + Duration::from_secs(1);
    let revocation = Revocation {
        at,
        until: at + REVOKED_FOR,
        actor: String::new(),
        reason: String::new(),
    };
    record.revocations.insert(subject.to_owned(), revocation);
}

async fn revoke_in_store(plane: &Plane, subject: &str) {
    auth::change_here(&plane.auth, |record| revoke(record, subject));
    auth::sync(&plane.auth).await.unwrap();
}

/// Returns the authors of the active override, region drain, endpoint drain and rollback.
async fn authors(plane: &Plane) -> Vec<String> {
    let request = SyncRequest {
        read: vec![BackendName::parse("s/west").unwrap()],
        ..SyncRequest::default()
    };
    let mut reply = store_calls::sync(plane, request).await.unwrap();
    let over = BackendRecord::of(reply.backends.remove(0)).breaker.over;
    let drains = service(plane).await.steering.drains.into_values();
    let mut all = Vec::from_iter(over.map(|over| over.actor));
    all.extend(drains.map(|drain| drain.actor));
    all.extend(
        endpoint_drains::active(plane)
            .into_iter()
            .map(|one| one.actor),
    );
    let splits = &plane.journal.lock().splits;
    all.extend(
        splits
            .all()
            .filter(|one| one.rolled_back)
            .map(|one| one.actor.clone()),
    );
    all
}

/// The ways in which a command and the revocation of its author meet.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Meeting {
    Rejoin,
    Backup,
    RevokedAtTheIsolatedReplica,
    RevokedAfterTheRejoin,
    RevokedAfterTheBackup,
}

/// What another operator has set for the same targets.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Others {
    Nothing,
    BeforeTheOutage,
    AtTheHealthyReplica,
}

async fn meet(meeting: Meeting, others: Others) {
    let fleet = Fleet::start().await;
    let (cut_off, healthy) = (fleet.cut_off.as_ref(), fleet.healthy.as_ref());
    let ana = Person::at(&fleet.healthy, "ana");
    if others == Others::BeforeTheOutage {
        ana.set_all().await;
    }
    fleet.isolate().await;
    if others == Others::AtTheHealthyReplica {
        ana.set_all().await;
    }
    let eve = Person::at(&fleet.cut_off, "eve");
    if matches!(meeting, Meeting::Rejoin | Meeting::Backup) {
        revoke_in_store(healthy, "person/eve").await;
    }
    eve.set_all().await;
    if others == Others::BeforeTheOutage {
        eve.clear_all().await;
    }
    assert!(authors(cut_off).await.iter().all(|name| name == "eve"));
    let stale = backup_of(cut_off);

    let expected = vec!["ana"; if others == Others::Nothing { 0 } else { 4 }];
    match meeting {
        Meeting::Rejoin => fleet.rejoin().await,
        Meeting::Backup => fleet.carry_backup().await,
        Meeting::RevokedAtTheIsolatedReplica => {
            auth::change_here(&cut_off.auth, |record| revoke(record, "person/eve"));
            assert_eq!(drop_revoked(cut_off).await.len(), 1);
            assert!(!authors(cut_off).await.contains(&"eve".to_owned()));
            fleet.carry_backup().await;
        }
        Meeting::RevokedAfterTheRejoin => fleet.rejoin().await,
        Meeting::RevokedAfterTheBackup => fleet.carry_backup().await,
    }
    if matches!(
        meeting,
        Meeting::RevokedAfterTheRejoin | Meeting::RevokedAfterTheBackup
    ) {
        assert!(!authors(healthy).await.contains(&"ana".to_owned()));
        revoke_in_store(healthy, "person/eve").await;
        fleet.settle().await;
    }
    let case = format!("{meeting:?}, {others:?}");
    assert_eq!(authors(healthy).await, expected, "{case}");
    let losses = lost_decisions::sentences(&healthy.journal);
    assert!(losses[0].contains("OverrideBackend (s/west"), "{losses:?}");

    if isolation::is_isolated(cut_off) {
        assert!(has_event(healthy, "a revoked credential of eve").await);
        fleet.rejoin().await;
    }
    backup::restore(healthy, &agent(), &stale).await;
    fleet.settle().await;
    for plane in [cut_off, healthy] {
        assert_eq!(authors(plane).await, expected, "{case}");
    }
    ana.set_all().await;
    fleet.settle().await;
    assert_eq!(authors(cut_off).await, ["ana"; 4], "{case}");
}

#[tokio::test(start_paused = true)]
async fn dropping_a_command_restores_what_it_replaced_however_it_meets_the_revocation() {
    for meeting in [
        Meeting::Rejoin,
        Meeting::Backup,
        Meeting::RevokedAtTheIsolatedReplica,
        Meeting::RevokedAfterTheRejoin,
        Meeting::RevokedAfterTheBackup,
    ] {
        for others in [
            Others::Nothing,
            Others::BeforeTheOutage,
            Others::AtTheHealthyReplica,
        ] {
            meet(meeting, others).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_command_of_somebody_else_stands() {
    let fleet = Fleet::start().await;
    fleet.isolate().await;
    let eve = Person::at(&fleet.cut_off, "eve");
    revoke_in_store(&fleet.healthy, "person/eve").await;
    eve.set_all().await;
    Person::at(&fleet.cut_off, "ana").set_all().await;
    eve.clear_all().await;
    fleet.rejoin().await;
    assert_eq!(authors(&fleet.healthy).await[..3], ["ana"; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_resumed_rollout_pauses_again_and_an_approval_is_not_repeated() {
    let fleet = Fleet::start().await;
    let (cut_off, healthy) = (fleet.cut_off.as_ref(), fleet.healthy.as_ref());
    let mut rollout = v1::Rollout {
        id: "2-a".to_owned(),
        ..Default::default()
    };
    rollout.set_state(v1::RolloutState::Paused);
    rollout.update_time = Some(rampmeter_api::convert::timestamp(cut_off.clock.now()));
    cut_off.journal.lock().rollouts.put(rollout);
    fleet.isolate().await;
    let mut resume = v1::ControlRolloutRequest::default();
    (resume.id, resume.reason) = ("2-a".to_owned(), "a test".to_owned());
    let mut rollouts = RolloutServiceClient::new(Person::at(&fleet.cut_off, "eve").channel);
    rollouts.resume_rollout(resume).await.unwrap();

    let call = find(cut_off, |_| true).remove(0);
    let mut approval = Approval {
        service: "s".to_owned(),
        ..Default::default()
    };
    approval.routes.push("east,west>west".to_owned());
    approval.time_ms = cut_off.clock.now().as_millis();
    let approve = async { commands::put(cut_off, &mut cut_off.journal.lock(), approval) };
    commands::attribute(call, approve).await;

    revoke_in_store(healthy, "person/eve").await;
    fleet.rejoin().await;
    let tables = healthy.journal.lock();
    let rollout = tables.rollouts.get("2-a").unwrap();
    assert_eq!(rollout.state(), v1::RolloutState::Paused);
    assert!(tables.approvals.get("s").unwrap().routes.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_breaker_that_a_dropped_override_opened_is_forgotten_at_the_merge() {
    let fleet = Fleet::start().await;
    fleet.isolate().await;
    let over = v1::OverrideBackendRequest {
        name: "s/east".to_owned(),
        mode: v1::Mode::ForcedOpen.into(),
        reason: "a test".to_owned(),
        expires_in: an_hour(),
        ..Default::default()
    };
    let mut operator = Person::at(&fleet.cut_off, "eve").operator();
    operator.override_backend(over).await.unwrap();
    revoke_in_store(&fleet.healthy, "person/eve").await;
    fleet.rejoin().await;
    let name = BackendName::parse("s/east").unwrap();
    let seen = fleet.cut_off.snapshots.get(&name).unwrap();
    assert_matches!(seen.breaker.fleet, Circuit::Closed { .. });
}

#[tokio::test(start_paused = true)]
async fn a_dropped_drill_stops() {
    let fleet = Fleet::start().await;
    fleet.isolate().await;
    let eve = Person::at(&fleet.cut_off, "eve");
    let drill = v1::StartDrillRequest {
        backend: "s/east".to_owned(),
        fault: v1::DrillFault::Error.into(),
        duration: an_hour(),
        reason: "a test".to_owned(),
        ..Default::default()
    };
    eve.operator().start_drill(drill).await.unwrap();
    revoke_in_store(&fleet.healthy, "person/eve").await;
    fleet.rejoin().await;
    let drill = service(&fleet.healthy).await.steering.drill.unwrap();
    assert_eq!(drill.state, DrillState::Stopped);
}

#[tokio::test(start_paused = true)]
async fn a_token_from_a_dropped_command_is_revoked_with_its_own_commands() {
    let fleet = Fleet::start().await;
    let request = v1::CreateTokenRequest {
        name: "heir".to_owned(),
        role: "admin".to_owned(),
        ..Default::default()
    };
    let mut identity = Person::at(&fleet.cut_off, "ana").identity();
    let heir = identity.create_token(request).await.unwrap().into_inner();
    fleet.isolate().await;
    // The store in memory never fails, so the creation is noted here as its handler would note it.
    let mut call = Command::default();
    call.credentials.push(Default::default());
    "token/leaked".clone_into(&mut call.credentials[0].subject);
    let create = async { commands::note(fleet.cut_off.as_ref(), CREATED_TOKEN, heir.id.clone()) };
    commands::attribute(call, create).await;
    Person::with_token(&fleet.cut_off, "heir", &heir.token)
        .set_all()
        .await;

    revoke_in_store(&fleet.healthy, "token/leaked").await;
    fleet.carry_backup().await;
    assert_eq!(authors(&fleet.healthy).await, [""; 0]);
    let mut identity = Person::with_token(&fleet.healthy, "heir", &heir.token).identity();
    identity
        .get_caller(v1::GetCallerRequest {})
        .await
        .unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_command_is_confirmed_when_no_replica_is_missing_or_after_a_minute() {
    for (is_missing, waited, stands) in [(false, 5, true), (true, 50, false), (true, 70, true)] {
        let fleet = Fleet::start().await;
        fleet.isolate().await;
        Person::at(&fleet.cut_off, "eve").set_all().await;
        fleet.rejoin().await;
        let plane = fleet.healthy.clone();
        if is_missing {
            let third = vec![(ReplicaId::new("third"), Default::default())];
            plane.peers.learn(third, Timestamp::default());
            known_replicas::note_live(plane.as_ref());
        }
        housekeeping::heartbeat(plane.as_ref()).await;
        assert_eq!(
            known_replicas::missing(plane.as_ref()).len(),
            usize::from(is_missing)
        );
        let task = tokio::spawn(run(Arc::clone(&plane)));
        sleep(Duration::from_secs(waited)).await;
        revoke_in_store(&plane, "person/eve").await;
        later().await;
        assert_eq!(drained(&plane).await == "east", stands, "after {waited} s");
        task.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_has_shut_down_is_not_missing_until_it_runs_again() {
    let fleet = Fleet::start().await;
    let (other, own) = (fleet.cut_off.as_ref(), fleet.healthy.as_ref());
    known_replicas::leave(other).await;
    fleet.settle().await;
    assert_eq!(known_replicas::missing(own), [""; 0]);
    housekeeping::heartbeat(other).await;
    known_replicas::note_live(other);
    fleet.settle().await;
    assert_eq!(known_replicas::missing(own), ["cut-off"]);
}
