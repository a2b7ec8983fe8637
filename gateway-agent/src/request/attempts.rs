//! Takes a routed request to a backend: admits the request, picks an endpoint, forwards it, and
//! retries where that is safe.

use std::rc::Rc;

use agent_core::{
    admit::{counts::responses::Delivery, permit::Permit, rejection::RejectionReason},
    clock, load_report,
};
use fleet_config::{Scheme, Timeouts};
use fleet_rules::Version;
use futures_util::future::LocalBoxFuture;
use http::{HeaderValue, Request, StatusCode, Uri, header, request::Parts};
use hyper::{ext::Protocol, upgrade::OnUpgrade};

use crate::{
    backend::{
        forward::{self, Attempt, Call},
        pool::Pool,
        replay_body::Retention,
        send::retention,
        upload::{BodyPace, Upload},
    },
    core::Upstream,
    in_place::in_place,
    request::{
        affinity::pins::NewPins,
        agent_error::AgentError,
        body::BoxedResponse,
        client_request::ClientRequest,
        context::Context,
        deadline::Deadline,
        drill,
        endpoint_slot::Eligible,
        filter::split,
        framed, headers, hints,
        rejection::Rejection,
        retries::Attempts,
        rewrite::{self, ClientOrigin, Renamed},
        trip::Trip,
        upgrade::Upgrade,
        validate::Invalid,
    },
    serve::client_body::ClientBody,
    telemetry::request_record::RequestRecord,
};

/// Counts the request against the service's quota, chooses a region whose backend admits it,
/// forwards it there, and returns the response.
pub(crate) async fn run(
    context: &Context,
    asked: Box<ClientRequest>,
    record: &mut RequestRecord,
) -> Result<BoxedResponse, Rejection> {
    if context.destination.is_split {
        return Box::pin(split::run(context, asked, record)).await;
    }
    let deadline = Deadline::of_request(&asked);
    let trip = Trip::new(context, &asked, deadline.as_deref());
    let now = clock::instant();
    context
        .core
        .gate
        .pay_quota(context.service(), &trip.info, now)?;
    let permit = match trip.admit(now) {
        Ok(permit) => permit,
        Err(denied) => trip.wait_or_refuse(denied, &asked).await?,
    };
    forward(&trip, permit, asked, record).await
}

/// Forwards an admitted request, retrying if allowed, and returns the response.
pub(crate) async fn forward(
    trip: &Trip<'_>,
    permit: Permit,
    asked: Box<ClientRequest>,
    record: &mut RequestRecord,
) -> Result<BoxedResponse, Rejection> {
    let (permit, picked) = if permit.needs_endpoint_slot() {
        let (permit, picked) = Box::pin(pick_free_endpoint(trip, permit, &asked.parts)).await?;
        (permit, Some(picked))
    } else {
        (permit, None)
    };
    let Begun {
        attempt,
        upstream,
        pool,
        decision,
        renamed,
        origin,
        pins,
    } = begin(trip, permit, picked, asked, record)?;
    let mut attempt = attempt.await;
    if let Some(renamed) = &renamed {
        renamed.answered(&mut attempt.answer, (upstream, &pool));
    }
    record.attempted(&attempt.answer);
    upstream.note_answer(trip, &pool, &attempt.answer);
    if let (Some(pins), Ok(answer)) = (pins, &mut attempt.answer) {
        answer.extensions_mut().insert(*pins);
    }
    let mut answer = if attempt.again.is_some() {
        trip.delivery.set(Delivery::Retried);
        // Retries are rare, so their future is boxed to keep the common path's future small.
        let attempts = Attempts::new(trip, upstream, pool);
        Box::pin(attempts.go_on(attempt, decision, renamed.as_deref(), record)).await?
    } else {
        conclude(trip, attempt.answer, upstream, decision)?
    };
    if answer.status().is_redirection() {
        origin.correct(answer.headers_mut(), trip.service());
    }
    Ok(answer)
}

/// The first attempt to send a request to a backend, with the state needed to handle the response.
struct Begun<'a> {
    attempt: LocalBoxFuture<'a, Attempt>,
    upstream: &'a Upstream,
    pool: Rc<Pool>,
    decision: Version,
    /// The state for rewriting the host and path for each backend. `None` if all backends get the
    /// client's host and path unchanged.
    renamed: Option<Box<Renamed>>,
    origin: ClientOrigin,
    pins: Option<Box<NewPins>>,
}

