//! Decides when a response counts as begun, and implements `timeouts.first_byte`.
//!
//! Many streaming servers send their headers at once and queue the work afterwards. Only the first
//! body byte then shows that the backend is serving.

use std::{
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use fleet_config::Timeouts;
use http::Response;
use http_body::{Body as _, Frame};
use hyper::body::Incoming;
use tokio::time::Instant;

use crate::backend::{
    broken,
    deliver::is_event_stream,
    exchange::SendingPermit,
    failure::Failure,
    forward::{Answered, Call, Failed},
    header_timeout::Wait,
    lookout::Lookout,
    pool::Pool,
    upload::Progress,
};

/// The result of reading from a response body, where `None` is the body's end.
pub(crate) type NextFrame = Option<hyper::Result<Frame<Bytes>>>;

/// How the body of a response is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Measure {
    /// The response has begun, and its body is not measured.
    Nothing,
    /// The response has begun, but producing its body may keep the backend busy.
    Duration,
    /// The response begins only with its first body byte.
    FirstByte,
}

impl Measure {
    /// Chooses how to measure a response. Silence is never held against a GET or a gRPC call,
    /// because watches and subscriptions normally use those.
    #[inline]
    pub(super) fn of(answered: &Answered, progress: &Progress, call: &Call<'_>) -> Self {
        let response = &answered.response;
        let is_get = call.trip.is_get();
        if call.grpc
            || !is_stream(response, progress)
            || call.trip.destination.first_byte == Some(Duration::ZERO)
            || (is_get && is_event_stream(response.headers()))
        {
            Self::Nothing
        } else if is_get {
            Self::Duration
        } else if answered.first.is_some() {
            Self::Nothing
        } else {
            Self::FirstByte
        }
    }
}

/// Returns whether a successful response has a body of unknown length that only the backend can
/// delay. During an upload, the backend may be waiting for the client instead.
fn is_stream(response: &Response<Incoming>, progress: &Progress) -> bool {
    let body = response.body();
    body.size_hint().exact().is_none()
        && !body.is_end_stream()
        && response.status().is_success()
        && progress.ended()
}

/// Polls for the first frame of a body, skipping empty HTTP/2 DATA frames.
pub(super) fn poll_first(body: &mut Incoming, cx: &mut Context<'_>) -> Poll<NextFrame> {
    loop {
        match ready!(Pin::new(&mut *body).poll_frame(cx)) {
            Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
            next => return Poll::Ready(next),
        }
    }
}

/// Holds back the headers of a streamed response until its first body byte arrives, if the route
/// has a first-byte timeout. The client has received nothing yet, so the attempt can still fail.
pub(super) async fn hold(
    mut answered: Answered,
    pool: &Rc<Pool>,
    timeouts: &Timeouts,
    (started, progress): (Instant, &Rc<Progress>),
    (call, sending): (&Call<'_>, &SendingPermit),
) -> Result<Answered, Failed> {
    let timeout = call.trip.destination.first_byte.unwrap_or_default();
    if timeout.is_zero() || !is_stream(&answered.response, progress) {
        return Ok(answered);
    }
    let Answered {
        response,
        connection,
        spare,
        ..
    } = &mut answered;
    connection.answered();
    let spent = progress.owed_since(started).unwrap_or(started).elapsed();
    let left = call
        .trip
        .deadline
        .map_or(timeout, |d| d.left().min(timeout));
    let wait = Wait {
        limit: timeouts.total.min(spent + left),
        since: started,
        progress: progress.clone(),
        alarm: std::mem::take(&mut connection.alarm),
        sending: Some(sending),
        lookout: Some(Lookout::new(
            sending,
            pool,
            connection,
            call,
            spare.as_deref(),
        )),
    };
    let (first, alarm) = wait
        .first_byte(poll_fn(|cx| poll_first(response.body_mut(), cx)))
        .await;
    connection.alarm = alarm;
    let why = match first {
        None => Failure::NoFirstByte,
        Some(Some(Err(error))) => Failure::Reset(error),
        Some(first) => {
            answered.first = Some(Box::new(first));
            return Ok(answered);
        }
    };
    let spare = broken::copy_to_resend(answered.spare, &why, call, sending);
    // The response had begun, so even a GOAWAY does not show that the request was not processed.
    let spare = spare.filter(|_| call.may_repeat);
    Err(Failed {
        why,
        again: spare.map(|spare| spare.unpack()),
    })
}
