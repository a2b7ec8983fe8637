//! Streams a backend's response body to the client.
//!
//! The `Relay` holds the request's permit (its admission to the backend) and records the request's
//! outcome exactly once: when the body ends, breaks or stalls. A `Relay` that is dropped before
//! then records a client disconnect, unless the client gave up on a stalled body.
//!
//! A stream that has delivered messages for a while has been served. Many streams can only end with an
//! error, such as a watch whose endpoint restarts, so that error says nothing against the backend.

pub(super) mod silence;
pub(super) mod streamed;

use std::{
    cell::RefCell,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use agent_core::{
    admit::{backend, counts::responses::ServedResponse, latency::overdue::NOTICED},
    classify,
};
use bytes::Bytes;
use fleet_rules::{OutcomeClass, outcome::FailureKind, rollout::ResponseClass};
use futures_util::{FutureExt, future::LocalBoxFuture};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::{Instant, Sleep, sleep_until};

use self::{silence::Silence, streamed::Streamed};
use crate::{
    backend::{
        deliver::NextFrame,
        exchange::Exchange,
        pool::{Stands, Wanted},
        watchdog::Watchdog,
    },
    request::deadline,
};

/// The reason why a response body ended early. The headers have already been sent, so the client
/// sees its connection or stream aborted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Broken {
    /// The backend closed the connection or reset the stream.
    #[error("the backend aborted the response: {0}")]
    Reset(#[from] hyper::Error),
    /// The response body timed out. The value is the name of the setting whose timeout expired.
    #[error("the response body timed out ({0})")]
    Stalled(&'static str),
    /// The deadline that the client set for the request passed before the response body ended.
    #[error("the client's deadline passed")]
    Deadline,
    /// The response was aborted because its client had stopped reading, and another request needed
    /// its concurrency slot or connection.
    #[error(
        "the client stopped reading, so its response was aborted to make room for another request"
    )]
    Evicted,
    /// Polling the body panicked, which indicates a bug in the agent.
    #[error("streaming the response body panicked")]
    Panicked,
}

impl Broken {
    /// Returns a short code for why the response body ended early, in the form used by the
    /// `x-rampmeter` header.
    pub(crate) const fn reason(&self) -> &'static str {
        match self {
            Self::Reset(_) => "reset",
            Self::Stalled(_) => "stalled",
            Self::Deadline => "deadline",
            Self::Evicted => "evicted",
            Self::Panicked => "internal",
        }
    }

    /// Returns the name of the timeout setting that ended the body, if any.
    pub(crate) const fn ended_by(&self) -> Option<&'static str> {
        match self {
            Self::Stalled(setting) => Some(setting),
            Self::Reset(_) | Self::Deadline | Self::Evicted | Self::Panicked => None,
        }
    }
}

/// Where a response's body comes from.
#[derive(Debug)]
enum Source {
    Backend(Incoming),
    /// There is no body any more, because the client stopped reading and the response was aborted
    /// to free capacity.
    Evicted,
    /// The agent has already ended the body early, because the client's deadline passed or the
    /// region was drained.
    Expired,
}

/// The timeouts that apply to a response body.
#[derive(Debug)]
pub(crate) struct Patience {
    pub(crate) watchdog: Watchdog,
    /// The name of the timeout setting that limits how long the backend may pause within the
    /// response body. Error reports name this setting.
    pub(crate) pause: &'static str,
    /// Whether the body has a known length, in which case a stall counts as a backend failure. A
    /// body of unknown length may be a stream that pauses by design.
    pub(crate) sized: bool,
    /// How a shorter silence is judged, or `None` if the body may pause by design.
    pub(crate) silence: Option<Silence>,
}

/// The deadline that a gRPC client set for its call. The agent ends the response at this time.
#[derive(Debug)]
struct Expiry {
    sleep: Pin<Box<Sleep>>,
    /// Whether the client can receive trailers, and so can be sent a gRPC status at the deadline.
    trailers: bool,
}

