//! Copies bytes in both directions between a client and a backend after a protocol upgrade (101).
//!
//! A tunnel allocates no buffer while the receiver keeps up, so idle tunnels are cheap. A slow
//! receiver pauses the sender. For WebSocket, the tunnel tracks frame boundaries so that a drain
//! can insert a close frame between two frames. A tunnel keeps its request's concurrency slot at
//! the backend.
//!
//! An endpoint that is ejected or unhealthy may still serve its WebSockets. Each of them therefore gets
//! a ping, and is closed only if the endpoint stays silent.

use std::{
    fmt, io,
    mem::MaybeUninit,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
};

use agent_core::{
    admit::{backend, permit::UpgradeSlot},
    dice::{random, uniform},
};
use bytes::{Buf, Bytes, BytesMut};
use fleet_config::HostLimits;
use hyper::upgrade::OnUpgrade;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::Notify,
    time::{Duration, Instant, sleep, sleep_until},
};

use crate::{
    backend::pool::{Open, TunnelLoad},
    serve::{activity::RunningRequest, drain::Drain, websocket, websocket::Frames},
};

/// The maximum number of bytes per read, which is also the most that is buffered for one direction.
const CHUNK: usize = 16 << 10;

/// The period over which the agent spreads the closing of WebSocket connections during a shutdown,
/// so that clients do not all reconnect at once. Capped at a quarter of the drain timeout.
const SPREAD: Duration = Duration::from_secs(5);

/// How long the agent waits for the current WebSocket message to end when it closes a tunnel. After
/// this time, the agent sends its close frame between two fragments of the message. It then waits
/// equally long for the client's own close frame.
const MANNERS: Duration = Duration::from_secs(2);

/// The time in which an ejected or unhealthy endpoint must send something after a ping.
const PONG_WITHIN: Duration = Duration::from_secs(1);

/// How long the client may take to read the close frame after its endpoint has been silent.
const READ_WITHIN: Duration = Duration::from_millis(200);

/// A bidirectional byte stream.
pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

/// A backend connection that has switched to another protocol, such as WebSocket, and is ready to
/// be joined to the client's connection.
pub(crate) struct Tunnel {
    /// The connection to the backend.
    pub(crate) backend: Box<dyn Io>,
    /// Bytes of the new protocol that arrived together with the backend's 101 response, and have
    /// yet to be forwarded to the client.
    pub(crate) early: Bytes,
    /// Whether the new protocol is WebSocket.
    pub(crate) websocket: bool,
    /// The client's side of the tunnel. Used only if the client is an HTTP/2 stream.
    pub(crate) client: OnUpgrade,
    /// Guards that keep the tunnel counted until it closes: in the backend's concurrency limit,
    /// among the endpoint's tunnels, and as an open connection.
    pub(crate) held: (UpgradeSlot, TunnelLoad, Open),
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Tunnel");
        shown.field("websocket", &self.websocket);
        shown.finish_non_exhaustive()
    }
}

impl Tunnel {
    /// Copies data between the backend and `client` until both sides have closed, one side fails,
    /// or the stream idle timeout expires. `early` holds the bytes that the client has already
    /// sent.
    pub(crate) async fn run(
        self,
        client: impl Io,
        early: Bytes,
        drain: &Drain,
        runs: RunningRequest,
    ) {
        let mut joined = Joined {
            runs,
            client,
            backend: self.backend,
            up: Flow::new(early, self.websocket),
            down: Flow::new(self.early, self.websocket),
            leaving: false,
            excluded: self.held.1.excluded.clone(),
        };
        joined
            .run(drain, backend::due(self.held.1.shared.clone(), true))
            .await;
        drop(self.held);
    }
}

/// A running tunnel: the client's and the backend's streams, and the state of each direction.
struct Joined<C, B> {
    runs: RunningRequest,
    client: C,
    backend: B,
    /// The data flowing from the client to the backend.
    up: Flow,
    /// The data flowing from the backend to the client.
    down: Flow,
    /// Whether the agent has started to close the tunnel, for example because of a drain.
    leaving: bool,
    excluded: Arc<Notify>,
}

