//! Passes a client's body to a backend. It tracks which side waits, so that a slow client does
//! not count against the backend.

use std::{
    cell::{Cell, RefCell},
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::time::Instant;

use crate::{
    backend::{
        replay_body::{Cursor, Retention},
        watchdog::Watchdog,
    },
    request::headers::clean_trailers,
    serve::{activity::LEAST_PROGRESS, client_body::ClientBody},
};

/// A client's error while sending.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UploadFault {
    /// Its body broke off.
    #[error("the client broke off")]
    Gone,
    /// Its body is malformed.
    #[error("the client's body has a malformed chunk")]
    Malformed,
    /// Nothing came for too long.
    #[error("the client's body stalled")]
    Stalled,
    /// It is longer than the route allows.
    #[error("the client's body is too large")]
    TooLarge,
    /// The exchange has ended; not the client's fault.
    #[error("the call is over")]
    Over,
    /// Another attempt reads it now; not the client's fault.
    #[error("the request is being sent again")]
    Superseded,
}

impl UploadFault {
    /// Classifies an error of a client's body. Malformed chunks are reported as invalid data.
    pub(crate) fn of(error: &hyper::Error) -> Self {
        let cause = std::error::Error::source(error);
        let cause = cause.and_then(|cause| cause.downcast_ref::<io::Error>());
        match cause.map(io::Error::kind) {
            Some(io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput) => Self::Malformed,
            _ => Self::Gone,
        }
    }
}

/// Which side has to act next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ActsNext {
    Client,
    /// The backend's, since the request was sent.
    Backend,
    /// The backend's, since then.
    BackendSince(Instant),
}

/// Progress of an upload, read while waiting for the response.
#[derive(Debug)]
pub(crate) struct Progress {
    ended: Cell<bool>,
    turn: Cell<ActsNext>,
    fault: Cell<Option<UploadFault>>,
    bytes: Cell<u64>,
    /// Since when the client has been stalled; `None`: the backend has to act.
    stands_since: Cell<Option<Instant>>,
    /// Why the upload was ended early.
    cut: Cell<Option<UploadFault>>,
    /// Woken then.
    waker: RefCell<Option<Waker>>,
}

impl Progress {
    pub(crate) fn new(ended: bool) -> Self {
        Self {
            ended: Cell::new(ended),
            turn: Cell::new(ActsNext::Backend),
            fault: Cell::new(None),
            bytes: Cell::new(0),
            stands_since: Cell::new(None),
            cut: Cell::new(None),
            waker: RefCell::default(),
        }
    }

    /// The whole body is sent.
    pub(crate) fn ended(&self) -> bool {
        self.ended.get()
    }

    /// Since when the backend has had to act, at `started` at the earliest; `None`: the client
    /// has to.
    pub(crate) fn owed_since(&self, started: Instant) -> Option<Instant> {
        match self.turn.get() {
            ActsNext::Client => None,
            ActsNext::Backend => Some(started),
            ActsNext::BackendSince(since) => Some(since.max(started)),
        }
    }

    /// Whether the client has to act next.
    pub(crate) fn waits_for_client(&self) -> bool {
        self.turn.get() == ActsNext::Client
    }

    /// The error that ended the upload early.
    pub(crate) fn fault(&self) -> Option<UploadFault> {
        self.fault.get()
    }

    /// How many bytes the client has sent.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Another attempt begins.
    fn restart(&self, ended: bool) {
        self.ended.set(ended);
        self.turn.set(ActsNext::Backend);
        self.stands_since.set(None);
        self.fault.set(None);
        self.bytes.set(0);
    }

    /// Since when the client has been stalled.
    pub(crate) fn stands_since(&self) -> Option<Instant> {
        self.stands_since.get()
    }

    /// Ends the upload, whatever the client still sends.
    pub(crate) fn cut(&self, fault: UploadFault) {
        self.cut.set(Some(fault));
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn wake(&self, with: &Waker) {
        match &mut *self.waker.borrow_mut() {
            Some(waker) => waker.clone_from(with),
            none => *none = Some(with.clone()),
        }
    }

    pub(crate) fn wait_for_client(&self) {
        self.turn.set(ActsNext::Client);
    }

    pub(crate) fn moved(&self) {
        self.turn.set(ActsNext::BackendSince(Instant::now()));
        self.stands_since.set(None);
    }
}

/// Where a request's body comes from.
#[derive(Debug)]
enum Source {
    /// The client, and once only.
    Client(ClientBody),
    /// The client, and what is kept of it for another attempt.
    Kept(Cursor),
}

impl Source {
    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadFault>>> {
        match self {
            Self::Client(body) => {
                let next = ready!(Pin::new(body).poll_frame(cx));
                Poll::Ready(next.map(|frame| frame.map_err(|error| UploadFault::of(&error))))
            }
            Self::Kept(cursor) => cursor.poll(cx),
        }
    }

    fn is_end(&self) -> bool {
        match self {
            Self::Client(body) => body.is_end_stream(),
            Self::Kept(cursor) => cursor.is_end(),
        }
    }
}

/// How slow a body may be.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyPace {
    /// How long it may pause.
    pub(crate) idle: Duration,
    /// Longest time for [`LEAST_PROGRESS`] bytes; `None`: no limit, for streams with small,
    /// rare messages.
    pub(crate) trickle: Option<Duration>,
}

/// A request's body. Most requests have none, so the state for sending one is boxed.
#[derive(Debug)]
pub(crate) struct Upload {
    progress: Rc<Progress>,
    /// `None`: it ended.
    sending: Option<Box<Sending>>,
}

