//! Implements `StreamRuntime`: sends an Envoy its runtime layer whenever the layer changes, and
//! again before it expires.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::Stream;
use prost::Message;
use prost_types::{Any, Struct};
use rampmeter_api::{
    convert::duration,
    envoy::{DiscoveryRequest, DiscoveryResponse, RESOURCE_TYPE, RUNTIME_TYPE, Resource, Runtime},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Caller, Inbound, Role, layer::Layer, node, send, spawn};
use crate::{
    agent_streams::{StreamContext, grpc::Outbound},
    auth, grpc_errors,
    state::sessions::SILENCE,
};

/// How many times an unchanged runtime layer is sent to an Envoy within the layer's time to live,
/// to keep it from expiring. Envoy extends the time to live only when it receives the whole layer
/// again.
const SENT_PER_TTL: u32 = 3;

pub(crate) fn serve(
    ctx: Arc<StreamContext>,
    caller: Caller,
    messages: impl Stream<Item = Result<Bytes, Status>> + Unpin + Send + 'static,
) -> ReceiverStream<Outbound> {
    let inbound = Inbound::new(&ctx, messages);
    spawn(Arc::clone(&ctx), |outbound| {
        run(ctx, caller, inbound, outbound)
    })
}

async fn run(
    ctx: Arc<StreamContext>,
    caller: Caller,
    mut inbound: Inbound<impl Stream<Item = Result<Bytes, Status>> + Unpin>,
    outbound: mpsc::Sender<Outbound>,
) -> Result<!, Status> {
    let first = timeout(SILENCE, inbound.next::<DiscoveryRequest>()).await;
    let first = first
        .map_err(|_| Status::deadline_exceeded("no discovery request was received in time"))??;
    let Ok([name]) = <[String; 1]>::try_from(first.resource_names) else {
        return Err(grpc_errors::invalid(
            "resource_names",
            "must name exactly one runtime layer",
        ));
    };
    let id = node::decode(&ctx.adapters, first.node)?.id;
    let paired = ctx
        .adapters
        .envoys
        .pair(&id, caller.connection(), Role::Runtime);
    let mut layer = paired.0.layer.subscribe();
    let proof = Vec::from_iter(caller.known);
    let revoked = auth::until_ended(&ctx.auth.access, &proof);
    tokio::pin!(revoked);
    for version in 1_u64.. {
        let current = layer.borrow_and_update().clone();
        if let Some(current) = &current {
            send(&outbound, &response(&name, current, version))?;
        }
        let again = current
            .as_ref()
            .and_then(|layer| layer.ttl())
            .map(|ttl| Instant::now() + ttl / SENT_PER_TTL);
        loop {
            tokio::select! {
                biased;
                status = &mut revoked => return Err(status),
                _ = layer.changed() => break,
                () = sleep_until(again.unwrap_or_else(Instant::now)), if again.is_some() => break,
                answer = inbound.next::<DiscoveryRequest>() => {
                    let answer = answer?;
                    if let Some(error) = answer.error_detail {
                        let why: String = error.message.chars().take(200).collect();
                        return Err(Status::failed_precondition(why)).inspect_err(|error| {
                            tracing::warn!(id, error = error.message(), "an Envoy rejected its runtime layer");
                        });
                    }
                    if let Some(layer) = &current && answer.response_nonce == version.to_string() {
                        paired.0.acknowledge(layer);
                    }
                }
            }
        }
    }
    Err(Status::unavailable(
        "the stream has run out of version numbers",
    ))
}

fn response(name: &str, layer: &Layer, version: u64) -> DiscoveryResponse {
    let any = |type_url: &str, value: Vec<u8>| Any {
        type_url: type_url.to_owned(),
        value,
    };
    let fields = layer
        .keys
        .iter()
        .map(|(key, value)| (key.clone(), (*value as f64).into()));
    let runtime = Runtime {
        name: name.to_owned(),
        layer: Some(Struct {
            fields: fields.collect(),
        }),
    };
    let resource = Resource {
        name: name.to_owned(),
        version: version.to_string(),
        ttl: layer.ttl().map(duration),
        resource: Some(any(RUNTIME_TYPE, runtime.encode_to_vec())),
    };

    DiscoveryResponse {
        version_info: version.to_string(),
        nonce: version.to_string(),
        type_url: RUNTIME_TYPE.to_owned(),
        resources: vec![any(RESOURCE_TYPE, resource.encode_to_vec())],
    }
}
