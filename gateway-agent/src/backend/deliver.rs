//! Converts a backend's response into the response for the client: classifies the outcome, removes
//! hop-by-hop headers and sets up the body's timeouts.
//!
//! `timeouts.first_byte` applies until the response has begun.
//! Many streaming servers send their headers at once and queue the work afterwards. Only the first
//! body byte then shows that the backend is serving.

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use agent_core::classify;
use bytes::Bytes;
use fleet_config::Timeouts;
use fleet_rules::OutcomeClass;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body::{Body as _, Frame};
use hyper::body::Incoming;
use tokio::time::Instant;

use crate::{
    backend::{
        broken,
        exchange::{Exchange, SendingPermit},
        failure::Failure,
        forward::{Again, Answered, Attempt, Call, Failed, Lookout},
        header_timeout::Wait,
        pool::Pool,
        relay::{Patience, Relay, silence::Silence, streamed},
        retry,
        retry_copy::RetryCopy,
        upload::Progress,
        watchdog::Watchdog,
    },
    request::{
        body::Body,
        field_lists::{HopByHop, KEEP_ALIVE, OfConnection},
        headers,
    },
};

/// A response extension that marks a body with no explicit end: it simply stops when the backend
/// closes the connection or its region is drained. The agent therefore cannot tell whether such a
/// body is complete or truncated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UntilClose;

/// Converts a backend's response into the response for the client, and prepares a retry if the
/// response warrants one.
pub(crate) fn deliver(
    (response, spare): (Box<Response<Incoming>>, Option<Box<RetryCopy>>),
    (measure, first): (Measure, Option<Box<NextFrame>>),
    mut exchange: Exchange,
    waited: Duration,
    left: Option<Duration>,
    call: Call<'_>,
) -> Attempt {
    let grpc = call.grpc;
    let (mut parts, body) = response.into_parts();
    exchange.shared().load.read(&mut parts.headers);
    let mut again = None;
    if let Some(verdict) = exchange
        .shared()
        .classify(grpc, parts.status, &parts.headers)
    {
        let status = parts.status;
        let fields = &parts.headers;
        let has_failed = matches!(verdict.class, OutcomeClass::Failure(_));
        if has_failed && call.runs_out() {
            exchange.met_deadline(waited);
        }
        let worth_it = |retry| match &*call.trip.destination.retry_statuses {
            listed @ [_, ..] if !grpc => {
                listed.contains(&status.as_u16())
                    && classify::refusal(grpc, status, fields).is_none()
            }
            _ => retry::is_worth_it(retry, grpc, status, fields),
        };
        // A trial was sent here only to test the region, which must not cost its client.
        let was_trial = has_failed
            && call.trip.has_standby()
            && exchange.permit().is_some_and(|permit| permit.is_trial());
        let hopeful = || {
            let is_listed = |retry| call.may_retry_answer && retry::has_listed_code(retry, fields);
            let may_repeat = call.may_repeat || call.retry.is_some_and(is_listed);
            let refused = classify::refusal(grpc, status, fields).is_some()
                || retry::is_unavailable(grpc, status, fields);
            may_repeat
                && (call.retry.is_some_and(worth_it) || ((refused || was_trial) && call.may_move))
        };
        match spare.filter(|spare| spare.body().is_whole() && hopeful()) {
            Some(spare) => {
                let owed = exchange.settle_attempt(verdict);
                let request = spare.unpack();
                again = owed.map(|owed| Box::new(Again { request, owed }));
            }
            None => exchange.settle(verdict),
        }
    }
    mend_length(&mut parts, &body);
    let until_close = body.size_hint().exact().is_none() && is_until_close(&parts);
    if parts.version == http::Version::HTTP_2 {
        headers::trim_values(&mut parts.headers);
    }
    let hop_by_hop = HopByHop::of(&parts.headers);
    if hop_by_hop.any() {
        if hop_by_hop.has(OfConnection::KeepAlive)
            && let Some(promised) = keep_alive(&parts.headers)
        {
            exchange.connection.expires_after(promised);
        }
        // Drop `Content-Length` if the response also has `Transfer-Encoding`, because together they
        // would give the body two conflicting lengths (RFC 9112 §6.3).
        if hop_by_hop.has(OfConnection::TransferEncoding) {
            parts.headers.remove(header::CONTENT_LENGTH);
        }
        // A 426 response must keep its `Upgrade` header, which names the protocol to switch to (RFC
        // 9110 §15.5.22).
        let names_protocol = parts.status == StatusCode::UPGRADE_REQUIRED;
        let upgrade = names_protocol.then(|| parts.headers.remove(header::UPGRADE));
        hop_by_hop.strip(&mut parts.headers);
        if let Some(upgrade) = upgrade.flatten() {
            parts.headers.insert(header::UPGRADE, upgrade);
            let option = HeaderValue::from_static("upgrade");
            parts.headers.insert(header::CONNECTION, option);
        }
    }
    let body = if body.is_end_stream() && first.is_none() {
        exchange.complete(classify::at_end(grpc, parts.status, None));
        Body::Empty
    } else {
        let length = body.size_hint().exact();
        let sized = length.is_some();
        let mut patience = patience(&parts.headers, length, (waited, left), call);
        // During an upload, a silent backend may be waiting for the client.
        patience.silence.take_if(|_| !exchange.is_sent());
        if until_close {
            parts.extensions.insert(UntilClose);
        }
        let mut relay = Relay::new(
            body,
            first.map(|first| *first),
            exchange,
            patience,
            grpc,
            parts.status,
        );
        // End gRPC and server-sent event streams when an operator drains the backend's region,
        // because their clients reconnect automatically. An event stream in response to a POST is
        // left running, because the client could not resume it.
        if grpc || (call.trip.is_get() && !sized && is_event_stream(&parts.headers)) {
            relay.leave_when_drained(!call.trip.info.is_read());
            if !grpc {
                parts.extensions.insert(UntilClose);
            }
        }
        if let Some(deadline) = call.trip.deadline {
            // Allow an expired deadline to be reported in trailers only if the response has no
            // `Content-Length`, because a body with that header cannot carry trailers.
            let sized = parts.headers.contains_key(header::CONTENT_LENGTH);
            relay.expire_at(deadline.at, deadline.trailers && !sized);
        }
        let relay = Rc::new(RefCell::new(relay));
        if measure != Measure::Nothing {
            streamed::measure(&relay, measure, &parts.headers, waited);
        }
        Body::Relay(relay)
    };
    Attempt {
        answer: Ok(Box::new(Response::from_parts(parts, body))),
        waited,
        again,
    }
}

