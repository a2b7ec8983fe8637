//! An in-process fake control plane with canned responses.

use std::{net::SocketAddr, pin::Pin, sync::Arc};

use parking_lot::Mutex;
use rampmeter_api::v1::{
    config_service_server::{ConfigService, ConfigServiceServer},
    fleet_service_server::{FleetService, FleetServiceServer},
    operator_service_server::{OperatorService, OperatorServiceServer},
    write_region_service_server::WriteRegionServiceServer,
    *,
};
use tokio::net::TcpListener;
use tokio_stream::{Stream, wrappers::TcpListenerStream};
use tonic::{Request, Response, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The requests that the fake control plane has received, and the settings that control its
/// responses.
#[derive(Default)]
pub(crate) struct Asked {
    pub(crate) backends: Vec<ListBackendsRequest>,
    pub(crate) applied: Vec<ApplyConfigRequest>,
    /// The changes, each with whether it was a dry run.
    pub(crate) changed: Vec<(ChangeConfigRequest, bool)>,
    pub(crate) overrides: Vec<OverrideBackendRequest>,
    pub(crate) cleared: Vec<ClearOverrideRequest>,
    pub(crate) drains: Vec<DrainRegionRequest>,
    pub(crate) undrained: Vec<ClearDrainRequest>,
    pub(crate) approved: Vec<ApprovePlanRequest>,
    pub(crate) drills: Vec<StartDrillRequest>,
    pub(crate) stopped: Vec<StopDrillRequest>,
    pub(crate) dropped: Vec<DropCandidateRequest>,
    pub(crate) events: Vec<ListEventsRequest>,
    pub(crate) agents: Vec<ListAgentsRequest>,
    /// The active fleet file to return, or `None` for an empty one.
    pub(crate) active: Option<String>,
    /// The finished drills to report in the list of events.
    pub(crate) ended: Vec<Drill>,
    /// The state that the drill ends in after two polls. If `None`, the drill runs until it is
    /// stopped.
    pub(crate) drill_ends: Option<DrillState>,
    checks: u32,
    /// Whether to return empty messages, like a gRPC server that is not a control plane.
    pub(crate) hollow: bool,
    /// Whether requests to list the backends fail.
    pub(crate) lists_no_backends: bool,
    pub(crate) writes: crate::primary::Writes,
}

#[derive(Clone, Default)]
pub(crate) struct Fake {
    pub(crate) asked: Arc<Mutex<Asked>>,
}

impl Fake {
    /// Starts the fake control plane, which serves until the test's runtime shuts down.
    pub(crate) async fn start() -> (Self, SocketAddr) {
        let fake = Self::default();
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("it is bound");
        let router = tonic::transport::Server::builder()
            .add_service(ConfigServiceServer::new(fake.clone()))
            .add_service(FleetServiceServer::new(fake.clone()))
            .add_service(OperatorServiceServer::new(fake.clone()))
            .add_service(WriteRegionServiceServer::new(fake.clone()));
        tokio::spawn(router.serve_with_incoming(TcpListenerStream::new(listener)));
        (fake, address)
    }
}

type Answer<T> = Result<Response<T>, Status>;
type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn backend(name: &str) -> Backend {
    Backend {
        name: name.into(),
        state: BreakerState::Open.into(),
        ..Backend::default()
    }
}

fn event(id: &str) -> Event {
    Event {
        id: id.into(),
        service: if id == "3" { "pay" } else { "" }.into(),
        summary: format!("event {id}"),
        event_time: at(id.parse().expect("a number")),
        ..Event::default()
    }
}

/// Returns the timestamp for a Unix time in seconds.
fn at(seconds: i64) -> Option<prost_types::Timestamp> {
    Some(prost_types::Timestamp { seconds, nanos: 0 })
}

fn plan(revision: u64) -> Plan {
    Plan {
        version: Some(Version { epoch: 1, revision }),
        summary: format!("plan {revision}"),
        create_time: at(0),
        ..Plan::default()
    }
}

pub(crate) fn drill(state: DrillState) -> Drill {
    Drill {
        id: "d1".into(),
        backend: "pay/first".into(),
        fault: DrillFault::Dead.into(),
        share: 1.0,
        state: state.into(),
        actor: "ana".into(),
        reason: "game day".into(),
        start_time: at(0),
        end_time: at(60),
        report: Some(DrillReport {
            detected: true,
            summary: "the summary".into(),
            ..DrillReport::default()
        }),
        ..Drill::default()
    }
}

#[tonic::async_trait]
impl FleetService for Fake {
    type WatchBackendsStream = Streamed<WatchBackendsResponse>;
    type WatchEventsStream = Streamed<WatchEventsResponse>;

    async fn get_fleet(&self, _: Request<GetFleetRequest>) -> Answer<GetFleetResponse> {
        if self.asked.lock().hollow {
            return Ok(Response::new(GetFleetResponse::default()));
        }
        Ok(Response::new(GetFleetResponse {
            backends_open: 1,
            config_revision: 7,
            store: "memory".into(),
            version: "0.1.0".into(),
            replicas: vec![Replica {
                name: "cp-1".into(),
                ..Replica::default()
            }],
            ..GetFleetResponse::default()
        }))
    }

    async fn list_drills(&self, _: Request<ListDrillsRequest>) -> Answer<ListDrillsResponse> {
        Ok(Response::new(ListDrillsResponse {
            drills: vec![drill(DrillState::Passed)],
        }))
    }

    async fn get_drill(&self, request: Request<GetDrillRequest>) -> Answer<GetDrillResponse> {
        let id = request.into_inner().id;
        if id != "d1" {
            return Err(Status::not_found(format!("no drill {id:?}")));
        }
        let mut asked = self.asked.lock();
        asked.checks += 1;
        let state = match asked.drill_ends {
            _ if !asked.stopped.is_empty() => DrillState::Stopped,
            Some(state) if asked.checks > 2 => state,
            _ => DrillState::Running,
        };
        Ok(Response::new(GetDrillResponse {
            drill: Some(drill(state)),
        }))
    }

    async fn get_candidate(&self, _: Request<GetCandidateRequest>) -> Answer<GetCandidateResponse> {
        Ok(Response::new(GetCandidateResponse {
            summary: "there is no candidate".into(),
            ..GetCandidateResponse::default()
        }))
    }

    async fn list_services(&self, _: Request<ListServicesRequest>) -> Answer<ListServicesResponse> {
        if self.asked.lock().hollow {
            return Ok(Response::new(ListServicesResponse::default()));
        }
        let service = Service {
            name: "pay".into(),
            backends: vec!["pay/first".into(), "pay/second".into()],
            routes: vec!["path_prefix /".into()],
            traffic: Some(ServiceTraffic {
                refused_per_second: 3.0,
                shed_per_second: 2.0,
                over_quota_per_second: 4.0,
                ..ServiceTraffic::default()
            }),
        };
        Ok(Response::new(ListServicesResponse {
            services: vec![service],
        }))
    }

    async fn get_service(&self, request: Request<GetServiceRequest>) -> Answer<GetServiceResponse> {
        let name = request.into_inner().name;
        let proposed_plan = match name.as_str() {
            "pay" => Some(plan(8)),
            "calm" => None,
            _ => return Err(Status::not_found(format!("no service {name:?}"))),
        };
        Ok(Response::new(GetServiceResponse {
            service: Some(Service {
                name: name.clone(),
                ..Service::default()
            }),
            plan: Some(plan(7)),
            proposed_plan,
            summary: format!("{name} is served where it should be"),
            ..GetServiceResponse::default()
        }))
    }

    /// Returns the backends in two pages, to exercise pagination.
    async fn list_backends(
        &self,
        request: Request<ListBackendsRequest>,
    ) -> Answer<ListBackendsResponse> {
        if self.asked.lock().hollow {
            return Ok(Response::new(ListBackendsResponse::default()));
        }
        if self.asked.lock().lists_no_backends {
            return Err(Status::unavailable("too busy"));
        }
        let request = request.into_inner();
        let (name, next) = match request.page_token.as_str() {
            "" => ("pay/first", "more"),
            _ => ("pay/second", ""),
        };
        self.asked.lock().backends.push(request);
        Ok(Response::new(ListBackendsResponse {
            backends: vec![backend(name)],
            next_page_token: next.into(),
        }))
    }

    async fn get_backend(&self, _: Request<GetBackendRequest>) -> Answer<GetBackendResponse> {
        Err(Status::unimplemented("not faked"))
    }

    async fn explain_backend(
        &self,
        request: Request<ExplainBackendRequest>,
    ) -> Answer<ExplainBackendResponse> {
        match request.into_inner().name.as_str() {
            "slow/one" => std::future::pending().await,
            "broken/one" => Err(Status::internal("the disk is on fire")),
            "pay/first" => Ok(Response::new(ExplainBackendResponse {
                summary: "all is well".into(),
                ..ExplainBackendResponse::default()
            })),
            _ => Err(Status::not_found(
                "no backend \"pay/moon\": there are pay/first, pay/second",
            )),
        }
    }

    /// Streams one backend, and then closes the stream.
    async fn watch_backends(
        &self,
        _: Request<WatchBackendsRequest>,
    ) -> Answer<Self::WatchBackendsStream> {
        let change = watch_backends_response::Change::Backend(backend("pay/first"));
        let response = WatchBackendsResponse {
            change: Some(change),
        };
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(response)))))
    }

    async fn list_agents(&self, request: Request<ListAgentsRequest>) -> Answer<ListAgentsResponse> {
        self.asked.lock().agents.push(request.into_inner());
        Ok(Response::new(ListAgentsResponse::default()))
    }

    async fn get_agent(&self, _: Request<GetAgentRequest>) -> Answer<GetAgentResponse> {
        Err(Status::unimplemented("not faked"))
    }

    async fn list_events(&self, request: Request<ListEventsRequest>) -> Answer<ListEventsResponse> {
        let mut asked = self.asked.lock();
        asked.events.push(request.into_inner());
        let ended = asked.ended.iter().map(|drill| Event {
            kind: EventKind::DrillEnded.into(),
            drill: Some(drill.clone()),
            ..event("0")
        });
        Ok(Response::new(ListEventsResponse {
            events: [event("2"), event("1")].into_iter().chain(ended).collect(),
            next_page_token: String::new(),
        }))
    }

    /// Streams one event that `list_events` also returns and one new event, and then closes the
    /// stream.
    async fn watch_events(
        &self,
        _: Request<WatchEventsRequest>,
    ) -> Answer<Self::WatchEventsStream> {
        let events = ["2", "3"].map(|id| {
            Ok(WatchEventsResponse {
                event: Some(event(id)),
            })
        });
        Ok(Response::new(Box::pin(tokio_stream::iter(events))))
    }
}

