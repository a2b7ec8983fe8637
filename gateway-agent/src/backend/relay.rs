//! Passes a backend's response body to a client. It holds the request's permit and records its
//! outcome exactly once: at the end, when it breaks or stalls, or, if dropped before, as a
//! client that left.

use std::{
    cell::RefCell,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use breaker_core::outcome::FailureKind;
use bytes::Bytes;
use fleet_client::{admit::departure, classify};
use futures_util::{FutureExt, future::LocalBoxFuture};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::{
    backend::{
        exchange::Exchange,
        stalled::{Stands, Wanted},
        watchdog::Watchdog,
    },
    request::deadline,
};

/// Why a response's body ended early. The client sees its connection or stream cut, as the
/// header was sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Broken {
    /// The backend broke off.
    #[error("the backend broke off: {0}")]
    Reset(#[from] hyper::Error),
    /// The time-out setting that ended it.
    #[error("{0} ended it")]
    Stalled(&'static str),
    /// The caller's deadline has passed.
    #[error("the caller's deadline passed")]
    Deadline,
    /// The client was stalled, and its slot was needed.
    #[error("the client stood still")]
    Evicted,
    /// A bug of ours.
    #[error("the body panicked")]
    Panicked,
}

impl Broken {
    /// The reason, as in `x-rampmeter`.
    pub(crate) const fn reason(&self) -> &'static str {
        match self {
            Self::Reset(_) => "reset",
            Self::Stalled(_) => "stalled",
            Self::Deadline => "deadline",
            Self::Evicted => "evicted",
            Self::Panicked => "internal",
        }
    }

    /// The setting that ended it.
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
    /// The stalled client was evicted.
    Evicted,
    /// The deadline has passed or the region is drained, and the end was sent.
    Expired,
}

/// Time-outs of a response's body.
#[derive(Debug)]
pub(crate) struct Patience {
    pub(crate) watchdog: Watchdog,
    /// The setting behind the longest pause.
    pub(crate) pause: &'static str,
    /// It has a length, so a pause is the backend's failure. Without one it may be a stream
    /// that pauses by design.
    pub(crate) sized: bool,
}

/// The caller's deadline for a response.
#[derive(Debug)]
struct Expiry {
    sleep: Pin<Box<Sleep>>,
    /// The caller reads trailers.
    trailers: bool,
}

/// Whether a stream ends when its region is drained.
enum Leaving {
    Never,
    /// It has not waited for its backend yet, as most calls never do.
    Later,
    When(LocalBoxFuture<'static, ()>),
}

impl std::fmt::Debug for Leaving {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leaving").finish_non_exhaustive()
    }
}

/// A relay that its pool may evict.
pub(crate) type SharedRelay = Rc<RefCell<Relay>>;

/// The next frame. A response with more than one frame is registered at its pool, as its client
/// may stall.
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

/// A response's body and its resources.
#[derive(Debug)]
pub(crate) struct Relay {
    body: Source,
    /// `None` once settled and given back.
    exchange: Option<Exchange>,
    /// Since when its client has been stalled.
    stands_since: Option<Instant>,
    /// It is registered at its pool.
    known: bool,
    patience: Patience,
    expiry: Option<Expiry>,
    leaving: Leaving,
    grpc: bool,
    status: StatusCode,
}

impl Relay {
    pub(crate) fn new(
        body: Incoming,
        exchange: Exchange,
        patience: Patience,
        grpc: bool,
        status: StatusCode,
    ) -> Self {
        Self {
            body: Source::Backend(body),
            exchange: Some(exchange),
            stands_since: None,
            known: false,
            patience,
            expiry: None,
            leaving: Leaving::Never,
            grpc,
            status,
        }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let body = match &mut self.body {
            Source::Backend(body) => body,
            Source::Evicted => return Poll::Ready(Some(Err(Broken::Evicted))),
            Source::Expired => return Poll::Ready(None),
        };
        let mut next = match Pin::new(body).poll_frame(cx) {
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
        match next {
            None => self.end(None),
            // The body is complete by its length; only its end is missing.
            Some(Err(_)) if !self.grpc && self.size_hint().exact() == Some(0) => {
                self.end(None);
                return Poll::Ready(None);
            }
            Some(Err(error)) => {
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

    /// A time-out expired.
    fn run_out(&mut self) -> Broken {
        let too_long = self.patience.watchdog.is_spent();
        if self.patience.sized && !too_long {
            self.fail(FailureKind::Timeout);
        } else if let Some(exchange) = self.exchange.take() {
            exchange.give_up();
        }
        Broken::Stalled(match too_long {
            true => "timeouts.total",
            false => self.patience.pause,
        })
    }

    /// Ends it at its caller's deadline.
    pub(crate) fn expire_at(&mut self, at: Instant, trailers: bool) {
        let sleep = Box::pin(sleep_until(at));
        self.expiry = Some(Expiry { sleep, trailers });
    }

    /// Ends it during a drain of its region, at a moment when the backend sends nothing.
    pub(crate) fn leave_when_drained(&mut self) {
        self.leaving = Leaving::Later;
    }

    fn must_leave(&mut self, cx: &mut Context<'_>) -> bool {
        if let (Leaving::Later, Some(exchange)) = (&self.leaving, &self.exchange) {
            self.leaving = Leaving::When(departure::due(exchange.shared().clone()).boxed_local());
        }
        let Leaving::When(due) = &mut self.leaving else {
            return false;
        };
        due.poll_unpin(cx).is_ready()
    }

    /// Ends it so that its client asks again: gRPC with `UNAVAILABLE`.
    fn leave(&mut self) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        self.body = Source::Expired;
        if let Some(exchange) = self.exchange.take() {
            exchange.give_up();
        }
        let fields = [
            ("grpc-status", "14"),
            ("grpc-message", "its region is drained"),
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

    /// Ends it at the deadline: with trailers if the caller reads them, else by cutting it.
    fn expire(&mut self) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        self.body = Source::Expired;
        if let Some(exchange) = self.exchange.take() {
            exchange.give_up();
        }
        let trailers = self.expiry.take().is_some_and(|expiry| expiry.trailers);
        Poll::Ready(Some(match trailers {
            true => Ok(Frame::trailers(deadline::trailers())),
            false => Err(Broken::Deadline),
        }))
    }

    /// Whether the last frame was taken. For gRPC that is the trailers.
    fn ends_here(&self) -> bool {
        !self.grpc && self.body().is_none_or(Incoming::is_end_stream)
    }

    fn end(&mut self, trailers: Option<&HeaderMap>) {
        if let Some(exchange) = self.exchange.take() {
            exchange.complete(classify::at_end(self.grpc, self.status, trailers));
        }
    }

    /// Whether the backend waits for the client's body. Then a pause is not its fault; the
    /// upload's own time-out ends both.
    fn client_owes(&self) -> bool {
        self.exchange.as_ref().is_some_and(Exchange::client_owes)
    }

    fn fail(&mut self, kind: FailureKind) {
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

    /// Cuts the response. For the backend it counts as a client that left.
    fn evict(&self) {
        let mut relay = self.borrow_mut();
        relay.body = Source::Evicted;
        if let Some(exchange) = relay.exchange.take() {
            exchange.evict();
        }
    }
}

impl Drop for Relay {
    /// hyper stops reading once the length is complete, though the backend may end its HTTP/2
    /// stream later. That is a success and not a client that left.
    fn drop(&mut self) {
        if !self.grpc && self.size_hint().exact() == Some(0) {
            self.end(None);
        }
    }
}
