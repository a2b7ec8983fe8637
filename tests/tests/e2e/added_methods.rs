//! Tests that a gRPC service can gain methods without breaking implementations of its server trait.

#[allow(clippy::all, unreachable_pub)]
mod generated {
    tonic::include_proto!("added_methods");
}

use tokio_stream::{Once, once};
use tonic::{Code, Request, Response, Status, codegen::BoxStream};

use self::generated::{
    Count,
    counter_client::CounterClient,
    counter_server::{Counter, CounterServer},
};

type Reply<T> = Result<Response<T>, Status>;

const SEVEN: Count = Count { value: 7 };

/// A server that implements only the released methods.
struct Older;

#[tonic::async_trait]
impl Counter for Older {
    type WatchStreamStream = Once<Result<Count, Status>>;

    async fn get(&self, request: Request<Count>) -> Reply<Count> {
        Ok(Response::new(request.into_inner()))
    }

    async fn watch_stream(&self, request: Request<Count>) -> Reply<Self::WatchStreamStream> {
        Ok(Response::new(once(Ok(request.into_inner()))))
    }
}

/// A server that also implements an added method.
struct Newer;

#[tonic::async_trait]
impl Counter for Newer {
    type WatchStreamStream = Once<Result<Count, Status>>;

    async fn get(&self, request: Request<Count>) -> Reply<Count> {
        Ok(Response::new(request.into_inner()))
    }

    async fn watch_stream(&self, request: Request<Count>) -> Reply<Self::WatchStreamStream> {
        Ok(Response::new(once(Ok(request.into_inner()))))
    }

    async fn watch(&self, request: Request<Count>) -> Reply<BoxStream<Count>> {
        Ok(Response::new(Box::pin(once(Ok(request.into_inner())))))
    }
}

#[tokio::test]
async fn an_older_server_serves_the_released_methods() -> Result<(), Status> {
    let mut client = CounterClient::new(CounterServer::new(Older));
    assert_eq!(client.get(SEVEN).await?.into_inner(), SEVEN);
    let mut stream = client.watch_stream(SEVEN).await?.into_inner();
    assert_eq!(stream.message().await?, Some(SEVEN));
    Ok(())
}

#[tokio::test]
async fn an_older_server_responds_to_added_methods_with_unimplemented() {
    let mut client = CounterClient::new(CounterServer::new(Older));
    for (method, error) in [
        ("Reset", client.reset(SEVEN).await.err()),
        ("Upload", client.upload(once(SEVEN)).await.err()),
        ("Watch", client.watch(SEVEN).await.err()),
        ("Exchange", client.exchange(once(SEVEN)).await.err()),
    ] {
        let status = error.expect(method);
        assert_eq!(status.code(), Code::Unimplemented);
        assert_eq!(
            status.message(),
            format!("this server does not implement {method}")
        );
    }
}

#[tokio::test]
async fn a_newer_server_replaces_the_default_body() -> Result<(), Status> {
    let mut client = CounterClient::new(CounterServer::new(Newer));
    let mut stream = client.watch(SEVEN).await?.into_inner();
    assert_eq!(stream.message().await?, Some(SEVEN));
    Ok(())
}
