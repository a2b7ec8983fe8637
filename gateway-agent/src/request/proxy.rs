//! The main steps of handling a request: route it, run the request filters, get a response from the
//! cache or a backend, and run the response filters.

use std::{panic::AssertUnwindSafe, rc::Rc};

use breaker_core::rollout::Answer;
use fleet_client::admit::service::Service;
use futures_util::FutureExt;
use http::{Method, StatusCode, Version, header};
use response_cache::sharing;

use crate::{
    core::Core,
    request::{
        affinity::pins::NewPins,
        agent_error::AgentError,
        attempts, body,
        body::BoxedResponse,
        cached,
        client_request::{Client, ClientRequest},
        context::Context,
        counting::answer_of,
        deadline::{Deadline, bound_pushback},
        filter::{Notes, Stop},
        max_forwards, path_headers,
        rejection::Rejection,
        routing, upgrade,
    },
    serve::refused::Refused,
    telemetry::request_record::RequestRecord,
};

/// Handles a request and returns its response. A panic fails only this request.
pub(crate) async fn serve(
    core: Rc<Core>,
    client: Rc<Client>,
    asked: Box<ClientRequest>,
) -> BoxedResponse {
    let version = asked.parts.version;
    let grpc = asked.grpc;
    let head = asked.parts.method == Method::HEAD;
    let mut record = RequestRecord::begin(core.telemetry.view(), &client, &asked.parts);
    let mut response = match guarded(handle(&core, client, asked, &mut record)).await {
        Ok(response) => response,
        Err(fault) => reject(&core, None, &fault.into(), grpc, &mut record),
    };
    if version == Version::HTTP_2 {
        // HTTP/2 forbids the `Connection` header. hyper ends the stream instead of closing the
        // connection.
        response.headers_mut().remove(header::CONNECTION);
        if response.status() == StatusCode::UPGRADE_REQUIRED {
            response.headers_mut().remove(header::UPGRADE);
        }
        if head {
            body::take_off(&mut response);
        }
    }
    record.respond(response)
}

/// Builds the error response for a request that the connection handling code rejected before
/// routing. If the request could not be parsed, `refused` describes it for the access log.
pub(crate) fn refuse(
    core: &Core,
    client: &Client,
    asked: &ClientRequest,
    fault: AgentError,
    refused: Option<&Refused>,
) -> BoxedResponse {
    let mut record = RequestRecord::begin(core.telemetry.view(), client, &asked.parts);
    if let Some(refused) = refused {
        record.refused(refused);
    }
    let response = reject(core, None, &fault.into(), asked.grpc, &mut record);
    record.respond(response)
}

/// Builds the agent's error response, counts the error (per service, if the service is known), and
/// records its cause for the access log and tracing.
fn reject(
    core: &Core,
    service: Option<&Service>,
    rejection: &Rejection,
    grpc: bool,
    record: &mut RequestRecord,
) -> BoxedResponse {
    let detail = rejection.fault().and_then(AgentError::cause);
    let text = detail.map_or("", |detail| detail.text);
    match service {
        Some(service) => service.count_error(core.gate.core(), rejection.reason(), text),
        None => core.telemetry.count_error(rejection.reason(), text),
    }
    record.detail(detail);
    record.ours();
    Box::new(rejection.answer(grpc))
}

fn guarded<T>(
    work: impl Future<Output = Result<T, AgentError>>,
) -> impl Future<Output = Result<T, AgentError>> {
    let ended = AssertUnwindSafe(work).catch_unwind();
    ended.map(|ended| {
        ended.unwrap_or_else(|_| {
            tracing::error!("a request handler panicked");
            Err(AgentError::Internal)
        })
    })
}