/// Picks an endpoint for an admitted request, builds the backend request and starts the first
/// attempt to send it.
///
/// This is deliberately not an `async fn`, because it never waits. As an `async fn`, its local
/// variables would enlarge every request's future, which hyper copies in memory.
fn begin<'a>(
    trip: &'a Trip<'a>,
    permit: Permit,
    picked: Option<Picked>,
    mut asked: Box<ClientRequest>,
    record: &mut RequestRecord,
) -> Result<Begun<'a>, Rejection> {
    if let Some(moved) = permit.moved_from
        && let Some(from) = trip.table.upstream(moved.backend)
    {
        record.moved(&from.name, moved.reason);
    }
    let preferred = trip.service().home(&trip.info);
    if preferred.is_some_and(|backend| backend.index != permit.backend()) {
        trip.delivery.set(Delivery::Moved);
    }
    let upstream = trip.table.upstream(permit.backend());
    let upstream = upstream.ok_or(AgentError::Internal)?;
    let decision = permit.version();
    let Some((pool, pins)) = picked.or_else(|| pick_endpoint(trip, upstream, &asked.parts)) else {
        permit.withdraw(RejectionReason::Limit);
        return Err(Rejection::ErrorAt(
            AgentError::NoEndpoints,
            upstream.name.clone(),
            decision,
        ));
    };
    // An upgrade request is never retried, because the backend may have acted on it.
    let upgrade = asked.upgrade.take();
    let retries = upstream.retries.as_deref().filter(|_| upgrade.is_none());
    if let Some(retries) = retries {
        retries.request(trip.core.second());
    }
    let call = trip.call(upstream, retries, 0, &[]);
    let http2 = trip.grpc || (upstream.http2 && upgrade.is_none());
    let http2 = http2.then(|| pool.endpoint().scheme);
    let (mut request, origin) = build_request(call, upstream, &pool, http2, asked)?;
    record.uploads(request.body().progress());
    let destination = &trip.destination;
    let mut renamed = None;
    if let Some(filters) = &destination.filters {
        filters.on_attempt(&mut request)?;
    }
    if destination.renames {
        let rewrite = destination.filters.as_ref().and_then(|all| all.rewrite());
        renamed = Renamed::new(&request, origin.clone(), rewrite.cloned());
    }
    if let Some(renamed) = &renamed {
        renamed.ask(&mut request, (upstream, &pool))?;
    }
    let timeouts = timeouts(trip, &permit, &mut request);
    let at = (upstream, pool.clone());
    Ok(Begun {
        attempt: send(permit, at, timeouts, (request, upgrade), call, record),
        upstream,
        pool,
        decision,
        renamed,
        origin,
        pins,
    })
}

/// An endpoint, with the affinity cookies that keep the client there.
type Picked = (Rc<Pool>, Option<Box<NewPins>>);

/// Picks the endpoint for a request, in this order of preference:
/// 1. An endpoint with a connection that is reserved for this client (NTLM or Negotiate).
/// 2. The endpoint that session affinity selects.
/// 3. An endpoint that this agent is to test.
/// 4. The less loaded of two random endpoints.
#[inline]
fn pick_endpoint(trip: &Trip<'_>, upstream: &Upstream, request: &Parts) -> Option<Picked> {
    pinned_endpoint(trip, upstream, request).or_else(|| {
        let endpoints = &upstream.endpoints;
        let trial = trip.pick_test(endpoints, |_| true);
        Some((
            trial.or_else(|| endpoints.pick(trip.work, trip.core.dice.roll()))?,
            None,
        ))
    })
}

/// Picks an endpoint like [`pick_endpoint`], and takes one of its slots under
/// `limits.endpoint_concurrency`.
async fn pick_free_endpoint(
    trip: &Trip<'_>,
    permit: Permit,
    request: &Parts,
) -> Result<(Permit, Picked), Rejection> {
    let upstream = trip.table.upstream(permit.backend());
    let upstream = upstream.ok_or(AgentError::Internal)?;
    let (pinned, pins) = pinned_endpoint(trip, upstream, request).unzip();
    let eligible = pinned
        .as_ref()
        .map_or(Eligible::AllBut(&[]), Eligible::Only);
    let (permit, pool) = trip.endpoint_slot(permit, upstream, eligible).await?;
    Ok((permit, (pool, pins.flatten())))
}

