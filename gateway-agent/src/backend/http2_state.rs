//! Tracks connection-level state of an HTTP/2 backend connection: the backend's stream limit, and
//! when data last arrived. Data also shows that the server still has its address, which lets a
//! replacement inherit the connection's age as proof for an address that DNS no longer lists.
//!
//! A backend may send only a limited number of control frames and empty frames, as a client
//! may. Otherwise a backend could flood the agent, because h2 acknowledges PING and
//! SETTINGS frames and accepts empty frames without limit.

use std::{
    cell::{Cell, RefCell},
    fmt,
    io::{self, IoSlice},
    pin::Pin,
    rc::{Rc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use hyper::client::conn::http2;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::Notify,
    time::Instant,
};

use crate::{
    backend::{pool::Open, still_readable::StillReadable, upload::Upload},
    serve::{
        executor::Holding,
        frame_limit::{DATA, FrameLimit, Frames, HEADERS, RST_STREAM},
    },
    stream::Stream,
};

/// How long data from a server shows that the server still has its address. The response on an old
/// connection often arrives just before the replacement is ready, and may be its last data.
pub(crate) const STILL_THERE: Duration = Duration::from_secs(1);

/// hyper's HTTP/2 connection future, which also exposes the backend's settings.
type Driver = http2::Connection<TokioIo<FrameLimited>, Upload, Holding<Open>>;

/// The state of one HTTP/2 connection, shared by its task and its streams.
pub(crate) struct Http2State {
    /// hyper's connection future, which must be polled to send and receive HTTP/2 frames. `None`
    /// before the handshake and after the connection has ended.
    driver: RefCell<Option<Driver>>,
    pub(crate) received: Rc<Received>,
}

/// Tracks incoming data on an HTTP/2 connection, to detect that the connection is dead or that the
/// backend's settings have arrived.
#[derive(Debug)]
pub(crate) struct Received {
    /// The time at which data last arrived.
    last: Cell<Instant>,
    /// The number of reads on the connection that returned data. Comparing it with an earlier value
    /// shows whether any data has arrived in between.
    reads: Cell<u64>,
    /// Whether the backend's HTTP/2 settings have arrived, or the agent has stopped waiting for
    /// them.
    settled: Cell<bool>,
    waiting: Notify,
    open: Weak<Open>,
    /// The connection that has replaced this one, and inherits its proof when data next arrives.
    heir: RefCell<Option<Weak<Open>>>,
}

impl Received {
    fn new(open: &Rc<Open>) -> Self {
        Self {
            last: Cell::new(Instant::now()),
            reads: Cell::new(0),
            settled: Cell::new(false),
            waiting: Notify::new(),
            open: Rc::downgrade(open),
            heir: RefCell::new(None),
        }
    }

    pub(crate) fn at(&self, now: Instant) {
        self.last.set(now);
        self.reads.update(|n| n + 1);
        self.pass_on_proof();
    }

    /// Lets the connection of `heir` inherit this connection's proof, as soon as this connection's
    /// server has shown that it still has its address. An open socket does not show that, because a
    /// server can vanish without closing its connections.
    pub(crate) fn bequeath(&self, heir: &Self) {
        self.heir.replace(Some(heir.open.clone()));
        if !self.is_silent_for(STILL_THERE) {
            self.pass_on_proof();
        }
    }

    fn pass_on_proof(&self) {
        if let Some(heir) = self.heir.take()
            && let Some((heir, own)) = heir.upgrade().zip(self.open.upgrade())
        {
            heir.inherit_from(&own);
        }
    }

    /// Returns a counter that increases whenever data arrives.
    pub(crate) fn reads(&self) -> u64 {
        self.reads.get()
    }

    /// Records that the backend's HTTP/2 settings have arrived or are no longer expected, and wakes
    /// the requests that are waiting for those settings.
    pub(crate) fn settle(&self) {
        if !self.settled.replace(true) {
            self.waiting.notify_waiters();
        }
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.settled.get()
    }

    /// Waits until the backend's HTTP/2 settings have arrived or the wait is abandoned.
    pub(crate) async fn settled(&self) {
        if !self.is_settled() {
            self.waiting.notified().await;
        }
    }

    /// Returns whether no data has arrived for at least `time`.
    pub(crate) fn is_silent_for(&self, time: Duration) -> bool {
        self.last.get().elapsed() >= time
    }
}

impl Http2State {
    /// Creates the state of the connection that `open` counts.
    pub(crate) fn new(open: &Rc<Open>) -> Self {
        Self {
            driver: RefCell::new(None),
            received: Rc::new(Received::new(open)),
        }
    }

    /// Stores hyper's connection future after the handshake, so that `poll` can run it.
    pub(crate) fn drive(&self, driver: Driver) {
        *self.driver.borrow_mut() = Some(driver);
    }

    /// Polls hyper's HTTP/2 connection future, and returns `Ready` when the connection has ended.
    /// The future is then dropped, so that any pending requests fail with the connection's error.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut driver = self.driver.borrow_mut();
        let ended = match &mut *driver {
            Some(driver) => Pin::new(driver).poll(cx).is_ready(),
            None => true,
        };
        if !ended {
            return Poll::Pending;
        }
        let over = driver.take();
        drop(driver);
        drop(over);
        Poll::Ready(())
    }

    /// Returns the number of concurrent streams that the backend allows.
    pub(crate) fn allows(&self) -> usize {
        let driver = self.driver.try_borrow().ok();
        let driver = driver.as_ref().and_then(|driver| driver.as_ref());
        driver.map_or(0, Driver::current_max_send_streams)
    }
}