#[tonic::async_trait]
impl OperatorService for Fake {
    async fn apply_config(
        &self,
        request: Request<ApplyConfigRequest>,
    ) -> Answer<ApplyConfigResponse> {
        let request = request.into_inner();
        let response = ApplyConfigResponse {
            revision: 7,
            changes: vec!["~ services.pay.breaker.open_duration: 30s → 2s".into()],
            applied: !request.validate_only,
            warnings: vec!["1 connected agent is of POP fra1".into()],
        };
        self.asked.lock().applied.push(request);
        Ok(Response::new(response))
    }

    /// Returns revision 6 if requested. Any other request gets the active revision.
    async fn get_config(&self, request: Request<GetConfigRequest>) -> Answer<GetConfigResponse> {
        if request.into_inner().revision == 6 {
            return Ok(Response::new(GetConfigResponse {
                revision: 6,
                yaml: "pops: {before: {}}\n".into(),
                ..GetConfigResponse::default()
            }));
        }
        let change = |revision, source: &str, reason: &str| ConfigChange {
            revision,
            apply_time: at(revision as i64),
            source: source.into(),
            reason: reason.into(),
            summary: "~ services.pay.breaker.open_duration: 30s → 2s".into(),
            replica: if source.starts_with("file:") {
                "cp-1"
            } else {
                ""
            }
            .into(),
            ..ConfigChange::default()
        };
        Ok(Response::new(GetConfigResponse {
            revision: 7,
            yaml: self
                .asked
                .lock()
                .active
                .clone()
                .unwrap_or("pops: {}\n".into()),
            source: "file:/etc/fleet.yaml".into(),
            changes: vec![
                change(7, "file:/etc/fleet.yaml", ""),
                change(6, "ana at 10.0.0.9:51324", "INC-42"),
            ],
            ..GetConfigResponse::default()
        }))
    }

