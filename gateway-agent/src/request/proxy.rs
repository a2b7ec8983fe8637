//! The main steps of handling a request: route it, run the request filters, get a response from the
//! cache or a backend, and run the response filters.

use std::{panic::AssertUnwindSafe, rc::Rc, sync::Arc};

use agent_core::admit::{
    counts::responses::{Counted, Responder},
    service::Service,
};
use fleet_rules::rollout::{Effect, ResponseClass};
use futures_util::FutureExt;
use http::{Method, StatusCode, Version, header};
use response_cache::{kept::ServiceCache, sharing};
use tokio::time::Instant;

use crate::{
    core::{Core, Table},
    request::{
        affinity::pins::NewPins,
        agent_error::{AgentError, OURS},
        attempts, body,
        body::BoxedResponse,
        cached, chain,
        client_request::{Client, ClientRequest},
        context::Context,
        counting,
        deadline::{Deadline, bound_pushback},
        destination::Destination,
        filter::{Notes, Stop},
        gateway, max_forwards, path_headers,
        rejection::Rejection,
        routing::{self, Checked},
        upgrade,
    },
    serve::refused::Refused,
    telemetry::request_record::RequestRecord,
};

/// Handles a request and returns its response. A panic fails only this request.
pub(crate) async fn serve(
    core: Rc<Core>,
    client: Rc<Client>,
    mut asked: Box<ClientRequest>,
) -> BoxedResponse {
    let client = gateway::verify(client, &core.edge.host, &mut asked.parts.headers);
    let version = asked.parts.version;
    let grpc = asked.grpc;
    let head = asked.parts.method == Method::HEAD;
    let mut record = RequestRecord::begin(core.telemetry.view(), &client, &asked.parts);
    core.edge
        .proxy_detector
        .sample(&client, &asked.parts.headers);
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
    // Read the current host file instead of the connection's, because a gateway in front of the
    // agent may keep its connections open for days.
    let status = core.edge.host.load().config.rejection_status;
    Box::new(rejection.answer(status, grpc))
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

/// Takes a request through its phases: routing, the request filters, the cache or a backend, and the
/// response filters. Returns an error if the request cannot be routed.
///
/// The cache and the backend are awaited here, because another `async fn` around them would store
/// its arguments in the future of every request.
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
    let (destination, mut checked, counted) = route(core, &table, &client, &mut asked, record)?;
    let has_error_pages = gateway::has_error_pages(&client, &asked.parts.headers);
    let mut context = Context {
        core: core.clone(),
        table: table.clone(),
        client,
        destination,
        split_from: None,
        delivery: Default::default(),
        hop: None,
        has_signed_baggage: false,
    };
    chain::receive(&mut context, &mut asked.parts);

    let mut notes = Notes::default();
    let filtered = filter_request(&mut context, &mut asked, &mut notes, &mut checked, record).await;
    let deadline = grpc.then(|| Some(Deadline::of(&asked.parts)?.at)).flatten();

    let result = match filtered {
        Ok(()) => match cache_for(&context, &asked) {
            // Few services have a cache, so this future is boxed to avoid enlarging the future of
            // every request.
            Some(cache) => Box::pin(cached::run(&context, cache, asked, record))
                .await
                .map(|response| (Box::new(response), Source::Backend)),
            None => attempts::run(&context, asked, record)
                .await
                .map(|response| (response, Source::Backend)),
        },
        Err(Stop::Answer(response)) => {
            let source = Source::Agent(counting::effect_of(&response));
            Ok((response, source))
        }
        Err(Stop::Refuse(fault)) => Err(fault.into()),
    };
    let (mut response, source) = match result {
        Ok(served) => served,
        Err(rejection) => respond_to_rejection(&context, &rejection, grpc, deadline, record),
    };

    if has_error_pages && source != Source::Backend && response.headers().contains_key(OURS) {
        gateway::redirect_to_error_page(&mut response);
    }
    count_response(&context, counted, &response, source, grpc);
    if let Some(hop) = &context.hop {
        hop.responded(grpc, &*response);
    }
    filter_response(&context, &mut response, source, notes, record).await;
    if checked == Ok(true) {
        upgrade::close_after(&mut response);
    }
    Ok(response)
}

/// Where a response comes from. An [`Effect`] names the setting that made the agent respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// A backend sent the response, either for this request or earlier to the cache.
    Backend,
    /// The agent generated the response, such as a redirect or an error.
    Agent(Option<Effect>),
    /// Admission control rejected the request, for example because a breaker is open.
    Admission(Option<Effect>),
}

/// Finds the request's route, and starts counting the request in the per-route statistics.
#[inline]
fn route<'t>(
    core: &Core,
    table: &'t Table,
    client: &Client,
    asked: &mut ClientRequest,
    record: &mut RequestRecord,
) -> Result<(Rc<Destination>, Checked, Option<Counted<'t>>), AgentError> {
    let routed = routing::route(core, table, client, asked);
    let count = |route| {
        table
            .counting
            .begin(core.gate.core(), client, &asked.parts, route)
    };
    if let Err(AgentError::NoRoute) = routed
        && let Some(mut counted) = count(None)
    {
        let responder = Responder::Agent(Some(Effect::Unrouted));
        counted.responded(StatusCode::NOT_FOUND.as_u16(), responder);
        counted.end(ResponseClass::Unrouted);
    }
    let (destination, checked) = routed?;
    let counted = count(Some(destination.number));
    record.routed(&destination.service.name, &destination.route);
    Ok((destination, checked, counted))
}

