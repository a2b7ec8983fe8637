//! Writes a request to a pooled or new connection, and waits for the response headers.
//!
//! A request is abandoned when its client has disconnected or been sent elsewhere.
//! Most backends keep working on a request after the connection has closed, so cancelling the
//! request would hide load that is still there. While the backend has a learned (adaptive)
//! concurrency limit, an abandoned request therefore stays open and still counts towards that
//! limit.
//!
//! A trial request that hangs is resent to another region. The original stays open too, because only its
//! response can tell a cold region from a dead one.

use std::{
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use fleet_config::Timeouts;
use futures_util::FutureExt;
use http::{Request, Response, StatusCode};
use http_body::Body as _;
use hyper::body::Incoming;
use tokio::{
    task::spawn_local,
    time::{Instant, timeout},
};

use crate::backend::{
    broken,
    connection::{Connection, Unsent},
    exchange::SendingPermit,
    failure::Failure,
    forward::{Answered, Call, Failed, Lookout},
    header_timeout::{Alarm, HeaderWithin, Limit, Wait, header_limit},
    pool::{ConnectError, Pool, Protocol, wait_for_turn},
    replay_body::Retention,
    retry_copy::RetryCopy,
    upload::{Progress, Upload},
};

/// Sends a request to the endpoint, on a pooled connection if one is free. If the endpoint turns
/// out to have closed that connection, the request is resent on a new connection.
///
/// New connections are rare and their futures are large, so those futures are boxed to keep every
/// request's future small.
pub(super) async fn attempt(
    pool: &Rc<Pool>,
    timeouts: &Timeouts,
    request: Box<Request<Upload>>,
    now: Instant,
    call: &Call<'_>,
    sending: &SendingPermit,
) -> Result<Answered, Failed> {
    let protocol = protocol_of(&request);
    let made = call.trip.connected.take().map(|connection| *connection);
    // A pooled connection may already be dead, and its breaking would count against the request.
    let may_reuse = call.trip.breaks.get() == 0 || call.trip.tie.is_some();
    let pooled = || may_reuse.then(|| pool.take(protocol, now, call.trip.tie))?;
    let Some(mut connection) = made.or_else(pooled) else {
        let afresh = attempt_afresh(pool, protocol, timeouts, request, call, sending);
        return afresh.boxed_local().await;
    };
    let progress = request.body().progress().clone();
    let spare = spare(&request, *call);
    let limit = header_limit(timeouts, Duration::ZERO);
    let at = (now, progress.clone());
    let (answered, alarm) = send(
        (pool, &mut connection),
        (request, spare.as_deref()),
        limit,
        at,
        (call, sending),
    )
    .await;
    connection.alarm = alarm;
    let failure = match judge(answered, limit, &progress, pool, &connection, call) {
        Ok(response) => {
            return Ok(Answered {
                response,
                connection,
                connecting: Duration::ZERO,
                spare,
                first: None,
            });
        }
        Err(failure) => failure,
    };
    let spare = failure.copy_to_resend(spare, call, sending);
    let stale = connection.reused && went_stale(&failure.why, &connection);
    let once_more = match (failure.unsent, spare) {
        (Some(request), _) if connection.reused => request,
        (None, Some(spare)) if stale && spare.body().is_end_stream() => {
            let request = spare.unpack();
            if broken::prefers_other_endpoint(&failure.why, pool, call, sending) {
                return Err(Failed {
                    why: Failure::Stale,
                    again: Some(request),
                });
            }
            if !failure.why.is_go_away() {
                call.trip.note_possible_duplicate(request.headers());
            }
            request
        }
        (unsent, spare) => {
            return Err(Failed {
                why: failure.why,
                again: unsent.or(spare.map(|spare| spare.unpack())),
            });
        }
    };
    let afresh = attempt_afresh(pool, protocol, timeouts, once_more, call, sending);
    afresh.boxed_local().await
}

/// Returns the HTTP version to use for sending `request`.
pub(crate) fn protocol_of(request: &Request<Upload>) -> Protocol {
    match request.version() {
        http::Version::HTTP_2 => Protocol::Http2,
        _ => Protocol::Http1,
    }
}

/// Sends the request on `connection` and returns a future that waits for the response headers.
fn send<'a>(
    (pool, connection): (&'a Rc<Pool>, &'a mut Connection),
    (request, spare): (Box<Request<Upload>>, Option<&'a RetryCopy>),
    limit: Limit,
    (since, progress): (Instant, Rc<Progress>),
    (call, sending): (&'a Call<'a>, &'a SendingPermit),
) -> KeptOpen<'a, impl Future<Output = Sent> + use<>> {
    if let Some(tie) = call.trip.tie {
        tie.own(&mut connection.owner);
    }
    let alarm = std::mem::take(&mut connection.alarm);
    let sent = connection.send(*request);
    let wait = Wait {
        limit: limit.time,
        since,
        progress,
        alarm,
        sending: Some(sending),
        lookout: Some(Lookout::new(sending, pool, connection, call, spare)),
    };
    KeptOpen {
        header: Some(wait.header(Box::pin(sent))),
        pool: (!call.grpc).then_some(pool),
    }
}

/// Opens a connection to the endpoint. If the client's deadline expires first, the result is a
/// request timeout rather than a connection failure.
async fn connect(
    pool: &Rc<Pool>,
    protocol: Protocol,
    timeouts: &Timeouts,
    call: &Call<'_>,
) -> Result<Connection, Failure> {
    let left = header_limit(timeouts, Duration::ZERO).time;
    let by_deadline = call.trip.deadline.is_some_and(|d| d.left() <= left);
    let others_wait = pool.recovery.is_awaited();
    let connected = if by_deadline {
        timeout(left, pool.connect(protocol, timeouts.connect)).await
    } else {
        Ok(pool.connect(protocol, timeouts.connect.min(left)).await)
    };
    let connected = connected.map_err(|_| Failure::Timeout { per_try: false })?;
    if others_wait && connected.is_ok() {
        wait_for_turn(left).await;
    }
    connected.map_err(Failure::Connect)
}

pub(super) async fn attempt_afresh(
    pool: &Rc<Pool>,
    protocol: Protocol,
    timeouts: &Timeouts,
    request: Box<Request<Upload>>,
    call: &Call<'_>,
    sending: &SendingPermit,
) -> Result<Answered, Failed> {
    let progress = request.body().progress().clone();
    let started = Instant::now();
    let connected = call
        .trip
        .caller
        .watch(pin!(connect(pool, protocol, timeouts, call)))
        .await;
    let mut connection = match connected {
        Ok(connection) => connection,
        Err(why) => {
            return Err(Failed {
                why,
                again: Some(request),
            });
        }
    };
    let spare = spare(&request, *call);
    let connecting = started.elapsed();
    let limit = header_limit(timeouts, connecting);
    let at = (Instant::now(), progress.clone());
    let (answered, alarm) = send(
        (pool, &mut connection),
        (request, spare.as_deref()),
        limit,
        at,
        (call, sending),
    )
    .await;
    connection.alarm = alarm;
    match judge(answered, limit, &progress, pool, &connection, call) {
        Ok(response) => Ok(Answered {
            response,
            connection,
            connecting,
            spare,
            first: None,
        }),
        Err(failure) => {
            let spare = failure.copy_to_resend(spare, call, sending);
            Err(Failed {
                why: failure.why,
                again: failure.unsent.or(spare.map(|spare| spare.unpack())),
            })
        }
    }
}

/// The reason why sending a request failed, together with the request itself if no part of it was
/// written, so that it can be sent again.
struct FailedSend {
    why: Failure,
    unsent: Option<Box<Request<Upload>>>,
}

impl FailedSend {
    /// Returns the `spare` copy of a request that was written, if it may be sent again.
    fn copy_to_resend(
        &self,
        spare: Option<Box<RetryCopy>>,
        call: &Call<'_>,
        sending: &SendingPermit,
    ) -> Option<Box<RetryCopy>> {
        let was_written = self.unsent.is_none();
        was_written.then(|| broken::copy_to_resend(spare, &self.why, call, sending))?
    }
}

pub(super) type Sent = Result<Box<Response<Incoming>>, Unsent>;

/// Converts the result of a send into a response or a failure. `answered` is `None` if the wait
/// timed out.
fn judge(
    answered: Option<Sent>,
    Limit { per_try, time }: Limit,
    progress: &Progress,
    pool: &Pool,
    connection: &Connection,
    call: &Call<'_>,
) -> Result<Box<Response<Incoming>>, FailedSend> {
    match answered {
        None => Err(FailedSend {
            why: if !call.trip.has_moved() && connection.ran_out_of_time(time, call.runs_out()) {
                Failure::Connect(ConnectError::Limit)
            } else {
                Failure::Timeout { per_try }
            },
            unsent: None,
        }),
        // Treat 101 Switching Protocols as a failure, because the request was forwarded without an
        // `Upgrade` header and so did not ask to switch protocols.
        Some(Ok(response)) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
            Err(FailedSend {
                why: Failure::Upgraded,
                unsent: None,
            })
        }
        Some(Ok(response)) => {
            match Failure::of_response(&response, pool.connections.header_limits()) {
                None => Ok(response),
                Some(why) => Err(FailedSend { why, unsent: None }),
            }
        }
        Some(Err(mut error)) => {
            let unsent = error.take_message().map(Box::new);
            let why = match progress.fault() {
                Some(fault) => Failure::Upload(fault),
                None => Failure::of(error.into_error(), pool.connections.header_limits()),
            };
            if why.is_go_away() {
                connection.note_go_away();
            } else if why.is_refused_stream() {
                connection.note_refused_stream();
            }
            Err(FailedSend { why, unsent })
        }
    }
}