#[derive(Debug)]
struct Sending {
    body: Source,
    watchdog: Watchdog,
    pace: BodyPace,
    /// Bytes since the last [`LEAST_PROGRESS`].
    progressed: usize,
    /// Bytes that may still come.
    allowance: u64,
}

impl Sending {
    fn new(body: Source, pace: BodyPace, max_bytes: u64) -> Box<Self> {
        Box::new(Self {
            body,
            watchdog: Watchdog::new(pace.idle, pace.trickle),
            pace,
            progressed: 0,
            allowance: max_bytes,
        })
    }

    /// Single bytes now and then do not count as progress.
    fn came(&mut self, length: usize) {
        self.progressed += length;
        if self.progressed >= LEAST_PROGRESS {
            self.progressed = 0;
            self.watchdog.renew();
        }
    }
}

impl Upload {
    /// Sends `body`, up to `max_bytes`, at this pace.
    pub(crate) fn new(body: ClientBody, max_bytes: Option<u64>, pace: BodyPace) -> Self {
        Self::of(body, max_bytes, pace, Source::Client)
    }

    /// The same, to be kept for another attempt.
    pub(crate) fn kept(
        body: ClientBody,
        max_bytes: Option<u64>,
        pace: BodyPace,
        retention: Retention,
    ) -> Self {
        let allowance = max_bytes.unwrap_or(u64::MAX);
        let source = |body| Source::Kept(Cursor::new(body, allowance, retention));
        Self::of(body, max_bytes, pace, source)
    }

    /// No body, of a request that may switch protocols.
    pub(crate) fn none(progress: Rc<Progress>) -> Self {
        Self {
            progress,
            sending: None,
        }
    }

    fn of(
        body: ClientBody,
        max_bytes: Option<u64>,
        pace: BodyPace,
        source: impl FnOnce(ClientBody) -> Source,
    ) -> Self {
        let ended = body.is_end_stream();
        let max_bytes = max_bytes.unwrap_or(u64::MAX);
        Self {
            progress: Rc::new(Progress::new(ended)),
            sending: (!ended).then(|| Sending::new(source(body), pace, max_bytes)),
        }
    }

    /// The same body for another attempt, to begin with [`restart`](Self::restart);
    /// `None`: it can be sent only once.
    pub(crate) fn another(&self) -> Option<Self> {
        let sending = match &self.sending {
            None => None,
            Some(sending) => {
                let Source::Kept(cursor) = &sending.body else {
                    return None;
                };
                let body = Source::Kept(cursor.another());
                Some(Sending::new(body, sending.pace, cursor.max_bytes()))
            }
        };
        Some(Self {
            progress: self.progress.clone(),
            sending,
        })
    }

    /// Starts the next attempt. An earlier one gets no more data.
    pub(crate) fn restart(&self) {
        self.progress.restart(self.is_end_stream());
        if let Some(Source::Kept(cursor)) = self.source() {
            cursor.restart();
        }
    }

    /// All of it is there to be sent.
    pub(crate) fn is_whole(&self) -> bool {
        match self.source() {
            None | Some(Source::Client(_)) => true,
            Some(Source::Kept(cursor)) => cursor.is_whole(),
        }
    }

    /// The upload's progress.
    pub(crate) fn progress(&self) -> &Rc<Progress> {
        &self.progress
    }

    fn source(&self) -> Option<&Source> {
        self.sending.as_ref().map(|sending| &sending.body)
    }

    fn fail(&mut self, fault: UploadFault) -> Poll<Option<Result<Frame<Bytes>, UploadFault>>> {
        self.sending = None;
        let of_client = !matches!(fault, UploadFault::Superseded | UploadFault::Over);
        if of_client {
            self.progress.fault.set(Some(fault));
        }
        Poll::Ready(Some(Err(fault)))
    }

    fn end(&mut self) {
        self.sending = None;
        self.progress.ended.set(true);
    }
}

impl http_body::Body for Upload {
    type Data = Bytes;
    type Error = UploadFault;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadFault>>> {
        let Self { progress, sending } = &mut *self;
        let Some(sending) = sending else {
            return Poll::Ready(None);
        };
        if let Some(fault) = progress.cut.get() {
            return self.fail(fault);
        }
        let Poll::Ready(next) = sending.body.poll_frame(cx) else {
            progress.wait_for_client();
            progress.wake(cx.waker());
            if sending.watchdog.poll_bite(cx).is_ready() {
                return self.fail(UploadFault::Stalled);
            }
            progress.stands_since.set(sending.watchdog.waits_since());
            return Poll::Pending;
        };
        let frame = match next.transpose() {
            Err(fault) => return self.fail(fault),
            Ok(frame) => frame,
        };
        sending.watchdog.fed();
        progress.moved();
        match frame {
            None => {
                self.end();
                Poll::Ready(None)
            }
            Some(mut frame) => {
                if let Some(trailers) = frame.trailers_mut() {
                    clean_trailers(trailers);
                }
                let length = frame.data_ref().map_or(0, Bytes::len);
                sending.came(length);
                let length = length as u64;
                let Some(left) = sending.allowance.checked_sub(length) else {
                    return self.fail(UploadFault::TooLarge);
                };
                sending.allowance = left;
                progress.bytes.update(|sum| sum + length);
                if sending.body.is_end() {
                    self.end();
                }
                Poll::Ready(Some(Ok(frame)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.source().is_none_or(Source::is_end)
    }

    fn size_hint(&self) -> SizeHint {
        match self.source() {
            None => SizeHint::with_exact(0),
            Some(Source::Client(body)) => body.size_hint(),
            Some(Source::Kept(cursor)) => cursor.size_hint(),
        }
    }
}

#[cfg(test)]
mod tests;