/// Repairs a response's `Content-Length` header: duplicate values are reduced to one, and the
/// header is removed from a 204 response (RFC 9110 §8.6). hyper accepts both mistakes, but clients
/// may reject them.
fn mend_length(parts: &mut http::response::Parts, body: &Incoming) {
    let Some(length) = parts.headers.get(header::CONTENT_LENGTH) else {
        return;
    };
    if parts.status == StatusCode::NO_CONTENT {
        parts.headers.remove(header::CONTENT_LENGTH);
        return;
    }
    let is_number = |text: &&[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    let repeats = parts.headers.len() > parts.headers.keys_len()
        && parts.headers.get_all(header::CONTENT_LENGTH).iter().count() > 1;
    if !repeats && is_number(&length.as_bytes()) {
        return;
    }
    // Check that the first `Content-Length` value is a number. hyper has not validated the header
    // in a 304 or in a response to HEAD, because those responses have no body.
    let first = length.as_bytes().split(|byte| *byte == b',').next();
    let first = first.map(<[u8]>::trim_ascii).filter(is_number);
    let first = first.and_then(|first| HeaderValue::from_bytes(first).ok());
    let sized = body.size_hint().exact().filter(|length| *length > 0);
    match sized.map(HeaderValue::from).or(first) {
        Some(length) => drop(parts.headers.insert(header::CONTENT_LENGTH, length)),
        None => drop(parts.headers.remove(header::CONTENT_LENGTH)),
    }
}

/// Chooses the timeouts for a response body. gRPC and server-sent event streams pause by design, so
/// they get `stream_idle_timeout` instead of `body_idle_timeout`. By default, any body of unknown
/// length also gets `stream_idle_timeout`, because it may be a stream too, such as JSON lines.
fn patience(
    headers: &HeaderMap,
    length: Option<u64>,
    (waited, left): (Duration, Option<Duration>),
    call: Call<'_>,
) -> Patience {
    let sized = length.is_some();
    let streams = call.grpc || is_event_stream(headers);
    let limits = call.trip.limits();
    let may_pause = streams || !(sized || limits.body_idle_ends_streams);
    let (idle, pause) = if may_pause {
        (limits.stream_idle_timeout, "limits.stream_idle_timeout")
    } else {
        (limits.body_idle_timeout, "limits.body_idle_timeout")
    };
    let is_declared_silent = !sized && call.trip.destination.first_byte == Some(Duration::ZERO);
    let total = left.map(|left| waited + left);
    let silence = || Silence::of(call.trip.info.kind.url, headers, length, total);
    Patience {
        silence: (!streams && !is_declared_silent).then(silence),
        watchdog: Watchdog::new(idle, left.filter(|_| !streams)),
        pause,
        sized,
    }
}

/// Returns whether the response body is delimited by closing the connection, in which case a
/// truncated body looks complete.
fn is_until_close(parts: &http::response::Parts) -> bool {
    let framed = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING];
    let framed = framed.iter().any(|name| parts.headers.contains_key(name));
    parts.version <= http::Version::HTTP_11 && !framed
}

pub(super) fn is_event_stream(headers: &HeaderMap) -> bool {
    let value = headers.get(header::CONTENT_TYPE).map(|v| v.as_bytes());
    value.is_some_and(|value| value.starts_with(b"text/event-stream"))
}

/// Returns the idle timeout that the endpoint announces in its `Keep-Alive` header, minus one
/// second to allow for network delay.
fn keep_alive(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(KEEP_ALIVE)?.to_str().ok()?;
    let mut items = value.split(',').map(str::trim);
    let seconds = items.find_map(|item| item.strip_prefix("timeout="))?;
    let seconds: u64 = seconds.trim().parse().ok()?;
    Some(Duration::from_secs(seconds.saturating_sub(1)))
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keep_alive_hint_is_believed_less_a_second() {
        for (value, expected) in [
            ("timeout=5, max=100", Some(4)),
            ("max=100, timeout=60", Some(59)),
            ("timeout=0", Some(0)),
            ("timeout=soon", None),
            ("max=100", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("keep-alive", value.parse().expect("a value"));
            assert_eq!(
                keep_alive(&headers),
                expected.map(Duration::from_secs),
                "{value}"
            );
        }
    }
}