/// Returns the endpoint that a reserved connection or session affinity prescribes, if any.
#[inline]
fn pinned_endpoint(trip: &Trip<'_>, upstream: &Upstream, request: &Parts) -> Option<Picked> {
    let endpoints = &upstream.endpoints;
    let by_affinity = || {
        let affinity = trip.destination.affinity.as_ref()?;
        affinity.pick(&trip.client, &request.headers, upstream)
    };
    let own = trip.tie.and_then(|tie| endpoints.pick_own(tie));
    own.map(|pool| (pool, None)).or_else(by_affinity)
}

/// Builds the request for the backend, with the routed path and sanitised headers. Also returns the
/// scheme and host that the client requested. `http2` holds the endpoint's scheme if the request is
/// sent over HTTP/2.
#[inline]
fn build_request(
    call: Call<'_>,
    upstream: &Upstream,
    pool: &Pool,
    http2: Option<Scheme>,
    asked: Box<ClientRequest>,
) -> Result<(Box<Request<Upload>>, ClientOrigin), AgentError> {
    let ClientRequest {
        mut parts,
        body,
        path,
        hints,
        ..
    } = *asked;
    let trip = call.trip;
    let body = upload(trip, body, retention(http2.is_some(), call));
    let (host, is_sent) = client_host(&parts, pool);
    let scheme = trip.client.scheme_of(&parts.headers);
    let is_cleaned = headers::prepare_request(&mut parts.headers, &trip.client, &host);
    if !trip.client.is_gateway {
        trip.core.via.add_to(&mut parts.headers, parts.version);
    }
    if upstream.keeps_case {
        // hyper stores the original case of header names in a private extension, so the extensions
        // cannot all be cleared.
        parts.extensions.remove::<OnUpgrade>();
        parts.extensions.remove::<Protocol>();
    } else {
        parts.extensions.clear();
    }
    if path.is_some() || http2.is_some() || parts.uri.authority().is_some() {
        let uri = upstream_uri(
            &parts.uri,
            path.as_deref(),
            http2.map(|scheme| (scheme, &host)),
        );
        parts.uri = uri.ok_or(AgentError::Internal)?;
    }
    match http2 {
        Some(_) => as_http2(&mut parts)?,
        None => as_http1(&mut parts, &body, (is_cleaned || !is_sent).then_some(&host)),
    }
    if upstream.reports_load {
        load_report::ask(&mut parts.headers);
    }
    let mut request = Box::new(Request::from_parts(parts, body));
    if let Some(client) = hints.filter(|_| http2.is_none()) {
        hints::pass_on(&mut request, client);
    }
    Ok((request, ClientOrigin { host, scheme }))
}

/// Wraps the client's body for sending to a backend. If `retention` is set, the body is buffered
/// for a retry.
#[inline]
fn upload(trip: &Trip<'_>, body: ClientBody, retention: Option<Retention>) -> Upload {
    let limits = trip.limits();
    let most = trip.destination.max_request_bytes;
    // A gRPC stream may pause in either direction, so its request body gets the stream idle
    // timeout.
    let pace = if trip.grpc {
        BodyPace {
            idle: limits.stream_idle_timeout,
            trickle: None,
        }
    } else {
        BodyPace {
            idle: limits.body_idle_timeout,
            trickle: Some(limits.body_idle_timeout),
        }
    };
    match retention {
        Some(retention) => Upload::kept(body, most, pace, retention),
        None => Upload::new(body, most, pace),
    }
}

/// Returns the timeouts for the first attempt to send a request. If the client set a gRPC deadline,
/// the timeouts are capped at it, and the deadline is passed on to the backend.
#[inline]
fn timeouts(trip: &Trip<'_>, permit: &Permit, request: &mut Request<Upload>) -> Timeouts {
    let timeouts = patience(trip.timeouts(), trip.grpc, permit);
    let Some(deadline) = trip.deadline else {
        return timeouts;
    };
    if !permit.is_long_poll() {
        permit.shard.waits.deadline(deadline.left());
    }
    deadline.pass_on(request.headers_mut());
    deadline.bound(timeouts)
}

/// Returns the timeouts for one attempt to send a request. gRPC calls get longer timeouts, because
/// they may be streams. The exception is a trial request that tests a half-open breaker: it must
/// finish before the control plane's permission to send it expires.
pub(crate) fn patience(timeouts: Timeouts, grpc: bool, permit: &Permit) -> Timeouts {
    if grpc && !permit.is_trial() {
        timeouts.of_call()
    } else {
        timeouts
    }
}

