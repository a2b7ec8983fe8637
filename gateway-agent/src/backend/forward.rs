//! Sends one request to one endpoint and waits for the response headers. The outcome is counted
//! exactly once.
//!
//! Timeouts count only the time spent waiting for the backend. The `response_headers` timeout
//! starts once the client's data has been sent. Whatever then remains of the `total` timeout
//! applies to the response body. Streams (gRPC, server-sent events) pause by design, so only their
//! idle timeout ends them.
//!
//! A request that an HTTP/2 endpoint did not process is resent.
//! Healthy servers close connections with GOAWAY after a number of requests or a time, and some requests are always in
//! flight then. The resend is therefore part of the same attempt: it goes to the same endpoint at once, uses no retry
//! budget, and is not a failure. If the endpoint keeps rejecting the request, the attempt fails like any other.
//!
//! REFUSED_STREAM [proves nothing](Failure::is_refused_stream), so only a repeatable request is resent after it.

use std::{ops::ControlFlow, rc::Rc, time::Duration};

use agent_core::{
    admit::{
        backend::BackendIndex,
        counts::recorder::Tally,
        latency::overdue::NOTICED,
        permit::{PendingOutcome, Permit},
        rejection::RejectionReason,
    },
    classify,
};
use fleet_config::{Retry, Timeouts};
use fleet_rules::{
    outcome::{FailureKind, OutcomeClass},
    rules::Mechanism,
};
use futures_util::FutureExt;
use http::{Request, Response};
use hyper::body::Incoming;
use tokio::time::Instant;

use crate::{
    backend::{
        connection::Connection,
        deliver::{self, Measure, NextFrame, deliver},
        exchange::{Exchange, SendingPermit},
        failure::Failure,
        pool::{Load, Pool, Protocol},
        retry_copy::RetryCopy,
        send::{attempt, attempt_afresh, protocol_of},
        upload::{Progress, Upload},
    },
    request::{
        agent_error::AgentError, body::BoxedResponse, deadline::Deadline, hanging::ShutWatch,
        retries::NextTry, trip::Trip,
    },
};

