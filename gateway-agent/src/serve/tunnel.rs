//! A connection after its 101: copies bytes in both directions.
//!
//! It has no buffer while the reader keeps up, so an idle tunnel is cheap; a slow reader stops
//! the sender. For WebSocket it tracks frames, so that a drain can send a close frame between
//! two of them. It keeps its request's slot at the backend.

use std::{
    fmt, io,
    mem::MaybeUninit,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use fleet_client::{
    admit::{departure, permit::Stay},
    dice::{random, uniform},
};
use fleet_config::HostLimits;
use hyper::upgrade::OnUpgrade;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Duration, Instant, sleep, sleep_until},
};

use crate::{
    backend::pool::{Load, Open},
    serve::{activity::RunningRequest, drain::Drain, websocket, websocket::Frames},
};

/// Most bytes read at once, and buffered for one direction.
const CHUNK: usize = 16 << 10;

/// Close frames of a drain are spread over this time, so that clients do not all reconnect at
/// once; at most a quarter of the drain's time-out.
const SPREAD: Duration = Duration::from_secs(5);

/// Time for a message to end before a close frame is sent between its fragments, and then for
/// the client's own close frame.
const MANNERS: Duration = Duration::from_secs(2);

/// A byte stream.
pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

/// A backend that has switched protocols, and its request's resources.
pub(crate) struct Tunnel {
    /// The connection to the backend.
    pub(crate) backend: Box<dyn Io>,
    /// Bytes received right after the backend's 101.
    pub(crate) early: Bytes,
    /// Its frames are WebSocket's.
    pub(crate) websocket: bool,
    /// The client's side, if it is an HTTP/2 stream.
    pub(crate) client: OnUpgrade,
    /// Resources of the request, until the tunnel ends.
    pub(crate) held: (Stay, Load, Open),
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Tunnel");
        shown.field("websocket", &self.websocket);
        shown.finish_non_exhaustive()
    }
}

impl Tunnel {
    /// Joins it to a client that has sent `early` already, until both sides have ended, one
    /// fails, or the stream's idle time-out expires.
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
        };
        joined
            .run(drain, departure::due(self.held.1.shared().clone()))
            .await;
        drop(self.held);
    }
}

/// Two sides and what flows between them.
struct Joined<C, B> {
    runs: RunningRequest,
    client: C,
    backend: B,
    /// Data from the client.
    up: Flow,
    /// Data to the client.
    down: Flow,
    /// A close frame is being sent because of a drain.
    leaving: bool,
}

impl<C: Io, B: Io> Joined<C, B> {
    /// `departure` is ready when it must leave its region, whatever both sides do.
    async fn run(&mut self, drain: &Drain, departure: impl Future<Output = ()>) {
        let (mut departure, mut close) = (pin!(departure), pin!(None));
        let limits = self.limits();
        let mut look = pin!(sleep_until(Instant::now() + limits.body_idle_timeout));
        let mut leave = pin!(goodbye_is_due(drain, limits.drain_timeout));
        let mut insist = pin!(None);
        loop {
            tokio::select! {
                biased;
                // Errors are ignored, as the outcome was recorded.
                _ = std::future::poll_fn(|cx| self.poll(cx)) => return,
                () = look.as_mut() => {
                    let now = Instant::now();
                    match self.overdue(now) {
                        true => return self.give_up(now),
                        false => look.as_mut().reset(self.look_again(now)),
                    }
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
                Some(()) = late(close.as_mut()) => return,
                Some(()) = late(insist.as_mut()) => {
                    self.insist();
                    insist.set(None);
                }
            }
        }
    }

    /// Ready when both directions have ended, or either broke.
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

    /// Whether the reader has not read for the body time-out.
    fn is_stuck(&self, flow: &Flow, now: Instant) -> bool {
        let limit = self.limits().body_idle_timeout;
        flow.stuck.is_some_and(|since| since + limit <= now)
    }

    /// Gives up a client that does not read.
    fn give_up(&self, now: Instant) {
        if self.is_stuck(&self.down, now) {
            self.runs.activity().give_up();
        }
    }

    fn limits(&self) -> &HostLimits {
        self.runs.activity().limits()
    }

    fn look_again(&self, now: Instant) -> Instant {
        let limits = self.limits();
        let idle = self.moved() + limits.stream_idle_timeout;
        idle.min(now + limits.body_idle_timeout)
    }

    /// Sends the client a close frame after the current message.
    fn leave(&mut self) {
        self.leaving = true;
        self.down.say(&websocket::GOING_AWAY);
    }

    /// Stops waiting for the message's end or the client's close frame.
    fn insist(&mut self) {
        let mask = (random() as u32).to_be_bytes();
        self.up.say(&websocket::going_away_masked(mask));
        self.up.between_fragments = true;
        self.down.between_fragments = true;
    }
}

/// Waits for the drain, and then for this tunnel's turn.
async fn goodbye_is_due(drain: &Drain, deadline: Duration) {
    drain.begun().await;
    let spread = SPREAD.min(deadline / 4);
    sleep(spread.mul_f64(uniform())).await;
}

async fn late(timer: Pin<&mut Option<tokio::time::Sleep>>) -> Option<()> {
    timer.as_pin_mut()?.await;
    Some(())
}

/// One direction.
struct Flow {
    /// Read, and not written yet.
    rest: BytesMut,
    end: End,
    /// Where frames end in what was read; `None`: it has none.
    frames: Option<Frames>,
    /// The close frame's state.
    farewell: Farewell,
    /// It may be sent between a message's fragments.
    between_fragments: bool,
    /// When anything was last written.
    moved: Instant,
    /// Writes since the last call.
    writes: u32,
    /// Since when writes are blocked.
    stuck: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The sender may say more.
    Open,
    /// It has ended, and the reader must still be notified.
    Ended,
    Notified,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Farewell {
    No,
    Due(Bytes),
    /// Sent; further data of the sender is dropped.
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

    /// Sends a close frame as soon as possible, unless the sender has sent its own.
    fn say(&mut self, close: &[u8]) {
        let spoken = self.frames.as_ref().is_none_or(Frames::closing);
        if !spoken && self.farewell == Farewell::No && self.end == End::Open {
            self.farewell = Farewell::Due(Bytes::copy_from_slice(close));
        }
    }

    /// Whether the sender has ended.
    fn is_over(&self) -> bool {
        self.end != End::Open || self.frames.as_ref().is_some_and(Frames::closed)
    }

    /// Ends it; returns whether it was open.
    fn end(&mut self) -> bool {
        let news = self.end == End::Open;
        if news {
            self.end = End::Ended;
        }
        news
    }

    /// Moves available data; ready when everything was written and the reader was notified of
    /// the end.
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
                    // Tunnels idle for long, and there are many.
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
                    // TLS may hold back what was written.
                    let _ = Pin::new(&mut *to).poll_flush(cx)?;
                    return Poll::Pending;
                }
            }
        }
    }

    /// Passes on what was read, at once if the reader takes it.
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
        let whole = match self.between_fragments {
            true => frames.between_frames(),
            false => frames.between_messages(),
        };
        if frames.closing() {
            // The sender's own close frame came first.
            self.farewell = Farewell::No;
        } else if whole {
            self.rest.extend_from_slice(close);
            self.farewell = Farewell::Said;
        }
    }

    /// Writes `bytes`, or else what is left of earlier ones.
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
