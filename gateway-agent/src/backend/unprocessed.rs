//! Resends a request that an HTTP/2 endpoint did not process.
//!
//! Healthy servers close connections with GOAWAY after a number of requests or a time, and some requests are always in
//! flight then. The resend is therefore part of the same attempt: it goes to the same endpoint at once, uses no retry
//! budget, and is not a failure. If the endpoint keeps rejecting the request, the attempt fails like any other.
//!
//! REFUSED_STREAM [proves nothing](Failure::is_refused_stream), so only a repeatable request is resent after it.

use std::{rc::Rc, time::Duration};

use agent_core::admit::counts::recorder::Tally;
use fleet_config::Timeouts;
use fleet_rules::rules::Mechanism;
use tokio::time::Instant;

use crate::backend::{
    exchange::SendingPermit,
    failure::Failure,
    forward::{Answered, Call, Failed},
    pool::{Pool, Protocol},
    send::{attempt_afresh, protocol_of},
};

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
