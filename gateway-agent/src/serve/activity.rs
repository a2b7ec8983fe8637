//! A client connection's state: idle, in a header, in a request, or blocked because the client
//! does not read. Reading and writing only update it; the connection's timer checks the
//! time-outs.

use std::{
    cell::{Cell, OnceCell, RefCell},
    rc::Rc,
    sync::Arc,
    task::Waker,
    time::Duration,
};

use fleet_client::dice::unit;
use fleet_config::HostLimits;
use http::Method;
use tokio::time::Instant;

use crate::{
    config::host::Host,
    serve::{
        client_socket::REFUSED, idle::LAST_REQUEST, interim::Interim, refused::Refused,
        tunnel::Tunnel,
    },
};

/// What a frame of a long piece of an answer has at least: h2 cuts them to 16 KiB, and to what
/// the client's windows have left. For each, a client may update both.
const FRAME_BYTES: usize = 4 << 10;

/// Least bytes that a connection must send or receive within the body time-out. Less counts as
/// stalled.
pub(crate) const LEAST_PROGRESS: usize = 1 << 10;

/// An HTTP/1 connection frees the memory for requests after idling for this long, plus a random
/// time up to the same.
pub(crate) const REST_AFTER: Duration = Duration::from_secs(2);

// A resting connection is not checked again, so a drain must be able to close it by then.
const _: () = assert!(LAST_REQUEST.as_millis() <= REST_AFTER.as_millis());

/// Largest interval between checks of the time-outs.
const LOOK_AT_LEAST_EVERY: Duration = Duration::from_secs(1);

/// A connection's state and when it began.
#[derive(Debug)]
pub(crate) struct Activity {
    http2: bool,
    host: Arc<Host>,
    crowd: RequestLimit,
    requests: Cell<u32>,
    /// Requests that have their whole answer.
    answered: Cell<u64>,
    /// Woken when another one has it.
    behind: RefCell<Option<Waker>>,
    /// The first header of HTTP/1 has not come.
    in_header: Cell<bool>,
    /// An incomplete header was received.
    half_a_header: Cell<bool>,
    /// A header is there, and waits for its small body.
    small_body: Cell<bool>,
    /// A request's body is incomplete.
    in_body: Cell<bool>,
    /// hyper may hold body data that the backend has not read.
    holds_body: Cell<bool>,
    /// A request has waited and is not sent whole yet, so it must end if its client has closed.
    pub(super) wants_close_check: Cell<bool>,
    since: Cell<Instant>,
    rest_after: Duration,
    writing: Writing,
    /// Set when a body was polled: whether it had data for the client.
    turn: Cell<Option<bool>>,
    /// Frames of answers since they were last asked for.
    progress: Cell<u32>,
    /// Interim responses, over HTTP/2.
    pub(crate) interim: Option<Rc<Interim>>,
    ending: Ending,
    /// The backend to join the client to after the 101.
    tunnel: RefCell<Option<Box<Tunnel>>>,
}

/// Limit on all requests of a core.
#[derive(Debug, Default)]
pub(crate) struct RequestLimit {
    running: Rc<Cell<u32>>,
    /// Most requests, including the new one.
    most: u32,
}

impl RequestLimit {
    pub(crate) fn new(running: Rc<Cell<u32>>, most: u32) -> Self {
        Self { running, most }
    }
}

/// How well the client takes what we write.
#[derive(Debug, Default)]
struct Writing {
    /// Since when writes are blocked.
    stuck_since: Cell<Option<Instant>>,
    /// Blocked time before, since the last [`LEAST_PROGRESS`].
    stuck_for: Cell<Duration>,
    taken: Cell<usize>,
    /// TLS is blocked in a flush.
    in_flush: Cell<bool>,
}

