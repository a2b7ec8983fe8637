//! From a routed request to a backend's response: admits it, picks an endpoint, forwards it,
//! and retries where that is safe.

use std::{cell::Cell, rc::Rc};

use breaker_core::Version;
use fleet_config::{Scheme, Timeouts};
use futures_util::future::LocalBoxFuture;
use http::{HeaderValue, Request, Uri, header, request::Parts};
use hyper::{ext::Protocol, upgrade::OnUpgrade};

use crate::{
    admit::{
        permit::Permit,
        refusal::{Denied, RefusalReason},
        repeats::Fingerprint,
    },
    backend::{
        forward::{Attempt, Call, forward, may_be_sent_twice},
        load_report,
        pool::Pool,
        upload::{BodyPace, Upload},
    },
    clock,
    core::{Core, Table, Upstream},
    in_place::in_place,
    request::{
        agent_error::AgentError,
        body::BoxedResponse,
        client_request::{Client, ClientRequest},
        deadline::Deadline,
        drill, framed,
        headers::{self, Via},
        hints,
        redirect_port::ClientOrigin,
        rejection::Rejection,
        retries::Attempts,
        rewrite::{self, Renamed},
        router::Destination,
        trip::Trip,
        upgrade::Upgrade,
        validate::Invalid,
    },
    telemetry::request_record::RequestRecord,
};

/// Gets a service's answer to a request.
pub(crate) async fn run(
    core: &Core,
    table: &Table,
    destination: &Destination,
    client: &Client,
    mut asked: Box<ClientRequest>,
    record: &mut RequestRecord,
) -> Result<BoxedResponse, Rejection> {
    // A request to switch protocols is not a gRPC call.
    asked.grpc &= asked.upgrade.is_none();
    let grpc = asked.grpc;
    // Classify priority, shed key and caller.
    let idempotent = asked.parts.method.is_idempotent() && !grpc;
    let info = destination.ranking.info(&asked, client, idempotent);
    // Few have one, so it is boxed: every request's future would have to be larger.
    let deadline = grpc.then(|| Deadline::of(&asked.parts).map(Box::new));
    let deadline = deadline.flatten();
    // Admit, within the quota, to the region that the plan picks.
    let make_room = |backend| {
        let upstream = table.upstream(backend);
        upstream.is_some_and(|upstream| upstream.endpoints.make_room())
    };
    let time = (clock::instant(), deadline.as_ref().map(|d| d.left()));
    let until = deadline.as_ref().map(|d| d.at);
    let admitted = match core
        .gate
        .admit_within(&destination.service, &info, time, &make_room)
    {
        // Its first region is open, and the others are full.
        Err(Denied::Full(open))
            if !matches!(open.reason, RefusalReason::Throttle | RefusalReason::Limit) =>
        {
            let request = (&*destination.service, &info);
            let hold = core
                .gate
                .hold_for_failover(request, open, until, &make_room);
            Box::pin(hold).await
        }
        admitted => admitted,
    };
    let permit = match admitted {
        Ok(permit) => permit,
        Err(Denied::Full(refusal)) if refusal.reason == RefusalReason::Throttle => {
            let fingerprint = Fingerprint::of(info.client, &asked.parts);
            let request = (&*destination.service, &info, fingerprint);
            Box::pin(core.gate.hold(request, refusal, until, &make_room)).await?
        }
        // Wait for a place: also rare.
        Err(Denied::Full(full)) => {
            let wait = core
                .gate
                .wait(&destination.service, &info, full, &make_room);
            Box::pin(wait).await?
        }
        Err(denied) => return Err(denied.into()),
    };
    let trip = Trip {
        core,
        table,
        service: &destination.service,
        info,
        grpc,
        limits: &client.host.limits,
        deadline: deadline.as_deref(),
        tie: client.ties.of(&asked.parts.headers),
        moved: Cell::new(None),
        connected: Cell::new(None),
    };
    let Begun {
        attempt,
        upstream,
        pool,
        decision,
        renamed,
        origin,
    } = begin(&trip, (destination, client), permit, asked, record)?;
    let mut attempt = attempt.await;
    if let Some(renamed) = &renamed {
        renamed.answered(&mut attempt.answer, (upstream, &pool));
    }
    record.attempted(&attempt.answer);
    upstream.note_answer((core, &destination.service), (&pool, grpc), &attempt.answer);
    let mut answer = match attempt.again.is_some() {
        // Retry: the rare case, so its future is boxed.
        true => {
            let attempts = Attempts::new(&trip, upstream, pool);
            Box::pin(attempts.go_on(attempt, decision, renamed.as_deref(), record)).await?
        }
        false => conclude(attempt.answer, upstream, decision)?,
    };
    if answer.status().is_redirection() {
        origin.correct(answer.headers_mut(), &destination.service);
    }
    Ok(answer)
}

