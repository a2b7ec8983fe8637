//! Sends one request to one endpoint and waits for the response headers. The outcome is counted
//! exactly once.
//!
//! Timeouts count only the time spent waiting for the backend. The `response_headers` timeout
//! starts once the client's data has been sent. Whatever then remains of the `total` timeout
//! applies to the response body. Streams (gRPC, server-sent events) pause by design, so only their
//! idle timeout ends them.

use std::{pin::pin, rc::Rc, time::Duration};

use breaker_core::outcome::{FailureKind, OutcomeClass};
use fleet_client::{
    admit::{
        backend::BackendIndex,
        permit::{PendingOutcome, Permit},
        rejection::RejectionReason,
    },
    classify,
};
use fleet_config::{Retry, Timeouts};
use futures_util::FutureExt;
use http::{Request, Response, StatusCode};
use http_body::Body as _;
use hyper::body::Incoming;
use tokio::time::{Instant, timeout};

use crate::{
    backend::{
        abandoned::KeptOpen,
        connection::{Connection, Unsent},
        deliver::deliver,
        exchange::{Exchange, SendingPermit},
        failure::Failure,
        first_byte::{self, Measure, NextFrame},
        header_timeout::{Limit, Wait, header_limit},
        lookout::{Cancelled, Lookout},
        pool::{ConnectError, Load, Pool, Protocol, wait_for_turn},
        replay_body::Retention,
        retry_copy::RetryCopy,
        unprocessed,
        upload::{Progress, Upload},
    },
    request::{agent_error::AgentError, body::BoxedResponse, trip::Trip},
};

/// The context and retry options for one attempt at a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) grpc: bool,
    /// The service's retry settings, or `None` if the request may not be retried after this
    /// attempt.
    pub(crate) retry: Option<&'a Retry>,
    /// Whether the request may go to another endpoint or region if this endpoint rejects it.
    pub(crate) may_move: bool,
    /// Whether the request may be sent elsewhere after a connection failure, even when `retry` is
    /// `None`.
    pub(crate) may_resend: bool,
    /// The backends that this request has already tried and must not be sent to again.
    pub(crate) refused: &'a [BackendIndex],
    pub(crate) trip: &'a Trip<'a>,
}

impl Call<'_> {
    /// Returns whether the client's deadline has almost expired. A failure at that point is blamed
    /// on the deadline rather than on the backend.
    pub(crate) fn runs_out(&self) -> bool {
        self.trip
            .deadline
            .is_some_and(|deadline| deadline.runs_out())
    }
}

/// The result of one attempt to forward a request.
#[derive(Debug)]
pub(crate) struct Attempt {
    pub(crate) answer: Result<BoxedResponse, AgentError>,
    /// Time spent waiting for the backend.
    pub(crate) waited: Duration,
    /// The state needed for a retry, if the request may be retried. Boxed to keep every request's
    /// future small.
    pub(crate) again: Option<Box<Again>>,
}

/// The request to resend in a retry, and the pending outcome of the failed attempt.
#[derive(Debug)]
pub(crate) struct Again {
    pub(crate) request: Box<Request<Upload>>,
    pub(crate) owed: PendingOutcome,
}