/// The context and retry options for one attempt at a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) grpc: bool,
    /// Whether the request may be sent again although the backend may have processed this attempt.
    /// SHADOW mode never allows that.
    pub(crate) may_repeat: bool,
    /// Whether the request may be sent again after a gRPC status that `retry.grpc_codes` lists.
    pub(crate) may_retry_answer: bool,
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
    mut permit: Permit,
    pool: Rc<Pool>,
    timeouts: Timeouts,
    request: Box<Request<Upload>>,
    call: Call<'_>,
) -> impl Future<Output = Attempt> {
    async move {
        let load = pool.enter();
        let started = Instant::now();
        call.trip.sending(&mut permit, &pool, started.into_std());
        if let Some(client) = load.client {
            permit.sent_for(client);
        }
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
        let cancelled = call.trip.deadline.map(|deadline| Cancelled {
            deadline,
            sending: &sending,
            load: &load,
            progress: &progress,
            started,
        });
        let attempted = match attempt(&pool, &timeouts, request, started, &call, &sending).await {
            Ok(answered) if call.trip.destination.first_byte.is_none() => Ok(answered),
            Err(failed) if !may_resend(&failed, &call) => Err(failed),
            // The remaining steps are rare, and share one box to keep every request's future small.
            attempted => {
                let rest = async {
                    let answered = match attempted {
                        Ok(answered) => answered,
                        Err(failed) => {
                            resend(failed, &pool, &timeouts, started, &call, &sending).await?
                        }
                    };
                    let at = (started, &progress);
                    deliver::hold(answered, &pool, &timeouts, at, (&call, &sending)).await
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
                permit.responded(status.as_u16());
                let fields = answered.response.headers();
                if !classify::is_served(call.grpc, status, fields, waited) {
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
    pub(super) connecting: Duration,
    pub(super) spare: Option<Box<RetryCopy>>,
    /// The first frame of the body, if the headers were held back until it arrived.
    pub(super) first: Option<Box<NextFrame>>,
}

/// An attempt that produced no response.
pub(crate) struct Failed {
    pub(crate) why: Failure,
    /// The request, kept so that it can be sent again. Present only if no part of the request was
    /// written, if a GOAWAY excluded it, or if the request is safe to repeat.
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
        // A request that asks the backend to wait can outlast a timeout at a healthy backend.
        let may_be_early = call.runs_out() || (timed_out && permit.asks_to_wait());
        if !unsent && may_be_early && !permit.is_late(waited) {
            kind = None;
        }
        // Count the failure against the endpoint, unless the request hung and was moved. The
        // endpoint or region that such a request left is already known to be faulty. A stale
        // connection is no fault at all.
        if let Some(kind) = kind.filter(|_| !leaves && !matches!(self.why, Failure::Stale)) {
            load.judge_attempt(OutcomeClass::Failure(kind), &mut permit);
            if kind == FailureKind::Timeout {
                load.observe(waited, Instant::now());
            }
        } else if matches!(self.why, Failure::Stale) {
            permit.lost_connection(load.target());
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

/// The minimum interval between checks on a request that is waiting for response headers. The
/// interval grows to an eighth of the time waited, so that checking on long polls costs little.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Periodically checks one request that is waiting for response headers. If the request's HTTP/2
/// connection has stopped receiving data, the connection is flagged for replacement. If the breaker
/// of the request's region has opened, or its endpoint seems to be at fault, the request is moved.
#[derive(Debug)]
pub(crate) struct Lookout<'a> {
    sending: &'a SendingPermit,
    pool: &'a Rc<Pool>,
    connection: &'a Connection,
    call: &'a Call<'a>,
    /// A copy of the request to send elsewhere, or `None` if the request may not be moved.
    spare: Option<&'a RetryCopy>,
    shut: ShutWatch,
    /// Whether the endpoint's statistics know that this request hangs.
    is_noted: bool,
}

impl<'a> Lookout<'a> {
    pub(crate) fn new(
        sending: &'a SendingPermit,
        pool: &'a Rc<Pool>,
        connection: &'a Connection,
        call: &'a Call<'a>,
        spare: Option<&'a RetryCopy>,
    ) -> Self {
        Self {
            sending,
            pool,
            connection,
            call,
            spare: spare.filter(|_| call.may_move && call.may_repeat),
            shut: ShutWatch::default(),
            is_noted: false,
        }
    }

    /// Returns how long the request waits for response headers before it is first checked for a
    /// dead connection or an open breaker.
    pub(crate) fn first(&self) -> Duration {
        match self.spare {
            Some(_) => CHECK_INTERVAL,
            None => NOTICED,
        }
    }

    /// Returns whether the request has been given somewhere else to go.
    pub(crate) fn has_moved(&self) -> bool {
        self.call.trip.has_moved()
    }

    /// Checks on a request that has waited for response headers for the duration `owed`. Returns
    /// `Break` if the request should stop waiting because it has somewhere else to go. Returns
    /// `Continue` with the total wait time at which to check again, or with `None` if no further
    /// check is needed.
    pub(crate) fn check(&mut self, owed: Duration) -> ControlFlow<(), Option<Duration>> {
        if owed < self.first() {
            return ControlFlow::Continue(Some(self.first()));
        }
        let hangs = self.sending.with(|permit| permit.hangs(owed));
        if hangs == Some(true) {
            self.connection.note_overdue();
            let (balance, now) = (self.pool.balance(), self.pool.now());
            balance.waited_at_least(owed, now);
            if !std::mem::replace(&mut self.is_noted, true) {
                balance.note_hang(now.saturating_sub(owed));
            }
        }
        if let Some(spare) = self.spare {
            let Call { trip, refused, .. } = *self.call;
            let other = self.sending.with(|permit| {
                let is_shut = self.shut.has_lasted(permit, trip.core.gate.now());
                if hangs == Some(false) || !spare.body().is_whole() {
                    None
                } else if is_shut {
                    trip.leave_paid(permit, refused, &mut self.shut)
                        .map(NextTry::Elsewhere)
                } else {
                    trip.leave_endpoint(permit, self.pool, owed)
                        .map(NextTry::Here)
                }
            });
            if other.is_some() {
                trip.moved.set(other);
                return ControlFlow::Break(());
            }
        }
        let goes_on = self.spare.is_some() || !self.connection.is_own();
        ControlFlow::Continue(goes_on.then(|| owed + CHECK_INTERVAL.max(owed / 8)))
    }
}

/// A guard that, when dropped, records the outcome of a gRPC call that the client has cancelled
/// because its deadline expired. The guard is needed because the client's timer races with the
/// agent's timer, and the recorded outcome must be the same whichever fires first.
pub(crate) struct Cancelled<'a> {
    pub(crate) deadline: &'a Deadline,
    pub(crate) sending: &'a SendingPermit,
    pub(crate) load: &'a Load,
    pub(crate) progress: &'a Progress,
    pub(crate) started: Instant,
}

impl Drop for Cancelled<'_> {
    fn drop(&mut self) {
        let permit = self.sending.end().filter(|_| self.deadline.runs_out());
        let Some((mut permit, since)) = permit.zip(self.progress.owed_since(self.started)) else {
            return;
        };
        let waited = since.elapsed();
        // If the backend's normal latency is not known yet, there is no way to tell whether the
        // backend was too slow. In that case, return early so that the call counts as an ordinary
        // client disconnect.
        let Some(had_time) = permit.had_time(waited) else {
            return;
        };
        permit.waited_for(waited);
        if had_time {
            let class = OutcomeClass::Failure(FailureKind::Timeout);
            self.load.judge_attempt(class, &mut permit);
            self.load.observe(waited, Instant::now());
            permit.finish(class, None);
        }
    }
}

/// The maximum number of times that one request is resent because its HTTP/2 connection closed
/// before processing it. More than one is allowed because servers close a connection after a set
/// number of requests, so a burst can exhaust several connections in a row.
const MAX_AFTER_CLOSE: u8 = 3;

/// The maximum number of times that a repeatable request is resent after REFUSED_STREAM. The limit
/// is low because the endpoint may be overloaded, or the request may have crashed its server.
const MAX_AFTER_REFUSED_STREAM: u8 = 1;

/// Returns whether a failed request may be resent to the same endpoint. That is allowed a few times
/// for an HTTP/2 request that the endpoint turned away, if the request is safe to resend (see
/// [`Failed::again`]) and its body is still available.
pub(super) fn may_resend(failed: &Failed, call: &Call<'_>) -> bool {
    let limit = match &failed.why {
        why if why.is_go_away() => MAX_AFTER_CLOSE,
        why if why.is_refused_stream() => MAX_AFTER_REFUSED_STREAM,
        // The request is safe to resend, because the connection closed while the request was still
        // queued in the agent.
        Failure::Reset(error) if error.is_canceled() => MAX_AFTER_CLOSE,
        _ => 0,
    };
    call.trip.resends.get() < limit
        && failed.again.as_ref().is_some_and(|request| {
            protocol_of(request) == Protocol::Http2 && request.body().is_whole()
        })
        && Mechanism::RetryUnprocessed.decides()
}

/// Resends a request that an HTTP/2 endpoint did not process, for as long as [`may_resend`] allows.
/// The resends get no timeouts of their own: they share those of the original attempt, which began
/// at `started`.
pub(super) async fn resend(
    mut failed: Failed,
    pool: &Rc<Pool>,
    timeouts: &Timeouts,
    mut started: Instant,
    call: &Call<'_>,
    sending: &SendingPermit,
) -> Result<Answered, Failed> {
    let trip = call.trip;
    let mut spent = Duration::ZERO;
    while may_resend(&failed, call)
        && let Some(mut request) = failed.again.take()
    {
        let owed_since = request.body().progress().owed_since(started);
        spent += owed_since.map_or(Duration::ZERO, |since| since.elapsed());
        started = Instant::now();
        let mut timeouts = timeouts.within(spent);
        if let Some(deadline) = trip.deadline {
            timeouts = deadline.bound(timeouts);
            deadline.pass_on(request.headers_mut());
        }
        if failed.why.is_refused_stream() {
            trip.note_possible_duplicate(request.headers());
        }
        trip.resends.update(|count| count + 1);
        if let Some(upstream) = sending.with(|permit| trip.table.upstream(permit.backend())) {
            upstream.count(&trip.core, Tally::Retry);
        }
        request.body().restart();
        failed =
            match attempt_afresh(pool, Protocol::Http2, &timeouts, request, call, sending).await {
                Ok(answered) => return Ok(answered),
                Err(failed) => failed,
            };
    }
    Err(failed)
}
