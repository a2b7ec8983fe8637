//! The steps of one request, from its header to the answer's.

use std::{borrow::Cow, panic::AssertUnwindSafe, rc::Rc};

use futures_util::FutureExt;
use http::{Method, StatusCode, Version, header, request::Parts};
use http_body::Body as _;

use crate::{
    admit::service::Service,
    core::{Core, Table},
    request::{
        agent_error::AgentError,
        attempts,
        body::{self, BoxedResponse},
        cached,
        client_request::{Client, ClientRequest},
        cors::Reader,
        max_forwards, path,
        rejection::Rejection,
        router::Destination,
        upgrade::{self, Offer},
        validate::{self, Invalid},
    },
    serve::{client_body::ClientBody, refused::Refused},
    telemetry::request_record::RequestRecord,
};

/// Answers a request. A panic fails only this request.
pub(crate) async fn serve(
    core: Rc<Core>,
    client: Rc<Client>,
    asked: Box<ClientRequest>,
) -> BoxedResponse {
    let (version, grpc) = (asked.parts.version, asked.grpc);
    let head = asked.parts.method == Method::HEAD;
    let mut record = RequestRecord::begin(core.telemetry.view(), &client, &asked.parts);
    let mut reader = None;
    let handled = handle(&core, &client, asked, (&mut record, &mut reader));
    let count_panic = || {
        core.telemetry
            .count_error(AgentError::Internal.reason(), "");
    };
    let mut response = match guarded(handled, count_panic).await {
        Ok(response) => record.respond(false, response),
        Err(rejection) => reject(record, &rejection, grpc, reader),
    };
    if version == Version::HTTP_2 {
        // HTTP/2 has no such field; hyper ends the stream.
        response.headers_mut().remove(header::CONNECTION);
        if response.status() == StatusCode::UPGRADE_REQUIRED {
            response.headers_mut().remove(header::UPGRADE);
        }
        if head {
            body::take_off(&mut response);
        }
    }
    response
}

/// Answers a request that its connection refused; `refused` describes it if it was not parsed.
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
    let rejection = Rejection::Error(fault);
    count(core, None, &mut record, &rejection);
    reject(record, &rejection, asked.grpc, None)
}

/// Makes the agent's own answer, readable for `reader`.
fn reject(
    record: RequestRecord,
    rejection: &Rejection,
    grpc: bool,
    reader: Option<Box<Reader>>,
) -> BoxedResponse {
    let mut answer = Box::new(rejection.answer(grpc));
    if let Some(reader) = reader {
        reader.may_read(&mut answer);
    }
    record.respond(true, answer)
}

/// Counts the agent's own answer, by service if it is known, and logs its cause.
fn count(
    core: &Core,
    service: Option<&Service>,
    record: &mut RequestRecord,
    rejection: &Rejection,
) {
    let detail = rejection.fault().and_then(AgentError::cause);
    let text = detail.map_or("", |detail| detail.text);
    match service {
        Some(service) => service.count_error(core.gate.core(), rejection.reason(), text),
        None => core.telemetry.count_error(rejection.reason(), text),
    }
    record.detail(detail);
}

fn guarded<T>(
    work: impl Future<Output = Result<T, Rejection>>,
    count_panic: impl FnOnce(),
) -> impl Future<Output = Result<T, Rejection>> {
    let ended = AssertUnwindSafe(work).catch_unwind();
    ended.map(|ended| {
        ended.unwrap_or_else(|_| {
            tracing::error!("a request panicked");
            count_panic();
            Err(Rejection::Error(AgentError::Internal))
        })
    })
}

/// The steps of a request. Outcomes are recorded by the exchange, as that must also happen when
/// the client is gone and this future was dropped.
async fn handle(
    core: &Rc<Core>,
    client: &Rc<Client>,
    mut asked: Box<ClientRequest>,
    (record, reader): (&mut RequestRecord, &mut Option<Box<Reader>>),
) -> Result<BoxedResponse, Rejection> {
    let table = core.table();
    let grpc = asked.grpc;
    let placed = place((core, &table), client, &mut asked, (record, reader));
    let (destination, last) = placed.map_err(|(destination, fault)| {
        let service = destination.map(|destination| &*destination.service);
        let rejection = Rejection::Error(fault);
        count(core, service, record, &rejection);
        rejection
    })?;
    if let Some(answer) = max_forwards::count_down(&mut asked.parts) {
        record.ours();
        return Ok(answer);
    }
    // Use the cache if the service has one. Boxed, as few services do.
    let kept = destination.service.kept.as_ref();
    let mut answered = if let Some(kept) = kept.filter(|_| asked.upgrade.is_none()) {
        let way = cached::ForwardContext {
            core: core.clone(),
            table: table.clone(),
            destination: destination.clone(),
            client: client.clone(),
            kept: kept.clone(),
        };
        let answered = Box::pin(cached::run(way, asked, record)).await;
        answered.map(Box::new)
    } else {
        // Admit, pick, forward, retry.
        attempts::run(core, &table, destination, client, asked, record).await
    };
    if let Ok(response) = &mut answered {
        let version = response.version();
        core.via.add_to(response.headers_mut(), version);
        // The version is each hop's own (RFC 9112 §2.3); hyper knows the client's.
        if version == Version::HTTP_10 {
            *response.version_mut() = Version::HTTP_11;
        }
    }
    if let Err(rejection) = &answered {
        count(core, Some(&destination.service), record, rejection);
    }
    match last {
        false => answered,
        true => Ok(upgrade::close_after(answered, grpc, record)),
    }
}

