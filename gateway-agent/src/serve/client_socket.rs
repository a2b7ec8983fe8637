//! Wraps a client's socket to validate received bytes before hyper sees them, and to track blocked
//! writes.
//!
//! All connections of a core read into one shared buffer, so a connection needs its own memory only
//! for incomplete headers.

use std::{
    cell::RefCell,
    io,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use agent_core::admit::latency::overdue::NOTICED;
use bytes::{Buf, BytesMut};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, ReadBuf},
    task::yield_now,
    time::{Instant, Sleep, sleep},
};

use crate::{
    serve::{
        activity::Activity,
        caller,
        frame_limit::FrameLimit,
        framing::{Framing, Next},
        refused::Refused,
    },
    stream::Stream,
};

/// The maximum number of bytes taken from a client's socket in one read. hyper uses the same limit.
const READ_BYTES: usize = 64 << 10;

/// The maximum number of bytes buffered after an `Upgrade` request while its response is pending.
const MAX_WAITING: usize = 64 << 10;

/// The maximum number of socket reads whose data is discarded after a request has been rejected.
/// Closing with unread input would cause a TCP reset, which could make the client lose the error
/// response.
const MAX_THROWN_AWAY: u32 = 16;

/// The time after a request within which a client may close its sending side and still get the
/// response, as `nc -N` expects. A client that closes later is assumed to have disconnected.
const ENDS_WITH_REQUEST: Duration = Duration::from_millis(100);
const HALF_CLOSED: Duration = Duration::from_millis(NOTICED.as_millis() as u64 / 2);

const REFUSED_REQUEST: &[u8] = b"REFUSED * HTTP/1.1\r\n\r\n";

thread_local! {
    static READ: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into());
}

/// The validator that checks a client's bytes before hyper sees them. It checks request framing for
/// HTTP/1, and limits floods of control frames for HTTP/2.
#[derive(Debug)]
enum Guard {
    /// The HTTP/1 framing checks, boxed because they are far larger than the other variant.
    Http1(Box<Framing>),
    Http2(FrameLimit),
}

/// A client's socket, which validates input and keeps the connection's [`Activity`] up to date.
#[derive(Debug)]
pub(crate) struct ClientSocket {
    /// The underlying stream, or `None` after `into_stream` has taken it.
    inner: Option<TokioIo<Stream>>,
    /// Validated bytes that did not fit into hyper's buffer yet.
    passed: BytesMut,
    /// Received bytes that cannot be passed to hyper yet, such as incomplete headers.
    waiting: BytesMut,
    guard: Guard,
    thrown_away: u32,
    /// Whether hyper has already been given the error for a malformed body.
    reported_malformed: bool,
    /// HTTP/2 frames created by the agent (interim responses), to be written between two of hyper's
    /// frames.
    between: Vec<u8>,
    /// A timer that starts when the client closes its sending side. Until it expires, the close is
    /// hidden from hyper, which would otherwise cancel the request.
    half_closed: Option<Pin<Box<Sleep>>>,
    activity: Rc<Activity>,
}

impl ClientSocket {
    /// Wraps `inner`. `first` holds the bytes that were already read while detecting the protocol.
    pub(crate) fn new(inner: Stream, first: BytesMut, activity: Activity) -> Box<Self> {
        Box::new(Self {
            inner: Some(TokioIo::new(inner)),
            passed: BytesMut::new(),
            waiting: first,
            guard: if activity.is_http2() {
                Guard::Http2(FrameLimit::new(Instant::now(), activity.interim.clone()))
            } else {
                Guard::Http1(Box::new(Framing::new()))
            },
            thrown_away: 0,
            reported_malformed: false,
            between: Vec::new(),
            half_closed: None,
            activity: Rc::new(activity),
        })
    }

    pub(crate) fn activity(&self) -> &Rc<Activity> {
        &self.activity
    }

    /// Unwraps the socket and returns the underlying stream.
    pub(crate) fn into_stream(mut self) -> Option<Stream> {
        self.inner.take().map(TokioIo::into_inner)
    }

    fn inner(&mut self) -> io::Result<Pin<&mut TokioIo<Stream>>> {
        let inner = self.inner.as_mut().map(Pin::new);
        inner.ok_or(io::ErrorKind::NotConnected.into())
    }

    /// Writes the agent's own pending HTTP/2 frames before hyper writes its next frame.
    fn poll_between(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.between.is_empty() {
            let bytes = std::mem::take(&mut self.between);
            let written = self.inner()?.poll_write(cx, &bytes);
            self.between = bytes;
            self.note(&written);
            let written = ready!(written)?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.between.drain(..written);
        }
        Poll::Ready(Ok(()))
    }

    fn note(&self, written: &Poll<io::Result<usize>>) {
        match written {
            Poll::Pending => self.activity.wrote(None),
            Poll::Ready(Ok(count)) => self.activity.wrote(Some(*count)),
            // A failed write is not recorded in the connection's activity state, because the error
            // closes the connection anyway.
            Poll::Ready(Err(_)) => {}
        }
    }