/// A first attempt on its way.
struct Begun<'a> {
    attempt: LocalBoxFuture<'a, Attempt>,
    upstream: &'a Upstream,
    pool: Rc<Pool>,
    decision: Version,
    /// `None`: all backends get the client's host and path.
    renamed: Option<Box<Renamed>>,
    origin: ClientOrigin,
}

/// Sends an admitted request. No `async fn`, as nothing in it waits: what it needs
/// for a moment would be part of every request's future, which hyper moves.
fn begin<'a>(
    trip: &'a Trip<'a>,
    (destination, client): (&Destination, &Client),
    permit: Permit,
    asked: Box<ClientRequest>,
    record: &mut RequestRecord,
) -> Result<Begun<'a>, Rejection> {
    let Trip {
        core,
        table,
        limits,
        deadline,
        tie,
        ..
    } = *trip;
    let ClientRequest {
        parts,
        body,
        path,
        grpc,
        upgrade,
        hints,
    } = *asked;
    if let Some(moved) = permit.moved_from
        && let Some(from) = table.upstream(moved.backend)
    {
        record.moved(&from.name, moved.reason);
    }
    // Pick.
    let upstream = table
        .upstream(permit.backend())
        .ok_or(AgentError::Internal)?;
    let pool = tie.and_then(|tie| upstream.endpoints.pick_own(tie));
    let pool = pool.or_else(|| {
        let key = destination.affinity.as_ref()?.key(client, &parts.headers)?;
        upstream.endpoints.pick_for(key)
    });
    let pool = pool.or_else(|| upstream.endpoints.pick(core.dice.roll()));
    let pool = pool.ok_or(AgentError::Internal)?;
    // A request to switch protocols is never retried, as the backend may have acted on it.
    let retries = upstream.retries.as_deref();
    let retries = retries.filter(|_| upgrade.is_none());
    if let Some(retries) = retries {
        retries.request(core.second());
    }
    let call = trip.call((upstream, &pool), retries, 0, &[]);
    // Forward and classify.
    let (host, is_sent) = client_host(&parts, &pool);
    let rewrite = destination.rewrite.as_ref();
    let path = match rewrite {
        Some(rewrite) => Some(rewrite.apply(path.as_deref().unwrap_or(parts.uri.path()))),
        None => path,
    };
    let origin = ClientOrigin::new(client, &parts.headers, host.clone());
    let named = destination.renames.then(|| host.clone());
    // gRPC streams pause on both sides.
    let pace = match grpc {
        true => BodyPace {
            idle: limits.stream_idle_timeout,
            trickle: None,
        },
        false => BodyPace {
            idle: limits.body_idle_timeout,
            trickle: Some(limits.body_idle_timeout),
        },
    };
    let http2 = grpc || (upstream.http2 && upgrade.is_none());
    let keep = call.retry.is_some() && may_be_sent_twice(&parts.method, http2, call);
    let body = match keep {
        true => Upload::kept(body, destination.max_request_bytes, pace),
        false => Upload::new(body, destination.max_request_bytes, pace),
    };
    record.uploads(body.progress());
    let http2 = http2.then(|| pool.endpoint().scheme);
    let mut request = outgoing(
        parts,
        path.as_deref(),
        (host, is_sent),
        (client, &core.via),
        (http2, upstream.keeps_case),
        body,
    )?;
    if upstream.reports_load {
        load_report::ask(request.headers_mut());
    }
    if let Some(client) = hints.filter(|_| http2.is_none()) {
        hints::pass_on(&mut request, client);
    }
    let renamed = named.and_then(|host| {
        let rewrite = destination.rewrite.clone();
        Renamed::new(&mut request, host, rewrite)
    });
    if let Some(renamed) = &renamed {
        renamed.ask(&mut request, (upstream, &pool))?;
    }
    let mut timeouts = patience(upstream.timeouts, grpc, &permit);
    if let Some(deadline) = deadline {
        permit.shard.waits.deadline(deadline.left());
        deadline.pass_on(request.headers_mut());
        timeouts = deadline.bound(timeouts);
    }
    let decision = permit.version();
    let at = (upstream, pool.clone());
    let attempt = send(permit, at, timeouts, (request, upgrade), call, record);
    Ok(Begun {
        attempt,
        upstream,
        pool,
        decision,
        renamed,
        origin,
    })
}