/// Returns a copy of the request for a retry, if the request may be sent twice and its body is
/// empty or buffered.
fn spare(request: &Request<Upload>, call: Call<'_>) -> Option<Box<RetryCopy>> {
    let is_free = call.may_repeat && request.body().is_end_stream();
    let http2 = request.version() == http::Version::HTTP_2;
    (is_free || retention(http2, call).is_some()).then(|| RetryCopy::of(request))?
}

/// Returns the reason to buffer a request's body for a retry, or `None` if the body is not
/// buffered.
///
/// Buffering costs memory, so by default it needs a repeatable request that has somewhere else to
/// go. For HTTP/2 backends, all requests are buffered, because a GOAWAY can prove that the server did
/// not process a request, which makes resending the request safe (see [`unprocessed`]).
pub(crate) fn retention(http2: bool, call: Call<'_>) -> Option<Retention> {
    if !call.may_resend {
        None
    } else if call.may_repeat && call.trip.is_declared_repeatable() {
        Some(Retention::RepeatableRoute)
    } else if call.retry.is_some() && (call.may_repeat || http2) {
        Some(Retention::Retry)
    } else {
        (http2 || (call.may_repeat && call.may_move)).then_some(Retention::Default)
    }
}

/// Returns whether the attempt failed because the connection closed before any byte of the response
/// arrived. On a reused connection, this suggests that the endpoint had already closed it as idle.
fn went_stale(why: &Failure, connection: &Connection) -> bool {
    matches!(why, Failure::Reset(error) if !error.is_parse()) && connection.is_closed()
}