/// Tracks whether a streaming response must end because the backend's region is being drained of
/// traffic.
enum Leaving {
    Never,
    /// The stream must end if its region is drained, but nothing is watching for a drain yet.
    /// Watching starts when the stream first has to wait for the backend, which most calls never
    /// do.
    Later {
        is_write: bool,
    },
    When(LocalBoxFuture<'static, ()>),
}

impl std::fmt::Debug for Leaving {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leaving").finish_non_exhaustive()
    }
}

/// A shared handle to a response body that is being streamed. It is shared so that the connection
/// pool can abort the response if the client stops reading.
pub(crate) type SharedRelay = Rc<RefCell<Relay>>;

/// Polls for the next frame of the response body. A response with more than one frame is registered
/// with the connection pool, so that it can be aborted to free capacity if the client stops
/// reading.
pub(crate) fn poll(
    relay: &SharedRelay,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
    let mut this = relay.borrow_mut();
    let polled = this.poll_frame(cx);
    if polled.is_ready()
        && let Some(exchange) = &this.exchange
    {
        if !this.known {
            exchange.may_stand(Rc::downgrade(relay) as _);
        }
        this.known = true;
        this.stands_since = Some(Instant::now());
    }
    polled
}

/// A backend's response body, together with the resources that the request holds.
#[derive(Debug)]
pub(crate) struct Relay {
    body: Source,
    /// The first frame of the body, if it was read before the client asked for it.
    first: Option<NextFrame>,
    /// The measurements of a body of unknown length.
    streamed: Option<Streamed>,
    /// When a body of unknown length first delivered data.
    delivers_since: Option<Instant>,
    /// The resources that the request holds, such as its backend connection. `None` once the
    /// request's outcome has been recorded and the resources released.
    exchange: Option<Exchange>,
    /// The time at which the agent began waiting for the client to take the next frame of the
    /// response. Used to find clients that have stopped reading.
    stands_since: Option<Instant>,
    /// Whether the response has been registered with the connection pool, which may then abort the
    /// response if the client stops reading.
    known: bool,
    patience: Patience,
    expiry: Option<Expiry>,
    leaving: Leaving,
    /// The entry in the per-route statistics, which is corrected if the response ends badly.
    counted: Option<ServedResponse>,
    grpc: bool,
    status: StatusCode,
}

impl Relay {
    pub(crate) fn new(
        body: Incoming,
        first: Option<NextFrame>,
        exchange: Exchange,
        patience: Patience,
        grpc: bool,
        status: StatusCode,
    ) -> Self {
        Self {
            body: Source::Backend(body),
            first,
            streamed: None,
            delivers_since: None,
            exchange: Some(exchange),
            stands_since: None,
            known: false,
            patience,
            expiry: None,
            leaving: Leaving::Never,
            counted: None,
            grpc,
            status,
        }
    }

    /// Arranges for an error in the body or the trailers to be counted in the per-route statistics.
    pub(crate) fn report_errors_to(&mut self, counted: ServedResponse) {
        self.counted = Some(counted);
    }

