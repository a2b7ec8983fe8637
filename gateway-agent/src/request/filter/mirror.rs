//! The `mirror` filter, which copies a configured fraction of requests to other services. The
//! client does not wait for the copy, and the copy's response is discarded.

use std::{rc::Rc, time::Duration};

use agent_core::admit::shed_order::ShedPositions;
use bytes::Bytes;
use http::Method;
use http_body::Body as _;
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::{Step, Stop};
use crate::{
    request::{
        agent_error::AgentError, attempts, client_request::ClientRequest, context::Context,
        destination::Destination, validate::Invalid,
    },
    serve::client_body::ClientBody,
    telemetry::request_record::RequestRecord,
};

/// The largest request body that is mirrored, in bytes. Requests with a body of unknown length are
/// not mirrored either.
const MAX_BODY_BYTES: u64 = 64 << 10;

/// The maximum number of mirrored requests in flight to one service, per route and core. This
/// limits the connections that a hung service can hold.
const MOST_IN_FLIGHT: usize = 128;

/// The timeout for a mirrored request, needed because its response may be an endless stream.
const LONGEST: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Mirror {
    targets: Box<[Target]>,
    /// Whether requests with any method are copied. A route's `repeatable` does not count, because
    /// the target may share the service's data without sharing its idempotency keys.
    copies_writes: bool,
}

#[derive(Debug)]
struct Target {
    /// The mirror's destination. Each mirrored request in flight holds a clone, so the reference
    /// count also counts those requests.
    destination: Rc<Destination>,
    share: f64,
    positions: ShedPositions,
}

impl Mirror {
    pub(crate) fn new(targets: Vec<(Rc<Destination>, f64)>, copies_writes: bool) -> Option<Self> {
        let target = |(destination, share)| Target {
            destination,
            share,
            positions: ShedPositions::default(),
        };
        (!targets.is_empty()).then(|| Self {
            targets: targets.into_iter().map(target).collect(),
            copies_writes,
        })
    }

    pub(super) fn on_request<'a>(
        &'a self,
        context: &'a Context,
        asked: &'a mut ClientRequest,
    ) -> Step<'a> {
        let length = asked
            .body
            .size_hint()
            .exact()
            .filter(|length| *length <= MAX_BODY_BYTES);
        let is_read = matches!(
            asked.parts.method,
            Method::GET | Method::HEAD | Method::OPTIONS
        );
        let is_copied = (is_read || self.copies_writes)
            && length.is_some()
            && asked.upgrade.is_none()
            && !asked.grpc;
        let is_drawn = |target: &&Target| is_copied && target.positions.next() < target.share;
        let drawn = Vec::from_iter(self.targets.iter().filter(is_drawn));
        if drawn.is_empty() {
            return Step::Done(Ok(()));
        }
        Step::Waits(Box::pin(async move {
            let body = read_body(context, asked).await?;
            for target in drawn {
                let has_room = Rc::strong_count(&target.destination) <= MOST_IN_FLIGHT;
                let Some(counted) = context.core.connections.count_copy().filter(|_| has_room)
                else {
                    continue;
                };
                let mut copy =
                    ClientRequest::of_parts(asked.parts.clone(), ClientBody::whole(body.clone()));
                copy.path.clone_from(&asked.path);
                tokio::task::spawn_local(timeout(
                    LONGEST,
                    send(context.towards(&target.destination), copy, counted),
                ));
            }
            Ok(())
        }))
    }
}

async fn read_body(context: &Context, asked: &mut ClientRequest) -> Result<Bytes, Stop> {
    match timeout(context.limits().body_idle_timeout, asked.body.read_ahead()).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(_)) => {
            Err(AgentError::Invalid(Invalid::Ambiguous("the request body broke off")).into())
        }
        Err(_) => Err(AgentError::BodyStalled.into()),
    }
}

async fn send(context: Context, copy: Box<ClientRequest>, _counted: Rc<()>) {
    if let Ok(response) = attempts::run(&context, copy, &mut RequestRecord::nothing()).await {
        let mut body = response.into_body();
        while let Some(Ok(_)) = body.frame().await {}
    }
}