    async fn override_backend(
        &self,
        request: Request<OverrideBackendRequest>,
    ) -> Answer<OverrideBackendResponse> {
        let request = request.into_inner();
        if request.name == "slow/one" {
            return std::future::pending().await;
        }
        let response = OverrideBackendResponse {
            r#override: Some(Override {
                mode: request.mode,
                ..Override::default()
            }),
            version: Some(Version {
                epoch: 1,
                revision: 2,
            }),
        };
        self.asked.lock().overrides.push(request);
        Ok(Response::new(response))
    }

    async fn clear_override(
        &self,
        request: Request<ClearOverrideRequest>,
    ) -> Answer<ClearOverrideResponse> {
        self.asked.lock().cleared.push(request.into_inner());
        Err(Status::failed_precondition("pay/first has no override"))
    }

    async fn drain_region(
        &self,
        request: Request<DrainRegionRequest>,
    ) -> Answer<DrainRegionResponse> {
        let request = request.into_inner();
        if request.region == "mars" {
            return Err(Status::not_found(
                "no region \"mars\": there are first, second",
            ));
        }
        self.asked.lock().drains.push(request);
        Ok(Response::new(DrainRegionResponse {
            services: vec!["pay".into(), "search".into()],
            drain: Some(Drain {
                expire_time: at(600),
                ..Drain::default()
            }),
            warnings: vec!["pay: second takes only 20 % of its requests now".into()],
        }))
    }

    async fn clear_drain(&self, request: Request<ClearDrainRequest>) -> Answer<ClearDrainResponse> {
        self.asked.lock().undrained.push(request.into_inner());
        Ok(Response::new(ClearDrainResponse {
            warnings: Vec::new(),
            services: vec!["pay".into()],
        }))
    }

    async fn approve_plan(
        &self,
        request: Request<ApprovePlanRequest>,
    ) -> Answer<ApprovePlanResponse> {
        self.asked.lock().approved.push(request.into_inner());
        Ok(Response::new(ApprovePlanResponse {
            plan: Some(plan(9)),
        }))
    }

    async fn start_drill(&self, request: Request<StartDrillRequest>) -> Answer<StartDrillResponse> {
        self.asked.lock().drills.push(request.into_inner());
        Ok(Response::new(StartDrillResponse {
            drill: Some(drill(DrillState::Running)),
        }))
    }

    async fn stop_drill(&self, request: Request<StopDrillRequest>) -> Answer<StopDrillResponse> {
        self.asked.lock().stopped.push(request.into_inner());
        Ok(Response::new(StopDrillResponse {
            drill: Some(drill(DrillState::Stopped)),
        }))
    }

    async fn drop_candidate(
        &self,
        request: Request<DropCandidateRequest>,
    ) -> Answer<DropCandidateResponse> {
        self.asked.lock().dropped.push(request.into_inner());
        Ok(Response::new(DropCandidateResponse {}))
    }
}