    fn count_error(&mut self, class: ResponseClass) {
        if let Some(counted) = self.counted.take() {
            counted.fail(class);
        }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let body = match &mut self.body {
            Source::Backend(body) => body,
            Source::Evicted => return Poll::Ready(Some(Err(Broken::Evicted))),
            Source::Expired => return Poll::Ready(None),
        };
        let polled = match self.first.take() {
            Some(first) => Poll::Ready(first),
            None if self.streamed.as_mut().is_some_and(|s| s.is_watched(cx)) => Poll::Pending,
            None => Pin::new(body).poll_frame(cx),
        };
        let mut next = match polled {
            Poll::Ready(next) => next,
            Poll::Pending if self.exchange.is_none() => return Poll::Pending,
            Poll::Pending => {
                self.stands_since = None;
                if let Some(expiry) = &mut self.expiry
                    && expiry.sleep.as_mut().poll(cx).is_ready()
                {
                    return self.expire();
                }
                if self.must_leave(cx) {
                    return self.leave();
                }
                while self.patience.watchdog.poll_bite(cx).is_ready() {
                    if !self.client_owes() {
                        return Poll::Ready(Some(Err(self.run_out())));
                    }
                    self.patience.watchdog.forgive();
                }
                return Poll::Pending;
            }
        };
        self.patience.watchdog.fed();
        if matches!(next, Some(Ok(_))) {
            self.learn_pace(false);
        }
        if !self.patience.sized && matches!(&next, Some(Ok(frame)) if frame.is_data()) {
            self.delivers_since.get_or_insert_with(Instant::now);
        }
        // The latency of a stream that began with a silence is known only at its end.
        if !self.streamed.as_ref().is_some_and(Streamed::was_silent) {
            self.count_if_served();
        }
        if self.streamed.is_some() {
            self.note_frame(&next);
        }
        match next {
            None => self.end(None),
            // All bytes of the declared length have arrived, so ignore an error that affects only
            // the end-of-stream marker.
            Some(Err(_)) if !self.grpc && self.size_hint().exact() == Some(0) => {
                self.end(None);
                return Poll::Ready(None);
            }
            Some(Err(error)) => {
                self.count_if_served();
                self.fail(FailureKind::Reset);
                return Poll::Ready(Some(Err(error.into())));
            }
            Some(Ok(ref frame)) if frame.is_data() && self.is_late() => return self.expire(),
            Some(Ok(ref mut frame)) => {
                if let Some((exchange, trailers)) = self.exchange.as_ref().zip(frame.trailers_mut())
                {
                    exchange.shared().load.read(trailers);
                }
                let trailers = frame.trailers_ref();
                if trailers.is_some() || self.ends_here() {
                    self.end(trailers);
                }
            }
        }
        Poll::Ready(next.map(|frame| frame.map_err(Broken::from)))
    }

    /// Handles an expired body timeout: records the outcome and returns the error for the client.
    fn run_out(&mut self) -> Broken {
        self.count_error(ResponseClass::Failed);
        let too_long = self.patience.watchdog.is_spent();
        if self.patience.sized && !too_long {
            self.fail(FailureKind::Timeout);
        }
        self.cut_off();
        Broken::Stalled(if too_long {
            "timeouts.total"
        } else {
            self.patience.pause
        })
    }

    /// Abandons the request, which counts as a failure only if the backend has stalled.
    fn cut_off(&mut self) {
        if self.has_stalled() {
            self.fail(FailureKind::Timeout);
        } else if let Some(exchange) = self.exchange.take() {
            exchange.give_up();
        }
    }

    /// Arranges for the response to end at the client's deadline, `at`. `trailers` says whether the
    /// client can receive a gRPC status in trailers at that point.
    pub(crate) fn expire_at(&mut self, at: Instant, trailers: bool) {
        let sleep = Box::pin(sleep_until(at));
        self.expiry = Some(Expiry { sleep, trailers });
    }

    /// Arranges for this streaming response to end if the backend's region is drained of traffic.
    /// The response is ended only while the backend has no data ready to send.
    pub(crate) fn leave_when_drained(&mut self, is_write: bool) {
        self.leaving = Leaving::Later { is_write };
    }

    fn must_leave(&mut self, cx: &mut Context<'_>) -> bool {
        if let (Leaving::Later { is_write }, Some(exchange)) = (&self.leaving, &self.exchange) {
            let due = backend::due(exchange.shared().clone(), *is_write);
            self.leaving = Leaving::When(due.boxed_local());
        }
        let Leaving::When(due) = &mut self.leaving else {
            return false;
        };
        due.poll_unpin(cx).is_ready()
    }

