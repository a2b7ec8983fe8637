//! Routes calls of the gRPC `AgentService` to the agent streams.

use std::{sync::Arc, task};

use futures_util::future::BoxFuture;
use tonic::{Status, server::NamedService};

use crate::{agent_streams::grpc::connect, plane::Plane};

/// The `AgentService` implementation, in the form that tonic can route to.
#[derive(Clone)]
pub(crate) struct AgentServer(pub Arc<Plane>);

impl NamedService for AgentServer {
    const NAME: &'static str = "rampmeter.v1.AgentService";
}

impl tower::Service<http::Request<tonic::body::Body>> for AgentServer {
    type Response = http::Response<tonic::body::Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> task::Poll<Result<(), !>> {
        task::Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let plane = self.0.clone();
        Box::pin(async move {
            let answer = connect(Arc::clone(&plane), request).await;
            Ok(answer.unwrap_or_else(Status::into_http))
        })
    }
}
