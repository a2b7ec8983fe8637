//! Streams a client's request body to a backend. The upload tracks which side is being waited for,
//! so that a slow client does not count against the backend.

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

/// The reason why the upload of a request body ended early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UploadFault {
    /// The client disconnected before the body was complete.
    #[error("the client disconnected during the upload")]
    Gone,
    /// The body has invalid chunked encoding.
    #[error("the client's body has a malformed chunk")]
    Malformed,
    /// The client sent no data for too long.
    #[error("the client's body stalled")]
    Stalled,
    /// The body is larger than the route allows.
    #[error("the client's body is too large")]
    TooLarge,
    /// The upload was stopped because the request has already ended. This is not the client's
    /// fault.
    #[error("the request has already ended")]
    Over,
    /// A retry has taken over reading the body. This is not the client's fault.
    #[error("a retry has taken over the request body")]
    Superseded,
}

impl UploadFault {
    /// Classifies an error from reading a client's body. hyper reports malformed chunks as invalid
    /// data or invalid input.
    pub(crate) fn of(error: &hyper::Error) -> Self {
        let cause = std::error::Error::source(error);
        let cause = cause.and_then(|cause| cause.downcast_ref::<io::Error>());
        match cause.map(io::Error::kind) {
            Some(io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput) => Self::Malformed,
            _ => Self::Gone,
        }
    }
}

/// Whether the upload of a request body is waiting for the client or for the backend. This is
/// tracked so that a slow client does not count against the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ActsNext {
    Client,
    /// The upload has been waiting for the backend since the request was sent.
    Backend,
    /// The upload has been waiting for the backend since the given time.
    BackendSince(Instant),
}

/// The progress of an upload, shared with the code that waits for the response.
#[derive(Debug)]
pub(crate) struct Progress {
    ended: Cell<bool>,
    turn: Cell<ActsNext>,
    fault: Cell<Option<UploadFault>>,
    bytes: Cell<u64>,
    /// The time since which the client has made no progress, or `None` while the upload is waiting
    /// for the backend.
    stands_since: Cell<Option<Instant>>,
    /// The reason why the upload must be aborted, or `None` unless `cut` has been called to abort
    /// it.
    cut: Cell<Option<UploadFault>>,
    /// The waker of the task that polls the body, woken when the upload is aborted.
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

    /// Returns whether the whole request body has been sent to the backend.
    pub(crate) fn ended(&self) -> bool {
        self.ended.get()
    }

    /// Returns the time at which the request began waiting for the backend, or `started` if that is
    /// later. Returns `None` while the request is waiting for the client instead.
    pub(crate) fn owed_since(&self, started: Instant) -> Option<Instant> {
        match self.turn.get() {
            ActsNext::Client => None,
            ActsNext::Backend => Some(started),
            ActsNext::BackendSince(since) => Some(since.max(started)),
        }
    }

    /// Returns whether the upload is waiting for more data from the client.
    pub(crate) fn waits_for_client(&self) -> bool {
        self.turn.get() == ActsNext::Client
    }

    /// Returns the client error that ended the upload early, if any.
    pub(crate) fn fault(&self) -> Option<UploadFault> {
        self.fault.get()
    }

    /// Returns the number of body bytes that the client has sent.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Resets the upload's progress, because a retry sends the request body again from the start.
    fn restart(&self, ended: bool) {
        self.ended.set(ended);
        self.turn.set(ActsNext::Backend);
        self.stands_since.set(None);
        self.fault.set(None);
        self.bytes.set(0);
    }

    /// Returns the time at which the client stopped making progress with its request body, or
    /// `None` if the upload is not waiting for the client.
    pub(crate) fn stands_since(&self) -> Option<Instant> {
        self.stands_since.get()
    }

    /// Aborts the upload with `fault`, regardless of what the client still sends.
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
    /// The body is read directly from the client, and can be sent only once.
    Client(ClientBody),
    /// The body is read through a buffer, so that a retry can replay it.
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

/// The limits on how slowly a client may send a request body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyPace {
    /// The longest allowed pause in the body.
    pub(crate) idle: Duration,
    /// The longest time allowed for sending [`LEAST_PROGRESS`] bytes. `None` means no limit, for
    /// streams with small, infrequent messages.
    pub(crate) trickle: Option<Duration>,
}

/// A request body on its way to a backend. The state needed to send it is boxed to keep this type
/// small, because most requests have no body.
#[derive(Debug)]
pub(crate) struct Upload {
    progress: Rc<Progress>,
    /// The state needed to send the request body, or `None` if the body is empty or has ended.
    sending: Option<Box<Sending>>,
}

#[derive(Debug)]
struct Sending {
    body: Source,
    watchdog: Watchdog,
    pace: BodyPace,
    /// The number of bytes received since the slow-upload timeout was last renewed. It is renewed
    /// each time this count reaches [`LEAST_PROGRESS`].
    progressed: usize,
    /// The number of bytes that the client may still send before the body is too large.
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

    /// Counts `length` bytes of request body received from the client. The slow-upload timeout is
    /// renewed only after every `LEAST_PROGRESS` bytes, so that a client cannot avoid it by
    /// trickling single bytes.
    fn came(&mut self, length: usize) {
        self.progressed += length;
        if self.progressed >= LEAST_PROGRESS {
            self.progressed = 0;
            self.watchdog.renew();
        }
    }
}

impl Upload {
    /// Creates an upload that streams the client's `body` to a backend. The upload fails if the
    /// body exceeds `max_bytes` or arrives more slowly than `pace` allows.
    pub(crate) fn new(body: ClientBody, max_bytes: Option<u64>, pace: BodyPace) -> Self {
        Self::of(body, max_bytes, pace, Source::Client)
    }

    /// Creates an upload that streams the client's `body` to a backend and, unlike `new`, also
    /// buffers it so that a retry can replay it.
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

    /// Creates an empty upload for a protocol upgrade request.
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

    /// Returns a copy of the body for a retry, or `None` if the body can be sent only once. Call
    /// [`restart`](Self::restart) on the copy before sending it.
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

    /// Prepares the request body to be sent again from the start, for a retry. Earlier attempts to
    /// send it receive no more data.
    pub(crate) fn restart(&self) {
        self.progress.restart(self.is_end_stream());
        if let Some(Source::Kept(cursor)) = self.source() {
            cursor.restart();
        }
    }

    /// Returns whether the complete request body is still available, which a retry requires.
    pub(crate) fn is_whole(&self) -> bool {
        match self.source() {
            None | Some(Source::Client(_)) => true,
            Some(Source::Kept(cursor)) => cursor.is_whole(),
        }
    }

    /// Returns the upload's progress, which is shared with the code that waits for the response.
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