impl Fake {
    fn change(
        &self,
        request: Request<ChangeConfigRequest>,
        is_dry_run: bool,
    ) -> Answer<ChangeConfigResponse> {
        let request = request.into_inner();
        if request
            .files
            .iter()
            .any(|file| file.text.contains("teleport"))
        {
            let mut details = ErrorDetails::new();
            details.add_bad_request_violation("yaml", "line 1: there are no teleporters");
            return Err(Status::with_error_details(
                tonic::Code::InvalidArgument,
                "the fleet file is wrong",
                details,
            ));
        }
        self.asked.lock().changed.push((request, is_dry_run));
        Ok(Response::new(ChangeConfigResponse {
            revision: 7,
            changes: vec!["~ services.pay.breaker.open_duration: 30s → 2s".into()],
            applied: !is_dry_run,
            file_warnings: vec!["services.pay.gzip has no effect".into()],
            warnings: vec!["1 connected agent is of POP fra1".into()],
            ..Default::default()
        }))
    }
}

#[tonic::async_trait]
impl ConfigService for Fake {
    async fn change_config(
        &self,
        request: Request<ChangeConfigRequest>,
    ) -> Answer<ChangeConfigResponse> {
        self.change(request, false)
    }

    async fn check_config(
        &self,
        request: Request<ChangeConfigRequest>,
    ) -> Answer<ChangeConfigResponse> {
        self.change(request, true)
    }

    async fn revert_config(
        &self,
        request: Request<ChangeConfigRequest>,
    ) -> Answer<ChangeConfigResponse> {
        self.change(request, false)
    }

    async fn list_owners(&self, _: Request<ListOwnersRequest>) -> Answer<ListOwnersResponse> {
        Ok(Response::new(Default::default()))
    }

    async fn get_unrouted(&self, _: Request<GetUnroutedRequest>) -> Answer<Unrouted> {
        Ok(Response::new(Default::default()))
    }

    async fn get_service_settings(
        &self,
        _: Request<GetServiceSettingsRequest>,
    ) -> Answer<ServiceSettings> {
        Ok(Response::new(Default::default()))
    }
}
