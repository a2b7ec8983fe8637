//! Runs a replica as in production, with its isolation, journal, backups and incidents.

use std::{sync::Arc, time::Duration};

use fleet_rules::Timestamp;
use futures_util::{FutureExt, Stream, StreamExt, future::BoxFuture, stream::BoxStream};
use rampmeter_api::v1::{
    self, operator_service_server::OperatorService, replica_service_server::ReplicaService,
    write_region_service_server::WriteRegionService,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status};

use super::{Replica, connect, process::Process};
use crate::{
    api::services::{operator::Operator, replicas::Replicas, write_regions::WriteRegions},
    plane::Plane,
    serve,
    state::{isolation, known_replicas},
    store::{ReplicaId, Store},
};

/// A simulated replica that runs all tasks of a real one. Dropping it kills the process.
pub struct WholeReplica {
    replica: Replica,
    process: Arc<Process>,
}

impl WholeReplica {
    /// Starts a replica at the given Unix time. The replica reads the fleet file from `store`.
    pub fn start(name: ReplicaId, store: Arc<dyn Store>, unix: Timestamp) -> Self {
        let plane = Arc::new(Plane::new(name, store, "simulated".to_owned()));
        plane.clock.set(unix, Duration::ZERO);
        let process = Arc::<Process>::default();
        for task in serve::all_tasks(&plane, None) {
            process.spawn(task);
        }
        let mut tasks = JoinSet::new();
        tasks.spawn(process.clone().run());
        let replica = Replica {
            plane,
            _tasks: tasks,
        };
        Self { replica, process }
    }

    /// Returns the replica's API, which also responds while the process is frozen.
    pub const fn api(&self) -> &Replica {
        &self.replica
    }

    /// Stops or resumes all tasks, like `SIGSTOP` and `SIGCONT`.
    pub fn set_frozen(&self, is_frozen: bool) {
        self.process.set_frozen(is_frozen);
    }

    /// Does what a replica does between `SIGTERM` and its exit.
    pub async fn shut_down(&self) {
        let plane = &self.replica.plane;
        plane.shutting_down.send_replace(true);
        serve::until_released(plane).await;
        known_replicas::leave(plane.as_ref()).await;
    }

    /// Returns whether the replica decides without the shared store.
    pub fn is_isolated(&self) -> bool {
        isolation::is_isolated(self.replica.plane.as_ref())
    }

    /// Describes what the replica has learned about each backend: how many endpoints are ejected, and how many
    /// kinds of request have moved.
    pub fn learned(&self) -> Vec<String> {
        let plane = &self.replica.plane;
        let fleet = plane.config();
        let backends = fleet.iter().flat_map(|fleet| fleet.backends());
        let describe = |name| {
            format!(
                "{name}: {} ejected, {} moved",
                plane.ejections.count(name),
                plane.moved_kinds.of(name).len()
            )
        };
        backends.map(|(name, ..)| describe(name)).collect()
    }

    /// Serves one `Connect` call from an agent. The returned stream ends when the process is killed.
    pub fn accept(
        &self,
        up: BoxStream<'static, v1::ConnectRequest>,
    ) -> impl Stream<Item = Result<v1::ConnectResponse, Status>> + use<> {
        let (sender, down) = mpsc::unbounded_channel();
        let plane = self.replica.plane.clone();
        let serve = async move {
            let mut messages = match connect(plane, up).await {
                Ok(messages) => messages.boxed(),
                Err(rejection) => futures_util::stream::iter([Err(rejection)]).boxed(),
            };
            while let Some(message) = messages.next().await
                && sender.send(message).is_ok()
            {}
        };
        self.process.spawn(serve.boxed());
        UnboundedReceiverStream::new(down)
    }

    /// Serves one `Survey` call. The result is `None` if the process is killed first.
    pub fn survey(
        &self,
        request: v1::SurveyRequest,
    ) -> impl Future<Output = Option<v1::SurveyResponse>> + use<> {
        let service = Replicas(self.replica.plane.clone());
        let response =
            self.serve(async move { service.survey(Request::new(request)).await }.boxed());
        response.map(|response| response?.ok())
    }

    /// Serves one `MoveWriteRegion` call. The result is `None` if the process is killed first.
    pub fn move_write_region(
        &self,
        request: v1::MoveWriteRegionRequest,
    ) -> impl Future<Output = Option<Result<v1::MoveWriteRegionResponse, Status>>> + use<> {
        let service = WriteRegions(self.replica.plane.clone());
        self.serve(async move { service.move_write_region(Request::new(request)).await }.boxed())
    }

    /// Serves one `DrainRegion` call. The result is `None` if the process is killed first.
    pub fn drain_region(
        &self,
        request: v1::DrainRegionRequest,
    ) -> impl Future<Output = Option<Result<v1::DrainRegionResponse, Status>>> + use<> {
        let service = Operator::new(self.replica.plane.clone());
        self.serve(async move { service.drain_region(Request::new(request)).await }.boxed())
    }

    /// Serves one `ClearDrain` call. The result is `None` if the process is killed first.
    pub fn clear_drain(
        &self,
        request: v1::ClearDrainRequest,
    ) -> impl Future<Output = Option<Result<v1::ClearDrainResponse, Status>>> + use<> {
        let service = Operator::new(self.replica.plane.clone());
        self.serve(async move { service.clear_drain(Request::new(request)).await }.boxed())
    }

    /// Serves one `ApprovePlan` call. The result is `None` if the process is killed first.
    pub fn approve_plan(
        &self,
        request: v1::ApprovePlanRequest,
    ) -> impl Future<Output = Option<Result<v1::ApprovePlanResponse, Status>>> + use<> {
        let service = Operator::new(self.replica.plane.clone());
        self.serve(async move { service.approve_plan(Request::new(request)).await }.boxed())
    }

    /// Runs a call among the tasks of the process, so that it freezes and dies with them.
    fn serve<T: Send + 'static>(
        &self,
        call: BoxFuture<'static, Result<Response<T>, Status>>,
    ) -> impl Future<Output = Option<Result<T, Status>>> + use<T> {
        let (sender, response) = oneshot::channel();
        let serve = async move { drop(sender.send(call.await.map(Response::into_inner))) };
        self.process.spawn(serve.boxed());
        response.map(Result::ok)
    }
}