/// Why a connection takes no more requests.
#[derive(Debug, Default)]
struct Ending {
    refused: OnceCell<Box<Refused>>,
    ended: Cell<bool>,
    close_after_answer: Cell<bool>,
    switched: Cell<bool>,
    dead: Cell<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    /// Nothing expired; check again at this time.
    Fine(Instant),
    /// The same, and the connection is idle.
    Resting(Instant),
    /// Without a request for too long.
    Idle,
    /// In an HTTP/1 header, or in one and its small body, for too long.
    Late,
    /// Unread, or in the middle of a body, for too long.
    Dead,
}

impl Activity {
    /// For a connection accepted at that time. An HTTP/1 client has begun its header already;
    /// an HTTP/2 client may connect in advance.
    pub(crate) fn new(
        http2: bool,
        accepted: Instant,
        host: Arc<Host>,
        crowd: RequestLimit,
    ) -> Self {
        Self {
            http2,
            host,
            crowd,
            requests: Cell::new(0),
            answered: Cell::new(0),
            behind: RefCell::default(),
            in_header: Cell::new(!http2),
            half_a_header: Cell::new(false),
            small_body: Cell::new(false),
            in_body: Cell::new(false),
            holds_body: Cell::new(false),
            wants_close_check: Cell::new(false),
            since: Cell::new(accepted),
            rest_after: REST_AFTER,
            writing: Writing::default(),
            turn: Cell::new(None),
            progress: Cell::new(0),
            interim: http2.then(Rc::default),
            ending: Ending::default(),
            tunnel: RefCell::new(None),
        }
    }

    /// The activity of an HTTP/1 connection without a request since then.
    pub(crate) fn resumed(since: Instant, host: Arc<Host>, crowd: RequestLimit) -> Self {
        let activity = Self::new(false, since, host, crowd);
        activity.in_header.set(false);
        activity
    }

    /// Spreads the time at which idle connections free memory, as the allocator returns little
    /// of it if thousands do so at once.
    pub(crate) fn rests_at_random(mut self, dice: u64) -> Self {
        self.rest_after = REST_AFTER.mul_f64(1.0 + unit(dice));
        self
    }

    pub(crate) fn check(&self, now: Instant) -> Health {
        let limits = &self.host.limits;
        let resting = self.requests.get() == 0;
        let (limit, over) = if self.small_body.get() {
            (limits.body_idle_timeout, Health::Late)
        } else if self.in_header.get() || self.half_a_header.get() {
            (limits.header_read_timeout, Health::Late)
        } else if (self.in_body.get() && !self.http2) || self.holds_body.get() {
            (limits.body_idle_timeout, Health::Dead)
        } else {
            (limits.keep_alive_timeout, Health::Idle)
        };
        let unread = self.writing.due(limits.body_idle_timeout);
        // An unread answer has its own time-out.
        let rests = resting && !(over == Health::Idle && unread.is_some());
        let due = rests.then(|| self.since.get() + limit);
        if unread.is_some_and(|due| due <= now) {
            self.ending.dead.set(true);
            return Health::Dead;
        }
        if due.is_some_and(|due| due <= now) {
            return over;
        }
        let idles = !self.http2 && over == Health::Idle && unread.is_none();
        let due = match (due, self.since.get() + self.rest_after) {
            (Some(due), rests_at) if idles => match rests_at <= now {
                true => return Health::Resting(due),
                false => Some(due.min(rests_at)),
            },
            (due, _) => due,
        };
        // Nothing that begins now can expire before the shortest time-out.
        let shortest = limits.header_read_timeout.min(limits.keep_alive_timeout);
        let shortest = shortest.min(limits.body_idle_timeout).min(REST_AFTER);
        let later = now + shortest.max(LOOK_AT_LEAST_EVERY);
        let next = [unread, due].into_iter().flatten().min();
        Health::Fine(next.map_or(later, |due| due.min(later)))
    }

    /// Whether the client has had its time for a last request since a `drain` began. Over HTTP/1
    /// that time begins when the answer before has been written.
    pub(crate) fn last_request_is_late(&self, drain: Instant, now: Instant) -> bool {
        let is_written = self.rests() && self.writing.stuck_since.get().is_none();
        let is_idle = is_written && self.since.get() + LAST_REQUEST <= now;
        drain + LAST_REQUEST <= now && (self.http2 || is_idle)
    }