/// Where a request would have gone, if that was found, and why it does not.
type Misplaced<'t> = (Option<&'t Rc<Destination>>, AgentError);

/// Normalises a request and finds its route, or refuses it. Also returns whether it is the last
/// on its connection. Not an `async fn`, whose locals would enlarge every request's future.
fn place<'t>(
    (core, table): (&Core, &'t Table),
    client: &Client,
    asked: &mut ClientRequest,
    (record, reader): (&mut RequestRecord, &mut Option<Box<Reader>>),
) -> Result<(&'t Rc<Destination>, bool), Misplaced<'t>> {
    let ClientRequest { parts, body, .. } = asked;
    upgrade::translate(parts);
    // Normalise and refuse.
    let target = validate::inspect(parts, &client.host.limits);
    let target = target.map_err(|unfit| (None, AgentError::Invalid(unfit)))?;
    if core.via.is_in(&parts.headers) {
        return Err((None, AgentError::Loop));
    }
    // Route.
    let merged = path::merged(&target.path);
    let route = |path: &str| {
        let router = &table.router;
        router.route(&target.host, path, &parts.method, &parts.headers)
    };
    let destination = route(&merged);
    let none = match table.is_configured() {
        true => AgentError::NoRoute,
        false => AgentError::Unconfigured,
    };
    let destination = destination.ok_or((None, none))?;
    record.routed(&destination.service.name, &destination.route);
    let cors = destination.cors.as_deref();
    *reader = cors.and_then(|cors| Reader::of(cors, parts));
    if destination.as_it_came && merged != parts.uri.path() {
        let leads_here = |path: &str| route(path).is_some_and(|to| Rc::ptr_eq(to, destination));
        check_as_it_came(parts.uri.path(), leads_here)
            .map_err(|fault| (Some(destination), fault))?;
    }
    let fits = fit(destination, parts, body, target.path);
    let (path, offer) = fits.map_err(|fault| (Some(destination), fault))?;
    asked.path = path;
    let last = offer.is_last_on_its_connection();
    asked.upgrade = offer.accepted();
    Ok((destination, last))
}

/// Checks the service's limits. Returns the backend's path if it differs, and the accepted
/// upgrade.
fn fit(
    destination: &Destination,
    parts: &Parts,
    body: &ClientBody,
    normal: Cow<'_, str>,
) -> Result<(Option<String>, Offer), AgentError> {
    check_declared_length(destination, body)?;
    let offer = Offer::of(parts, body.is_end_stream(), &destination.upgrades)?;
    let path = match normal {
        Cow::Owned(path) if !destination.as_it_came && path != parts.uri.path() => Some(path),
        _ => None,
    };
    Ok((path, offer))
}

/// An unchanged path must match this route however the backend treats `..` and repeated
/// slashes.
fn check_as_it_came(path: &str, leads_here: impl Fn(&str) -> bool) -> Result<(), AgentError> {
    let stays = |path: String| {
        leads_here(&path) && path::normalise(&path).is_ok_and(|resolved| leads_here(&resolved))
    };
    match path::unresolved(path).is_ok_and(stays) {
        true => Ok(()),
        false => {
            let why = "the path may lead out of its route, which passes it as it came";
            Err(AgentError::Invalid(Invalid::Ambiguous(why)))
        }
    }
}

/// Refuses a body with too large a length before it is forwarded.
fn check_declared_length(destination: &Destination, body: &ClientBody) -> Result<(), AgentError> {
    let declared = body.size_hint().lower();
    match destination.max_request_bytes {
        Some(allowed) if declared > allowed => Err(AgentError::BodyTooLarge),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::body::Body;
    use http::Response;

    #[tokio::test]
    async fn a_panic_is_an_internal_error_for_that_request_only() {
        async fn bug() -> Result<BoxedResponse, Rejection> {
            Ok("a bug"
                .parse::<u8>()
                .map(|_| Box::new(Response::new(Body::Empty)))
                .expect("a number"))
        }
        let rejection = guarded(bug(), || {}).await.expect_err("it panicked");
        let response = rejection.answer(false);
        assert_eq!(response.status(), http::StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(response.headers()["x-rampmeter"], "reason=internal");
        let response = rejection.answer(true);
        assert_eq!(response.headers()["grpc-status"], "13");
    }
}