/// Sends an admitted request to an endpoint and waits for the response headers. The request is sent
/// immediately if a pooled connection is free.
#[expect(
    clippy::manual_async_fn,
    reason = "an async fn would store its arguments twice, making the future too large for a cheap \
         allocation"
)]
pub(crate) fn forward(
    permit: Permit,
    pool: Rc<Pool>,
    timeouts: Timeouts,
    request: Box<Request<Upload>>,
    call: Call<'_>,
) -> impl Future<Output = Attempt> {
    async move {
        let load = pool.enter();
        let progress = request.body().progress().clone();
        // Allow the request to be aborted if its upload stalls, unless the upload is already
        // complete or the request is a gRPC call. gRPC streams are exempt because they pause by
        // design.
        let sending = if progress.ended() || call.grpc {
            SendingPermit::whole(permit)
        } else {
            let own = request.version() != http::Version::HTTP_2;
            SendingPermit::part(permit, progress.clone(), own, &load)
        };
        let started = Instant::now();
        let cancelled = call.trip.deadline.map(|deadline| Cancelled {
            deadline,
            sending: &sending,
            load: &load,
            progress: &progress,
            started,
        });
        let attempted = match attempt(&pool, &timeouts, request, started, &call, &sending).await {
            Ok(answered) if call.trip.destination.first_byte.is_none() => Ok(answered),
            Err(failed) if !unprocessed::may_resend(&failed, &call) => Err(failed),
            // The remaining steps are rare, and share one box to keep every request's future small.
            attempted => {
                let rest = async {
                    let answered = match attempted {
                        Ok(answered) => answered,
                        Err(failed) => {
                            unprocessed::resend(failed, &pool, &timeouts, started, &call, &sending)
                                .await?
                        }
                    };
                    let at = (started, &progress);
                    first_byte::hold(answered, &pool, &timeouts, at, (&call, &sending)).await
                };
                rest.boxed_local().await
            }
        };
        let permit = sending.end();
        drop(cancelled);
        let now = Instant::now();
        let owed_since = progress.owed_since(started).unwrap_or(now);
        let waited = now.saturating_duration_since(owed_since);
        let Some(mut permit) = permit else {
            return Attempt {
                answer: Err(AgentError::BodyStalled),
                waited,
                again: None,
            };
        };
        match attempted {
            Ok(answered) => {
                let status = answered.response.status();
                let fields = answered.response.headers();
                if classify::is_error(call.grpc, status, fields) {
                    permit.answered_error(waited);
                }
                let measure = Measure::of(&answered, &progress, &call);
                let has_begun = measure != Measure::FirstByte;
                if has_begun {
                    permit.answered(waited);
                }
                permit.connecting = answered.connecting;
                if has_begun && !classify::is_over_quota(call.grpc, status, fields) {
                    permit.end_stall(now.into_std());
                }
                if answered.connection.alarm.overslept(now) {
                    permit.untimed();
                }
                let left = timeouts.total.saturating_sub(waited);
                let left = timeouts.total_ends_bodies.then_some(left);
                let Answered {
                    response,
                    mut connection,
                    connecting,
                    spare,
                    first,
                } = answered;
                connection.answered();
                let exchange = Exchange::new(permit, connection, progress, load);
                if has_begun && response.status().as_u16() < 400 {
                    exchange.observe(waited.saturating_sub(connecting), now);
                }
                deliver(
                    (response, spare),
                    (measure, first),
                    exchange,
                    waited,
                    left,
                    call,
                )
            }
            Err(failed) => {
                let endpoint = load.endpoint();
                tracing::debug!(%endpoint, why = ?failed.why, "no response from the endpoint");
                failed.conclude(permit, &load, waited, call)
            }
        }
    }
}

/// A response whose headers have arrived, with the connection that carries it.
pub(super) struct Answered {
    pub(super) response: Box<Response<Incoming>>,
    pub(super) connection: Connection,
    /// The time spent opening the connection, or zero if a pooled one was used.
    connecting: Duration,
    pub(super) spare: Option<Box<RetryCopy>>,
    /// The first frame of the body, if the headers were held back until it arrived.
    pub(super) first: Option<Box<NextFrame>>,
}

/// An attempt that produced no response.
pub(crate) struct Failed {
    pub(crate) why: Failure,
    /// The request, kept so that it can be sent again. Present only if no part of the request was
    /// written, or if the request is safe to repeat.
    pub(crate) again: Option<Box<Request<Upload>>>,
}