    /// Copies bytes into hyper's buffer, and keeps any that do not fit for the next read.
    fn give(&mut self, bytes: &[u8], buffer: &mut ReadBufCursor<'_>) {
        let now = if self.passed.is_empty() {
            bytes.len().min(buffer.remaining())
        } else {
            0
        };
        buffer.put_slice(&bytes[..now]);
        if now < bytes.len() {
            self.passed.extend_from_slice(&bytes[now..]);
        }
    }

    /// Validates `bytes` and passes the accepted part to hyper. Returns the number of bytes
    /// consumed.
    fn sort(&mut self, bytes: &mut [u8], buffer: &mut ReadBufCursor<'_>) -> io::Result<usize> {
        let framing = match &mut self.guard {
            Guard::Http2(meter) => {
                let done = meter.read(bytes, Instant::now(), self.activity.take_progress())?;
                self.activity.in_half_a_header(meter.in_head());
                self.activity.in_body(meter.in_body());
                self.give(&bytes[..done], buffer);
                return Ok(done);
            }
            Guard::Http1(framing) => framing,
        };
        if self.activity.has_switched() {
            framing.switch();
        }
        let mut done = 0;
        let mut body = false;
        while done < bytes.len() {
            let Guard::Http1(framing) = &mut self.guard else {
                break;
            };
            body |= framing.in_body();
            let rest = &bytes[done..];
            let next = framing.next(rest, self.activity.answered(), self.activity.limits());
            if framing.asked_with_body() {
                self.activity.close_after_answer();
            }
            match next {
                Next::Pass(count) => {
                    self.give(&rest[..count], buffer);
                    done += count;
                }
                Next::Replace(count, instead) => {
                    self.give(&instead, buffer);
                    done += count;
                }
                Next::Wait => break,
                Next::Refuse(unfit) => {
                    self.activity.refuse(Refused::new(unfit, rest));
                    self.give(REFUSED_REQUEST, buffer);
                    return Ok(bytes.len());
                }
                Next::End => {
                    self.activity.end();
                    return Ok(bytes.len());
                }
            }
        }
        if let Guard::Http1(framing) = &self.guard {
            let small = framing.in_small_body();
            self.activity.in_half_a_header(framing.in_head() || small);
            self.activity.in_small_body(small);
            self.activity.in_body(framing.in_body());
            self.activity.holds_body(body);
        }
        Ok(done)
    }

    /// Validates the bytes left over from earlier reads together with the new bytes in `more`.
    fn sort_with_waiting(
        &mut self,
        more: &mut [u8],
        buffer: &mut ReadBufCursor<'_>,
    ) -> io::Result<()> {
        if self.waiting.is_empty() {
            let done = self.sort(more, buffer)?;
            if done < more.len() {
                self.waiting.extend_from_slice(&more[done..]);
            }
            return Ok(());
        }
        let mut all = std::mem::take(&mut self.waiting);
        all.extend_from_slice(more);
        let done = self.sort(&mut all, buffer)?;
        all.advance(done);
        if !all.is_empty() {
            self.waiting = all;
        }
        Ok(())
    }

    /// Returns whether this connection has done its share of work for now, and must yield to the
    /// core's other connections. If so, its task is scheduled to run again after them.
    fn yields(&mut self, cx: &mut Context<'_>) -> bool {
        match &mut self.guard {
            Guard::Http2(meter) if meter.turn_is_over() => {
                meter.take_turn();
                // Poll `yield_now` once, which makes tokio wake this task again after the core's
                // other tasks have run.
                pin!(yield_now()).poll(cx).is_pending()
            }
            _ => false,
        }
    }

    /// Resets the amount of work that the connection may do before it must yield. Called when there
    /// is nothing more to read, because the connection then yields anyway.
    fn pauses(&mut self) {
        if let Guard::Http2(meter) = &mut self.guard {
            meter.take_turn();
        }
    }