    /// Whether a new request would exceed the core's limit.
    pub(crate) fn is_crowded(&self) -> bool {
        self.crowd.running.get() > self.crowd.most
    }

    pub(crate) fn is_http2(&self) -> bool {
        self.http2
    }

    /// When what it is doing began.
    pub(crate) fn since(&self) -> Instant {
        self.since.get()
    }

    /// Whether no request runs.
    pub(crate) fn rests(&self) -> bool {
        self.requests.get() == 0
    }

    /// Takes the result of the last body poll.
    pub(crate) fn take_turn(&self) -> Option<bool> {
        self.turn.take()
    }

    /// Takes the backend to join the client to.
    pub(crate) fn take_tunnel(&self) -> Option<Box<Tunnel>> {
        self.tunnel.take()
    }

    /// The limits of its host.
    pub(crate) fn limits(&self) -> &HostLimits {
        &self.host.limits
    }

    /// Frames of answers since the last call.
    pub(crate) fn take_progress(&self) -> u32 {
        self.progress.take()
    }

    /// Requests that have their whole answer.
    pub(crate) fn answered(&self) -> u64 {
        self.answered.get()
    }

    /// Wakes this task once another request has its whole answer.
    pub(crate) fn wait_behind(&self, waker: &Waker) {
        *self.behind.borrow_mut() = Some(waker.clone());
    }

    /// Sets whether an incomplete header was received.
    pub(crate) fn in_half_a_header(&self, half: bool) {
        let begins = !self.half_a_header.replace(half) && half;
        // The time-out of the first HTTP/1 header starts with the connection.
        if begins && self.rests() && !self.in_header.get() {
            self.since.set(Instant::now());
        }
    }

    /// Sets whether a body is incomplete, after receiving data.
    pub(crate) fn in_body(&self, body: bool) {
        self.in_body.set(body);
        if body && self.rests() {
            self.since.set(Instant::now());
        }
    }

    /// Sets whether hyper may hold body data.
    pub(crate) fn holds_body(&self, holds: bool) {
        self.holds_body.set(holds);
    }

    pub(crate) fn is_in_body(&self) -> bool {
        self.in_body.get()
    }

    /// Sets whether a header waits for its small body.
    pub(crate) fn in_small_body(&self, small: bool) {
        self.small_body.set(small);
    }

    pub(crate) fn is_in_small_body(&self) -> bool {
        self.small_body.get()
    }

    /// Whether an incomplete header or small body was received.
    pub(crate) fn waits_for_more(&self) -> bool {
        self.half_a_header.get() || self.small_body.get()
    }

    /// Records a write; `None`: it was blocked.
    pub(crate) fn wrote(&self, count: Option<usize>) {
        let rest = count.is_some() && self.writing.stuck_since.get().is_some();
        if rest && self.rests() && !self.in_header.get() && !self.half_a_header.get() {
            // After the last answer, the connection idles from now on.
            self.since.set(Instant::now());
        }
        self.writing.wrote(count);
    }

    /// Records a flush.
    pub(crate) fn flushed(&self, stuck: bool) {
        self.writing.flushed(stuck);
    }

    /// Refuses the next request and reads nothing after it.
    pub(crate) fn refuse(&self, refused: Refused) {
        // Only the first is read.
        let _ = self.ending.refused.set(Box::new(refused));
        self.half_a_header.set(false);
    }

    pub(crate) fn has_refused(&self) -> bool {
        self.ending.refused.get().is_some()
    }

    /// Why the request that this `REFUSED` request stands for is refused.
    pub(crate) fn refusal(&self, method: &Method) -> Option<&Refused> {
        let refused = self.ending.refused.get()?;
        (method.as_str() == REFUSED).then_some(refused)
    }