    /// Ends a streaming response from a region that is being drained, in a way that makes the
    /// client reconnect. A gRPC call ends with `UNAVAILABLE`.
    fn leave(&mut self) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        self.body = Source::Expired;
        if let Some(exchange) = self.exchange.take() {
            exchange.give_up();
        }
        let fields = [
            ("grpc-status", "14"),
            ("grpc-message", "the backend's region is being drained"),
        ];
        let fields = fields.map(|(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        });
        Poll::Ready(
            self.grpc
                .then(|| Ok(Frame::trailers(HeaderMap::from_iter(fields)))),
        )
    }

    fn is_late(&self) -> bool {
        let late = |expiry: &Expiry| expiry.sleep.deadline() <= Instant::now();
        self.expiry.as_ref().is_some_and(late)
    }

    /// Ends the response because the client's deadline has passed. A client that can receive
    /// trailers gets a gRPC status; for any other client, the response is aborted.
    fn expire(&mut self) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        self.cut_off();
        self.body = Source::Expired;
        let trailers = self.expiry.take().is_some_and(|expiry| expiry.trailers);
        Poll::Ready(Some(if trailers {
            Ok(Frame::trailers(deadline::trailers()))
        } else {
            Err(Broken::Deadline)
        }))
    }

    /// Returns whether the last frame of the body has been read. Always false for gRPC, where only
    /// the trailers end the response.
    fn ends_here(&self) -> bool {
        !self.grpc && self.body().is_none_or(Incoming::is_end_stream)
    }

    fn end(&mut self, trailers: Option<&HeaderMap>) {
        if self.status.is_success() {
            self.learn_pace(true);
        }
        if self.streamed.is_some() {
            self.note_end();
        }
        if let Some(exchange) = self.exchange.take() {
            let verdict = classify::at_end(self.grpc, self.status, trailers);
            exchange.complete(verdict);
            if verdict.class != OutcomeClass::Success {
                self.count_error(ResponseClass::Failed);
            } else if trailers
                .is_some_and(|trailers| classify::is_error(self.grpc, self.status, trailers))
            {
                self.count_error(ResponseClass::ClientError);
            }
        }
    }

    /// Returns whether the backend is waiting for more of the client's request body. If so, a pause
    /// in the response is not the backend's fault, and it is left to the upload timeout to end the
    /// request and the response.
    fn client_owes(&self) -> bool {
        self.exchange.as_ref().is_some_and(Exchange::client_owes)
    }

    /// Counts a stream as served once it has been delivering messages for a while.
    fn count_if_served(&mut self) {
        if self
            .delivers_since
            .is_some_and(|since| since.elapsed() >= NOTICED)
            && let Some(exchange) = &mut self.exchange
        {
            exchange.count_as_served();
        }
    }

    fn fail(&mut self, kind: FailureKind) {
        self.count_error(ResponseClass::Failed);
        if let Some(exchange) = self.exchange.take() {
            exchange.broke(kind);
        }
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        match &self.body {
            Source::Backend(body) => self.exchange.is_none() && body.is_end_stream(),
            Source::Evicted => false,
            Source::Expired => true,
        }
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        self.body()
            .map_or_else(SizeHint::default, Incoming::size_hint)
    }

    fn body(&self) -> Option<&Incoming> {
        match &self.body {
            Source::Backend(body) => Some(body),
            Source::Evicted | Source::Expired => None,
        }
    }
}

impl Stands for RefCell<Relay> {
    fn stands_since(&self, wanted: Wanted) -> Option<Instant> {
        let relay = self.try_borrow().ok()?;
        let exchange = relay.exchange.as_ref()?;
        exchange.has(wanted).then_some(relay.stands_since)?
    }

    /// Aborts the response to free capacity, because its client has stopped reading. This counts as
    /// a client disconnect, not as a backend failure.
    fn evict(&self) {
        let mut relay = self.borrow_mut();
        relay.body = Source::Evicted;
        relay.streamed = None;
        if let Some(exchange) = relay.exchange.take() {
            exchange.evict();
        }
    }
}

impl Drop for Relay {
    /// Records a success rather than a client disconnect if the whole declared length was sent.
    /// hyper stops reading at that point, although the backend may end its HTTP/2 stream later.
    fn drop(&mut self) {
        if !self.grpc && self.size_hint().exact() == Some(0) {
            self.end(None);
        }
        if self.streamed.is_some() {
            self.note_drop();
        }
        if self.has_stalled() {
            self.fail(FailureKind::Timeout);
        }
    }
}