impl<C: Io, B: Io> Joined<C, B> {
    /// Runs the tunnel until it closes. `departure` resolves when traffic must move away from the
    /// backend's region. The tunnel is then closed even if both sides are still active.
    async fn run(&mut self, drain: &Drain, departure: impl Future<Output = ()>) {
        let mut departure = pin!(departure);
        let mut close = pin!(None);
        let limits = self.limits();
        let mut check_timer = pin!(sleep_until(self.next_check(Instant::now())));
        let mut leave = pin!(goodbye_is_due(drain, limits.drain_timeout));
        let mut insist = pin!(None);
        let (excluded, mut pinged) = (self.excluded.clone(), Instant::now());
        let mut pong = pin!(None);
        let mut warning = pin!(excluded.notified());
        loop {
            tokio::select! {
                biased;
                // Copy data until the tunnel ends. An I/O error is not reported, because the
                // outcome of the upgrade request was already recorded.
                _ = std::future::poll_fn(|cx| self.poll(cx)) => return,
                () = check_timer.as_mut() => {
                    let now = Instant::now();
                    if self.overdue(now) {
                        return self.give_up(now);
                    }
                    check_timer.as_mut().reset(self.next_check(now));
                }
                () = leave.as_mut(), if !self.leaving => {
                    self.leave();
                    insist.set(Some(sleep(MANNERS)));
                }
                () = departure.as_mut(), if close.is_none() => {
                    let has_frames = self.down.frames.is_some();
                    close.set(Some(sleep(if has_frames { 2 * MANNERS } else { Duration::ZERO })));
                    self.leave();
                    insist.set(Some(sleep(MANNERS)));
                }
                () = warning.as_mut(), if pong.is_none() && !self.leaving => {
                    warning.set(excluded.notified());
                    if self.up.ping() {
                        pinged = Instant::now();
                        pong.set(Some(sleep(PONG_WITHIN)));
                    }
                }
                Some(()) = late(pong.as_mut()) => {
                    pong.set(None);
                    if self.down.moved < pinged && self.down.stuck.is_none() {
                        self.leave();
                        self.insist();
                        close.set(Some(sleep(READ_WITHIN)));
                    }
                }
                Some(()) = late(close.as_mut()) => return,
                Some(()) = late(insist.as_mut()) => {
                    self.insist();
                    insist.set(None);
                }
            }
        }
    }

    /// Copies the available data in both directions. Returns `Ready` when both directions have
    /// closed, or either has failed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            let up = self.up.poll(cx, &mut self.client, &mut self.backend)?;
            let down = self.down.poll(cx, &mut self.backend, &mut self.client)?;
            self.runs.sends(std::mem::take(&mut self.down.writes));
            if up.is_ready() && down.is_ready() {
                return Poll::Ready(Ok(()));
            }
            let parted = self.leaving && self.up.is_over() && self.down.is_over();
            if !(parted && (self.up.end() | self.down.end())) {
                return Poll::Pending;
            }
        }
    }

    fn moved(&self) -> Instant {
        self.up.moved.max(self.down.moved)
    }

    fn overdue(&self, now: Instant) -> bool {
        let idle = self.moved() + self.limits().stream_idle_timeout <= now;
        idle || self.is_stuck(&self.up, now) || self.is_stuck(&self.down, now)
    }

    /// Returns whether the receiver of `flow` has read nothing for the length of the body timeout.
    fn is_stuck(&self, flow: &Flow, now: Instant) -> bool {
        let limit = self.limits().body_idle_timeout;
        flow.stuck.is_some_and(|since| since + limit <= now)
    }

    /// Abandons the client's connection if the client has stopped reading.
    fn give_up(&self, now: Instant) {
        if self.is_stuck(&self.down, now) {
            self.runs.activity().give_up();
        }
    }

    fn limits(&self) -> &HostLimits {
        self.runs.activity().limits()
    }

    fn next_check(&self, now: Instant) -> Instant {
        let limits = self.limits();
        let idle = self.moved() + limits.stream_idle_timeout;
        idle.min(now + limits.body_idle_timeout)
    }

    /// Starts closing the tunnel by sending the client a close frame after the current message.
    fn leave(&mut self) {
        self.leaving = true;
        self.down.say(&websocket::GOING_AWAY);
    }

    /// Escalates the closing of a WebSocket tunnel that did not close in time. Sends a close frame
    /// to the backend as well as the client, and allows both frames to interrupt a fragmented
    /// message.
    fn insist(&mut self) {
        let mask = (random() as u32).to_be_bytes();
        self.up.say(&websocket::going_away_masked(mask));
        self.up.between_fragments = true;
        self.down.between_fragments = true;
    }
}

