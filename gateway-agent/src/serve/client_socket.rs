//! The socket that hyper uses: checks received bytes before passing them on, and tracks writes.
//!
//! Bytes are read into a buffer shared by the core's connections, so a connection needs memory
//! of its own only for incomplete headers.

use std::{
    cell::RefCell,
    io,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use fleet_client::admit::latency::overdue::NOTICED;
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

/// Most bytes read at once, as in hyper.
const READ_BYTES: usize = 64 << 10;

/// Most bytes that may wait after an `Upgrade`.
const MAX_WAITING: usize = 64 << 10;

/// Most reads discarded after a refused request, so that its answer is not lost in a reset.
const MAX_THROWN_AWAY: u32 = 16;

/// A client that closes its side this soon after its request, as `nc -N` does, still gets its
/// answer. One that closes later is taken to have left.
const ENDS_WITH_REQUEST: Duration = Duration::from_millis(100);
const HALF_CLOSED: Duration = Duration::from_millis(NOTICED.as_millis() as u64 / 2);

/// The method of the request that hyper gets instead of a refused one, so that the refusal
/// is answered after earlier requests.
pub(crate) const REFUSED: &str = "REFUSED";
const REFUSED_REQUEST: &[u8] = b"REFUSED * HTTP/1.1\r\n\r\n";

thread_local! {
    static READ: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into());
}

/// The check of received bytes.
#[derive(Debug)]
enum Guard {
    /// Boxed, as it is the larger one by far.
    Http1(Box<Framing>),
    Http2(FrameLimit),
}

/// A socket that keeps its [`Activity`].
#[derive(Debug)]
pub(crate) struct ClientSocket {
    /// `None`: it was taken out.
    inner: Option<TokioIo<Stream>>,
    /// Bytes ready for hyper.
    passed: BytesMut,
    /// Bytes not yet ready for hyper.
    waiting: BytesMut,
    guard: Guard,
    thrown_away: u32,
    /// hyper got the error for a malformed body.
    reported_malformed: bool,
    /// Our frames, to be sent between two of hyper's.
    between: Vec<u8>,
    /// Until then, the client's close is hidden from hyper.
    half_closed: Option<Pin<Box<Sleep>>>,
    activity: Rc<Activity>,
}

impl ClientSocket {
    /// `first`: bytes that were read already.
    pub(crate) fn new(inner: Stream, first: BytesMut, activity: Activity) -> Box<Self> {
        Box::new(Self {
            inner: Some(TokioIo::new(inner)),
            passed: BytesMut::new(),
            waiting: first,
            guard: match activity.is_http2() {
                true => Guard::Http2(FrameLimit::new(Instant::now(), activity.interim.clone())),
                false => Guard::Http1(Box::new(Framing::new())),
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

    /// Returns the bare socket.
    pub(crate) fn into_stream(mut self) -> Option<Stream> {
        self.inner.take().map(TokioIo::into_inner)
    }

    fn inner(&mut self) -> io::Result<Pin<&mut TokioIo<Stream>>> {
        let inner = self.inner.as_mut().map(Pin::new);
        inner.ok_or(io::ErrorKind::NotConnected.into())
    }

    /// Writes our frames between two of hyper's.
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
            // The connection ends.
            Poll::Ready(Err(_)) => {}
        }
    }

    /// Passes bytes to hyper, and keeps those without room.
    fn give(&mut self, bytes: &[u8], buffer: &mut ReadBufCursor<'_>) {
        let now = match self.passed.is_empty() {
            true => bytes.len().min(buffer.remaining()),
            false => 0,
        };
        buffer.put_slice(&bytes[..now]);
        if now < bytes.len() {
            self.passed.extend_from_slice(&bytes[now..]);
        }
    }

    /// Passes on checked bytes, and returns how many were used.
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

    /// Checks waiting bytes again, together with new ones.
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

    /// Whether to yield to other connections of this core; wakes this one after them.
    fn yields(&mut self, cx: &mut Context<'_>) -> bool {
        match &mut self.guard {
            Guard::Http2(meter) if meter.turn_is_over() => {
                meter.take_turn();
                // One poll of `yield_now` wakes this task again after the other tasks have run.
                pin!(yield_now()).poll(cx).is_pending()
            }
            _ => false,
        }
    }

    /// Nothing more to read: starts a new turn.
    fn pauses(&mut self) {
        if let Guard::Http2(meter) = &mut self.guard {
            meter.take_turn();
        }
    }

    /// The client has closed its side. Ready when hyper may see that, which ends the request as
    /// well.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let activity = &self.activity;
        let whole = !activity.is_in_body() && !activity.waits_for_more() && self.waiting.is_empty();
        if activity.is_http2() || activity.rests() || !whole || activity.has_switched() {
            return Poll::Ready(());
        }
        self.poll_left(cx)
    }

    /// Fails if a request [watches its caller](super::caller), and that has left.
    #[inline]
    fn check_caller(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let has_closed = |inner: &TokioIo<Stream>| caller::has_closed(inner.inner().socket());
        match self.activity.wants_close_check.get()
            && self.inner.as_ref().is_some_and(has_closed)
            && self.poll_left(cx).is_ready()
        {
            true => Err(io::ErrorKind::ConnectionAborted.into()),
            false => Ok(()),
        }
    }

    /// Ready when a client that has closed its side counts as gone.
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

    /// Reads once; `false`: end of input.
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
    /// After a normal close, the kernel would keep trying to send unread data from its buffers.
    fn drop(&mut self) {
        if self.activity.is_dead()
            && let Some(inner) = &self.inner
        {
            let socket = SockRef::from(inner.inner().socket());
            // If this fails, the kernel's own time-out applies.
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
            // hyper reads again, so it has passed on earlier data.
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
                    // An empty buffer would keep its memory.
                    this.passed = BytesMut::new();
                }
            }
            if buffer.remaining() < room {
                return Poll::Ready(Ok(()));
            }
            if this.activity.has_ended() {
                // Reported once, so that the body's error differs from a truncation.
                return Poll::Ready(
                    match std::mem::replace(&mut this.reported_malformed, true) {
                        false => Err(io::ErrorKind::InvalidData.into()),
                        true => Ok(()),
                    },
                );
            }
            if this.waiting.is_empty()
                && matches!(&this.guard, Guard::Http1(framing) if framing.is_open())
            {
                return this.inner()?.poll_read(cx, buffer);
            }
            if !this.waiting.is_empty() {
                // Wait for an answer, which hyper may not report.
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
        // h2 flushes when it has written whole frames.
        let this = &mut *self;
        if let Some(interim) = &this.activity.interim {
            interim.add_to(&mut this.between, cx);
        }
        ready!(self.poll_between(cx))?;
        // TLS buffers writes, so a flush may block.
        let flushed = self.inner()?.poll_flush(cx);
        self.activity.flushed(flushed.is_pending());
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner()?.poll_shutdown(cx)
    }
}