/// How long a backend request stays open after its client has disconnected, before it is cancelled.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// How much longer it stays open if its client or route is capped. The cap must count such requests for
/// as long as they occupy a worker, and it also bounds their number.
const CAPPED_KEPT_FOR: Duration = Duration::from_secs(50);

/// How long a trial request stays open after it has been resent.
const TRIAL_KEPT_FOR: Duration = Duration::from_secs(3);

/// A future that waits for a backend's response headers. Dropping it before it completes means that
/// the client has disconnected. The backend request may then be kept open in the background, so
/// that it still counts towards the backend's concurrency limit.
pub(super) struct KeptOpen<'a, F: Future<Output = Sent> + 'static> {
    pub(super) header: Option<HeaderWithin<'a, Pin<Box<F>>>>,
    /// The connection pool of the request's endpoint, needed to keep the request counted as load
    /// after its client disconnects. `None` if the wait for response headers has ended, or if the
    /// request must be cancelled as soon as its client disconnects.
    pub(super) pool: Option<&'a Rc<Pool>>,
}

impl<F: Future<Output = Sent>> Future for KeptOpen<'_, F> {
    type Output = (Option<Sent>, Alarm);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let ended = ready!(
            self.header
                .as_mut()
                .map_or(Poll::Pending, |header| Pin::new(header).poll(cx))
        );
        if self.pool.take().is_some() && ended.0.is_none() {
            self.keep_trial();
        }
        Poll::Ready(ended)
    }
}

impl<F: Future<Output = Sent>> KeptOpen<'_, F> {
    fn keep_trial(&mut self) {
        if let Some((sent, wait)) = self.header.take().map(HeaderWithin::into_parts)
            && wait.lookout.is_some_and(|lookout| lookout.has_moved())
            && let Some(trial) = wait.sending.and_then(SendingPermit::detach_trial)
        {
            spawn_local(async move {
                if let Ok(Ok(response)) = timeout(TRIAL_KEPT_FOR, sent).await {
                    trial.responded(response.status().as_u16());
                }
            });
        }
    }
}

impl<F: Future<Output = Sent>> Drop for KeptOpen<'_, F> {
    fn drop(&mut self) {
        if let Some(pool) = self.pool
            && let Some((sent, wait)) = self.header.take().map(HeaderWithin::into_parts)
            && wait.progress.ended()
            && let Some(slot) = wait
                .sending
                .and_then(|sending| sending.with(|permit| permit.keep_slot()))
        {
            let load = pool.occupy();
            spawn_local(async move {
                let mut sent = sent;
                let mut ended = timeout(KEPT_FOR, &mut sent).await;
                if ended.is_err() && slot.is_capped() {
                    ended = timeout(CAPPED_KEPT_FOR, sent).await;
                }
                if let Ok(Ok(response)) = ended
                    && response.status().as_u16() < 400
                {
                    slot.served();
                }
                drop(load);
            });
        }
    }
}