/// Time-outs of an attempt: longer for gRPC streams, and within the lease for trials.
pub(crate) fn patience(timeouts: Timeouts, grpc: bool, permit: &Permit) -> Timeouts {
    match grpc && !permit.is_trial() {
        true => timeouts.of_call(),
        false => timeouts,
    }
}

/// Makes one attempt. Boxed, so that what is around it stays small: hyper moves a
/// request's future into place, and to move kilobytes for each request shows.
pub(crate) fn send<'a>(
    permit: Permit,
    (upstream, pool): (&Upstream, Rc<Pool>),
    timeouts: Timeouts,
    (mut request, upgrade): (Box<Request<Upload>>, Option<Box<Upgrade>>),
    call: Call<'a>,
    record: &mut RequestRecord,
) -> LocalBoxFuture<'a, Attempt> {
    let at = (&upstream.name, pool.endpoint());
    record.attempt(at, permit.version(), &mut request);
    match (permit.fault(), upgrade) {
        (None, None) => in_place(|| forward(permit, pool, timeouts, request, call)),
        (None, Some(upgrade)) => Box::pin(upgrade.forward(permit, pool, timeouts, request, call)),
        (Some(fault), upgrade) => {
            let sent = (request, upgrade);
            Box::pin(drill::rehearse(permit, fault, pool, timeouts, sent, call))
        }
    }
}

/// The last attempt's answer is the request's.
pub(crate) fn conclude(
    answer: Result<BoxedResponse, AgentError>,
    upstream: &Upstream,
    decision: Version,
) -> Result<BoxedResponse, Rejection> {
    answer.map_err(|fault| Rejection::ErrorAt(fault, upstream.name.clone(), decision))
}

/// The client's host, or the endpoint's own for a client that named none, or an empty one. Also
/// returns whether the header has it already.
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

/// The request for a backend: HTTP/2 for gRPC and where configured, else HTTP/1.1, with the
/// routed path and a cleaned header.
fn outgoing(
    mut parts: Parts,
    path: Option<&str>,
    (host, is_sent): (HeaderValue, bool),
    (client, via): (&Client, &Via),
    (http2, keeps_case): (Option<Scheme>, bool),
    body: Upload,
) -> Result<Box<Request<Upload>>, AgentError> {
    let is_cleaned = headers::prepare_request(&mut parts.headers, client, &host);
    via.add_to(&mut parts.headers, parts.version);
    match keeps_case {
        // hyper keeps the case of names there, in a type of its own.
        true => {
            parts.extensions.remove::<OnUpgrade>();
            parts.extensions.remove::<Protocol>();
        }
        false => parts.extensions.clear(),
    }
    parts.uri = upstream_uri(&parts.uri, path, http2.map(|scheme| (scheme, &host)))
        .ok_or(AgentError::Internal)?;
    if http2.is_some() {
        if parts.headers.contains_key(header::TRANSFER_ENCODING) {
            let why = "HTTP/2, which this backend speaks, has no transfer codings";
            return Err(AgentError::Invalid(Invalid::Ambiguous(why)));
        }
        parts.version = http::Version::HTTP_2;
        parts.headers.remove(header::HOST);
        parts.headers.remove(header::CONNECTION);
    } else {
        if parts.version == http::Version::HTTP_2 {
            headers::join_cookies(&mut parts.headers);
        }
        parts.version = http::Version::HTTP_11;
        if is_cleaned || !is_sent {
            parts.headers.insert(header::HOST, host);
        }
        framed::say_length(&parts.method, &mut parts.headers, &body);
    }
    Ok(Box::new(Request::from_parts(parts, body)))
}

/// The path that was routed, with the query as it came; absolute for HTTP/2.
fn upstream_uri(
    uri: &Uri,
    path: Option<&str>,
    authority: Option<(Scheme, &HeaderValue)>,
) -> Option<Uri> {
    let path = match (path, uri.query()) {
        (None, _) if uri.authority().is_none() && authority.is_none() => return Some(uri.clone()),
        (None, _) => uri.path_and_query()?.clone(),
        (Some(path), None) => path.try_into().ok()?,
        (Some(path), Some(query)) => format!("{path}?{query}").try_into().ok()?,
    };
    match authority {
        None => Some(Uri::from(path)),
        Some((scheme, authority)) => rewrite::absolute(scheme, authority, path),
    }
}