impl Failed {
    /// Records this failed attempt in the statistics of its backend and endpoint, and returns the
    /// attempt's result. If the request may be retried, the outcome for the backend is not final
    /// yet, and is returned for the retry code to record.
    pub(crate) fn conclude(
        self,
        mut permit: Permit,
        load: &Load,
        waited: Duration,
        call: Call<'_>,
    ) -> Attempt {
        permit.waited_for(waited);
        let fault = self.why.fault();
        let timed_out = matches!(self.why, Failure::Timeout { .. });
        let may_go_on = call.retry.is_some() || (call.may_resend && !timed_out);
        let mut kind = self.why.held_against_backend();
        // If connecting failed, keep the request for another attempt even when it has no retries
        // left, because the request may be allowed to wait until an endpoint accepts connections
        // again.
        let unsent = kind == Some(FailureKind::Connect);
        let leaves = call.trip.has_moved();
        let hopeful = unsent || leaves || (may_go_on && self.why.is_worth_it());
        let request = self
            .again
            .filter(|again| hopeful && again.body().is_whole());
        let mut again = None;
        if !unsent && call.runs_out() && !permit.is_late(waited) {
            kind = None;
        }
        // Count the failure against the endpoint, unless the request hung and was moved. The
        // endpoint or region that such a request left is already known to be faulty.
        if let Some(kind) = kind.filter(|_| !leaves) {
            load.judge_attempt(OutcomeClass::Failure(kind), &mut permit);
            if kind == FailureKind::Timeout {
                load.observe(waited, Instant::now());
            }
        }
        match (kind, request) {
            (Some(kind), Some(request)) => {
                let owed = permit.finish_attempt(OutcomeClass::Failure(kind), None);
                again = Some(Box::new(Again { request, owed }));
            }
            (Some(kind), None) => permit.finish(OutcomeClass::Failure(kind), None),
            (None, _) if fault == AgentError::Limit => permit.withdraw(RejectionReason::Limit),
            (None, _) if self.why.is_unfit_answer() => permit.unfit_answer(),
            // The client caused the failure, so nothing is counted against the backend. Dropping
            // the request's admission permit records the outcome as a client disconnect.
            (None, _) => {}
        }
        Attempt {
            answer: Err(fault),
            waited,
            again,
        }
    }
}

/// Sends a request to the endpoint, on a pooled connection if one is free. If the endpoint turns
/// out to have closed that connection, the request is resent on a new connection.
///
/// New connections are rare and their futures are large, so those futures are boxed to keep every
/// request's future small.
async fn attempt(
    pool: &Rc<Pool>,
    timeouts: &Timeouts,
    request: Box<Request<Upload>>,
    now: Instant,
    call: &Call<'_>,
    sending: &SendingPermit,
) -> Result<Answered, Failed> {
    let protocol = protocol_of(&request);
    let made = call.trip.connected.take().map(|connection| *connection);
    let Some(mut connection) = made.or_else(|| pool.take(protocol, now, call.trip.tie)) else {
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
    let undone = failure.why.left_undone();
    let spare = spare.filter(|_| undone || call.trip.is_repeatable);
    let stale = connection.reused && went_stale(&failure.why, &connection);
    let once_more = match (failure.unsent, spare) {
        (Some(request), _) if connection.reused => request,
        (None, Some(spare)) if stale && spare.body().is_end_stream() => {
            let request = spare.unpack();
            if !undone {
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
            let undone = failure.why.left_undone();
            let spare = spare.filter(|_| undone || call.trip.is_repeatable);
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
            }
            Err(FailedSend { why, unsent })
        }
    }
}

/// Returns a copy of the request for a retry, if the request may be sent twice and its body is
/// empty or buffered.
fn spare(request: &Request<Upload>, call: Call<'_>) -> Option<Box<RetryCopy>> {
    let is_free = call.trip.is_repeatable && request.body().is_end_stream();
    let http2 = request.version() == http::Version::HTTP_2;
    (is_free || retention(http2, call).is_some()).then(|| RetryCopy::of(request))?
}

/// Returns the reason to buffer a request's body for a retry, or `None` if the body is not
/// buffered.
///
/// Buffering costs memory, so for HTTP/1 backends it must be enabled in the fleet file. For HTTP/2
/// backends, even requests that are unsafe to repeat are buffered, because an HTTP/2 server can
/// report that it did not process a request, which makes resending the request safe (see
/// [`unprocessed`]).
pub(crate) fn retention(http2: bool, call: Call<'_>) -> Option<Retention> {
    if !call.may_resend {
        None
    } else if call.trip.is_declared_repeatable() {
        Some(Retention::RepeatableRoute)
    } else if call.retry.is_some() && (call.trip.is_repeatable || http2) {
        Some(Retention::Retry)
    } else {
        http2.then_some(Retention::Http2)
    }
}

/// Returns whether the attempt failed because the connection closed before any byte of the response
/// arrived. On a reused connection, this suggests that the endpoint had already closed it as idle.
fn went_stale(why: &Failure, connection: &Connection) -> bool {
    matches!(why, Failure::Reset(error) if !error.is_parse()) && connection.is_closed()
}