    /// The body is malformed; passes nothing more on.
    pub(crate) fn end(&self) {
        self.ending.ended.set(true);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ending.ended.get()
    }

    /// Closes an HTTP/1 connection after the current request.
    pub(crate) fn close_after_answer(&self) {
        self.ending.close_after_answer.set(true);
    }

    pub(crate) fn closes_after_answer(&self) -> bool {
        !self.http2 && self.ending.close_after_answer.get()
    }

    /// Whether its client has been given up.
    pub(crate) fn is_dead(&self) -> bool {
        self.ending.dead.get()
    }

    /// Gives up a tunnel's client that does not read, unless it is a stream of HTTP/2.
    pub(crate) fn give_up(&self) {
        if !self.http2 {
            self.ending.dead.set(true);
        }
    }

    /// From here on, another protocol is spoken.
    pub(crate) fn switch(&self) {
        self.ending.switched.set(true);
    }

    pub(crate) fn has_switched(&self) -> bool {
        self.ending.switched.get()
    }
}

impl Writing {
    /// When the write time-out `limit` expires.
    fn due(&self, limit: Duration) -> Option<Instant> {
        let since = self.stuck_since.get()?;
        Some(since + limit.saturating_sub(self.stuck_for.get()))
    }

    fn wrote(&self, count: Option<usize>) {
        match (count, self.stuck_since.get()) {
            (None, None) => self.stuck_since.set(Some(Instant::now())),
            (None, Some(_)) | (Some(0), _) => {}
            (Some(count), Some(since)) => {
                self.stuck_since.set(None);
                self.stuck_for.update(|all| all + since.elapsed());
                self.take(count);
            }
            (Some(count), None) if !self.stuck_for.get().is_zero() => self.take(count),
            (Some(_), None) => {}
        }
    }

    fn flushed(&self, stuck: bool) {
        let was_stuck = self.in_flush.replace(stuck);
        if stuck {
            self.wrote(None);
        } else if was_stuck && let Some(since) = self.stuck_since.take() {
            self.stuck_for.update(|all| all + since.elapsed());
        }
    }

    fn take(&self, count: usize) {
        self.taken.update(|taken| taken.saturating_add(count));
        if self.taken.get() >= LEAST_PROGRESS {
            self.taken.set(0);
            self.stuck_for.set(Duration::ZERO);
        }
    }
}

/// Counts a request on its connection until its response's last byte.
#[derive(Debug)]
pub(crate) struct RunningRequest(Rc<Activity>);

impl RunningRequest {
    pub(crate) fn new(activity: &Rc<Activity>) -> Self {
        activity.requests.update(|n| n + 1);
        activity.crowd.running.update(|n| n + 1);
        activity.in_header.set(false);
        Self(activity.clone())
    }

    /// A further request on the same connection.
    pub(crate) fn again(&self) -> Self {
        Self::new(&self.0)
    }

    /// Sets the tunnel that follows this last request.
    pub(crate) fn ends_in(&self, tunnel: Box<Tunnel>) {
        *self.0.tunnel.borrow_mut() = Some(tunnel);
    }

    /// The activity of its connection.
    pub(crate) fn activity(&self) -> &Activity {
        &self.0
    }

    /// Its answer begins.
    pub(crate) fn answers(&self) {
        self.sends(1);
    }

    /// Counts sent frames.
    pub(crate) fn sends(&self, frames: u32) {
        self.0.progress.update(|n| n.saturating_add(frames));
    }

    /// Its response's body was polled, and had a piece of so many bytes, or nothing yet.
    pub(crate) fn polled(&self, piece: Option<usize>) {
        self.0.turn.set(Some(piece.is_some()));
        if let Some(bytes) = piece {
            self.sends(1 + (bytes / FRAME_BYTES) as u32);
        }
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        self.0.requests.update(|n| n - 1);
        self.0.crowd.running.update(|n| n - 1);
        self.0.answered.update(|n| n + 1);
        self.0.since.set(Instant::now());
        if let Some(waker) = self.0.behind.take() {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests;