/// Waits until the drain begins, plus a random delay so that tunnels do not all close at once.
async fn goodbye_is_due(drain: &Drain, deadline: Duration) {
    drain.begun().await;
    let spread = SPREAD.min(deadline / 4);
    sleep(spread.mul_f64(uniform())).await;
}

async fn late(timer: Pin<&mut Option<tokio::time::Sleep>>) -> Option<()> {
    timer.as_pin_mut()?.await;
    Some(())
}

/// The state of one direction of a tunnel.
struct Flow {
    /// Bytes that have been read but not yet written.
    rest: BytesMut,
    end: End,
    /// The tracker of WebSocket frame boundaries, or `None` for other protocols.
    frames: Option<Frames>,
    /// Whether the agent's own WebSocket close frame for this direction is not needed, waiting for
    /// a frame boundary, or already queued.
    farewell: Farewell,
    /// Whether the close frame may be inserted between the fragments of a message.
    between_fragments: bool,
    /// The time of the last successful write.
    moved: Instant,
    /// The number of writes that have not yet been added to the client connection's count of sent
    /// frames, which the HTTP/2 flood protection uses.
    writes: u32,
    /// The time when writes became blocked, or `None` if they are not blocked.
    stuck: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The sender may send more data.
    Open,
    /// The sender has closed, but the receiver has not been notified yet.
    Ended,
    Notified,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Farewell {
    No,
    Due(Bytes),
    /// The close frame has been queued for writing. Further data from the sender is dropped.
    Said,
}

impl Flow {
    fn new(early: Bytes, websocket: bool) -> Self {
        let mut frames = websocket.then(Frames::default);
        if let Some(frames) = &mut frames {
            frames.follow(&early);
        }
        Self {
            rest: early.into(),
            end: End::Open,
            frames,
            farewell: Farewell::No,
            between_fragments: false,
            moved: Instant::now(),
            writes: 0,
            stuck: None,
        }
    }

    /// Schedules the WebSocket close frame `close` for insertion into this direction at the next
    /// suitable frame boundary. Does nothing if the sender has already sent its own close frame.
    fn say(&mut self, close: &[u8]) {
        let spoken = self.frames.as_ref().is_none_or(Frames::closing);
        if !spoken && self.farewell == Farewell::No && self.end == End::Open {
            self.farewell = Farewell::Due(Bytes::copy_from_slice(close));
        }
    }

    /// Inserts a client's WebSocket ping, and returns whether that was possible.
    fn ping(&mut self) -> bool {
        let fits = |frames: &Frames| frames.between_frames() && !frames.closing();
        let is_possible = self.end == End::Open && self.frames.as_ref().is_some_and(fits);
        if is_possible {
            let mask = (random() as u32).to_be_bytes();
            self.rest.extend_from_slice(&websocket::ping_masked(mask));
        }
        is_possible
    }

    /// Returns whether the sender has closed its side or sent a complete close frame.
    fn is_over(&self) -> bool {
        self.end != End::Open || self.frames.as_ref().is_some_and(Frames::closed)
    }

