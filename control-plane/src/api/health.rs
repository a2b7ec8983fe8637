//! Implements the gRPC health service. While the store is unreachable, only the services that work
//! without it report SERVING.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};
use tonic_health::{
    ServingStatus,
    pb::{
        HealthCheckRequest, HealthCheckResponse,
        health_check_response::ServingStatus as WireStatus, health_server,
    },
    server::{HealthReporter, HealthService},
};

use crate::{plane::Plane, state::shutdown::until_set};

/// A wrapper around tonic's health service that changes its `Watch` call in two ways. The stream
/// ends at shutdown, and for an unknown service it stays open instead of failing.
pub(crate) struct Health {
    plane: Arc<Plane>,
    statuses: HealthService,
}

impl Health {
    pub(crate) fn new(plane: Arc<Plane>, reporter: HealthReporter) -> Self {
        let statuses = HealthService::from_health_reporter(reporter);
        Self { plane, statuses }
    }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        self.statuses.check(request).await
    }

    type WatchStream = ReceiverStream<Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let mut statuses = match self.statuses.watch(request).await {
            Ok(known) => known.into_inner().boxed(),
            Err(status) if status.code() == Code::NotFound => {
                stream::iter([Ok(response(WireStatus::ServiceUnknown))]).boxed()
            }
            Err(status) => return Err(status),
        };
        let (sender, receiver) = mpsc::channel(1);
        let plane = self.plane.clone();
        tokio::spawn(async move {
            loop {
                let (status, last) = tokio::select! {
                    Some(status) = statuses.next() => (status, false),
                    () = until_set(&plane.shutting_down) => (Ok(response(WireStatus::NotServing)), true),
                    () = sender.closed() => return,
                };
                if sender.send(status).await.is_err() || last {
                    return;
                }
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

fn response(status: WireStatus) -> HealthCheckResponse {
    HealthCheckResponse {
        status: status.into(),
    }
}

/// Updates the health status of each gRPC service whenever the store becomes reachable or
/// unreachable. Runs until the process shuts down.
pub async fn run(plane: Arc<Plane>, reporter: HealthReporter) {
    let mut store_up = plane.store_up.subscribe();
    let mut status = plane.replica_status.subscribe();
    loop {
        let up = *store_up.borrow_and_update();
        let operators = if up && !status.borrow_and_update().superseded {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        let statuses = [
            ("", ServingStatus::Serving),
            ("rampmeter.v1.AgentService", ServingStatus::Serving),
            ("rampmeter.v1.FleetService", ServingStatus::Serving),
            // Clients prefer a replica whose changes reach the whole fleet.
            ("rampmeter.v1.OperatorService", operators),
        ];
        for (service, status) in statuses {
            reporter.set_service_status(service, status).await;
        }
        tokio::select! {
            _ = store_up.changed() => {}
            _ = status.changed() => {}
            () = until_set(&plane.shutting_down) => break,
        }
    }
    for service in [
        "",
        "rampmeter.v1.AgentService",
        "rampmeter.v1.FleetService",
        "rampmeter.v1.OperatorService",
    ] {
        reporter
            .set_service_status(service, ServingStatus::NotServing)
            .await;
    }
}