/// Routes a request, runs its filters and gets its response. Returns an error if the request cannot
/// be routed.
///
/// Backend outcomes are recorded by `Exchange` rather than here, because they must also be recorded
/// when the client disconnects and this future is dropped.
async fn handle(
    core: &Rc<Core>,
    client: Rc<Client>,
    mut asked: Box<ClientRequest>,
    record: &mut RequestRecord,
) -> Result<BoxedResponse, AgentError> {
    let table = core.table();
    let grpc = asked.grpc;
    let routed = routing::route(core, &table, &client, &mut asked);
    let count = |route| {
        table
            .counting
            .begin(core.gate.core(), &client, &asked.parts, route)
    };
    if let Err(AgentError::NoRoute) = routed
        && let Some(counted) = count(None)
    {
        counted.end(Answer::Unrouted);
    }
    let (destination, mut checked) = routed?;
    let counted = count(Some(destination.number));
    record.routed(&destination.service.name, &destination.route);
    let mut context = Context {
        core: core.clone(),
        table: table.clone(),
        client,
        destination,
        split_from: None,
    };
    let mut notes = Notes::default();
    let mut passed = Ok(());
    if context.destination.identity.may_change_route() {
        passed = Box::pin(routing::route_by_identity(
            &mut context,
            &mut asked,
            &mut notes,
            &mut checked,
        ))
        .await;
        record.routed(&context.service().name, &context.destination.route);
    } else if let Some(filters) = &context.destination.filters {
        passed = filters
            .identify(&context, &mut asked, &mut notes, checked.map(drop))
            .await;
    }
    passed = passed.and(checked.map(drop).map_err(Stop::Refuse));
    record.request_id(notes.request_id());
    if context.client.trusted && context.destination.is_beside_guard {
        path_headers::remove(&mut asked.parts.headers);
    }
    if let Some(filters) = context
        .destination
        .filters
        .as_ref()
        .filter(|_| passed.is_ok())
    {
        passed = filters.on_request(&context, &mut asked, &mut notes).await;
        if passed.is_ok()
            && let Some(chosen) = filters.choose_service(&context, &asked)
        {
            record.routed(&chosen.service.name, &chosen.route);
            context.split_from = Some(std::mem::replace(&mut context.destination, chosen));
        }
    }
    if passed.is_ok()
        && let Some(answer) = max_forwards::count_down(&mut asked.parts)
    {
        passed = Err(Stop::Answer(answer));
    }
    let deadline = grpc
        .then(|| Deadline::of(&asked.parts))
        .flatten()
        .map(|deadline| deadline.at);
    let mut is_ours = passed.is_err();
    let answered = match passed {
        Ok(()) => match context
            .service()
            .kept
            .as_ref()
            .filter(|_| asked.upgrade.is_none())
        {
            // Serve the request through the service's response cache. Few services have a cache, so
            // this future is boxed to avoid enlarging the future of every request.
            Some(kept) => Box::pin(cached::run(&context, kept, asked, record))
                .await
                .map(Box::new),
            None => attempts::run(&context, asked, record).await,
        },
        Err(Stop::Answer(answer)) => Ok(answer),
        Err(Stop::Refuse(fault)) => Err(fault.into()),
    };
    is_ours |= answered.is_err();
    let is_refused = answered
        .as_ref()
        .is_err_and(|rejection| rejection.fault().is_none());
    let mut response = answered.unwrap_or_else(|rejection| {
        let mut refusal = reject(core, Some(context.service()), &rejection, grpc, record);
        if let Some(deadline) = deadline {
            bound_pushback(deadline, refusal.headers_mut());
        }
        refusal
    });
    if let Some(counted) = counted {
        counted.end(if is_refused {
            Answer::Refused
        } else {
            answer_of(&response, grpc)
        });
    }
    if is_ours {
        record.ours()
    } else {
        mark_as_passed_on(core, &mut response)
    }
    if context.destination.affinity.is_some()
        && let Some(NewPins(cookie)) = response.extensions_mut().remove()
    {
        notes.set_cookie(cookie);
    }
    let sets_cookie = notes.add_to(response.headers_mut());
    if let Some(filters) = &context.destination.filters {
        filters.on_response(&mut response, notes, is_ours).await;
    }
    if sets_cookie {
        sharing::make_private(response.headers_mut());
    }
    if checked == Ok(true) {
        upgrade::close_after(&mut response);
    }
    Ok(response)
}

#[inline]
fn mark_as_passed_on(core: &Core, response: &mut BoxedResponse) {
    let version = response.version();
    core.via.add_to(response.headers_mut(), version);
    // Relabel a backend's HTTP/1.0 response as HTTP/1.1, because a proxy must send its own HTTP
    // version (RFC 9112 §2.3). hyper then adapts the response to the client's version.
    if version == Version::HTTP_10 {
        *response.version_mut() = Version::HTTP_11;
    }
}

#[cfg(test)]
mod tests {
    use http::Response;

    use super::*;
    use crate::request::body::Body;

    #[tokio::test]
    async fn a_panic_is_an_internal_error_for_that_request_only() {
        async fn bug() -> Result<BoxedResponse, AgentError> {
            Ok("a bug"
                .parse::<u8>()
                .map(|_| Box::new(Response::new(Body::Empty)))
                .expect("a number"))
        }
        let rejection = Rejection::from(guarded(bug()).await.expect_err("it panicked"));
        let response = rejection.answer(false);
        assert_eq!(response.status(), http::StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(response.headers()["x-rampmeter"], "reason=internal");
        let response = rejection.answer(true);
        assert_eq!(response.headers()["grpc-status"], "13");
    }
}