    /// Marks this direction as closed, and returns whether it was still open.
    fn end(&mut self) -> bool {
        let news = self.end == End::Open;
        if news {
            self.end = End::Ended;
        }
        news
    }

    /// Copies the available data. Returns `Ready` once everything has been written and the receiver
    /// has been notified of the close.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut impl Io,
        to: &mut impl Io,
    ) -> Poll<io::Result<()>> {
        loop {
            self.say_what_is_due();
            while !self.rest.is_empty() {
                let written = ready!(self.poll_write(cx, to, None))?;
                self.rest.advance(written);
                if self.rest.is_empty() {
                    // Free the buffer, because there may be many tunnels that stay idle for a long
                    // time.
                    self.rest = BytesMut::new();
                }
            }
            match self.end {
                End::Notified => return Poll::Ready(Ok(())),
                End::Ended => {
                    ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                    self.end = End::Notified;
                    return Poll::Ready(Ok(()));
                }
                End::Open => {}
            }
            let mut space = [const { MaybeUninit::uninit() }; CHUNK];
            let mut read = ReadBuf::uninit(&mut space);
            match Pin::new(&mut *from).poll_read(cx, &mut read) {
                Poll::Ready(Ok(())) if read.filled().is_empty() => self.end = End::Ended,
                Poll::Ready(Ok(())) => self.take(cx, read.filled(), to)?,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => {
                    // Flush before waiting, because TLS may be buffering written data.
                    let _ = Pin::new(&mut *to).poll_flush(cx)?;
                    return Poll::Pending;
                }
            }
        }
    }

    /// Forwards bytes that were just read, and buffers whatever the receiver does not accept
    /// immediately.
    fn take(&mut self, cx: &mut Context<'_>, read: &[u8], to: &mut impl Io) -> io::Result<()> {
        if self.farewell == Farewell::No {
            if let Some(frames) = &mut self.frames {
                frames.follow(read);
            }
            let written = match self.poll_write(cx, to, Some(read))? {
                Poll::Ready(written) => written,
                Poll::Pending => 0,
            };
            self.rest.extend_from_slice(&read[written..]);
            return Ok(());
        }
        let mut read = read;
        while let (Some(frames), false) = (&mut self.frames, read.is_empty()) {
            let (frame, next) = read.split_at(frames.step(read));
            if self.farewell != Farewell::Said {
                self.rest.extend_from_slice(frame);
            }
            self.say_what_is_due();
            read = next;
        }
        Ok(())
    }

    fn say_what_is_due(&mut self) {
        let (Farewell::Due(close), Some(frames)) = (&self.farewell, &self.frames) else {
            return;
        };
        let whole = if self.between_fragments {
            frames.between_frames()
        } else {
            frames.between_messages()
        };
        if frames.closing() {
            // The peer on the sending side has sent its own WebSocket close frame, so cancel the
            // one that the agent was going to insert.
            self.farewell = Farewell::No;
        } else if whole {
            self.rest.extend_from_slice(close);
            self.farewell = Farewell::Said;
        }
    }

    /// Writes `bytes` to the receiver `to`, or writes the buffered data if `bytes` is `None`.
    /// Records whether the write succeeded or blocked, for the tunnel's timeouts.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        to: &mut impl Io,
        bytes: Option<&[u8]>,
    ) -> Poll<io::Result<usize>> {
        let bytes = bytes.unwrap_or(&self.rest);
        match Pin::new(to).poll_write(cx, bytes) {
            Poll::Ready(Ok(0)) => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            Poll::Ready(Ok(written)) => {
                self.moved = Instant::now();
                self.writes = self.writes.saturating_add(1);
                self.stuck = None;
                Poll::Ready(Ok(written))
            }
            Poll::Pending => {
                self.stuck.get_or_insert_with(Instant::now);
                Poll::Pending
            }
            broken => broken,
        }
    }
}

#[cfg(test)]
mod tests;