/// Identifies the client, runs the remaining request filters and applies a traffic split. Returns an
/// error if the request must not be forwarded.
async fn filter_request(
    context: &mut Context,
    asked: &mut ClientRequest,
    notes: &mut Notes,
    checked: &mut Checked,
    record: &mut RequestRecord,
) -> Result<(), Stop> {
    let identified = if context.destination.identity.may_change_route() {
        let rerouted = Box::pin(routing::route_by_identity(context, asked, notes, checked)).await;
        record.routed(&context.service().name, &context.destination.route);
        rerouted
    } else if let Some(filters) = &context.destination.filters {
        filters
            .identify(context, asked, notes, checked.map(drop))
            .await
    } else {
        Ok(())
    };
    // The access log shows the request ID even if the request stops here.
    record.request_id(notes.request_id());
    identified?;
    (*checked)?;

    if context.client.trusted && context.destination.is_beside_guard {
        path_headers::remove(&mut asked.parts.headers);
    }
    if let Some(filters) = &context.destination.filters {
        filters.on_request(context, asked, notes).await?;
        if let Some(chosen) = filters.choose_service(context, asked) {
            record.routed(&chosen.service.name, &chosen.route);
            context.split_from = Some(std::mem::replace(&mut context.destination, chosen));
        }
    }
    match max_forwards::count_down(&mut asked.parts) {
        Some(response) => Err(Stop::Answer(response)),
        None => Ok(()),
    }
}

/// Returns the service's response cache, unless the request offers to switch protocols.
#[inline]
fn cache_for<'c>(context: &'c Context, asked: &ClientRequest) -> Option<&'c Arc<ServiceCache>> {
    let cache = context.service().kept.as_ref();
    cache.filter(|_| asked.upgrade.is_none())
}

/// Builds the error response for a routed request. `deadline` is the deadline of a gRPC call.
fn respond_to_rejection(
    context: &Context,
    rejection: &Rejection,
    grpc: bool,
    deadline: Option<Instant>,
    record: &mut RequestRecord,
) -> (BoxedResponse, Source) {
    let mut response = reject(
        &context.core,
        Some(context.service()),
        rejection,
        grpc,
        record,
    );
    if let Some(deadline) = deadline {
        bound_pushback(deadline, response.headers_mut());
    }
    // A call that outlasts its client's deadline would have done so with any fleet file.
    let is_in_time = |_: &Effect| deadline.is_none_or(|deadline| Instant::now() < deadline);
    let effect = rejection.effect().filter(is_in_time);
    match rejection.fault() {
        Some(_) => (response, Source::Agent(effect)),
        None => (response, Source::Admission(effect)),
    }
}

/// Adds the request's outcome to the per-route statistics.
#[inline]
fn count_response(
    context: &Context,
    counted: Option<Counted<'_>>,
    response: &BoxedResponse,
    source: Source,
    grpc: bool,
) {
    if let Some(mut counted) = counted {
        let responder = match source {
            Source::Backend => Responder::Backend,
            Source::Agent(effect) | Source::Admission(effect) => Responder::Agent(effect),
        };
        counted.responded(response.status().as_u16(), responder);
        match source {
            Source::Admission(_) => counted.end(ResponseClass::Refused),
            Source::Backend | Source::Agent(_) => {
                counting::count(counted, response, grpc, context.delivery.get());
            }
        }
    }
}

/// Adds the agent's headers and cookies to the response, and runs the response filters.
async fn filter_response(
    context: &Context,
    response: &mut BoxedResponse,
    source: Source,
    mut notes: Notes,
    record: &mut RequestRecord,
) {
    match source {
        Source::Backend => mark_as_passed_on(context, response),
        Source::Agent(_) | Source::Admission(_) => record.ours(),
    }
    if context.destination.affinity.is_some()
        && let Some(NewPins(cookie)) = response.extensions_mut().remove()
    {
        notes.set_cookie(cookie);
    }
    let sets_cookie = notes.add_to(response.headers_mut());
    if let Some(filters) = &context.destination.filters {
        filters
            .on_response(response, notes, source != Source::Backend)
            .await;
    }
    if sets_cookie {
        sharing::make_private(response.headers_mut());
    }
}

#[inline]
fn mark_as_passed_on(context: &Context, response: &mut BoxedResponse) {
    let version = response.version();
    if !context.client.is_gateway {
        context.core.via.add_to(response.headers_mut(), version);
    }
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
        let response = rejection.answer(Default::default(), false);
        assert_eq!(response.status(), http::StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(response.headers()["x-rampmeter"], "reason=internal");
        let response = rejection.answer(Default::default(), true);
        assert_eq!(response.headers()["grpc-status"], "13");
    }
}