impl fmt::Debug for Http2State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Http2State").field(&self.received).finish()
    }
}

/// The number of additional HTTP/2 frames that a backend may send for each request without being
/// treated as flooding the agent. These frames cover the response headers, trailers, a reset and
/// window updates.
const FRAMES_PER_REQUEST: u32 = 4;

/// An HTTP/2 backend connection that fails if the backend floods it with control frames or empty
/// frames.
#[derive(Debug)]
pub(crate) struct FrameLimited {
    inner: StillReadable,
    received: Rc<Received>,
    came: FrameLimit,
    sent: Frames,
    /// The number of additional frames that the backend may send in response to the frames that the
    /// agent has sent since the last read. The next read credits this number to `came`, the limiter
    /// for incoming frames.
    owed: u32,
}

impl FrameLimited {
    /// Wraps a newly opened connection.
    pub(crate) fn new(inner: Stream, received: Rc<Received>) -> Self {
        Self {
            inner: inner.into(),
            received,
            came: FrameLimit::of_backend(Instant::now()),
            sent: Frames::behind_preface(),
            owed: 0,
        }
    }

    fn note(&mut self, mut sent: &[u8]) {
        while let Some(frame) = self.sent.next(&mut sent) {
            let answers = match frame.kind {
                HEADERS => FRAMES_PER_REQUEST,
                DATA => 1,
                _ => 0,
            };
            self.owed = self.owed.saturating_add(answers);
            if frame.accepts_settings() {
                self.received.settle();
            }
            if frame.kind == RST_STREAM {
                self.came.gave_up(frame.stream);
            }
        }
    }
}

impl Drop for FrameLimited {
    /// Wakes any requests that are waiting for the backend's HTTP/2 settings, because the settings
    /// can no longer arrive once the connection is dropped.
    fn drop(&mut self) {
        self.received.settle();
    }
}

impl AsyncRead for FrameLimited {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(cx, into);
        let came = &mut into.filled_mut()[before..];
        if !came.is_empty() {
            let owed = std::mem::take(&mut self.owed);
            let now = Instant::now();
            self.received.at(now);
            self.came.read_all(came, now, owed)?;
        }
        read
    }
}

impl AsyncWrite for FrameLimited {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(cx, bytes);
        if let Poll::Ready(Ok(count)) = written {
            self.note(&bytes[..count]);
        }
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(cx, slices);
        if let Poll::Ready(Ok(mut count)) = written {
            for slice in slices {
                let here = slice.len().min(count);
                self.note(&slice[..here]);
                count -= here;
            }
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