/// Starts one attempt to send a request to an endpoint. The returned future is boxed to keep the
/// request's own future small: hyper moves that future, and moving kilobytes per request has a
/// measurable cost.
pub(crate) fn send<'a>(
    permit: Permit,
    (upstream, pool): (&Upstream, Rc<Pool>),
    timeouts: Timeouts,
    (mut request, upgrade): (Box<Request<Upload>>, Option<Box<Upgrade>>),
    call: Call<'a>,
    record: &mut RequestRecord,
) -> LocalBoxFuture<'a, Attempt> {
    super::chain::pass_on(call.trip, &pool, &mut request);
    let at = (&upstream.name, pool.endpoint());
    record.attempt(at, permit.version(), &mut request);
    match (permit.fault(), upgrade) {
        (None, None) => in_place(|| forward::forward(permit, pool, timeouts, request, call)),
        (None, Some(upgrade)) => Box::pin(upgrade.forward(permit, pool, timeouts, request, call)),
        (Some(fault), upgrade) => {
            let sent = (request, upgrade);
            Box::pin(drill::rehearse(permit, fault, pool, timeouts, sent, call))
        }
    }
}

/// Converts the result of the last attempt into the result of the request. If the agent's own retry
/// may have caused a 409, the status is changed to 504.
///
/// A server responds to a retry with 409 if it is still processing an earlier attempt with the same
/// `Idempotency-Key`. The client would treat the 409 as a final rejection, although the earlier
/// attempt may still succeed. A 504 correctly says that the outcome is unknown.
pub(crate) fn conclude(
    trip: &Trip<'_>,
    answer: Result<BoxedResponse, AgentError>,
    upstream: &Upstream,
    decision: Version,
) -> Result<BoxedResponse, Rejection> {
    let answer = match answer {
        Ok(response)
            if response.status() == StatusCode::CONFLICT && trip.may_conflict_with_itself() =>
        {
            Err(AgentError::Timeout)
        }
        answer => answer,
    };
    answer.map_err(|fault| Rejection::ErrorAt(fault, upstream.name.clone(), decision))
}

/// Returns the host to send to the backend, and a flag that says whether the `Host` header already
/// has this value. The host is the one that the client requested, or the endpoint's own if the
/// client's is missing or empty.
fn client_host(parts: &Parts, pool: &Pool) -> (HeaderValue, bool) {
    let target = parts.uri.authority();
    let target = target.and_then(|target| HeaderValue::from_str(target.as_str()).ok());
    let is_sent = target.is_none();
    let host = target.or_else(|| parts.headers.get(header::HOST).cloned());
    match host.filter(|host| !host.is_empty()) {
        Some(host) => (host, is_sent),
        None => (pool.authority.clone(), false),
    }
}

fn as_http2(parts: &mut Parts) -> Result<(), AgentError> {
    if parts.headers.contains_key(header::TRANSFER_ENCODING) {
        let why = "HTTP/2, which this backend speaks, has no transfer codings";
        return Err(AgentError::Invalid(Invalid::Ambiguous(why)));
    }
    parts.version = http::Version::HTTP_2;
    parts.headers.remove(header::HOST);
    parts.headers.remove(header::CONNECTION);
    Ok(())
}

/// Converts a request to HTTP/1.1 for sending to a backend. If `host` is given, it replaces the
/// `Host` header.
#[inline]
fn as_http1(parts: &mut Parts, body: &Upload, host: Option<&HeaderValue>) {
    if parts.version == http::Version::HTTP_2 {
        headers::join_cookies(&mut parts.headers);
    }
    parts.version = http::Version::HTTP_11;
    if let Some(host) = host {
        parts.headers.insert(header::HOST, host.clone());
    }
    framed::say_length(&parts.method, &mut parts.headers, body);
}

/// Builds the URI for the backend from the routed path and the original query. The URI is absolute
/// for HTTP/2.
fn upstream_uri(
    uri: &Uri,
    path: Option<&str>,
    authority: Option<(Scheme, &HeaderValue)>,
) -> Option<Uri> {
    let path = match (path, uri.query()) {
        (None, _) => uri.path_and_query()?.clone(),
        (Some(path), None) => path.try_into().ok()?,
        (Some(path), Some(query)) => format!("{path}?{query}").try_into().ok()?,
    };
    match authority {
        None => Some(Uri::from(path)),
        Some((scheme, authority)) => rewrite::absolute(scheme, authority, path),
    }
}
