//! Sends one request to one endpoint and waits for the response headers. The outcome is counted
//! exactly once.
//!
//! Timeouts count only the time spent waiting for the backend. The `response_headers` timeout
//! starts once the client's data has been sent. Whatever then remains of the `total` timeout
//! applies to the response body. Streams (gRPC, server-sent events) pause by design, so only their
//! idle timeout ends them.

use std::{rc::Rc, time::Duration};

use agent_core::{
    admit::{
        backend::BackendIndex,
        permit::{PendingOutcome, Permit},
        rejection::RejectionReason,
    },
    classify,
};
use fleet_config::{Retry, Timeouts};
use fleet_rules::outcome::{FailureKind, OutcomeClass};
use futures_util::FutureExt;
use http::{Request, Response};

use hyper::body::Incoming;
use tokio::time::Instant;

use crate::{
    backend::{
        connection::Connection,
        deliver::deliver,
        exchange::{Exchange, SendingPermit},
        failure::Failure,
        first_byte::{self, Measure, NextFrame},
        lookout::Cancelled,
        pool::{Load, Pool},
        retry_copy::RetryCopy,
        send::attempt,
        unprocessed,
        upload::Upload,
    },
    request::{agent_error::AgentError, body::BoxedResponse, trip::Trip},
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