    /// Handles end-of-file on the client's socket. Returns `Ready` when the end-of-file may be
    /// reported to hyper, which then cancels any request in progress. The report is delayed for a
    /// client that may still be waiting for its response.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let activity = &self.activity;
        let whole = !activity.is_in_body() && !activity.waits_for_more() && self.waiting.is_empty();
        if activity.is_http2() || activity.rests() || !whole || activity.has_switched() {
            return Poll::Ready(());
        }
        self.poll_left(cx)
    }

    /// Returns an error if the client has disconnected while its request is waiting to be
    /// forwarded, so that the request is cancelled. The check runs only if the request [has asked
    /// for it](super::caller).
    #[inline]
    fn check_caller(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let has_closed = |inner: &TokioIo<Stream>| caller::has_closed(inner.inner().socket());
        if self.activity.wants_close_check.get()
            && self.inner.as_ref().is_some_and(has_closed)
            && self.poll_left(cx).is_ready()
        {
            Err(io::ErrorKind::ConnectionAborted.into())
        } else {
            Ok(())
        }
    }

    /// Handles a client that has closed its sending side, and returns `Ready` once it counts as
    /// disconnected. That is immediate, unless the client closed right after its request and may
    /// still be waiting for the response.
    fn poll_left(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let activity = &self.activity;
        if self.half_closed.is_none() && activity.since().elapsed() > ENDS_WITH_REQUEST {
            return Poll::Ready(());
        }
        activity.wait_behind(cx.waker());
        let wait = || Box::pin(sleep(HALF_CLOSED));
        let wait = self.half_closed.get_or_insert_with(wait);
        wait.as_mut().poll(cx)
    }

    /// Reads from the socket once. Returns `false` at the end of the input.
    fn poll_more(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBufCursor<'_>,
    ) -> Poll<io::Result<bool>> {
        self.check_caller(cx)?;
        READ.with_borrow_mut(|into| {
            let room = buffer.remaining().min(READ_BYTES);
            let mut read = ReadBuf::new(&mut into[..room]);
            let polled = Pin::new(self.inner()?.get_mut().inner_mut()).poll_read(cx, &mut read);
            if polled.is_pending() {
                self.pauses();
            }
            ready!(polled)?;
            let read = read.filled_mut();
            if read.is_empty() {
                return Poll::Ready(Ok(false));
            }
            if self.activity.has_refused() {
                self.thrown_away += 1;
                return Poll::Ready(Ok(true));
            }
            self.sort_with_waiting(read, buffer)?;
            Poll::Ready(Ok(true))
        })
    }
}

impl Drop for ClientSocket {
    /// Resets the connection if the client has stopped reading. After a normal close, the kernel
    /// would keep trying to send the buffered data.
    fn drop(&mut self) {
        if self.activity.is_dead()
            && let Some(inner) = &self.inner
        {
            let socket = SockRef::from(inner.inner().socket());
            // A linger time of zero makes closing the socket reset the connection. A failure to set
            // it is ignored, because the kernel's own timeout then ends the connection.
            let _ = socket.set_linger(Some(Duration::ZERO));
        }
    }
}

impl Read for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.yields(cx) {
            return Poll::Pending;
        }
        let room = buffer.remaining();
        if this.passed.is_empty() {
            // Record that hyper has no request body data buffered. This is known because hyper
            // reads from the socket again only after it has passed on all earlier data.
            this.activity.holds_body(false);
        }
        if !this.waiting.is_empty() {
            this.sort_with_waiting(&mut [], &mut buffer)?;
        }
        loop {
            if !this.passed.is_empty() {
                let count = this.passed.len().min(buffer.remaining());
                buffer.put_slice(&this.passed[..count]);
                this.passed.advance(count);
                if this.passed.is_empty() {
                    // Replace the empty buffer to free its allocation.
                    this.passed = BytesMut::new();
                }
            }
            if buffer.remaining() < room {
                return Poll::Ready(Ok(()));
            }
            if this.activity.has_ended() {
                // The request body is malformed. Report an error to hyper once, and end-of-file
                // after that, so that a malformed body can be told apart from a truncated one.
                return Poll::Ready(if std::mem::replace(&mut this.reported_malformed, true) {
                    Ok(())
                } else {
                    Err(io::ErrorKind::InvalidData.into())
                });
            }
            if this.waiting.is_empty()
                && matches!(&this.guard, Guard::Http1(framing) if framing.is_open())
            {
                return this.inner()?.poll_read(cx, buffer);
            }
            if !this.waiting.is_empty() {
                // The input buffered in `waiting` may be blocked until the current response is
                // complete. Ask to be woken when it completes, because hyper may not poll the
                // socket again by itself.
                this.activity.wait_behind(cx.waker());
            }
            let enough = this.waiting.len() >= MAX_WAITING && !this.activity.waits_for_more();
            if enough || this.thrown_away >= MAX_THROWN_AWAY {
                return Poll::Pending;
            }
            if !ready!(this.poll_more(cx, &mut buffer))? {
                return this.poll_end(cx).map(Ok);
            }
        }
    }
}

impl Write for ClientSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_between(cx))?;
        let written = self.inner()?.poll_write(cx, bytes);
        self.note(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_between(cx))?;
        let written = self.inner()?.poll_write_vectored(cx, slices);
        self.note(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.as_ref().is_some_and(Write::is_write_vectored)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_caller(cx)?;
        if !self.activity.is_in_body() {
            self.activity.wants_close_check.set(false);
        }
        // Insert any pending interim (1xx) responses now. This cannot split one of h2's frames,
        // because h2 flushes only after whole frames.
        let this = &mut *self;
        if let Some(interim) = &this.activity.interim {
            interim.add_to(&mut this.between, cx);
        }
        ready!(self.poll_between(cx))?;
        // Record whether the flush blocks, so that the write timeout covers it. A flush can block
        // because TLS buffers written data.
        let flushed = self.inner()?.poll_flush(cx);
        self.activity.flushed(flushed.is_pending());
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner()?.poll_shutdown(cx)
    }
}
